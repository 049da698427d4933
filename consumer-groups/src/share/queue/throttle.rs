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
    /// Whether the consumer is one of Kafka's share consumers; see the table above.
    is_by_batch: bool,
    /// The in-flight batch of the last admitted record; empty if it has none.
    batch: Range<i64>,
    is_throttled: bool,
    /// The halved size of the response. The first record that has reached the threshold sets it.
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

    /// Whether the record at `offset`, which has failed `failures` times, may follow `taken`. `is_first` says that the
    /// response has no record of any partition yet.
    pub(super) fn try_admit(
        &mut self,
        queue: &mut Queue,
        offset: i64,
        failures: i16,
        taken: &[(RecordMeta, i16)],
        is_first: bool,
        now_ms: i64,
    ) -> bool {
        let threshold = self.threshold(&queue.policy);
        let attempt = failures.saturating_add(1);
        let is_suspect = failures >= threshold;
        let is_last_attempt = is_suspect && attempt >= queue.policy.delivery_limit;

        if is_last_attempt && !is_first {
            return false;
        }
        if self.max_records.is_some_and(|max| taken.len() >= max) {
            return false;
        }

        if self.is_throttled {
            if !self.belongs_with(taken, offset, attempt) {
                return false;
            }
        } else {
            let mut throttles = is_suspect;
            if self.is_by_batch && !self.is_in_batch(offset) {
                self.batch = queue.find_or_form_in_flight_batch(offset).unwrap_or(offset..offset);
                throttles |= queue.has_available_after_failures(offset..self.batch.end, threshold, now_ms);
            }

            // Throttled records get a response of their own.
            if throttles && !is_first {
                return false;
            }
            self.is_throttled = throttles;
        }

        if is_suspect && self.max_records.is_none() {
            let full_size = if is_last_attempt {
                1
            } else if self.is_by_batch {
                (self.batch.end - self.batch.start) as usize
            } else {
                queue.failed_around(offset)
            };
            let halvings = u32::from(failures.abs_diff(threshold)) + 1;
            self.max_records = Some(full_size.checked_shr(halvings).unwrap_or(0).max(1));
        }
        true
    }

    /// Whether a throttled response that holds `taken` may also hold this delivery attempt of the record at `offset`.
    fn belongs_with(&self, taken: &[(RecordMeta, i16)], offset: i64, attempt: i16) -> bool {
        if self.is_by_batch {
            self.is_in_batch(offset)
        } else {
            taken.first().is_some_and(|(_, first_attempt)| *first_attempt == attempt)
        }
    }

    /// The number of failed deliveries from which a record is throttled. Kafka never throttles a second attempt, even
    /// if it is the last. Here that holds only where it cannot dead-letter another record or fail another job.
    fn threshold(&self, policy: &Policy) -> i16 {
        let half = (policy.delivery_limit.saturating_add(1) / 2).max(2);
        let follows_kafka = self.is_by_batch && !policy.has_dead_letters && !policy.runs_jobs;
        if follows_kafka { half } else { half.min(policy.delivery_limit - 1).max(1) }
    }
}

impl Queue {
    /// Whether `range` has a record that is due for delivery and has failed at least `count` times.
    fn has_available_after_failures(&self, range: Range<i64>, count: i16, now_ms: i64) -> bool {
        self.tried.range(range).any(|(offset, failed)| {
            let is_due = failed.cause.is_none() && failed.due_ms <= now_ms;
            failed.count >= count && is_due && !self.locked.contains_key(offset)
        })
    }

    /// The number of consecutive failed records that include `offset`.
    fn failed_around(&self, offset: i64) -> usize {
        let has_failed = |neighbour: i64| self.tried.contains_key(&neighbour);
        let before = (1..PAGE).take_while(|distance| has_failed(offset - distance)).count();
        let after = (1..PAGE).take_while(|distance| has_failed(offset + distance)).count();
        before + 1 + after
    }
}
