//! Raft invariants that are checked at run time, including in release builds.
//!
//! openraft is alpha software and the storage layer is custom, so neither is trusted. A violation is logged and stops
//! the Raft group, never the node. The Raft task and clients get a storage error, and the group acknowledges nothing
//! more.

use std::{collections::VecDeque, fmt};

use log_store::{BatchHeader, LogId, Vote};

/// The invariant that was violated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A vote of an older term was saved.
    #[error("the term decreased from {from} to {to}")]
    TermDecreased { from: u64, to: u64 },
    /// The committed entry moved backwards.
    #[error("the committed entry moved back from {from:?} to {to:?}")]
    CommitDecreased { from: LogId, to: Option<LogId> },
    /// openraft considers an entry committed although the entry is not durable on a quorum of replicas.
    #[error("entry {committed:?} is committed but durable only up to {durable:?}")]
    CommittedNotDurable {
        committed: LogId,
        /// The last durable entry.
        durable: Option<LogId>,
    },
    /// An entry was reported as durable after a later one: the durable end would move backwards.
    #[error("entry {next:?} was reported durable after {last:?}")]
    DurableOutOfOrder { last: LogId, next: LogId },
    /// An entry was skipped or applied twice.
    #[error("entry {next:?} was applied after {last:?}")]
    ApplyGap {
        /// The last applied entry.
        last: LogId,
        next: LogId,
    },
    /// Two different entries have the same index and term.
    #[error("entry {log_id:?} has checksums {first:#010x} and {second:#010x}")]
    TwoChecksums { log_id: LogId, first: u32, second: u32 },
    /// The marker that ends a transaction cannot be read.
    #[error("the transaction marker in entry {log_id:?} cannot be read: {reason}")]
    Marker { log_id: LogId, reason: String },
    /// A replicated entry does not follow on from the local log.
    #[error(
        "the leader's entry {log_id:?} of offset {offset} and epoch {epoch} does not follow {last:?}, offset {next_offset}"
    )]
    NotNext {
        log_id: LogId,
        /// The base offset of the entry's batch.
        offset: i64,
        /// The leader epoch of the entry's batch.
        epoch: i32,
        /// The last local entry.
        last: Option<LogId>,
        /// The local log end offset.
        next_offset: i64,
    },
    /// A leader that was elected after a loss would overwrite records.
    #[error(
        "the leader lacks acknowledged records, perhaps: it has entry {leaders:?} from after a loss, and this replica has records up to \
         {last:?}; this replica's files are kept"
    )]
    GivenUp { last: LogId, leaders: LogId },
    /// The leader would overwrite a committed entry.
    #[error(
        "the leader lacks acknowledged records: it has entry {leaders:?}, and this replica has committed {committed:?}; this replica's files \
         are kept"
    )]
    Diverged {
        /// The last locally committed entry.
        committed: LogId,
        /// The leader's conflicting entry.
        leaders: LogId,
    },
    /// Two replicas have led in the same term, so entries with equal log IDs may differ.
    #[error(
        "the leader lacks acknowledged records: replica {leader} leads in the epoch in which another one committed {committed:?}; this \
         replica's files are kept"
    )]
    SecondLeader {
        /// The last locally committed entry.
        committed: LogId,
        /// The current leader's replica ID.
        leader: u64,
    },
    /// Log start, high watermark and log end are not in order.
    #[error("log start {log_start} <= high watermark {high_watermark} <= log end {log_end} does not hold")]
    OffsetsOutOfOrder { log_start: i64, high_watermark: i64, log_end: i64 },
    /// Two leaders in one term.
    #[error("term {term} has the leaders {first} and {second}")]
    TwoLeaders { term: u64, first: u64, second: u64 },
    /// This replica voted for two candidates in one term, or revoked a vote that a quorum had granted.
    #[error("vote {second:?} was saved after {first:?}")]
    TwoVotes { first: Vote, second: Vote },
}

/// The capacity that the checksum queue shrinks back to after a burst.
const KEPT_CHECKSUMS: usize = 16;
/// The checksum queue shrinks only if its capacity exceeds this.
const MAX_IDLE_CHECKSUMS: usize = 16 * KEPT_CHECKSUMS;

/// The content checksum that was first seen for an entry.
struct EntryChecksum {
    log_id: LogId,
    checksum: u32,
}

/// Whose disks a commit relies on.
#[derive(Clone, Copy)]
pub(crate) enum CommitBasis {
    /// This replica leads as the only voter, so it may commit no further than its last `durable` entry.
    OwnDisk { durable: Option<LogId> },
    /// Other replicas may have stored entries that this one has not, so its own disk proves nothing.
    Quorum,
}

/// Per-Raft-group state for the invariant checks.
#[derive(Default)]
pub(crate) struct Invariants {
    vote: Option<Vote>,
    committed: Option<LogId>,
    applied: Option<LogId>,
    /// The last entry that was reported as durable.
    reported_durable: Option<LogId>,
    /// The log ID and checksum of the last applied entry and of every entry appended after it. The list is in log order
    /// and has no gaps.
    checksums: VecDeque<EntryChecksum>,
    /// Relaxes the checks for openraft's storage test suite, which applies entries with gaps and entries that it never
    /// appended.
    #[cfg(test)]
    pub(crate) gaps_allowed: bool,
}

impl fmt::Debug for Invariants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invariants")
            .field("vote", &self.vote)
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

impl Invariants {
    /// Starts with the state of a recovered group.
    pub(crate) fn new(vote: Option<Vote>, committed: Option<LogId>, applied: Option<LogId>) -> Self {
        Self {
            vote,
            committed,
            applied,
            reported_durable: None,
            checksums: VecDeque::new(),
            #[cfg(test)]
            gaps_allowed: false,
        }
    }

    /// Checks a vote that is about to be saved.
    pub(crate) fn vote(&mut self, vote: Vote) -> Result<(), Violation> {
        if let Some(saved) = self.vote {
            if vote.term < saved.term {
                return Err(Violation::TermDecreased { from: saved.term, to: vote.term });
            }

            // A committed vote names the leader of its term.
            if vote.term == saved.term && vote.committed && saved.committed && vote.node != saved.node {
                return Err(Violation::TwoLeaders { term: saved.term, first: saved.node, second: vote.node });
            }

            if !vote.may_follow(saved) {
                return Err(Violation::TwoVotes { first: saved, second: vote });
            }
        }

        self.vote = Some(vote);
        Ok(())
    }

    /// Checks the content checksum of an entry that was appended or read back.
    pub(crate) fn entry(&mut self, log_id: LogId, checksum: u32) -> Result<(), Violation> {
        test_hook! {
            if self.gaps_allowed {
                return Ok(());
            }
        }

        let position = match self.checksums.front() {
            // The entry is older than every stored checksum, so there is nothing to compare.
            Some(oldest) if log_id.index < oldest.log_id.index => return Ok(()),
            Some(oldest) => (log_id.index - oldest.log_id.index) as usize,
            None => 0,
        };

        match self.checksums.get(position) {
            Some(seen) if seen.log_id == log_id => {
                if seen.checksum != checksum {
                    return Err(Violation::TwoChecksums { log_id, first: seen.checksum, second: checksum });
                }
                return Ok(());
            }
            // The term differs, so the log was truncated at this index.
            Some(_) => self.checksums.truncate(position),
            // There is a gap before this entry, because a snapshot was installed.
            None if position > self.checksums.len() => self.checksums.clear(),
            None => {}
        }

        self.checksums.push_back(EntryChecksum { log_id, checksum });
        Ok(())
    }

    /// Records that all entries up to `last` were reported as durable. Fails if the previous report named a later
    /// entry.
    pub(crate) fn reported_durable(&mut self, last: LogId) -> Result<(), Violation> {
        test_hook! {
            if self.gaps_allowed {
                return Ok(());
            }
        }

        let previous = self.reported_durable.replace(last);
        match previous {
            Some(previous) if last < previous => {
                Err(Violation::DurableOutOfOrder { last: previous, next: last })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a replicated batch continues the local log, which ends at `last` and `next_offset`. The batch CRC
    /// covers neither the base offset nor the leader epoch, so they need this separate check.
    pub(crate) fn copied(
        log_id: LogId,
        header: &BatchHeader,
        last: Option<LogId>,
        next_offset: i64,
    ) -> Result<(), Violation> {
        let offset = header.base_offset;
        let epoch = header.partition_leader_epoch;
        let next_index = last.map_or(0, |last| last.index + 1);

        if log_id.index == next_index && offset == next_offset && u64::try_from(epoch) == Ok(log_id.term) {
            return Ok(());
        }
        Err(Violation::NotNext { log_id, offset, epoch, last, next_offset })
    }

    /// Records that the log was truncated after `last`. Waiters for later entries have already been notified.
    pub(crate) fn cut(&mut self, last: Option<LogId>) {
        self.reported_durable = last;
    }

    /// Checks a new commit index.
    pub(crate) fn commit(&mut self, committed: Option<LogId>, basis: CommitBasis) -> Result<(), Violation> {
        if committed < self.committed
            && let Some(from) = self.committed
        {
            return Err(Violation::CommitDecreased { from, to: committed });
        }

        if let Some(committed) = committed
            && let CommitBasis::OwnDisk { durable } = basis
            && durable.is_none_or(|durable| durable < committed)
        {
            return Err(Violation::CommittedNotDurable { committed, durable });
        }

        self.committed = committed;
        Ok(())
    }

    /// Checks an entry that is about to be applied.
    pub(crate) fn apply(&mut self, next: LogId) -> Result<(), Violation> {
        test_hook! {
            if self.gaps_allowed {
                return Ok(());
            }
        }

        if let Some(last) = self.applied
            && (next.index != last.index + 1 || next.term < last.term)
        {
            return Err(Violation::ApplyGap { last, next });
        }
        self.applied = Some(next);

        // Of the applied entries, only the last keeps its checksum.
        while self.checksums.front().is_some_and(|oldest| oldest.log_id.index < next.index) {
            self.checksums.pop_front();
        }
        if self.checksums.len() < KEPT_CHECKSUMS && self.checksums.capacity() > MAX_IDLE_CHECKSUMS {
            self.checksums.shrink_to(KEPT_CHECKSUMS);
        }
        Ok(())
    }

    /// Notes that the batch that was just applied stands for all entries up to `last`.
    pub(crate) fn skip_to(&mut self, last: LogId) {
        self.applied = Some(last);
    }

    /// Notes that a snapshot replaced everything up to `last`.
    pub(crate) fn installed(&mut self, last: Option<LogId>) {
        self.applied = last;
        self.committed = self.committed.max(last);
    }

    /// Checks that `log_start <= high_watermark <= log_end`. Called whenever one of them changes.
    pub(crate) fn offsets(log_start: i64, high_watermark: i64, log_end: i64) -> Result<(), Violation> {
        if log_start <= high_watermark && high_watermark <= log_end {
            return Ok(());
        }
        Err(Violation::OffsetsOutOfOrder { log_start, high_watermark, log_end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn vote(term: u64, node: u64, committed: bool) -> Vote {
        Vote { term, node, committed }
    }

    /// Each invariant accepts a legal history and reports the right violation otherwise.
    #[test]
    fn each_invariant_trips_when_it_is_violated() {
        let mut group = Invariants::new(Some(vote(3, 1, true)), Some(id(3, 5)), Some(id(3, 5)));
        group.vote(vote(4, 1, false)).unwrap();
        group.vote(vote(4, 1, true)).unwrap();
        assert_eq!(group.vote(vote(3, 1, false)), Err(Violation::TermDecreased { from: 4, to: 3 }));
        assert_eq!(group.vote(vote(4, 2, true)), Err(Violation::TwoLeaders { term: 4, first: 1, second: 2 }));
        let (first, second) = (vote(4, 1, true), vote(4, 2, false));
        assert_eq!(group.vote(second), Err(Violation::TwoVotes { first, second }));

        group.commit(Some(id(4, 6)), CommitBasis::OwnDisk { durable: Some(id(4, 6)) }).unwrap();
        assert_eq!(
            group.commit(Some(id(3, 5)), CommitBasis::Quorum),
            Err(Violation::CommitDecreased { from: id(4, 6), to: Some(id(3, 5)) })
        );
        assert_eq!(
            group.commit(Some(id(4, 7)), CommitBasis::OwnDisk { durable: Some(id(4, 6)) }),
            Err(Violation::CommittedNotDurable { committed: id(4, 7), durable: Some(id(4, 6)) })
        );
        assert_eq!(
            group.commit(Some(id(4, 7)), CommitBasis::OwnDisk { durable: None }),
            Err(Violation::CommittedNotDurable { committed: id(4, 7), durable: None })
        );
        group.commit(Some(id(4, 7)), CommitBasis::Quorum).unwrap();

        group.apply(id(4, 6)).unwrap();
        assert_eq!(group.apply(id(4, 8)), Err(Violation::ApplyGap { last: id(4, 6), next: id(4, 8) }));
        assert_eq!(group.apply(id(4, 6)), Err(Violation::ApplyGap { last: id(4, 6), next: id(4, 6) }));
        assert_eq!(group.apply(id(3, 7)), Err(Violation::ApplyGap { last: id(4, 6), next: id(3, 7) }));
        group.installed(Some(id(4, 20)));
        group.apply(id(4, 21)).unwrap();

        let two = |log_id, first, second| Err(Violation::TwoChecksums { log_id, first, second });
        for index in 22..122 {
            group.entry(id(4, index), 7).unwrap();
        }
        for index in 22..122 {
            group.apply(id(4, index)).unwrap();
            assert_eq!(group.entry(id(4, index), 8), two(id(4, index), 7, 8), "however much is in flight");
            group.entry(id(4, index), 7).unwrap();
        }
        group.entry(id(4, 122), 7).unwrap();
        group.entry(id(4, 123), 7).unwrap();
        group.entry(id(5, 122), 8).unwrap();
        group.entry(id(5, 123), 8).unwrap();
        assert_eq!(group.entry(id(5, 122), 7), two(id(5, 122), 8, 7));

        group.reported_durable(id(4, 121)).unwrap();
        group.reported_durable(id(4, 123)).unwrap();
        group.cut(Some(id(4, 121)));
        group.reported_durable(id(5, 122)).unwrap();
        assert_eq!(
            group.reported_durable(id(4, 123)),
            Err(Violation::DurableOutOfOrder { last: id(5, 122), next: id(4, 123) })
        );

        Invariants::offsets(0, 0, 0).unwrap();
        Invariants::offsets(3, 5, 9).unwrap();
        assert!(Invariants::offsets(6, 5, 9).is_err());
        assert!(Invariants::offsets(3, 10, 9).is_err());
    }
}
