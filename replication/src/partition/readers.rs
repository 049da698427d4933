//! What a replica knows of those who read it.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicI64, Ordering},
    },
};

use tokio::sync::Notify;

use crate::lock;

/// A follower counts as having consumers for this long after a read.
const FOLLOWER_READERS_MS: i64 = 60_000;

/// A fetch that waits for records. `Partition::wait` registers it, and any advance of a watermark wakes it.
#[derive(Debug, Default)]
pub struct FetchWaiter {
    /// Notified when a watched partition changes.
    pub wake: Notify,
    changed: Mutex<Vec<u64>>,
}

impl FetchWaiter {
    /// The keys of the partitions that have changed since `Partition::report_next_change`.
    pub fn take_changed(&self) -> Vec<u64> {
        std::mem::take(&mut lock(&self.changed))
    }
}

#[derive(Default)]
struct Waiters {
    fetches: Vec<Weak<FetchWaiter>>,
    /// Those that wait for one change, with their keys, by their addresses.
    sessions: HashMap<usize, (Weak<FetchWaiter>, u64)>,
}

#[derive(Default)]
pub(super) struct Readers {
    waiters: Mutex<Waiters>,
    /// When a consumer last read from this replica as a follower, in milliseconds since the epoch. 0 if none has.
    follower_read_ms: AtomicI64,
    /// The first offset that a group has not finished. It holds for one retention check, because a group can be rewound.
    unfinished_from: AtomicI64,
}

impl Readers {
    pub(super) fn add(&self, waiter: &Arc<FetchWaiter>) {
        let fetches = &mut lock(&self.waiters).fetches;
        // Drop the fetches that have ended before the vector grows. An idle partition never calls `wake`.
        if fetches.len() == fetches.capacity() {
            fetches.retain(|waiter| waiter.strong_count() > 0);
        }
        fetches.push(Arc::downgrade(waiter));
    }

    pub(super) fn add_once(&self, waiter: &Arc<FetchWaiter>, key: u64) {
        let sessions = &mut lock(&self.waiters).sessions;
        let is_new = sessions.insert(Arc::as_ptr(waiter).addr(), (Arc::downgrade(waiter), key)).is_none();
        if is_new && sessions.len() == sessions.capacity() {
            sessions.retain(|_, (waiter, _)| waiter.strong_count() > 0);
        }
    }

    /// Wakes the waiting fetches, and forgets those that have ended.
    pub(super) fn wake(&self) {
        let mut waiters = lock(&self.waiters);
        for (_, (waiter, key)) in waiters.sessions.drain() {
            let Some(waiter) = waiter.upgrade() else { continue };
            lock(&waiter.changed).push(key);
            waiter.wake.notify_one();
        }

        waiters.fetches.retain(|waiter| {
            let Some(waiter) = waiter.upgrade() else { return false };
            waiter.wake.notify_one();
            true
        });
    }

    pub(super) fn note_follower_read(&self, now_ms: i64) {
        self.follower_read_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(super) fn has_follower_reads(&self, now_ms: impl FnOnce() -> i64) -> bool {
        let read_ms = self.follower_read_ms.load(Ordering::Relaxed);
        read_ms != 0 && now_ms() - read_ms < FOLLOWER_READERS_MS
    }

    pub(super) fn set_unfinished(&self, offset: i64) {
        self.unfinished_from.store(offset, Ordering::Relaxed);
    }

    /// Returns 0 unless the offset was set since the last call, so that retention then deletes nothing.
    pub(super) fn take_unfinished(&self) -> i64 {
        self.unfinished_from.swap(0, Ordering::Relaxed)
    }
}
