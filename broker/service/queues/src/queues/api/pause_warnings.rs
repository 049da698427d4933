//! Tells an operator what a pause does not stop: a growing backlog can expire, overflow or fall out of the retention.

use std::time::Duration;

use alluvium_service_core::{
    access::AccessCheck,
    admission::queue_length,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::queue_policy::{Overflow, QueuePolicy, ResolvedPolicy},
    partitions::Topic,
};
use replication::metadata::access::acl::{Operation::DescribeConfigs, ResourceType};

use crate::queues::awaited::Awaited;

/// For a queue that consumes these topics. Leaves out what follows from settings that the caller may not describe.
pub fn pause_warnings(Caller { broker, context }: &Caller, group: &str, topics: &[&str]) -> Vec<String> {
    let access = AccessCheck::new(broker, context);
    let image = broker.node().metadata();
    let mut warnings = Vec::new();

    let policy = QueuePolicy::of(broker, &image, group);
    let may_see = |kind, name: &str| access.is_allowed(DescribeConfigs, (kind, name));
    if may_see(ResourceType::Group, group) || policy.is_queue() && may_see(ResourceType::Topic, group) {
        warnings.extend(of_policy(&policy.resolve()));
        if let Some(limit) = queue_length::limit(broker, group) {
            warnings.push(format!(
                "While paused, a partition with {limit} unfinished records rejects new ones (share.max.records)."
            ));
        }
    }

    for name in topics {
        if may_see(ResourceType::Topic, name)
            && let Some(topic) = broker.partitions().topic(name)
        {
            warnings.extend(of_topic(broker, &topic, group));
        }
    }
    warnings
}

fn of_policy(policy: &ResolvedPolicy<'_>) -> Vec<String> {
    let has_exchange = policy.amqp.as_ref().is_some_and(|amqp| amqp.dead_letter_exchange.is_some());
    let fate = if has_exchange || policy.dead_letter_topic.is_some() { "dead-lettered" } else { "dropped" };

    let mut warnings = Vec::new();
    if let Some(time_to_live) = policy.time_to_live {
        let age = in_largest_unit(time_to_live);
        warnings.push(format!(
            "While paused, records still expire after {age}, and are {fate} (share.record.ttl.ms)."
        ));
    }

    let Some(amqp) = &policy.amqp else { return warnings };
    let overflow = match amqp.overflow {
        Overflow::DropHead => format!("the oldest are {fate}"),
        Overflow::RejectPublish => "new ones are rejected".to_owned(),
    };
    if let Some(limit) = amqp.max_records {
        warnings.push(format!(
            "While paused, at most {limit} messages wait, and then {overflow} (amqp.max.length)."
        ));
    }
    if let Some(limit) = amqp.max_bytes {
        warnings.push(format!(
            "While paused, at most {limit} bytes of messages wait, and then {overflow} (amqp.max.length.bytes)."
        ));
    }
    warnings
}

fn of_topic(broker: &Broker, topic: &Topic, group: &str) -> Option<String> {
    let config = &topic.config;
    let name = &**topic.name();
    if topic.has_queue() && name == group {
        return None;
    }
    if config.cleanup_policy.compact {
        return Some(format!(
            "While paused, compaction of the topic '{name}' still deletes records that wait."
        ));
    }

    let has_retention = config.retention_ms.is_some() || config.retention_bytes.is_some();
    let is_awaited = Awaited::by(broker, topic).has_group(group);
    (config.cleanup_policy.delete && has_retention && !is_awaited).then(|| {
        format!(
            "While paused, the retention of the topic '{name}' still deletes records that wait, \
             unless you add the queue to the topic's retention.wait.for.groups."
        )
    })
}

/// The largest unit in which the duration is a whole number.
fn in_largest_unit(duration: Duration) -> String {
    let ms = duration.as_millis();
    for (unit, unit_ms) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)] {
        if ms.is_multiple_of(unit_ms) {
            return format!("{}{unit}", ms / unit_ms);
        }
    }
    format!("{ms}ms")
}
