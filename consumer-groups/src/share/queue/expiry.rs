//! Removes records without delivering them: at the end of their time to live (TTL), or in a purge.

use std::ops::Range;

use super::{Queue, RecordMeta, backlog::Backlog};
use crate::share::FailedDeliveries;

/// The due records are scanned for expiry at most this often. `Queue::acquire` checks each record exactly.
const TTL_CHECK_INTERVAL_MS: i64 = 100;

impl RecordMeta {
    pub(super) fn expiry(&self) -> Option<i64> {
        (self.expires_ms != 0).then_some(self.expires_ms)
    }

    pub(super) fn has_expired(&self, now_ms: i64) -> bool {
        self.expiry().is_some_and(|at_ms| at_ms <= now_ms)
    }
}

impl Queue {
    /// Expires the ready and the blocked records whose TTL has ended, and schedules the next check.
    pub(super) fn expire_records(&mut self, now_ms: i64) {
        if now_ms < self.ttl_check_ms {
            return;
        }

        let mut expired = self.ready.remove_if(|record| record.has_expired(now_ms));
        if let Some(order) = &mut self.order {
            let blocked = order.blocked.extract_if(.., |_, record| record.has_expired(now_ms));
            expired.extend(blocked.map(|(_, record)| record));
        }
        expired.retain(|record| self.pages.is_open(record.offset));
        for record in expired {
            self.expire(record, now_ms);
        }

        let blocked = self.order.iter().flat_map(|order| order.blocked.values());
        let next_ms = self.ready.values().chain(blocked).filter_map(RecordMeta::expiry).min();
        self.ttl_check_ms = next_ms.map_or(i64::MAX, |at_ms| at_ms.max(now_ms + TTL_CHECK_INTERVAL_MS));
    }

    /// Ends the delivery of a record that is neither ready nor locked.
    pub(super) fn expire(&mut self, record: RecordMeta, now_ms: i64) {
        if let Some(order) = &mut self.order {
            order.blocked.remove(&record.offset);
        }

        if self.policy.runs_jobs {
            self.lock_without_owner(record, now_ms);
            self.held_jobs.expired.push(record);
        } else {
            let count = self.failure_count(record.offset);
            self.fail_permanently(record.offset, FailedDeliveries::past_time_to_live(count));
        }
    }

    /// Stores a record's final failure, and dead-letters or drops the record.
    pub(super) fn fail_permanently(&mut self, offset: i64, failed: FailedDeliveries) {
        self.tried.insert(offset, failed);
        self.pages.mark_changed(offset);
        self.give_up(offset);
    }

    /// The number of unfinished records, counting every offset of `log` that has not been read yet.
    pub fn length(&self, log: Range<i64>) -> u64 {
        let unread = log.end - self.end.max(log.start);
        self.pages.open_count() + u64::try_from(unread).unwrap_or(0)
    }

    /// Finishes all records in `log` that are neither locked nor waiting to be dead-lettered. Returns their number.
    pub fn purge(&mut self, log: Range<i64>) -> u64 {
        self.discard(0..log.start);
        let purged = self.discard(log.clone());

        // Skip the records that have not been read.
        self.pages.mark_changed(self.end);
        self.end = self.end.max(log.end);
        self.undelivered = self.undelivered.max(log.end);
        self.backlog = Backlog::default();
        purged
    }
}
