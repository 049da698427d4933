//! Limits on the number and the total size of the records that are ready.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Queue;
use crate::share::FailedDeliveries;

/// A number of records, and the total size of their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Length {
    pub records: u64,
    pub bytes: u64,
}

impl Length {
    pub fn exceeds(self, max: Self) -> bool {
        self.records > max.records || self.bytes > max.bytes
    }
}

impl Queue {
    /// The length of the ready records that the queue has read.
    pub fn known_length(&self) -> Length {
        Length { records: self.ready.len() as u64, bytes: self.ready.value_bytes() }
    }

    /// The length of what is ready in `log`. Records that have not been read count as ready, with the mean size of the
    /// others, and together with at most `log_bytes(offset)`, an upper bound for the log from that offset on.
    pub fn ready_length(&self, log: Range<i64>, log_bytes: impl Fn(i64) -> u64, now_ms: i64) -> Length {
        let records = self.counts(log, now_ms).ready;
        let known = self.known_length();

        let mean_bytes = known.bytes / known.records.max(1);
        let unread_records = records.saturating_sub(known.records);
        let mut unread_bytes = mean_bytes.saturating_mul(unread_records);
        if unread_bytes > 0 {
            unread_bytes = unread_bytes.min(log_bytes(self.end));
        }

        Length { records, bytes: known.bytes + unread_bytes }
    }

    /// Dead-letters or drops the records that would be delivered next, until `length` does not exceed `max`.
    pub fn drop_head(&mut self, mut length: Length, max: Length) {
        while length.exceeds(max)
            && let Some(record) = self.ready.pop_first()
        {
            length.bytes = length.bytes.saturating_sub(record.value_bytes.into());
            if self.pages.is_open(record.offset) {
                let count = self.failure_count(record.offset);
                self.fail_permanently(record.offset, FailedDeliveries::overflowed(count));
                length.records = length.records.saturating_sub(1);
            }
        }
    }
}
