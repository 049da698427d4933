//! Named queues. A share group is a named queue if the topic of the same name keeps its unfinished records, through
//! `retention.wait.for.groups` or `jobs.enable`.

use std::{
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    admission::queue_length,
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, START},
    configs::{
        group_settings::{Reset, TIME_TO_LIVE},
        queue_policy::{Origin, QueuePolicy},
    },
    error::ServiceError,
    groups::coordinator_of,
    lock,
    partitions::Topic,
    read::api::leader_offsets,
    rpc::Call,
};
use consumer_groups::{assigned::PartitionId, share::queue::Queue};
use replication::Partition;

use super::{Absent, Consumer, Queues, hosted::HostedQueue, owner::owners, progress::Begin};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Loads a named queue on the broker's own behalf, and keeps it loaded for a while.
pub(super) fn open(
    broker: &Arc<Broker>,
    topic: &Topic,
    index: i32,
) -> Result<Arc<HostedQueue>, ServiceError> {
    let consumer = Consumer { user: &Principal::anonymous(), unset: Reset::Earliest };
    let queue = broker.state::<Queues>().open(
        broker,
        topic.name(),
        PartitionId::new(topic.id(), index),
        Absent::Begin(consumer),
    )?;
    let queue = queue.ok_or(ErrorCode::NotLeaderOrFollower)?;

    queue.touch();
    Ok(queue)
}

/// Changes the queue that has the name of its topic, and waits until that is persisted. `change` also gets the offsets that
/// the queue can read, and the time.
pub async fn change<T>(
    broker: &Arc<Broker>,
    PartitionId { topic_id: topic, index }: PartitionId,
    change: impl FnOnce(&mut Queue, Range<i64>, i64) -> T,
) -> Result<T, ServiceError> {
    let topic = broker.partitions().topic_by_id(topic).ok_or(ErrorCode::UnknownTopicId)?;
    let hosted = open(broker, &topic, index)?;
    hosted.loaded(broker).await?;

    let log = hosted.offsets()?;
    let changed = hosted.change(broker, |queue, settings, now_ms| {
        change(queue, log.log_start..log.visible_to(settings.isolation), now_ms)
    })?;
    hosted.stored().await?;
    Ok(changed.ok_or(ErrorCode::NotLeaderOrFollower)?)
}

/// Creates the share group of a named queue, so that no consumer group can take its ID.
pub async fn reserve_group(broker: &Arc<Broker>, topic: &Topic) -> Result<(), ServiceError> {
    let group = topic.name();
    let indexes: Vec<_> = (0..topic.partition_count() as i32).collect();
    // A partition that is missing from `starts` begins at its first record too.
    let mut starts = leader_offsets(&Caller::of(broker), &topic.info, indexes, START, false).await;
    starts.entry(0).or_insert(0);

    let begin = Begin { group: group.to_string(), topic: topic.id(), starts };
    begin.send_with_retries(broker, coordinator_of(group)).await.map_err(|error| match error.error {
        ErrorCode::GroupIdNotFound => ServiceError::new(
            ErrorCode::DuplicateResource,
            format!("a consumer group has the ID '{group}': delete it, and create the queue again"),
        ),
        _ => error,
    })
}

/// The topics for which `is_selected` holds, with the partitions of each that this node leads.
pub(super) fn led(broker: &Broker, is_selected: impl Fn(&Topic) -> bool) -> Vec<(Arc<Topic>, Vec<i32>)> {
    let mut led = Vec::new();
    for topic in broker.partitions().topics() {
        if !is_selected(&topic) {
            continue;
        }

        let is_led = |index: &i32| {
            broker.partitions().replica(&topic, *index).is_ok_and(|replica| replica.is_leader())
        };
        let indexes: Vec<_> = (0..topic.partition_count() as i32).filter(is_led).collect();
        if !indexes.is_empty() {
            led.push((topic, indexes));
        }
    }
    led
}

/// Keeps the named queues loaded that have work without a consumer: a time to live, a length limit, or work for a
/// feature that owns them, such as jobs.
pub(crate) async fn keep_loaded(broker: Weak<Broker>) {
    for round in 1_u64.. {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let image = broker.node().metadata();

        let has_work = |topic: &Topic| {
            // A mirror moves the start offsets of a queue only while that is not loaded.
            if topic.config.mirror.is_some() {
                return false;
            }

            let policy = QueuePolicy::of(&broker, &image, topic.name());
            let has_own_time_to_live = || {
                policy.is_queue()
                    && policy.origin(TIME_TO_LIVE) == Origin::Queue
                    && policy.resolve().time_to_live.is_some()
            };
            let has_length_limit =
                || topic.has_queue() && queue_length::limit(&broker, topic.name()).is_some();
            owners(&broker).any(|owner| owner.has_work(&broker, &image, topic, round))
                || has_own_time_to_live()
                || has_length_limit()
        };

        for (topic, indexes) in led(&broker, has_work) {
            let queues = broker.state::<Queues>();
            for index in indexes {
                let id = PartitionId::new(topic.id(), index);
                let is_loaded =
                    || matches!(queues.open(&broker, topic.name(), id, Absent::Leave), Ok(Some(_)));
                if queues.unloaded.unchanged(&broker, topic.name(), id).is_none()
                    && (queues.memory.has_spare(&broker) || is_loaded())
                {
                    // A queue that cannot be loaded now is tried again in the next round.
                    let _ = open(&broker, &topic, index);
                }
            }
        }
    }
}

/// The partition's named queue, if it is loaded.
pub(crate) fn loaded(broker: &Broker, partition: &Partition) -> Option<Arc<HostedQueue>> {
    let by_group = lock(&broker.state::<Queues>().by_group);
    by_group
        .get(&**partition.topic())?
        .get(&PartitionId::new(partition.topic_id(), partition.index()))
        .cloned()
}
