//! Plain value types for Raft IDs, votes and entries.

use std::{cmp::Ordering, fmt};

use bytes::Bytes;

/// Identifies a partition replica. Every replica assignment gets a new ID, which is never reused. It also serves as the
/// replica's Raft node ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReplicaId(pub u64);

impl fmt::Display for ReplicaId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Identifies an entry of a replica's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId {
    /// Term of the leader that appended the entry.
    pub term: u64,
    /// Zero-based, gapless position in the Raft log.
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Vote {
    /// The term voted in.
    pub term: u64,
    /// The replica voted for.
    pub node: u64,
    /// Whether a quorum voted for `node` in this term.
    pub committed: bool,
}

impl Vote {
    /// Whether this vote may replace the persisted vote `before`. A replica votes for only one candidate per term.
    /// However, if another candidate wins that term, the replica replaces its vote with a committed vote for the
    /// winner.
    pub fn may_follow(self, before: Self) -> bool {
        match self.term.cmp(&before.term) {
            Ordering::Less => false,
            Ordering::Greater => true,
            Ordering::Equal if before.committed => self == before,
            Ordering::Equal => self.committed || self.node == before.node,
        }
    }
}

/// Where a Raft term starts in the log, like an entry of Kafka's leader epoch cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermStart {
    /// The term (= Kafka's leader epoch).
    pub term: u64,
    /// Index of the term's first entry.
    pub first_index: u64,
    /// The log end offset when the term's first entry was appended.
    pub start_offset: i64,
}

/// A Raft entry without records: a no-op, a membership change or a log trim. The `replication` crate defines the
/// payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlEntry {
    pub log_id: LogId,
    /// The log's end offset when the entry was appended.
    pub offset: i64,
    /// The entry's bytes; this crate does not interpret them.
    pub payload: Bytes,
}

/// The end of a log, where the next entry is appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// Base offset of the active segment.
    pub segment: i64,
    /// Byte position of the next batch in the active segment.
    pub position: u64,
    /// The last entry, even if it has been purged; `None` for a log that never had an entry.
    pub last: Option<LogId>,
    /// Offset of the next record.
    pub next_offset: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica that voted for itself and lost the election stores a vote for the winner in the same term.
    #[test]
    fn a_vote_changes_in_its_term_only_for_the_winner() {
        let vote = |term, node, committed| Vote { term, node, committed };
        let own = vote(5, 1, false);
        for (next, may) in [
            (vote(5, 1, false), true),
            (vote(5, 1, true), true),
            (vote(5, 2, true), true),
            (vote(5, 2, false), false),
            (vote(4, 1, true), false),
            (vote(6, 2, false), true),
        ] {
            assert_eq!(next.may_follow(own), may, "{next:?}");
        }
        let won = vote(5, 2, true);
        for (next, may) in
            [(won, true), (vote(5, 2, false), false), (vote(5, 1, true), false), (vote(6, 1, false), true)]
        {
            assert_eq!(next.may_follow(won), may, "{next:?}");
        }
    }
}
