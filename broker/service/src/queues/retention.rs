//! Retention for topics that keep the records which their groups have not finished, and retention between the
//! periodic checks.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use replication::metadata::features::RETENTION;
use tokio::time::timeout;
use uuid::Uuid;

use super::{named::led, progress::Starts};
use crate::{
    broker::Broker,
    caller::Caller,
    feature_levels,
    groups::{api::routed, coordinator_of},
    partitions::Topic,
    rpc::{Call, routing::REQUEST_TIMEOUT},
};

/// The number of topics whose groups are asked for their progress at once.
pub(crate) const CONCURRENT_TOPICS: usize = 32;

/// Call this before each retention check. Where a group's progress is unknown, that check deletes nothing.
pub async fn prepare_retention(broker: &Arc<Broker>) {
    let held = keep_unfinished(broker, led(broker, |topic| topic.config.waits_for_groups())).await;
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

    /// Do not run this during a periodic check.
    pub async fn tick(&mut self, broker: &Arc<Broker>, now_ms: i64) {
        self.ticks += 1;
        self.lowered.extend(broker.node.take_lowered_retention().into_iter().map(|topic| (topic, 0)));
        let is_due = self.ticks.is_multiple_of(Self::PERIOD);
        if is_due {
            trim_large_queues(broker, now_ms).await;
        }
        let is_short = is_due && broker.node.is_short_of_space();
        // A node that is catching up may have passed through settings that no longer hold.
        if !is_short && self.lowered.is_empty() || broker.node.confirmed_metadata().await.is_err() {
            return;
        }
        let mut topics: HashSet<_> = self.lowered.keys().copied().collect();
        for checks in self.lowered.values_mut() {
            *checks += 1;
        }
        self.lowered.retain(|_, checks| *checks < Self::PERIOD);
        if is_short {
            broker.node.follow_log_starts().await;
            topics.extend(broker.partitions.topics().iter().map(|topic| topic.id()));
        }
        keep_unfinished(broker, led(broker, |it| it.config.waits_for_groups() && topics.contains(&it.id())))
            .await;
        broker.node.retention_of(&topics, now_ms, true).await;
        if broker.node.metadata().features.level(RETENTION) == 0
            && broker
                .node
                .partitions()
                .iter()
                .any(|(topic, _, it)| self.lowered.contains_key(&topic.id) && it.starts_within_segment())
        {
            // Without the level, the space is freed with the whole segment.
            let _ = feature_levels::raise(broker, (RETENTION, 1)).await;
        }
    }
}

/// Applies retention to the queues that exceed `retention.bytes` by a segment. A busy queue could otherwise fill
/// the disk with finished records between two retention checks.
async fn trim_large_queues(broker: &Arc<Broker>, now_ms: i64) {
    let mut topics =
        led(broker, |topic| topic.config.waits_for_groups() && topic.config.retention_bytes.is_some());
    topics.retain(|(topic, indexes)| {
        let max = topic.config.retention_bytes.unwrap_or_default().saturating_add(topic.config.segment_bytes);
        indexes
            .iter()
            .any(|index| broker.partitions.replica(topic, *index).is_ok_and(|it| it.size_from(0) > max))
    });
    if !topics.is_empty() {
        let held = keep_unfinished(broker, topics).await;
        broker.node.retention_of(&held.iter().map(|(topic, _)| topic.id()).collect(), now_ms, false).await;
    }
}

/// Tells each partition how far its groups have got. Returns the bytes that each topic must keep.
async fn keep_unfinished(
    broker: &Arc<Broker>,
    topics: Vec<(Arc<Topic>, Vec<i32>)>,
) -> Vec<(Arc<Topic>, u64)> {
    let held = stream::iter(topics).map(|(topic, indexes)| async move {
        let all = progress_of_groups(broker, &topic).await;
        let mut bytes = 0;
        for partition in indexes.into_iter().filter_map(|index| broker.partitions.replica(&topic, index).ok())
        {
            let start = first_unfinished(&all, partition.index());
            partition.keep_from(start);
            bytes += partition.size_from(start);
        }
        (topic, bytes)
    });
    held.buffer_unordered(CONCURRENT_TOPICS).collect().await
}

/// The `progress` of each group that a topic waits for. It is empty where it is unknown.
pub(super) async fn progress_of_groups(broker: &Arc<Broker>, topic: &Topic) -> Vec<BTreeMap<i32, i64>> {
    let own = topic.config.has_jobs.then(|| topic.name().to_string());
    let groups: Vec<String> = topic.config.awaited_groups.iter().cloned().chain(own).collect();
    progress_of(broker, topic, &groups).await
}

pub(crate) async fn progress_of(
    broker: &Arc<Broker>,
    topic: &Topic,
    groups: &[String],
) -> Vec<BTreeMap<i32, i64>> {
    let mut all = Vec::new();
    for group in groups {
        let starts = timeout(REQUEST_TIMEOUT / 2, progress(broker, topic, group)).await;
        all.push(starts.ok().flatten().unwrap_or_default());
    }
    all
}

pub(crate) fn first_unfinished(groups: &[BTreeMap<i32, i64>], index: i32) -> i64 {
    groups.iter().map(|it| it.get(&index).copied().unwrap_or(0)).min().unwrap_or(0)
}

/// The first offset of each partition that a group has not finished, as stored by its coordinator.
async fn progress(broker: &Arc<Broker>, topic: &Topic, group: &str) -> Option<BTreeMap<i32, i64>> {
    let call = Starts { group: group.to_owned(), topic: topic.id() };
    let starts: BTreeMap<i32, i64> = call.send(broker, coordinator_of(group)).await.ok()?;
    if !starts.is_empty() || topic.config.has_jobs && *group == **topic.name() {
        return Some(starts);
    }
    let commits = routed::committed(&Caller::of(broker), group).await.ok()?.remove(&**topic.name())?;
    Some(commits.into_iter().map(|(index, (offset, _))| (index, offset)).collect())
}
