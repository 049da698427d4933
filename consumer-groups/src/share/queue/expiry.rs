//! Removes records without delivering them: at the end of their time to live (TTL), or in a purge.

use std::ops::Range;

use super::{Queue, RecordMeta, backlog::Backlog};
use crate::share::{Cause, FailedDeliveries, TIME_TO_LIVE};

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
    pub(super) fn expire_records(&mut self, now_ms: i64) {
        if now_ms < self.ttl_check_ms {
            return;
        }
        let mut expired = self.ready.remove_if(|it| it.has_expired(now_ms));
        for order in &mut self.order.iter_mut() {
            expired.extend(order.blocked.extract_if(.., |_, it| it.has_expired(now_ms)).map(|(_, it)| it));
        }
        expired.retain(|record| self.pages.is_open(record.offset));
        expired.into_iter().for_each(|record| self.expire(record, now_ms));
        let blocked = self.order.iter().flat_map(|order| order.blocked.values());
        let next_ms = self.ready.values().chain(blocked).filter_map(RecordMeta::expiry).min();
        self.ttl_check_ms = next_ms.map_or(i64::MAX, |at_ms| at_ms.max(now_ms + TTL_CHECK_INTERVAL_MS));
    }

    /// Ends the delivery of a record that is neither ready nor locked.
    pub(super) fn expire(&mut self, record: RecordMeta, now_ms: i64) {
        self.order.iter_mut().for_each(|order| _ = order.blocked.remove(&record.offset));
        if self.policy.runs_jobs {
            return self.hold(record, now_ms).expired.push(record);
        }
        self.fail_undelivered(record.offset, TIME_TO_LIVE);
    }

    /// `mark` is the due time that stands for the cause.
    pub(super) fn fail_undelivered(&mut self, offset: i64, mark: i64) {
        let count = self.tried.get(&offset).map_or(0, |tried| tried.count);
        self.tried.insert(offset, FailedDeliveries { count, due_ms: mark, cause: Some(Cause::Expired) });
        self.pages.touch(offset);
        self.give_up(offset);
    }

    /// The number of unfinished records, counting every offset of `log` that has not been read yet.
    pub fn length(&self, log: Range<i64>) -> u64 {
        self.pages.open_count() + u64::try_from(log.end - self.end.max(log.start)).unwrap_or(0)
    }

    /// Finishes all records in `log` that are neither locked nor waiting to be dead-lettered. Returns their number.
    pub fn purge(&mut self, log: Range<i64>) -> u64 {
        self.discard(0..log.start);
        let purged = self.discard(log.clone());
        self.pages.touch(self.end);
        (self.end, self.undelivered) = (self.end.max(log.end), self.undelivered.max(log.end));
        self.backlog = Backlog::default();
        purged
    }
}
