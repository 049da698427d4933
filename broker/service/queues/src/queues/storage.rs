//! Creates the topics of queues, repairs their settings and replicas, and removes the settings of earlier queues.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, END},
    configs::{
        api::{self as configs, ConfigValues, GROUP, TOPIC},
        group_settings::{DEAD_LETTERS, TIME_TO_LIVE},
        queue_policy::{Kind, Protocol, QueuePolicy},
        queue_topic::{self, AWAITED_GROUPS, NOT_COMPACTED},
        topic_settings::{default_factor, internal_factor},
    },
    error::ServiceError,
    groups::coordinator_of,
    partitions::Topic,
    read::api::leader_offsets,
    rpc::{Call, routing::RetryBackoff},
    topics::{
        api::{self as topics, TopicSpec},
        replicas,
    },
};
use replication::metadata::{QUEUE_ENDED, features::PAUSED};
use uuid::Uuid;

use super::progress::DeleteGroup;

const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Creates a queue's topic.
///
/// No default of the brokers makes the topic compacted, or gives it fewer than three replicas in a cluster.
pub async fn create(
    caller: &Caller,
    name: &str,
    partitions: i32,
    settings: &[(&str, &str)],
) -> Result<Uuid, ServiceError> {
    let replicas = internal_factor(&caller.broker);
    let topic = TopicSpec {
        name: name.into(),
        num_partitions: partitions,
        replication_factor: if default_factor(&caller.broker) < replicas { replicas } else { -1 },
        assignments: Vec::new(),
        configs: values(settings),
    };
    Ok(topics::create(caller, topic).await?.id)
}

/// Makes a topic the queue's own if a client has only looked it up, and so created it. Returns whether it has.
/// If a client has also written to it, the topic only gets the replicas of a queue.
pub async fn claim_if_unused(
    broker: &Arc<Broker>,
    topic: &Topic,
    settings: &[(&str, &str)],
) -> Result<bool, ServiceError> {
    let is_declared = QueuePolicy::of(broker, &broker.node().metadata(), topic.name()).is_queue();
    if !topic.info.is_automatic() || !topic.info.configs.is_empty() || is_declared {
        return Ok(false);
    }

    let caller = Caller::of(broker);
    let retries = RetryBackoff::new();
    loop {
        let ends =
            leader_offsets(&caller, &topic.info, (0..topic.partition_count() as i32).collect(), END, false)
                .await;
        if ends.values().any(|end| *end > 0) {
            replicas::add_missing(broker, &topic.info).await?;
            return Ok(false);
        }
        if ends.len() == topic.partition_count() {
            forget_predecessor(broker, topic.name()).await?;
            replicas::replicate(broker, &topic.info).await?;
            configs::alter(&caller, TOPIC, topic.name(), values(settings)).await?;
            return Ok(true);
        }
        retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}

/// Resets the queue's own settings that begin with one of `prefixes`.
pub async fn reset_settings(
    broker: &Arc<Broker>,
    queue: &str,
    prefixes: &[&str],
) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    let names = image.group_configs.get(queue).into_iter().flat_map(|settings| settings.keys());
    let resets: Vec<_> = names
        .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
        .map(|name| (name.as_str().into(), None))
        .collect();
    if resets.is_empty() { Ok(()) } else { configs::alter(&Caller::of(broker), GROUP, queue, resets).await }
}

/// The prefixes of all settings of a queue.
pub(crate) const POLICY: &[&str] = &["share.", "errors.", "amqp.", "internal.", PAUSED];

/// Removes what an earlier queue of this name has left behind. Call this before a queue is created or declared.
///
/// A queue leaves its settings behind if only its topic is deleted, or only its declaration.
/// Those that an operator has stored in advance stay.
pub async fn forget_predecessor(broker: &Arc<Broker>, queue: &str) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    let policy = QueuePolicy::of(broker, &image, queue);

    // The setting `QUEUE_ENDED` marks a queue whose topic was deleted.
    let is_marked_ended = policy.group.is_set(QUEUE_ENDED) && !policy.is_queue();

    // Older versions did not set it. Their queues are recognized by a dead-letter setting without the queue's topic, if
    // the dead-letter topic is gone too, or if it is `NAME.dead` and a time to live is set.
    let dead_letters = policy.text(DEAD_LETTERS);
    let was_named = policy.group.is_set(DEAD_LETTERS)
        && !image.topics.contains_key(queue)
        && (!image.topics.contains_key(dead_letters)
            || (dead_letters == format!("{queue}.dead") && policy.group.is_set(TIME_TO_LIVE)));
    if was_named || is_marked_ended {
        // The nil ID matches no topic, so the group stays if it consumes any that exists.
        DeleteGroup { group: queue.to_owned(), topic_id: Uuid::nil() }
            .send_with_retries(broker, coordinator_of(queue))
            .await?;
        Caller::of(broker).confirm_metadata().await?;
    }

    let stale_prefixes: &[&str] = if policy.is_declared_by(Protocol::Amqp) {
        &[]
    } else if policy.is_queue() {
        &["amqp."]
    } else {
        &["amqp.", "internal."]
    };
    reset_settings(broker, queue, stale_prefixes).await
}

/// On the controller, completes the settings of the queue topics that an older version has created or changed, and the
/// replicas of those that were created automatically.
pub(super) async fn repair(broker: Weak<Broker>) {
    // `None` after a failure, so that the next round tries again.
    let mut checked_version = None;
    loop {
        tokio::time::sleep(REPAIR_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let image = broker.node().metadata();
        if !broker.node().handles_metadata_changes() || checked_version == Some(image.next_offset) {
            continue;
        }
        checked_version = Some(image.next_offset);

        for info in image.topics.values().filter(|info| info.is_automatic() && info.has_queue()) {
            if replicas::add_missing(&broker, info).await.is_err() {
                checked_version = None;
            }
        }

        for info in image
            .topics
            .values()
            .filter(|info| !info.has_queue() || !info.configs.contains_key(NOT_COMPACTED.0))
        {
            let policy = QueuePolicy::of(&broker, &image, &info.name);
            if policy.kind() == Kind::Jobs || !queue_topic::is_owned(&policy, info) {
                continue;
            }
            let Some(topic) = broker.partitions().topic_by_id(info.id) else { continue };
            // Its settings follow the source's, and `mirrors::safeguards` adds the group in time.
            if topic.config.mirror.is_some() {
                continue;
            }

            let groups = [&topic.config.awaited_groups[..], &[info.name.to_string()]].concat().join(",");
            let missing = values((!topic.has_queue()).then_some((AWAITED_GROUPS, &*groups)).as_slice());
            if configs::alter(&Caller::of(&broker), TOPIC, &info.name, missing).await.is_err() {
                checked_version = None;
                break;
            }
        }
    }
}

/// `settings`, and the one that keeps the topic from being compacted.
fn values(settings: &[(&str, &str)]) -> ConfigValues {
    settings
        .iter()
        .chain([&NOT_COMPACTED])
        .map(|(name, value)| ((*name).into(), Some((*value).into())))
        .collect()
}
