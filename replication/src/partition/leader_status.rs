//! What the control loops have found out about a leader. Peers must learn of each change.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};

use log_store::ReplicaId;

use super::Partition;

/// Whether a leader is committing its entries promptly. Set by the progress watchdog and reset by each commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commits {
    Timely,
    /// An entry has been uncommitted for at least half a second.
    Late,
    /// An entry has been uncommitted for seconds although a majority is reachable. Another replica may take over as
    /// leader.
    Stuck,
}

/// The ISR bitmask that includes every replica.
const ALL_IN_SYNC: u32 = u32::MAX;

pub(super) struct LeaderStatus {
    /// The ISR as a bitmask, in replica assignment order.
    in_sync: AtomicU32,
    /// A [`Commits`].
    commits: AtomicU8,
}

impl Default for LeaderStatus {
    fn default() -> Self {
        Self { in_sync: AtomicU32::new(ALL_IN_SYNC), commits: AtomicU8::new(Commits::Timely as u8) }
    }
}

impl LeaderStatus {
    /// A new leader starts with all replicas in sync.
    pub(super) fn begin_term(&self) {
        self.in_sync.store(ALL_IN_SYNC, Ordering::Relaxed);
    }
}

impl Partition {
    /// The ISR as a bitmask, in replica assignment order.
    pub(crate) fn in_sync(&self) -> u32 {
        self.leader_status.in_sync.load(Ordering::Relaxed)
    }

    /// Updates the ISR bitmask.
    pub(crate) fn set_in_sync(&self, replicas: u32) {
        let before = self.leader_status.in_sync.swap(replicas, Ordering::Relaxed);
        if before != replicas {
            self.note_change();
        }
    }

    pub(crate) fn set_commits(&self, commits: Commits) {
        let before = self.leader_status.commits.swap(commits as u8, Ordering::Relaxed);

        // Peers are told only whether the leader is stuck.
        let was_stuck = before == Commits::Stuck as u8;
        let is_stuck = commits == Commits::Stuck;
        if was_stuck != is_stuck {
            self.note_change();
        }
    }

    /// See [`Commits::Stuck`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.leader_status.commits.load(Ordering::Relaxed) == Commits::Stuck as u8
    }

    /// Whether `follower` may be holding up a commit. Meaningful only on the leader.
    pub(crate) fn waits_for(&self, follower: ReplicaId) -> bool {
        let is_late =
            self.leader_status.commits.load(Ordering::Relaxed) != Commits::Timely as u8 || self.is_waiting();
        is_late && self.voters().contains(&follower.0)
    }
}
