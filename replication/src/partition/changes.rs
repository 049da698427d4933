//! Bounded logs of the replicas that have changed. They let peers and control loops do work only for what changed.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use log_store::{ReplicaId, Threshold};
use uuid::Uuid;

use crate::lock;

/// The number of changes that are kept. A reader that falls further behind must look at all replicas.
const KEPT_CHANGES: Threshold<usize> = Threshold::new("kept changes", 1..=32 << 10);

/// A replica that has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Changed {
    pub(crate) replica: ReplicaId,
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
}

/// The changes of a node's own replicas.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Changes of leadership, ISR and health, from which peers refresh their view.
    pub(crate) announced: ChangeLog,
    /// The same, and also votes, topic changes, and starts and stops of Raft tasks.
    pub(crate) local: ChangeLog,
}

#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    /// Increases by one with each change, while `recent` is locked.
    version: AtomicU64,
    recent: Mutex<VecDeque<Changed>>,
}

impl ChangeLog {
    pub(crate) fn starting_at(version: u64) -> Self {
        Self { version: AtomicU64::new(version), recent: Mutex::default() }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Records a change. Call this once the change is visible to other threads, because a reader looks only once.
    pub(crate) fn note(&self, changed: Changed) {
        let mut recent = lock(&self.recent);
        if recent.len() == KEPT_CHANGES.get() {
            recent.pop_front();
        }
        recent.push_back(changed);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Records a change that may affect any replica.
    pub(crate) fn note_all(&self) {
        let mut recent = lock(&self.recent);
        recent.clear();
        self.version.fetch_add(1, Ordering::Release);
    }

    /// The current version, and the replicas that have changed since `version`. `None` if those are not known.
    pub(crate) fn since(&self, version: u64) -> (u64, Option<BTreeSet<Changed>>) {
        let recent = lock(&self.recent);
        let current = self.version();

        // The count exceeds `recent` if `version` is too old, or comes from before a restart of this node.
        let count = usize::try_from(current.wrapping_sub(version)).unwrap_or(usize::MAX);
        let Some(first) = recent.len().checked_sub(count) else { return (current, None) };
        (current, Some(recent.range(first..).copied().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_known_only_for_recent_versions() {
        let changed = |replica| Changed { replica: ReplicaId(replica), topic: Uuid::nil(), partition: 0 };
        let log = ChangeLog::starting_at(100);
        for replica in [1, 2, 1] {
            log.note(changed(replica));
        }
        assert_eq!(log.since(100), (103, Some([1, 2].map(changed).into())));
        assert_eq!(log.since(102).1, Some([changed(1)].into()));
        assert_eq!(log.since(103).1, Some([].into()));
        assert_eq!((log.since(99).1, log.since(104).1), (None, None), "versions of another process");
        for _ in 0..KEPT_CHANGES.get() {
            log.note(changed(3));
        }
        assert_eq!((log.since(102).1, log.since(103).1), (None, Some([changed(3)].into())));
        let before = log.version();
        log.note_all();
        assert_eq!(log.since(before), (before + 1, None));
    }
}
