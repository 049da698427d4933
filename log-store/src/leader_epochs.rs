//! Leader epochs (= Raft terms) and the offsets at which they begin (KIP-101), computed from the term table of a Raft
//! group.
//!
//! `leader-epoch-checkpoint` is a text file in Kafka's format: the version (0), the number of rows, then one
//! `epoch offset` row per epoch. It is generated from the term table so that Kafka's tools can read it. A term without
//! batches gets no row: it wrote no record, so no client can refer to it.

use std::fmt::{self, Write as _};

use serde::{Deserialize, Serialize};

use crate::TermStart;

/// A partition's leader epoch. It has a type so that it cannot be passed for a node ID or a partition index. It is
/// printed and serialized as the bare number.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaderEpoch(i32);

impl LeaderEpoch {
    /// Kafka's value for an epoch that is unknown or does not apply.
    pub const NONE: Self = Self(-1);
    /// Below the epoch of every leader, because Raft terms start at 1.
    pub const ZERO: Self = Self(0);
    pub const MAX: Self = Self(i32::MAX);

    /// Takes the number from a request or a byte format.
    pub const fn new(number: i32) -> Self {
        Self(number)
    }

    /// The number, for a response or a byte format.
    pub const fn get(self) -> i32 {
        self.0
    }

    /// The epoch of a Raft term. It always fits, because votes with terms above `i32::MAX` are rejected.
    pub fn of_term(term: u64) -> Self {
        Self::checked_of_term(term).unwrap_or(Self::MAX)
    }

    /// Like `of_term`, but `None` for a term that does not fit.
    pub fn checked_of_term(term: u64) -> Option<Self> {
        i32::try_from(term).ok().map(Self)
    }

    /// The Raft term of this epoch. Meaningless for a negative epoch.
    pub fn term(self) -> u64 {
        self.0.unsigned_abs().into()
    }
}

impl fmt::Display for LeaderEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for LeaderEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// A leader epoch with the offset of its first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    pub epoch: LeaderEpoch,
    pub start_offset: i64,
}

/// A leader epoch with the offset after its last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    pub epoch: LeaderEpoch,
    pub end_offset: i64,
}

impl EpochEnd {
    /// What a response says if it has no epoch to report.
    pub const NONE: Self = Self { epoch: LeaderEpoch::NONE, end_offset: -1 };
}

/// Finds the largest leader epoch that has records and is not above `epoch`. Returns that epoch and its end offset. An
/// epoch ends where the next epoch with records begins. The latest epoch ends at the log end offset, even if it has no
/// records yet.
///
/// If `epoch` is below the first known epoch, the result is `epoch` itself and the start offset of the first known
/// epoch. The records before that offset were deleted, so a consumer at or after it misses nothing. Returns `None` if
/// `epoch` is above the latest epoch or the log has no epochs.
///
/// `end_offset` is the end of the log. A term without records begins and ends at the same offset, and does not count.
///
/// Source: KIP-101, `LeaderEpochFileCache.endOffsetFor` of Kafka.
pub fn end_offset_for(terms: &[TermStart], end_offset: i64, epoch: LeaderEpoch) -> Option<EpochEnd> {
    let requested = u64::try_from(epoch.get()).ok()?;
    let latest = terms.last()?;
    if requested >= latest.term {
        return (requested == latest.term).then_some(EpochEnd { epoch, end_offset });
    }

    let (up_to_requested, later) = terms.split_at(terms.partition_point(|row| row.term <= requested));
    let end = later[0].start_offset;
    let epoch = match up_to_requested.iter().rev().find(|row| row.start_offset < end) {
        Some(with_records) => LeaderEpoch::checked_of_term(with_records.term)?,
        None => epoch,
    };
    Some(EpochEnd { epoch, end_offset: end })
}

/// The leader epoch of the record at `offset`; `None` if the offset precedes all of `terms`.
pub fn epoch_of(terms: &[TermStart], offset: i64) -> Option<LeaderEpoch> {
    let begun = &terms[..terms.partition_point(|row| row.start_offset <= offset)];
    LeaderEpoch::checked_of_term(begun.last()?.term)
}

/// The start of each term that has records at or after `log_start`. The first start offset is clamped to `log_start`.
pub fn rows(terms: &[TermStart], log_start: i64, end_offset: i64) -> Vec<EpochStart> {
    let ends = terms.iter().skip(1).map(|row| row.start_offset).chain([end_offset]);

    let mut rows = Vec::new();
    for (row, end) in terms.iter().zip(ends) {
        let start_offset = row.start_offset.max(log_start);
        if start_offset < end
            && let Some(epoch) = LeaderEpoch::checked_of_term(row.term)
        {
            rows.push(EpochStart { epoch, start_offset });
        }
    }
    rows
}

/// The text of `leader-epoch-checkpoint`.
pub fn to_checkpoint(rows: &[EpochStart]) -> String {
    let mut text = format!("0\n{}\n", rows.len());
    for EpochStart { epoch, start_offset } in rows {
        let _ = writeln!(text, "{epoch} {start_offset}");
    }
    text
}

/// Why the text of a `leader-epoch-checkpoint` cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of leader-epoch-checkpoint is malformed")]
pub struct MalformedCheckpoint {
    /// One-based line number.
    pub line: usize,
}

/// Reads the rows of a `leader-epoch-checkpoint`.
///
/// # Errors
/// Fails if the version is unknown, if a row is malformed or out of order, or if the number of rows differs from the
/// count in the header.
pub fn from_checkpoint(text: &str) -> Result<Vec<EpochStart>, MalformedCheckpoint> {
    const VERSION_LINE: usize = 1;
    const COUNT_LINE: usize = 2;
    let malformed = |line| MalformedCheckpoint { line };

    let mut lines = text.lines();
    if lines.next() != Some("0") {
        return Err(malformed(VERSION_LINE));
    }
    let count: usize = lines.next().and_then(|line| line.parse().ok()).ok_or(malformed(COUNT_LINE))?;

    let mut rows: Vec<EpochStart> = Vec::new();
    for (line, number) in lines.zip(COUNT_LINE + 1..) {
        let row = parse_row(line).ok_or(malformed(number))?;
        if let Some(previous) = rows.last()
            && (row.epoch <= previous.epoch || row.start_offset < previous.start_offset)
        {
            return Err(malformed(number));
        }
        rows.push(row);
    }

    if rows.len() == count { Ok(rows) } else { Err(malformed(COUNT_LINE)) }
}

fn parse_row(line: &str) -> Option<EpochStart> {
    let (epoch, offset) = line.split_once(' ')?;
    Some(EpochStart { epoch: LeaderEpoch(epoch.parse().ok()?), start_offset: offset.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five Raft terms: term 2 has offsets 0 to 9, term 6 has 10 to 24, and term 12 starts at 25. Terms 5 and 9 have no
    /// records.
    fn terms() -> Vec<TermStart> {
        [(2, 0, 0), (5, 3, 10), (6, 4, 10), (9, 9, 25), (12, 10, 25)]
            .map(|(term, first_index, start_offset)| TermStart { term, first_index, start_offset })
            .to_vec()
    }

    fn start(epoch: i32, start_offset: i64) -> EpochStart {
        EpochStart { epoch: LeaderEpoch(epoch), start_offset }
    }

    fn end(epoch: i32, end_offset: i64) -> EpochEnd {
        EpochEnd { epoch: LeaderEpoch(epoch), end_offset }
    }

    #[test]
    fn an_epoch_is_printed_as_its_number() {
        let epoch = LeaderEpoch(7);
        assert_eq!(format!("{epoch} {epoch:>3} {:?}", Some(epoch)), "7   7 Some(7)");
    }

    #[test]
    fn the_end_of_an_epoch_is_where_the_next_one_with_records_begins() {
        let terms = terms();
        for (epoch, expected) in [
            (-1, None),
            (0, Some(end(0, 0))),
            (1, Some(end(1, 0))),
            (2, Some(end(2, 10))),
            (4, Some(end(2, 10))),
            (5, Some(end(2, 10))),
            (6, Some(end(6, 25))),
            (8, Some(end(6, 25))),
            (9, Some(end(6, 25))),
            (11, Some(end(6, 25))),
            (12, Some(end(12, 40))),
            (13, None),
            (i32::MAX, None),
        ] {
            assert_eq!(end_offset_for(&terms, 40, LeaderEpoch(epoch)), expected, "epoch {epoch}");
        }
        assert_eq!(end_offset_for(&[], 0, LeaderEpoch(3)), None);
    }

    #[test]
    fn a_consumer_past_deleted_epochs_can_continue() {
        // Records up to offset 24 were deleted, including all records of epoch 6. A consumer at offset 25 with epoch 6
        // has already read them, so it misses nothing.
        assert_eq!(end_offset_for(&terms()[4..], 40, LeaderEpoch(6)), Some(end(6, 25)));
    }

    #[test]
    fn the_current_epoch_is_known_before_its_first_record() {
        let terms = terms();
        assert_eq!(end_offset_for(&terms, 25, LeaderEpoch(12)), Some(end(12, 25)));
        assert_eq!(end_offset_for(&terms, 25, LeaderEpoch(9)), Some(end(6, 25)));
        assert_eq!(end_offset_for(&terms[..1], 0, LeaderEpoch(2)), Some(end(2, 0)));
    }

    #[test]
    fn records_belong_to_the_last_term_that_began_at_or_before_them() {
        let terms = terms();
        for (offset, epoch) in
            [(-1, None), (0, Some(2)), (9, Some(2)), (10, Some(6)), (24, Some(6)), (25, Some(12))]
        {
            assert_eq!(epoch_of(&terms, offset), epoch.map(LeaderEpoch), "offset {offset}");
        }
    }

    #[test]
    fn the_checkpoint_has_no_row_for_a_term_without_records() {
        let terms = terms();
        assert_eq!(rows(&terms, 0, 40), [start(2, 0), start(6, 10), start(12, 25)]);
        assert_eq!(rows(&terms, 0, 25), [start(2, 0), start(6, 10)]);
        assert_eq!(rows(&terms, 12, 40), [start(6, 12), start(12, 25)]);
        assert_eq!(rows(&terms, 40, 40), []);
        let text = to_checkpoint(&rows(&terms, 0, 40));
        assert_eq!(text, "0\n3\n2 0\n6 10\n12 25\n");
        assert_eq!(from_checkpoint(&text), Ok(vec![start(2, 0), start(6, 10), start(12, 25)]));
        assert_eq!(from_checkpoint("0\n0\n"), Ok(vec![]));
    }

    #[test]
    fn a_malformed_checkpoint_names_its_line() {
        for (text, line) in [
            ("", 1),
            ("1\n0\n", 1),
            ("0\nx\n", 2),
            ("0\n2\n1 0\n", 2),
            ("0\n0\n1 0\n", 2),
            ("0\n1\n1\n", 3),
            ("0\n1\n1 x\n", 3),
            ("0\n2\n1 0\n1 5\n", 4),
            ("0\n2\n1 5\n2 4\n", 4),
        ] {
            assert_eq!(from_checkpoint(text), Err(MalformedCheckpoint { line }), "{text:?}");
        }
    }
}
