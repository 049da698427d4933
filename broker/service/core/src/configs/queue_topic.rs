//! The topic settings that a queue's guarantees rest on.
//!
//! A queue is a share group with the name of its topic. It *owns* the topic if it has created it.

use alluvium_protocol::ErrorCode;
use replication::metadata::{Configs, MetadataImage, TopicInfo};

use super::{
    group_settings::{DEAD_LETTERS, QueueKind},
    queue_policy::{Kind, QueuePolicy},
};
use crate::{broker::Broker, error::ServiceError};

pub const AWAITED_GROUPS: &str = "retention.wait.for.groups";
/// Keeps the broker's `log.cleanup.policy` from applying.
pub const NOT_COMPACTED: (&str, &str) = ("cleanup.policy", "delete");
/// Finished records can be replayed for a while, and then their space is free.
const RETENTION: [(&str, &str); 4] = [
    ("retention.ms", "3600000"),
    ("retention.bytes", "67108864"),
    ("segment.bytes", "33554432"),
    ("segment.ms", "3600000"),
];
/// An internal entry among a named queue's settings: the ID of the topic that it owns. A topic that still has the
/// values of `RETENTION` is recognized by them, so the entry is stored only before its settings change.
pub const OWN_TOPIC: &str = "internal.own.topic";

/// The settings of the topic that a queue creates.
pub fn settings(queue: &str) -> impl Iterator<Item = (&str, &str)> {
    RETENTION.into_iter().chain([(AWAITED_GROUPS, queue)])
}

/// Whether the topic has the settings that a queue gives it, of which an operator may have changed one.
pub fn has_queue_retention(topic: &TopicInfo) -> bool {
    changed_retention_settings(topic) <= 1
}

fn changed_retention_settings(topic: &TopicInfo) -> usize {
    RETENTION.iter().filter(|(name, value)| topic.configs.get(*name).is_none_or(|own| own != value)).count()
}

/// Whether the queue has created the topic, so that they end together.
pub fn is_owned(policy: &QueuePolicy<'_>, topic: &TopicInfo) -> bool {
    // An older version stored no `OWN_TOPIC`. So one changed value is tolerated if the queue comes from `queue create`,
    // which always stores `DEAD_LETTERS`.
    let has_retention =
        || changed_retention_settings(topic) <= usize::from(policy.group.is_set(DEAD_LETTERS));
    policy.creator().is_some()
        || match policy.group.kind {
            QueueKind::Plain => false,
            QueueKind::Jobs => true,
            QueueKind::Named => {
                has_retention()
                    || policy.group.is_set(OWN_TOPIC) && policy.group.text(OWN_TOPIC) == topic.id.to_string()
            }
        }
}

/// Stores `OWN_TOPIC` if a named queue owns the topic. Call this on the controller before the topic's settings change.
pub(super) async fn mark_owner(
    broker: &Broker,
    image: &MetadataImage,
    topic: &TopicInfo,
) -> Result<(), ServiceError> {
    let policy = QueuePolicy::of(broker, image, &topic.name);
    if policy.kind() != Kind::Named || !is_owned(&policy, topic) {
        return Ok(());
    }

    let mark = (OWN_TOPIC.to_owned(), topic.id.to_string());
    broker
        .node
        .alter_group(topic.name.to_string(), |current| {
            Ok(current.clone().into_iter().chain([mark]).collect())
        })
        .await
}

/// Rejects the `next` settings of a topic if its queue would lose records.
pub(super) fn check(broker: &Broker, name: &str, next: &mut Configs) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    let policy = QueuePolicy::of(broker, &image, name);
    if policy.group.kind != QueueKind::Named {
        return Ok(());
    }
    let Some(topic) = image.topics.get(name) else { return Ok(()) };

    let (cleanup, delete) = NOT_COMPACTED;
    if is_owned(&policy, topic) {
        next.entry(cleanup.to_owned()).or_insert_with(|| delete.to_owned());
    } else if !policy.group.is_set(DEAD_LETTERS) {
        // `queue create` always stores `DEAD_LETTERS`, so this topic merely waits for a group of its own name.
        return Ok(());
    }

    let is_compacted =
        |configs: &Configs| configs.get(cleanup).is_some_and(|policy| policy.contains("compact"));
    let lists_queue = |groups: &String| groups.split(',').any(|group| group.trim() == name);
    let reason = if !next.get(AWAITED_GROUPS).is_some_and(lists_queue) {
        format!("'{AWAITED_GROUPS}' must include '{name}', or retention would delete its unfinished records")
    } else if is_compacted(next) && !is_compacted(&topic.configs) {
        "it cannot be compacted, which would delete its unfinished records".to_owned()
    } else {
        return Ok(());
    };
    Err(ServiceError::new(ErrorCode::InvalidConfig, format!("topic '{name}' belongs to a queue: {reason}")))
}
