//! Whether this node's disk, threads and links make progress. `membership::progress` and `membership::threads` update it.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use crate::lock;

/// A disk is stalled after this many watchdog checks without a completed WAL write.
pub(crate) const STALLED_CHECKS: u32 = 4;
/// If no peer can reach this node for this many checks, the node transfers its leaderships to other nodes. Its
/// partition leaders can still replicate over outbound connections, so no election would ever replace them.
const UNREACHABLE_CHECKS: u32 = 3;
/// How long a node declines leadership after a disk stall or a stuck leader.
const PROBATION: Duration = Duration::from_secs(30);

/// The progress watchdog's current findings.
#[derive(Debug, Default)]
pub(crate) struct NodeProgress {
    /// Consecutive watchdog checks at which WAL writes were queued and none had completed.
    pub(crate) disk_checks: AtomicU32,
    /// Whether the node has withdrawn because of a stalled disk.
    pub(crate) has_withdrawn: AtomicBool,
    /// Whether the node has withdrawn because of a blocked thread.
    is_blocked: AtomicBool,
    has_slow_thread: AtomicBool,
    /// The number of consecutive watchdog checks at which this node could not reach a majority, or was itself
    /// unreachable.
    pub(crate) cut_off_checks: AtomicU32,
    /// Consecutive checks at which no peer could reach this node.
    pub(crate) unreachable_checks: AtomicU32,
    pub(crate) has_stuck_leaders: AtomicBool,
    /// Set when a leader on this node is deposed for failing to commit. Stays set until the node's other leaderships
    /// have been transferred.
    pub(crate) was_replaced: AtomicBool,
    probation_ends: Mutex<Option<Instant>>,
}

impl NodeProgress {
    /// Whether the current WAL write has taken longer than one check interval.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.disk_checks.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.disk_checks.load(Ordering::Relaxed) >= STALLED_CHECKS
    }

    /// Whether the node has suspended its heartbeats, so that other nodes take over.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.has_withdrawn.load(Ordering::Relaxed) || self.is_blocked.load(Ordering::Relaxed)
    }

    /// Whether a thread has made no progress for one check interval.
    pub(super) fn has_slow_thread(&self) -> bool {
        self.has_slow_thread.load(Ordering::Relaxed)
    }

    /// Records the result of a check of the threads.
    pub(super) fn set_threads(&self, is_slow: bool, withdraws: bool) {
        if withdraws {
            self.begin_probation();
        }
        self.has_slow_thread.store(is_slow, Ordering::Relaxed);
        self.is_blocked.store(withdraws, Ordering::Relaxed);
    }

    /// Whether no other node has reached this one for a while.
    pub(crate) fn stays_unreachable(&self) -> bool {
        self.unreachable_checks.load(Ordering::Relaxed) >= UNREACHABLE_CHECKS
    }

    /// Whether the node declines leadership, because it has a stuck leader or has stalled recently.
    pub(crate) fn is_on_probation(&self) -> bool {
        self.has_stuck_leaders.load(Ordering::Relaxed)
            || lock(&self.probation_ends).is_some_and(|end| Instant::now() < end)
    }

    /// Returns and clears the flag that is set when a leader on this node is deposed for failing to commit.
    pub(crate) fn take_was_replaced(&self) -> bool {
        self.was_replaced.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn begin_probation(&self) {
        *lock(&self.probation_ends) = Some(Instant::now() + PROBATION);
    }
}
