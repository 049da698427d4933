//! Estimates each partition's size and produce rate from the replica statistics that the controller polls. Both
//! estimates are smoothed. Otherwise the balancer would react to a burst of writes, or to the drop in size when
//! retention deletes a segment. Also keeps each node's totals, so that no planning round has to add them up.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use imbl::{OrdMap, ordmap::DiffItem};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    NodeId,
    membership::replica_stats::Survey,
    metadata::{MetadataImage, TopicInfo},
    partition::PartitionKey,
};

/// The polling interval if there are at most `PARTITIONS_PER_INTERVAL` partitions. With more partitions, the interval
/// grows with the partition count.
const INTERVAL: Duration = Duration::from_secs(10);
const PARTITIONS_PER_INTERVAL: usize = 2000;
/// `RATE_MEMORY` is the time constant for the moving average of a partition's produce rate. `SIZE_MEMORY` is the time
/// constant with which its recorded peak size decays. Both are in seconds.
const RATE_MEMORY: f64 = 120.0;
const SIZE_MEMORY: f64 = 3600.0;
/// Minimum seconds of samples before a rate is used.
const SHORTEST_SAMPLE: f64 = 5.0;

/// A partition's estimated load.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Weight {
    /// The size of one replica.
    pub(super) bytes: f64,
    /// The produce rate, in bytes per second.
    pub(super) rate: f64,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    end_offset: i64,
    /// The peak size, which decays with `SIZE_MEMORY`.
    bytes: f64,
    /// The bytes appended and the time that took, as sums that decay with `RATE_MEMORY`.
    appended_bytes: f64,
    elapsed_seconds: f64,
}

/// The load that either replicas or preferred leaders put on a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Total {
    /// Without internal topics.
    pub(super) count: f64,
    /// Bytes for replicas, and bytes per second for leaders.
    pub(super) amount: f64,
}

/// The load of each node, once the running moves are complete.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    pub(super) of_replicas: BTreeMap<NodeId, Total>,
    pub(super) of_leaders: BTreeMap<NodeId, Total>,
}

const ADD: f64 = 1.0;
const SUBTRACT: f64 = -1.0;

#[derive(Clone, Debug, Default)]
pub(super) struct Meter {
    internal_topics: &'static [&'static str],
    readings: HashMap<PartitionKey, Reading>,
    /// When all partitions were last measured.
    updated: Option<Instant>,
    /// The topics that `totals` adds up.
    counted: OrdMap<Uuid, Arc<TopicInfo>>,
    totals: Totals,
}

impl Meter {
    pub(super) fn new(internal_topics: &'static [&'static str]) -> Self {
        Self { internal_topics, ..Self::default() }
    }

    pub(super) fn is_internal(&self, topic: &TopicInfo) -> bool {
        self.internal_topics.contains(&&*topic.name)
    }

    pub(super) fn is_due(&self) -> bool {
        let intervals = 1 + self.readings.len() / PARTITIONS_PER_INTERVAL;
        self.updated.is_none_or(|at| at.elapsed() >= INTERVAL * intervals as u32)
    }

    pub(super) fn note_all_measured(&mut self) {
        self.updated = Some(Instant::now());
    }

    /// The totals for `image`. The work grows with the topics that have changed since `follow`.
    pub(super) fn totals(&self, image: &MetadataImage) -> Totals {
        let mut totals = self.totals.clone();
        for difference in self.counted.diff(&image.topics_by_id) {
            if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = difference {
                for index in old.indexes() {
                    self.count(&mut totals, old, index, SUBTRACT);
                }
            }
            if let DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } = difference {
                for index in new.indexes() {
                    self.count(&mut totals, new, index, ADD);
                }
            }
        }
        totals
    }

    /// Makes `image` the base of the totals, and forgets the topics that it lacks.
    pub(super) fn follow(&mut self, image: &MetadataImage) {
        self.totals = self.totals(image);

        let before = std::mem::replace(&mut self.counted, image.topics_by_id.clone());
        for difference in before.diff(&image.topics_by_id) {
            if let DiffItem::Remove(_, deleted) = difference {
                for index in deleted.indexes() {
                    self.readings.remove(&(deleted.id, index));
                }
            }
        }
    }

    /// Adds a partition's load to `totals`, or subtracts it.
    fn count(&self, totals: &mut Totals, topic: &TopicInfo, index: i32, sign: f64) {
        let count = if self.is_internal(topic) { 0.0 } else { sign };
        let Weight { bytes, rate } = self.weight(topic.id, index);

        for node in topic.wanted_nodes(index) {
            let total = totals.of_replicas.entry(node).or_default();
            total.count += count;
            total.amount += sign * bytes;
        }
        if let Some(leader) = topic.wanted_nodes(index).next() {
            let total = totals.of_leaders.entry(leader).or_default();
            total.count += count;
            total.amount += sign * rate;
        }
    }

    /// Takes new readings of `partitions`. Skips the topics that `follow` has not seen yet.
    pub(super) fn update(&mut self, partitions: &[(&TopicInfo, i32)], survey: &Survey, now: Instant) {
        let mut totals = std::mem::take(&mut self.totals);
        for &(topic, index) in partitions {
            let Some(counted) = self.counted.get(&topic.id).cloned() else { continue };
            self.count(&mut totals, &counted, index, SUBTRACT);
            self.read(topic, index, survey, now);
            self.count(&mut totals, &counted, index, ADD);
        }
        self.totals = totals;
    }

    fn read(&mut self, topic: &TopicInfo, index: i32, survey: &Survey, now: Instant) {
        let reported = topic.replicas_of(index).iter().filter_map(|replica| survey.replicas.get(replica));
        let Some(longest) = reported.max_by_key(|stats| (stats.offsets.end, stats.bytes)) else { return };
        let end_offset = longest.offsets.end;
        let bytes = longest.bytes as f64;
        let first = Reading { at: now, end_offset, bytes, appended_bytes: 0.0, elapsed_seconds: 0.0 };
        let last = self.readings.entry((topic.id, index)).or_insert(first);

        // Retention also changes the size, so estimate the appended bytes from the number of new records.
        let bytes_per_record = bytes / (end_offset - longest.offsets.start).max(1) as f64;
        let new_bytes = (end_offset - last.end_offset).max(0) as f64 * bytes_per_record;

        let seconds = (now - last.at).as_secs_f64();
        let decay = (-seconds / RATE_MEMORY).exp();
        *last = Reading {
            at: now,
            end_offset,
            bytes: bytes.max(last.bytes * (-seconds / SIZE_MEMORY).exp()),
            appended_bytes: last.appended_bytes * decay + new_bytes,
            elapsed_seconds: last.elapsed_seconds * decay + seconds,
        };
    }

    pub(super) fn weight(&self, topic: Uuid, partition: i32) -> Weight {
        let Some(reading) = self.readings.get(&(topic, partition)) else { return Weight::default() };
        let rate = if reading.elapsed_seconds < SHORTEST_SAMPLE {
            0.0
        } else {
            reading.appended_bytes / reading.elapsed_seconds
        };
        Weight { bytes: reading.bytes, rate }
    }
}
