//! Counts the records between offsets by reading them, since markers, aborted records and compaction leave gaps.

use std::{ops::Range, time::Duration};

use alluvium_formats::topic_partition::TopicPartition;
use tokio::time::{Instant, timeout_at};

use crate::{Cluster, Passed};

/// How many offsets a plan reads for its figures, and for how long.
const MAX_OFFSETS: u64 = 100_000;
const MAX_TIME: Duration = Duration::from_secs(5);

/// A number of records that a consumer would get.
#[derive(Clone, Copy, Default)]
pub(crate) struct Count {
    pub(crate) records: u64,
    /// Some offsets were not read, and each of them counts as a record.
    pub(crate) is_upper_bound: bool,
}

impl Count {
    pub(crate) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.is_upper_bound |= other.is_upper_bound;
    }
}

/// Counts for the figures of one plan, within its limits.
pub(crate) struct Counter {
    offsets_left: u64,
    deadline: Instant,
}

impl Counter {
    pub(crate) fn new() -> Self {
        Self { offsets_left: MAX_OFFSETS, deadline: Instant::now() + MAX_TIME }
    }

    /// A seek does not depend on its figures, so a read that fails, as it does without permission, gives an upper bound.
    pub(crate) async fn count<C: Cluster>(
        &mut self,
        cluster: &C,
        partition: &TopicPartition,
        offsets: Range<i64>,
    ) -> Count {
        if offsets.is_empty() {
            return Count::default();
        }

        let length = offsets.end.abs_diff(offsets.start);
        let bound = Count { records: length, is_upper_bound: true };
        if length > self.offsets_left || Instant::now() >= self.deadline {
            return bound;
        }

        self.offsets_left -= length;
        match timeout_at(self.deadline, pass(cluster, partition, offsets, length)).await {
            Ok(Ok(passed)) => {
                Count { records: passed.count + passed.held_back, is_upper_bound: passed.held_back > 0 }
            }
            _ => bound,
        }
    }
}

/// Reads the first `wanted` records among the offsets, or as many as there are.
pub(crate) async fn pass<C: Cluster>(
    cluster: &C,
    partition: &TopicPartition,
    offsets: Range<i64>,
    wanted: u64,
) -> Result<Passed, C::Error> {
    let mut passed = Passed::new(wanted, offsets.end);
    if offsets.is_empty() {
        return Ok(passed);
    }

    let reached = cluster.read(partition, offsets.start, &mut passed).await?;
    if passed.wants_more(reached) {
        passed.held_back = offsets.end.abs_diff(reached);
    }
    Ok(passed)
}

/// Where the last `wanted` records among the offsets begin. Each offset that an open transaction holds back counts as one.
pub(crate) async fn start_of_last<C: Cluster>(
    cluster: &C,
    partition: &TopicPartition,
    offsets: Range<i64>,
    wanted: u64,
) -> Result<i64, C::Error> {
    let Range { start, mut end } = offsets;
    let mut missing = wanted;
    let mut width = wanted;

    // A log is read forwards, so this steps back through windows that double in width.
    while start < end && missing < end.abs_diff(start) {
        let from = end.saturating_sub_unsigned(width).max(start);
        let passed = pass(cluster, partition, from..end, u64::MAX).await?;
        if missing <= passed.held_back {
            return Ok(end.saturating_sub_unsigned(missing));
        }

        missing -= passed.held_back;
        if missing <= passed.count {
            let through_first = pass(cluster, partition, from..end, passed.count - missing + 1).await?;
            return Ok(through_first.last_offset.unwrap_or(from));
        }

        missing -= passed.count;
        end = from;
        width = width.saturating_mul(2);
    }
    Ok(start)
}
