//! Describes a queue of any kind.
//!
//! A queue's policy is its effective settings. They come from its group, from its declarations in AMQP or SQS, and from
//! the defaults. Its owners are the features, such as AMQP, that add to it.

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    clients::{self, api::Client},
    configs::{
        group_settings::DELAY,
        queue_policy::{Origin, QueuePolicy},
        topic_settings::{internal_factor, replicas},
    },
    error::ServiceError,
    partitions::Topic,
};
use replication::metadata::{
    access::acl::{
        Operation::{Describe, DescribeConfigs},
        ResourceType,
    },
    features::PAUSED,
};

use super::{QueueDescription, QueueSetting, delete::owned_topics, routes::is_visible};
use crate::queues::{
    awaited::Awaited,
    drops,
    owner::owners,
    routes::{self, Route, RouteFilter},
};

/// The `QueueDescription::kind` of a share group that the caller may describe.
pub fn kind_of(Caller { broker, .. }: &Caller, name: &str) -> &'static str {
    QueuePolicy::of(broker, &broker.node().metadata(), name).kind().name()
}

/// The connections of all protocols that consume a queue. Requires DESCRIBE on its group. Their users, rates and other
/// sources also need DESCRIBE on the cluster.
pub async fn consumers(Caller { broker, context }: &Caller, name: &str) -> Result<Vec<Client>, ServiceError> {
    let access = AccessCheck::new(broker, context);
    access.require(Describe, (ResourceType::Group, name))?;
    let mut consumers = clients::consumers_of(broker, name).await;
    if !access.is_allowed(Describe, CLUSTER) {
        for consumer in &mut consumers {
            consumer.consumes.retain(|source| source.name == name);
            (consumer.user, consumer.bytes_in_rate, consumer.bytes_out_rate) = Default::default();
        }
    }
    Ok(consumers)
}

/// Requires DESCRIBE on the group. The settings and declarations also need DESCRIBE_CONFIGS on the group or the topic. Does not check
/// whether a plain share group exists.
pub async fn describe(caller: &Caller, name: &str) -> Result<QueueDescription, ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);
    access.require(Describe, (ResourceType::Group, name))?;

    let dropped = drops::of(broker, name).await;
    // Without a controller, what this node knows is better than nothing.
    let image = broker.node().confirmed_metadata().await.unwrap_or_else(|_| broker.node().metadata());
    let policy = QueuePolicy::of(broker, &image, name);
    let mut queue =
        QueueDescription { name: name.to_owned(), kind: policy.kind().name(), dropped, ..Default::default() };
    queue.owned_topics = owned_topics(broker, &image, name);
    queue.dead_letters.topic = policy.dead_letter_topic().map(str::to_owned);

    if let Some(topic) = queue.dead_letters.topic.as_deref()
        && !image.topics.contains_key(topic)
    {
        queue.warnings.push(format!(
            "The dead-letter topic '{topic}' does not exist, so failed records stay in the queue."
        ));
    }
    if policy.is_queue()
        && let Some(topic) = broker.partitions().topic(name)
    {
        queue.warnings.extend(topic_warnings(broker, &topic));
    }
    for owner in owners(broker) {
        owner.describe(caller, &mut queue);
    }

    queue.routes =
        routes::find(broker, RouteFilter { queue: Some(name.to_owned()), ..Default::default() }).await;
    queue.warnings.extend(route_warnings(&access, &queue.routes));
    queue.routes.retain(|route| is_visible(&access, route));

    let may_see = |kind| access.is_allowed(DescribeConfigs, (kind, name));
    if may_see(ResourceType::Group) || (policy.is_queue() && may_see(ResourceType::Topic)) {
        let topic_delay = image.topics.get(name).and_then(|topic| topic.configs.get("delivery.delay.ms"));
        queue.settings = settings(&policy, topic_delay);
    } else {
        for (_, attributes) in &mut queue.declarations {
            attributes.clear();
        }
        queue.pause_warnings.clear();
    }
    Ok(queue)
}

fn settings(policy: &QueuePolicy<'_>, topic_delay: Option<&String>) -> Vec<QueueSetting> {
    let settings = policy
        .settings()
        .map(|setting| setting.name)
        .filter(|name| !name.starts_with("consumer.") && !name.starts_with("offsets.") && *name != PAUSED)
        .map(|name| {
            let (value, origin) = policy.get(name);
            // With a delay of -1, the queue uses its topic's.
            if name == DELAY
                && value == "-1"
                && let Some(delay) = topic_delay
            {
                return QueueSetting { name, value: delay.clone(), source: "topic", declared: None };
            }

            let (source, declared) = match origin {
                Origin::Queue => ("queue", policy.declared(name).map(|(value, _)| value.to_owned())),
                Origin::Declaration(protocol) => (protocol.name(), None),
                Origin::Default => ("default", None),
            };
            QueueSetting { name, value: value.to_owned(), source, declared }
        });
    settings.collect()
}

/// One warning for each kind of route that is suspended, because a queue can have thousands of bindings.
fn route_warnings(access: &AccessCheck<'_>, routes: &[Route]) -> impl Iterator<Item = String> {
    routes.chunk_by(|one, next| one.kind == next.kind).filter_map(move |same| {
        let route = same.iter().find(|route| route.suspension.is_some())?;
        let reason = if is_visible(access, route) { route.suspension.as_deref() } else { None };
        let reason = reason.unwrap_or("its user lacks a permission");
        Some(format!("{}: {reason}. 'alluvium queue take-over' resumes it.", route.kind.consequence()))
    })
}

fn topic_warnings(broker: &Broker, topic: &Topic) -> impl Iterator<Item = String> {
    let config = &topic.config;
    let has_retention =
        config.cleanup_policy.delete && (config.retention_ms.is_some() || config.retention_bytes.is_some());
    let warnings = [
        (config.cleanup_policy.compact, "The topic is compacted, which deletes unfinished records too."),
        (
            has_retention && !Awaited::by(broker, topic).has_group(topic.name()),
            "The topic's retention does not wait for the queue. 'alluvium queue create' makes it wait.",
        ),
        (
            replicas(&topic.info, 0) < internal_factor(broker) as usize,
            "The topic has too few replicas to stay available when a broker fails.",
        ),
    ];
    warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned())
}
