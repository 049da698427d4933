//! Acquisition locks that outlive the partition leader.
//!
//! A consumer with a share session cannot acknowledge at a new leader, so its locks end with the session, as in Kafka. A
//! consumer that holds receipts can. Its locks are stored with the queue's next change.

use std::{collections::BTreeMap, sync::Arc};

use super::{Lock, Queue, RecordMeta, UNKNOWN_NOTES};
use crate::share::{PAGE, Page, StoredLocks};

/// The longest lock that a consumer or a group may ask for.
pub const MAX_LOCK_MS: i64 = 12 * 60 * 60 * 1000;
/// A restored lock lasts at least this long, or its own duration if that is shorter. Its consumer could not renew it while
/// the partition had no leader.
pub const RESTORE_GRACE_MS: i64 = 10_000;

/// How a consumer holds its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockTerms {
    /// `None` for the group's lock duration.
    pub duration_ms: Option<i64>,
    /// Whether a new leader restores the lock.
    pub is_stored: bool,
}

/// The locks in `pages`, each with the base offset of its page.
pub(super) fn stored_in(pages: &BTreeMap<i64, Option<Page>>) -> Vec<(i64, StoredLocks)> {
    let mut stored = Vec::new();
    for (base, page) in pages {
        if let Some(page) = page {
            stored.extend(page.locks.iter().map(|locks| (*base, locks.clone())));
        }
    }
    stored
}

impl Queue {
    /// Starts or renews a lock.
    pub(super) fn lock(&mut self, mut lock: Lock, now_ms: i64) {
        if self.policy.runs_jobs {
            // A job's lock does not expire, and the job's events store it.
            lock.until_ms = i64::MAX;
            lock.terms.is_stored = false;
        } else {
            let duration_ms = lock.terms.duration_ms.unwrap_or(self.policy.lock_ms);
            lock.until_ms = now_ms.saturating_add(duration_ms);
        }

        let offset = lock.record.offset;
        if lock.terms.is_stored {
            self.pages.mark_changed(offset);
        }
        self.undelivered = self.undelivered.max(offset + 1);
        self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        self.locked.insert(offset, lock);
    }

    /// The locks to store with the page at `base`. Those that differ only in their offset share an entry.
    pub(super) fn stored_locks(&self, base: i64) -> Vec<StoredLocks> {
        let mut grouped: BTreeMap<_, Vec<u16>> = BTreeMap::new();
        for (offset, lock) in self.locked.range(base..base + PAGE) {
            if lock.terms.is_stored {
                let key = (&lock.owner, lock.until_ms, lock.terms.duration_ms);
                grouped.entry(key).or_default().push((offset - base) as u16);
            }
        }

        grouped
            .into_iter()
            .map(|((owner, until_ms, duration_ms), offsets)| StoredLocks {
                owner: owner.to_string(),
                until_ms,
                duration_ms,
                offsets,
            })
            .collect()
    }

    /// Restores the locks that `stored_in` found, except on records that are finished or waiting to be dead-lettered.
    pub(super) fn restore_locks(&mut self, stored: Vec<(i64, StoredLocks)>) {
        for (base, StoredLocks { owner, until_ms, duration_ms, offsets }) in stored {
            let owner: Arc<str> = owner.into();
            let terms = LockTerms { duration_ms, is_stored: true };

            for relative_offset in offsets {
                let offset = base + i64::from(relative_offset);
                if !self.pages.is_open(offset) || self.dead.contains(&offset) {
                    continue;
                }

                // Only the record's offset is stored, so the lock is stale until its page is read again.
                let lock = Lock {
                    record: RecordMeta { offset, ..RecordMeta::default() },
                    owner: Arc::clone(&owner),
                    until_ms,
                    terms,
                    is_stale: true,
                    is_restored: true,
                    notes: UNKNOWN_NOTES,
                };
                self.locked.insert(offset, lock);
                self.expiry_ms = self.expiry_ms.min(until_ms);
            }
        }
    }

    /// The offset and the owner of each lock.
    pub fn locks(&self) -> impl Iterator<Item = (i64, &str)> {
        self.locked.iter().map(|(offset, lock)| (*offset, &*lock.owner))
    }

    /// Like `give_back`, but spares the locks that this leader granted: `owner` may have acquired a record again.
    pub fn give_back_restored(&mut self, owner: &str, mut offsets: Vec<i64>, now_ms: i64) {
        offsets.retain(|offset| self.locked.get(offset).is_some_and(|lock| lock.is_restored));
        self.give_back(owner, offsets.into_iter(), now_ms);
    }

    /// Adapts the restored locks to this leader's clock. Call this once, before the first `tick`.
    pub fn resume_locks(&mut self, now_ms: i64) {
        for lock in self.locked.values_mut() {
            let duration_ms = lock.terms.duration_ms.unwrap_or(self.policy.lock_ms).max(0);
            let earliest_ms = now_ms + duration_ms.min(RESTORE_GRACE_MS);
            let latest_ms = now_ms + duration_ms;

            lock.until_ms = lock.until_ms.clamp(earliest_ms, latest_ms);
            self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        }
    }
}
