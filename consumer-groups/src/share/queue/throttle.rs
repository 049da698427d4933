//! Isolates a record that crashes its consumer, so that its neighbours do not reach the delivery limit with it.
//!
//! Once a record has used half of its attempts, the size of its responses halves with each attempt. On its last attempt
//! it is delivered alone.
//!
//! | consumer | the size that is halved | a throttled response holds |
//! | --- | --- | --- |
//! | Kafka's share consumers | that of the in-flight batch | records of that batch |
//! | others, whose locks are stored | the number of consecutive failed records | records with the same delivery count |
//!
//! Source of the first row: `SharePartition` of Kafka 4.3.

use std::ops::Range;

use super::{LockTerms, PAGE, Policy, Queue, RecordMeta};

/// Decides which records one response may hold.
pub(super) struct Throttle {
    is_by_batch: bool,
    /// The in-flight batch of the last admitted record; empty if it has none.
    batch: Range<i64>,
    is_throttled: bool,
    max_records: Option<usize>,
}

impl Throttle {
    pub(super) fn new(terms: LockTerms) -> Self {
        Self { is_by_batch: !terms.is_stored, batch: 0..0, is_throttled: false, max_records: None }
    }

    pub(super) fn is_by_batch(&self) -> bool {
        self.is_by_batch
    }

    pub(super) fn is_in_batch(&self, offset: i64) -> bool {
        self.batch.contains(&offset)
    }

    /// Whether other partitions must add no records to the response.
    pub(super) fn ends_response(&self) -> bool {
        self.is_throttled
    }

    /// Whether the record at `offset`, which has failed `count` times, may follow `taken`. `is_first` says that the
    /// response has no record of any partition yet.
    pub(super) fn admit(
        &mut self,
        queue: &mut Queue,
        (offset, count): (i64, i16),
        taken: &[(RecordMeta, i16)],
        is_first: bool,
        now_ms: i64,
    ) -> bool {
        let threshold = self.threshold(&queue.policy);
        let is_last_attempt = count >= threshold && count.saturating_add(1) >= queue.policy.delivery_limit;
        if is_last_attempt && !is_first || self.max_records.is_some_and(|max| taken.len() >= max) {
            return false;
        }
        if self.is_throttled {
            let has_same_count = taken.first().is_some_and(|(_, first)| *first == count.saturating_add(1));
            let belongs = if self.is_by_batch { self.is_in_batch(offset) } else { has_same_count };
            if !belongs {
                return false;
            }
        } else {
            let mut throttles = count >= threshold;
            if self.is_by_batch && !self.is_in_batch(offset) {
                self.batch = queue.in_flight_batch(offset).unwrap_or(offset..offset);
                throttles |= queue.has_available_after_failures(offset..self.batch.end, threshold, now_ms);
            }
            if throttles && !is_first {
                return false;
            }
            self.is_throttled = throttles;
        }
        if count >= threshold && self.max_records.is_none() {
            let size = match self.is_by_batch {
                _ if is_last_attempt => 1,
                true => (self.batch.end - self.batch.start) as usize,
                false => queue.failed_around(offset),
            };
            self.max_records =
                Some(size.checked_shr(u32::from(count.abs_diff(threshold)) + 1).unwrap_or(0).max(1));
        }
        true
    }

    /// The number of failed deliveries from which a record is throttled. Kafka never throttles a second attempt, even
    /// if it is the last. Here that holds only where it cannot dead-letter another record or fail another job.
    fn threshold(&self, policy: &Policy) -> i16 {
        let half = (policy.delivery_limit.saturating_add(1) / 2).max(2);
        match self.is_by_batch && !policy.has_dead_letters && !policy.runs_jobs {
            true => half,
            false => half.min(policy.delivery_limit - 1).max(1),
        }
    }
}

impl Queue {
    /// Whether `range` has a record that is due for delivery and has failed at least `count` times.
    fn has_available_after_failures(&self, range: Range<i64>, count: i16, now_ms: i64) -> bool {
        self.tried.range(range).any(|(offset, it)| {
            it.count >= count
                && it.cause.is_none()
                && it.due_ms <= now_ms
                && !self.locked.contains_key(offset)
        })
    }

    /// The number of consecutive failed records that include `offset`.
    fn failed_around(&self, offset: i64) -> usize {
        let run =
            |step: i64| (1..PAGE).take_while(|by| self.tried.contains_key(&(offset + by * step))).count();
        run(-1) + 1 + run(1)
    }
}
