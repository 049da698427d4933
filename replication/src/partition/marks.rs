//! A replica's role, Raft state and watermarks.

use std::ops::Range;

use bytes::Bytes;
use log_store::{EpochStart, GroupState, LeaderEpoch, Log, LogId, TermStart, Vote, leader_epochs};
use uuid::Uuid;

use super::sole_voter::SoleVoter;
use crate::{
    ReplicationError,
    metadata::METADATA_TOPIC_ID,
    raft::{
        invariants::Invariants,
        snapshot::{Members, Released, SnapshotContents},
    },
};

/// The current role of this replica.
#[derive(Clone, Debug)]
pub(super) enum Role {
    /// A leader that has applied an entry of its own term.
    Serving,
    /// A follower, or a new leader that has not yet applied an entry of its own term.
    Waiting,
    /// The topic was deleted.
    Deleted,
    /// A segment write failed or the Raft task crashed. The replica will be restarted.
    Broken(String),
    /// The storage is corrupt, or an invariant was violated.
    Failed(String),
    /// The node is stopping.
    Stopping,
}

impl Role {
    /// The error for a request that needs a serving leader. `None` if this replica is one.
    pub(super) fn error(&self) -> Option<ReplicationError> {
        match self {
            Self::Serving => None,
            Self::Waiting => Some(ReplicationError::NotLeader),
            Self::Deleted => Some(ReplicationError::TopicDeleted),
            Self::Broken(reason) | Self::Failed(reason) => Some(ReplicationError::Storage(reason.clone())),
            Self::Stopping => Some(ReplicationError::Stopping),
        }
    }

    /// Whether the role is terminal.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Deleted | Self::Failed(_) | Self::Stopping)
    }
}

/// A replica's role, Raft state and watermarks, protected by a single lock.
#[derive(Debug)]
pub(super) struct Marks {
    pub(super) role: Role,
    pub(super) vote: Option<Vote>,
    /// The term that this replica leads, set as soon as its vote is committed.
    pub(super) leading: Option<u64>,
    /// The leader epoch in which this replica serves. Valid only in `Role::Serving`.
    pub(super) epoch: LeaderEpoch,
    pub(super) committed: Option<LogId>,
    pub(super) applied: Option<LogId>,
    pub(super) membership: Members,
    pub(super) sole_voter: SoleVoter,
    /// The first offset that the local log serves.
    pub(super) local_start: i64,
    /// The local start offset that an entry or a snapshot has set. `local_start` follows the high watermark up to
    /// it: a snapshot can end below it, and so can the compacted entries before the `Trim` (`BatchHeader::part`).
    pub(super) trimmed_to: i64,
    /// The records from here to `trimmed_to` are released: they are only in the bucket. The bucket drops those below it,
    /// so missing local files must never raise it.
    pub(super) deleted_to: i64,
    pub(super) high_watermark: i64,
    /// The first offset of the earliest open transaction.
    pub(super) unstable: Option<i64>,
    /// The last entry that this replica has acknowledged. With write caching, it may be only in the page cache.
    pub(super) durable: Option<LogId>,
    /// The last entry that would survive a power cut; `durable_end` is the offset after it.
    pub(super) synced: Option<LogId>,
    pub(super) durable_end: i64,
    /// Where to take the next snapshot. No snapshot is taken while this is `None`.
    pub(super) boundary: Option<(Boundary, Members)>,
    /// The index up to which `Partition::purge_trimmed` last asked openraft to purge.
    pub(super) purge_target: u64,
    /// openraft does not purge entries that it may need to send, so a lagging follower can block a purge. This is the
    /// index of the previously requested purge if that purge is still blocked.
    pub(super) blocked_purge_target: Option<u64>,
    pub(super) snapshot: Option<SnapshotContents>,
    /// The index at which the producer state was last saved with a checkpoint.
    pub(super) producers_saved: u64,
    pub(super) invariants: Invariants,
}

impl Marks {
    pub(super) fn new(state: &GroupState, applied: Option<LogId>) -> Self {
        Self {
            role: Role::Waiting,
            vote: state.vote,
            leading: None,
            epoch: state.vote.map_or(LeaderEpoch::ZERO, |vote| LeaderEpoch::of_term(vote.term)),
            committed: applied,
            applied,
            membership: Members::default(),
            sole_voter: SoleVoter::default(),
            local_start: state.log_start,
            deleted_to: state.log_start,
            trimmed_to: state.log_start,
            high_watermark: state.log_start,
            unstable: None,
            durable: state.end.last,
            synced: state.end.last,
            durable_end: state.end.next_offset,
            boundary: None,
            purge_target: 0,
            blocked_purge_target: None,
            snapshot: None,
            producers_saved: 0,
            invariants: Invariants::new(state.vote, applied, applied),
        }
    }

    pub(super) fn note_synced(&mut self, last: LogId, next_offset: i64) {
        self.synced = self.synced.max(Some(last));
        self.durable_end = self.durable_end.max(next_offset);
    }

    /// Moves the log start offset toward `offset`, as far as the high watermark allows.
    pub(super) fn trim_to(&mut self, offset: i64) {
        self.deleted_to = self.deleted_to.max(offset);
        self.release_to(offset);
    }

    /// Like `trim_to`, but moves only the local start offset.
    pub(super) fn release_to(&mut self, offset: i64) {
        self.trimmed_to = self.trimmed_to.max(offset);
        self.local_start = self.local_start.max(self.trimmed_to.min(self.high_watermark));
    }

    /// Forgets the part of a trim or release above `offset` that has not taken effect.
    pub(super) fn cancel_trim_above(&mut self, offset: i64) {
        self.trimmed_to = self.trimmed_to.min(offset).max(self.local_start);
        self.deleted_to = self.deleted_to.min(self.trimmed_to);
    }

    /// Forgets all of a trim or release that has not taken effect.
    pub(super) fn cancel_pending_trim(&mut self) {
        self.cancel_trim_above(self.local_start);
    }

    /// Raises both start offsets to those of `snapshot`.
    pub(super) fn follow_snapshot(&mut self, snapshot: &SnapshotContents) {
        self.trim_to(snapshot.partition_start());
        self.release_to(snapshot.local_start);
    }

    pub(super) fn log_start(&self) -> i64 {
        self.deleted_to.min(self.local_start)
    }

    pub(super) fn has_released(&self) -> bool {
        self.deleted_to < self.trimmed_to
    }

    /// The terms of the released records and of the log. Only their numbers and offsets are valid.
    pub(super) fn all_terms(&self, log: &Log) -> Vec<TermStart> {
        let mut terms = log.terms();
        let Some(released) = self.snapshot.as_ref().and_then(|snapshot| snapshot.released.as_ref()) else {
            return terms;
        };

        // For a term that both have, the snapshot counts: the log may lack its first records.
        let as_term = |&EpochStart { epoch, start_offset }: &EpochStart| TermStart {
            term: epoch.term(),
            first_index: 0,
            start_offset,
        };
        let last_released = released.epochs.last().map(|start| start.epoch.term());
        let replaced = terms.partition_point(|start| Some(start.term) <= last_released);
        terms.splice(..replaced, released.epochs.iter().map(as_term));
        terms
    }

    /// The leader epochs that have records in `range`, with their first offsets.
    pub(super) fn epochs_in(&self, log: &Log, range: Range<i64>) -> Vec<EpochStart> {
        let mut terms = self.all_terms(log);
        terms.retain(|term| term.start_offset < range.end);
        leader_epochs::rows(&terms, range.start, range.end)
    }

    /// Called for a term that begins at `offset`. After an unclean election, the offsets from there on belong to new
    /// records, which an earlier trim must not delete. Otherwise the `Trim` entry is still to come. The metadata has no
    /// such elections, and must not be read before the rewrite at `trimmed_to`.
    pub(super) fn begin_term(&mut self, topic: Uuid, offset: i64) {
        if topic != METADATA_TOPIC_ID {
            self.cancel_trim_above(offset);
        }
    }

    /// The last stable offset, which bounds `read_committed` fetches.
    pub(super) fn last_stable(&self) -> i64 {
        let Some(first_unstable) = self.unstable else { return self.high_watermark };
        // The first records of an open transaction may have been deleted.
        first_unstable.max(self.log_start()).min(self.high_watermark)
    }

    /// Describes a snapshot that ends with `log_id`, without the producer state, and records it as the latest.
    pub(super) fn take_snapshot(
        &mut self,
        log: &Log,
        log_id: Option<LogId>,
        next_offset: i64,
        members: Members,
    ) -> SnapshotContents {
        let contents = SnapshotContents {
            log_id,
            membership: members,
            next_offset,
            local_start: self.trimmed_to,
            released: self.has_released().then(|| Released {
                log_start: self.deleted_to,
                epochs: self.epochs_in(log, self.deleted_to..next_offset),
            }),
            producers: Bytes::new(),
        };
        self.snapshot = Some(contents.clone());
        contents
    }
}

/// The end of a segment, where a snapshot can be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Boundary {
    /// The last entry that the snapshot replaces.
    pub(super) log_id: LogId,
    /// Offset of the first record that is kept.
    pub(super) next_offset: i64,
}
