//! Estimates each partition's size and produce rate from the replica statistics that the controller polls. Both
//! estimates are smoothed. Otherwise the balancer would react to a burst of writes, or to the drop in size when
//! retention deletes a segment.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;
use uuid::Uuid;

use crate::{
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

#[derive(Debug, Default)]
pub(super) struct Meter {
    internal_topics: &'static [&'static str],
    readings: HashMap<PartitionKey, Reading>,
    updated: Option<Instant>,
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

    pub(super) fn update(&mut self, image: &MetadataImage, survey: &Survey, now: Instant) {
        self.updated = Some(now);
        self.readings.retain(|(topic, _), _| image.topics_by_id.contains_key(topic));

        for topic in image.topics.values() {
            for index in topic.indexes() {
                let reported =
                    topic.replicas_of(index).iter().filter_map(|replica| survey.replicas.get(replica));
                let Some(longest) = reported.max_by_key(|stats| (stats.offsets.end, stats.bytes)) else {
                    continue;
                };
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
        }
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
