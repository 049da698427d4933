//! A replica's role, Raft state and watermarks.

use bytes::Bytes;
use log_store::{GroupState, LogId, Vote};
use uuid::Uuid;

use crate::{
    ReplicationError,
    metadata::METADATA_TOPIC_ID,
    raft::{
        invariants::Invariants,
        snapshot::{Members, SnapshotContents},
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
    pub(super) epoch: i32,
    pub(super) committed: Option<LogId>,
    pub(super) applied: Option<LogId>,
    pub(super) membership: Members,
    /// Whether this replica is the only voter.
    pub(super) alone: bool,
    pub(super) log_start: i64,
    /// The log start offset that a `Trim` entry or a snapshot has set. `log_start` follows the high watermark up to
    /// it: a snapshot can end below it, and so can the compacted entries before the `Trim` (`BatchHeader::part`).
    pub(super) trimmed_to: i64,
    pub(super) high_watermark: i64,
    /// The first offset of the earliest open transaction.
    pub(super) unstable: Option<i64>,
    pub(super) durable: Option<LogId>,
    pub(super) durable_end: i64,
    /// Where to take the next snapshot. No snapshot is taken while this is `None`.
    pub(super) boundary: Option<(Boundary, Members)>,
    /// The index up to which `Partition::release` last asked openraft to purge.
    pub(super) purge_target: u64,
    /// openraft does not purge entries that it may need to send, so a lagging follower can block a purge. This is the
    /// index of the previously requested purge if that purge is still blocked, and 0 otherwise.
    pub(super) blocked_purge_target: u64,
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
            epoch: state.vote.map_or(0, |vote| epoch_of(vote.term)),
            committed: applied,
            applied,
            membership: Members::default(),
            alone: false,
            log_start: state.log_start,
            trimmed_to: state.log_start,
            high_watermark: state.log_start,
            unstable: None,
            durable: state.end.last,
            durable_end: state.end.next_offset,
            boundary: None,
            purge_target: 0,
            blocked_purge_target: 0,
            snapshot: None,
            producers_saved: 0,
            invariants: Invariants::new(state.vote, applied, applied),
        }
    }

    /// Moves the log start offset toward `offset`, as far as the high watermark allows.
    pub(super) fn trim_to(&mut self, offset: i64) {
        self.trimmed_to = self.trimmed_to.max(offset);
        self.log_start = self.log_start.max(self.trimmed_to.min(self.high_watermark));
    }

    /// Called for a term that begins at `offset`. After an unclean election, the offsets from there on belong to new
    /// records, which an earlier trim must not delete. Otherwise the `Trim` entry is still to come. The metadata has no
    /// such elections, and must not be read before the rewrite at `trimmed_to`.
    pub(super) fn begin_term(&mut self, topic: Uuid, offset: i64) {
        if topic != METADATA_TOPIC_ID {
            self.trimmed_to = self.trimmed_to.min(offset).max(self.log_start);
        }
    }

    /// The last stable offset, which bounds `read_committed` fetches.
    pub(super) fn last_stable(&self) -> i64 {
        // The first records of an open transaction may have been deleted, so never return less than the log start
        // offset.
        self.unstable
            .map_or(self.high_watermark, |offset| offset.max(self.log_start).min(self.high_watermark))
    }

    pub(super) fn take_snapshot(
        &mut self,
        log_id: Option<LogId>,
        next_offset: i64,
        members: Members,
    ) -> SnapshotContents {
        let contents = SnapshotContents {
            log_id,
            membership: members,
            next_offset,
            log_start: self.trimmed_to,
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

/// Converts a Raft term to a leader epoch. It always fits, because votes with terms above `i32::MAX` are rejected.
pub(super) fn epoch_of(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}
