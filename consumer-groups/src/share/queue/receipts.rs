//! Acknowledgement by per-record receipt. Unlike in ShareAcknowledge, each record succeeds or fails independently.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{AckType, NO_OWNER, Queue, UNKNOWN_NOTES, jobs::Outcome, traces::Ending};

/// How many accepted records a queue remembers, so that a retried acknowledgement succeeds.
const MAX_ACCEPTED_RECEIPTS: usize = 10_000;
/// Maximum number of failure reasons kept for records waiting to be dead-lettered.
const MAX_REASONS: usize = 2_000;

/// A consumer's acknowledgement of one or more records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// The acknowledgement type. `None` is for records that never reached the consumer: they are unlocked, and the
    /// delivery attempt is not counted.
    pub ack_type: Option<AckType>,
    /// How long a released record waits before it is redelivered. Overrides the share group's backoff. For a
    /// renewal, the new duration of the lock.
    pub delay_ms: Option<i64>,
    /// Failure reason to include in the dead-letter record, if one is written.
    pub reason: Option<String>,
}

impl Queue {
    /// Acknowledges records individually. Returns the offsets that failed because `owner` no longer holds their locks.
    pub fn settle(&mut self, owner: &str, offsets: &[i64], settlement: &Settlement, now_ms: i64) -> Vec<i64> {
        let reason: Option<Arc<str>> = settlement.reason.as_deref().map(Arc::from);
        let accepts = settlement.ack_type == Some(AckType::Accept);

        let mut lost_locks = Vec::new();
        for &offset in offsets {
            let Some(lock) = self.locked.get(&offset).filter(|lock| lock.is_held_by(owner)) else {
                let is_retry =
                    accepts && self.accepted.get(&offset).is_some_and(|acceptor| **acceptor == *owner);
                if !is_retry {
                    lost_locks.push(offset);
                }
                continue;
            };

            if accepts {
                let earlier = self.accepted.insert(offset, Arc::clone(&lock.owner));
                if earlier.is_none() {
                    self.accepted_order.push_back(offset);
                }
            }

            match settlement.ack_type {
                Some(ack_type) => self.apply(offset, ack_type, settlement.delay_ms, now_ms),
                None => self.give_back(owner, [offset].into_iter(), now_ms),
            }
            self.keep_reason_if_dead(offset, reason.clone());
        }

        let excess = self.accepted_order.len().saturating_sub(MAX_ACCEPTED_RECEIPTS);
        for oldest in self.accepted_order.drain(..excess) {
            self.accepted.remove(&oldest);
        }
        lost_locks
    }

    /// Returns the number of notes on a lock, after adding one if `is_note`. It is 0 only if there has been none.
    ///
    /// A consumer that reconnects resumes its records on a new stream, which keeps sending notes that it holds them.
    /// When the old stream ends, it releases only the records whose count is 0 or has stopped growing.
    pub fn count_notes(&mut self, owner: &str, offset: i64, is_note: bool) -> u32 {
        // The lock of a job that was running at a failover has no owner, or is not restored yet.
        let Some(lock) = self.locked.get_mut(&offset) else { return UNKNOWN_NOTES };
        if !lock.is_held_by(owner) && !lock.is_held_by(NO_OWNER) {
            return UNKNOWN_NOTES;
        }

        if is_note {
            lock.notes = lock.notes.saturating_add(1);
        }
        lock.notes
    }

    /// Accepts records even if `owner`'s locks have ended. In a queue that orders by key, a record that another consumer
    /// holds by now stays, or the next one of its key would overtake it. Returns the offsets of these records.
    pub fn accept_late(&mut self, owner: &str, offsets: &[i64], now_ms: i64) -> Vec<i64> {
        let mut kept = Vec::new();
        for &offset in offsets {
            match self.locked.get(&offset) {
                Some(lock) if self.policy.orders_by_key && !lock.is_held_by(owner) => kept.push(offset),
                Some(_) => self.apply(offset, AckType::Accept, None, now_ms),
                None if offset < self.undelivered => self.resolve(offset, Outcome::Finished, now_ms),
                None => {}
            }
        }
        kept
    }

    /// Finishes the records below `end` that `purge` spares.
    pub fn purge_locked(&mut self, end: i64) {
        let dead: Vec<_> = self.dead.range(..end).copied().collect();
        for offset in dead {
            self.finish(offset);
        }

        let locked: Vec<_> = self.locked.extract_if(..end, |_, _| true).collect();
        for (offset, lock) in locked {
            self.note_ending_if_traced(&lock, Ending::Removed);
            self.finish(offset);
        }
    }

    /// Remembers the failure reason if the record is waiting to be dead-lettered.
    pub(super) fn keep_reason_if_dead(&mut self, offset: i64, reason: Option<Arc<str>>) {
        if let Some(reason) = reason
            && self.dead.contains(&offset)
            && self.reasons.len() < MAX_REASONS
        {
            self.reasons.insert(offset, reason);
        }
    }

    /// The failure reason that a consumer gave for a record that is waiting to be dead-lettered. The reason is lost if
    /// the partition leader changes before the dead-letter record is written.
    pub fn reason(&self, offset: i64) -> Option<Arc<str>> {
        self.reasons.get(&offset).cloned()
    }
}
