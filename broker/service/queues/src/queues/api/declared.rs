//! Lists the queues and the settings of groups, with all that is needed to create them again.
//!
//! A topic is listed as a queue by the first of these rules that applies:
//! 1. Its share group is a queue, which has created the topic or has a dead-letter setting. `queue create` always leaves
//!    one of the two. The kind is that of the queue's policy.
//! 2. AMQP or SQS has declared a queue on it. The kind is the protocol of the first declaration.
//!
//! So a topic whose retention merely waits for a group of its name is not listed.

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
        let queue_owns_topic = queue_topic::is_owned(&policy, topic);
        let has_dead_letter_setting = policy.group.is_set(DEAD_LETTERS);
        let kind = if policy.is_queue() && (queue_owns_topic || has_dead_letter_setting) {
            Some(policy.kind())
        } else {
            policy.declarations.first().map(|first| Kind::Declared(first.protocol))
        };
        let Some(kind) = kind else { continue };
        access.require(DescribeConfigs, (ResourceType::Topic, &topic.name))?;

        // The settings that a new queue gives its topic are left out.
        let mut initial = vec![NOT_COMPACTED, ("jobs.enable", "true")];
        if kind != Kind::Jobs {
            initial.extend(queue_topic::settings(&topic.name));
        }
        let mut settings = topic.configs.clone();
        settings.retain(|name, value| {
            !name.starts_with("internal.")
                && !initial
                    .iter()
                    .any(|(initial_name, initial_value)| *initial_name == name && *initial_value == value)
        });

        queues.push(DeclaredQueue {
            topic: topic.name.to_string(),
            kind: kind.name(),
            is_sqs: policy.is_declared_by(Protocol::Sqs),
            topic_settings: queue_owns_topic.then_some(settings),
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
