//! Acquisition locks that outlive the partition leader.
//!
//! A consumer with a share session cannot acknowledge at a new leader, so its locks end with the session, as in Kafka. A
//! consumer that holds receipts can. Its locks are stored with the queue's next change.

use std::collections::BTreeMap;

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

pub(super) fn stored_in(pages: &BTreeMap<i64, Option<Page>>) -> Vec<(i64, StoredLocks)> {
    let pages = pages.iter().filter_map(|(base, page)| Some((*base, page.as_ref()?)));
    pages.flat_map(|(base, page)| page.locks.iter().map(move |locks| (base, locks.clone()))).collect()
}

impl Queue {
    /// Starts or renews a lock.
    pub(super) fn lock(&mut self, mut lock: Lock, now_ms: i64) {
        let offset = lock.record.offset;
        lock.until_ms = match self.policy.runs_jobs {
            true => i64::MAX,
            false => now_ms.saturating_add(lock.terms.duration_ms.unwrap_or(self.policy.lock_ms)),
        };
        // A job's events store its lock.
        lock.terms.is_stored &= !self.policy.runs_jobs;
        if lock.terms.is_stored {
            self.pages.touch(offset);
        }
        self.undelivered = self.undelivered.max(offset + 1);
        self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        self.locked.insert(offset, lock);
    }

    pub(super) fn stored_locks(&self, base: i64) -> Vec<StoredLocks> {
        let mut grouped: BTreeMap<_, Vec<u16>> = BTreeMap::new();
        for (offset, lock) in self.locked.range(base..base + PAGE).filter(|(_, lock)| lock.terms.is_stored) {
            let key = (&lock.owner, lock.until_ms, lock.terms.duration_ms);
            grouped.entry(key).or_default().push((offset - base) as u16);
        }
        let stored = grouped.into_iter().map(|((owner, until_ms, duration_ms), offsets)| StoredLocks {
            owner: owner.to_string(),
            until_ms,
            duration_ms,
            offsets,
        });
        stored.collect()
    }

    pub(super) fn restore_locks(&mut self, stored: Vec<(i64, StoredLocks)>) {
        for (base, StoredLocks { owner, until_ms, duration_ms, offsets }) in stored {
            let (owner, terms) = (owner.into(), LockTerms { duration_ms, is_stored: true });
            for offset in offsets.into_iter().map(|it| base + i64::from(it)) {
                if self.pages.is_open(offset) && !self.dead.contains(&offset) {
                    let (record, owner) =
                        (RecordMeta { offset, ..RecordMeta::default() }, Clone::clone(&owner));
                    self.locked.insert(
                        offset,
                        Lock {
                            record,
                            owner,
                            until_ms,
                            terms,
                            is_stale: true,
                            is_restored: true,
                            notes: UNKNOWN_NOTES,
                        },
                    );
                    self.expiry_ms = self.expiry_ms.min(until_ms);
                }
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
            lock.until_ms =
                lock.until_ms.clamp(now_ms + duration_ms.min(RESTORE_GRACE_MS), now_ms + duration_ms);
            self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        }
    }
}
