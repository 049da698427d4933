//! Limits the rate at which a node sends old entries to replicas that are far behind.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use log_store::{Threshold, coverage};
use tokio::{sync::watch, time::Instant};

use crate::{Partition, lock};

/// Replication to a replica is throttled if the replica is missing more than this many bytes of committed data. The
/// throttle does not apply while a commit is waiting for that replica.
pub(crate) const FAR_BEHIND: Threshold<u64> = Threshold::new("far behind", 1024..=4 << 20);
/// How often a throttled replication request checks whether it is holding up a commit.
const URGENCY_CHECK: Duration = Duration::from_millis(100);

/// Rate-limits replication to replicas that are far behind.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes per second.
    rate: AtomicU64,
    /// The earliest time at which the next request may be sent.
    free: Mutex<Instant>,
    /// Whether replication to learners is paused.
    pub(super) paused: watch::Sender<bool>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            rate: AtomicU64::new(u64::MAX),
            free: Mutex::new(Instant::now()),
            paused: watch::Sender::default(),
        }
    }
}

impl Throttle {
    /// Sets the rate, in bytes per second.
    pub(crate) fn set(&self, rate: u64) {
        self.rate.store(rate.max(1), Ordering::Relaxed);
    }

    /// Pauses or resumes all reassignment traffic.
    pub(crate) fn pause(&self, paused: bool) {
        self.paused.send_if_modified(|was| std::mem::replace(was, paused) != paused);
    }

    /// Waits until the rate limit admits `bytes`, or until `is_urgent` returns true.
    pub(super) async fn take(&self, bytes: u64, is_urgent: impl Fn() -> bool) {
        if bytes == 0 || is_urgent() {
            return;
        }
        let rate = self.rate.load(Ordering::Relaxed);
        let begins = {
            let mut free = lock(&self.free);
            let begins = (*free).max(Instant::now());
            *free = begins + Duration::from_secs_f64(bytes as f64 / rate as f64);
            begins
        };
        while Instant::now() < begins && !is_urgent() {
            tokio::time::sleep_until(begins.min(Instant::now() + URGENCY_CHECK)).await;
        }
    }
}

/// The most that a follower may be sent at once on account of the partition's new writes, in bytes.
const MAX_CREDIT: i64 = 64 << 20;

/// Decides how much of one follower's traffic counts against the throttle. Only its backlog does: the follower gets the
/// partition's new writes on top, so that it catches up even if those exceed the throttle.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The bytes that the follower lacked after the previous request, if it was far behind.
    missing: Option<u64>,
    /// The bytes that were written to the partition meanwhile, and have not been sent for free yet.
    credit: i64,
}

impl Backlog {
    /// For a request of `bytes` to a follower whose log ends at index `last`: the bytes to throttle, or `None` if the
    /// follower is not [`FAR_BEHIND`].
    pub(super) fn charge(&mut self, leader: &Partition, last: u64, bytes: u64) -> Option<u64> {
        let log = leader.log();
        let missing = log.bytes_after(last);
        let uncommitted = || log.bytes_after(leader.committed().map_or(0, |it| it.index));
        if missing <= FAR_BEHIND.get() || missing.saturating_sub(uncommitted()) <= FAR_BEHIND.get() {
            *self = Self::default();
            return None;
        }
        coverage::mark("a follower is far behind");
        // `missing` is an estimate, so the difference can be negative.
        let written = self.missing.map_or(0, |before| missing.cast_signed() - before.cast_signed());
        self.missing = Some(missing.saturating_sub(bytes));
        self.credit = (self.credit + written).clamp(-FAR_BEHIND.get().cast_signed(), MAX_CREDIT);
        let free = self.credit.clamp(0, bytes.cast_signed());
        self.credit -= free;
        Some(bytes - free.cast_unsigned())
    }
}
