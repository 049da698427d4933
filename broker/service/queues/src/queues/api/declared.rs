//! Lists the queues and the settings of groups, with all that is needed to create them again.

use std::collections::BTreeMap;

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    configs::{
        group_settings::{self, DEAD_LETTERS},
        queue_policy::{Kind, Protocol, QueuePolicy},
        queue_topic::{self, NOT_COMPACTED},
    },
    error::ServiceError,
};
use log_store::config::TopicSetting;
use replication::metadata::{
    Configs,
    access::acl::{Operation::DescribeConfigs, ResourceType},
};

pub struct DeclaredQueue {
    pub topic: String,
    /// What has created it: `named`, `jobs`, `amqp` or `sqs`.
    pub kind: &'static str,
    pub is_sqs: bool,
    /// Those that differ from a new queue's. `None` if the topic existed before the queue.
    pub topic_settings: Option<Configs>,
    pub dead_letter_topic: String,
    pub dead_letter_exchange: String,
}

/// All queues, and the settings of all groups, except those that follow from a queue's declaration in AMQP or SQS. A
/// partial list would pass for the whole, so this requires DESCRIBE_CONFIGS on the cluster and on each of them.
pub async fn list(caller: &Caller) -> Result<(Vec<DeclaredQueue>, BTreeMap<String, Configs>), ServiceError> {
    let Caller { broker, context } = caller;
    caller.confirm_metadata().await?;
    let access = AccessCheck::new(broker, context);
    access.require(DescribeConfigs, CLUSTER)?;

    let image = broker.node().metadata();
    let mut groups = BTreeMap::new();
    for name in image.group_configs.keys() {
        access.require(DescribeConfigs, (ResourceType::Group, name))?;
        groups.insert(name.clone(), QueuePolicy::of(broker, &image, name).own());
    }

    let mut queues = Vec::new();
    for topic in image.topics.values() {
        let policy = QueuePolicy::of(broker, &image, &topic.name);
        let is_owned = queue_topic::is_owned(&policy, topic);
        // `queue create` makes the topic or sets the dead-letter topic. Without either, a topic whose retention waits
        // for a group of its name is not listed as a named queue.
        let is_created = policy.is_queue() && (is_owned || policy.group.is_set(DEAD_LETTERS));
        let kind = if is_created {
            Some(policy.kind())
        } else {
            policy.declarations.first().map(|first| Kind::Declared(first.protocol))
        };
        let Some(kind) = kind else { continue };
        access.require(DescribeConfigs, (ResourceType::Topic, &topic.name))?;

        let mut initial = vec![NOT_COMPACTED, ("jobs.enable", "true")];
        if kind != Kind::Jobs {
            initial.extend(queue_topic::settings(&topic.name));
        }
        let mut settings = topic.configs.clone();
        settings.retain(|name, value| {
            !name.starts_with("internal.")
                && !initial.iter().any(|setting| setting.0 == name && setting.1 == value)
        });

        queues.push(DeclaredQueue {
            topic: topic.name.to_string(),
            kind: kind.name(),
            is_sqs: policy.is_declared_by(Protocol::Sqs),
            topic_settings: is_owned.then_some(settings),
            dead_letter_topic: policy.dead_letter_topic().unwrap_or_default().to_owned(),
            dead_letter_exchange: policy.dead_letter_exchange().unwrap_or_default().to_owned(),
        });
    }
    Ok((queues, groups))
}

/// Looks up a setting of groups and queues.
pub fn find_setting(name: &str) -> Result<&'static TopicSetting, ServiceError> {
    Ok(group_settings::find(name)?)
}
