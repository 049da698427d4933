//! Retention for topics that keep the records which their groups have not finished, and retention between the
//! periodic checks.
//!
//! The periodic check deletes whole segments. After a limit is lowered, and while the disk is full or above its target,
//! parts of segments are deleted too. A segment's records from before the leader's last restart still expire together.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    partitions::Topic,
};
use futures_util::{StreamExt, stream};
use uuid::Uuid;

use super::{
    awaited::{Awaited, first_unfinished},
    named::led,
};

/// The number of topics whose groups are asked for their progress at once.
pub const CONCURRENT_TOPICS: usize = 32;

/// Tells the partitions which records to keep. Call this before each retention check.
///
/// Where a group's progress is unknown, that check deletes nothing.
pub async fn prepare_retention(broker: &Arc<Broker>) {
    let held = keep_unfinished(broker, |_| true).await;
    broker.metrics.retained_bytes.reset();
    for (topic, bytes) in held {
        broker.metrics.retained_bytes.with_label_values(&[&**topic.name()]).set(bytes as i64);
    }
}

/// The retention that does not wait for the next periodic check.
#[derive(Default)]
pub struct EarlyRetention {
    ticks: u64,
    /// The topics whose retention was lowered, with the number of checks that each has had since.
    lowered: HashMap<Uuid, u64>,
}

impl EarlyRetention {
    pub const TICK: Duration = Duration::from_millis(500);
    /// Large queues and a disk that is short of space are checked once in this many ticks. A lowered retention is
    /// checked for as long, which outlasts an election.
    const PERIOD: u64 = 10;

    /// Applies the retention that is due. Do not run this during a periodic check.
    pub async fn tick(&mut self, broker: &Arc<Broker>, now_ms: i64) {
        self.ticks += 1;
        self.lowered.extend(broker.node().take_lowered_retention().into_iter().map(|topic| (topic, 0)));

        let is_due = self.ticks.is_multiple_of(Self::PERIOD);
        if is_due {
            trim_large_queues(broker, now_ms).await;
        }

        let is_short_of_space = is_due && broker.node().is_short_of_space();
        if !is_short_of_space && self.lowered.is_empty() {
            return;
        }
        // A node that is catching up may have passed through settings that no longer hold.
        if broker.node().confirmed_metadata().await.is_err() {
            return;
        }

        let mut topics: HashSet<_> = self.lowered.keys().copied().collect();
        for checks in self.lowered.values_mut() {
            *checks += 1;
        }
        self.lowered.retain(|_, checks| *checks < Self::PERIOD);
        if is_short_of_space {
            broker.node().follow_log_starts().await;
            topics.extend(broker.partitions().topics().iter().map(|topic| topic.id()));
        }

        keep_unfinished(broker, |topic| topics.contains(&topic.id())).await;
        broker.node().retention_of(&topics, now_ms, true).await;
    }
}

/// Applies retention to the queues that exceed `retention.bytes` by a segment. A busy queue could otherwise fill
/// the disk with finished records between two retention checks.
async fn trim_large_queues(broker: &Arc<Broker>, now_ms: i64) {
    let mut topics =
        led(broker, |topic| topic.config.waits_for_groups() && topic.config.retention_bytes.is_some());
    topics.retain(|(topic, indexes)| {
        let max = topic.config.retention_bytes.unwrap_or_default().saturating_add(topic.config.segment_bytes);
        indexes.iter().any(|index| {
            broker.partitions().replica(topic, *index).is_ok_and(|replica| replica.size_from(0) > max)
        })
    });

    if !topics.is_empty() {
        let large: HashSet<Uuid> = topics.iter().map(|(topic, _)| topic.id()).collect();
        keep_unfinished(broker, |topic| large.contains(&topic.id())).await;
        broker.node().retention_of(&large, now_ms, false).await;
    }
}

/// Tells each partition that this node leads, of the selected topics, how far its readers have got. Call this before
/// retention is applied. Returns the bytes that each topic with such readers must keep.
pub async fn keep_unfinished(
    broker: &Arc<Broker>,
    is_selected: impl Fn(&Topic) -> bool,
) -> Vec<(Arc<Topic>, u64)> {
    let topics = led(broker, |topic| is_selected(topic) && !Awaited::by(broker, topic).is_empty());
    let held = stream::iter(topics).map(|(topic, indexes)| async move {
        let mut partitions: Vec<_> =
            indexes.into_iter().filter_map(|index| broker.partitions().replica(&topic, index).ok()).collect();
        partitions.retain(|partition| partition.size_from(0) > 0);
        if partitions.is_empty() {
            return (topic, 0);
        }

        let progress = Awaited::by(broker, &topic).progress(broker, &topic).await;
        let mut bytes = 0;
        for partition in partitions {
            let start = first_unfinished(&progress, partition.index());
            partition.keep_from(start);
            bytes += partition.size_from(start);
        }
        (topic, bytes)
    });
    let held = held.buffer_unordered(CONCURRENT_TOPICS).collect().await;

    // This includes the topics that the node may come to lead before the check.
    let mut awaited = broker.partitions().topics();
    awaited.retain(|topic| !Awaited::by(broker, topic).is_empty());
    broker.node().set_awaited_topics(awaited.iter().map(|topic| topic.id()).collect());
    held
}
