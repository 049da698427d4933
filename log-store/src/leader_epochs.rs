//! Leader epochs (= Raft terms) and the offsets at which they begin (KIP-101), computed from the term table of a Raft
//! group.
//!
//! `leader-epoch-checkpoint` is a text file in Kafka's format: the version (0), the number of rows, then one
//! `epoch offset` row per epoch. It is generated from the term table so that Kafka's tools can read it. A term without
//! batches gets no row: it wrote no record, so no client can refer to it.

use std::fmt::Write as _;

use crate::TermStart;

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
pub fn end_offset_for(terms: &[TermStart], end_offset: i64, epoch: i32) -> Option<(i32, i64)> {
    let requested = u64::try_from(epoch).ok()?;
    let latest = terms.last()?;
    if requested >= latest.term {
        return (requested == latest.term).then_some((epoch, end_offset));
    }

    let (up_to_requested, later) = terms.split_at(terms.partition_point(|row| row.term <= requested));
    let end = later[0].start_offset;
    match up_to_requested.iter().rev().find(|row| row.start_offset < end) {
        Some(with_records) => Some((i32::try_from(with_records.term).ok()?, end)),
        None => Some((epoch, end)),
    }
}

/// The leader epoch of the record at `offset`; `None` if the offset precedes all of `terms`.
pub fn epoch_of(terms: &[TermStart], offset: i64) -> Option<i32> {
    let begun = &terms[..terms.partition_point(|row| row.start_offset <= offset)];
    i32::try_from(begun.last()?.term).ok()
}

/// Returns (epoch, start offset) for each term that has records at or after `log_start`. The first start offset is
/// clamped to `log_start`.
pub fn rows(terms: &[TermStart], log_start: i64, end_offset: i64) -> Vec<(i32, i64)> {
    let ends = terms.iter().skip(1).map(|row| row.start_offset).chain([end_offset]);

    let mut rows = Vec::new();
    for (row, end) in terms.iter().zip(ends) {
        let start = row.start_offset.max(log_start);
        if start < end
            && let Ok(epoch) = i32::try_from(row.term)
        {
            rows.push((epoch, start));
        }
    }
    rows
}

/// The text of `leader-epoch-checkpoint`.
pub fn to_checkpoint(rows: &[(i32, i64)]) -> String {
    let mut text = format!("0\n{}\n", rows.len());
    for (epoch, offset) in rows {
        let _ = writeln!(text, "{epoch} {offset}");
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
pub fn from_checkpoint(text: &str) -> Result<Vec<(i32, i64)>, MalformedCheckpoint> {
    const VERSION_LINE: usize = 1;
    const COUNT_LINE: usize = 2;
    let malformed = |line| MalformedCheckpoint { line };

    let mut lines = text.lines();
    if lines.next() != Some("0") {
        return Err(malformed(VERSION_LINE));
    }
    let count: usize = lines.next().and_then(|line| line.parse().ok()).ok_or(malformed(COUNT_LINE))?;

    let mut rows = Vec::new();
    for (line, number) in lines.zip(COUNT_LINE + 1..) {
        let (epoch, offset) = parse_row(line).ok_or(malformed(number))?;
        if let Some(&(previous_epoch, previous_offset)) = rows.last()
            && (epoch <= previous_epoch || offset < previous_offset)
        {
            return Err(malformed(number));
        }
        rows.push((epoch, offset));
    }

    if rows.len() == count { Ok(rows) } else { Err(malformed(COUNT_LINE)) }
}

fn parse_row(line: &str) -> Option<(i32, i64)> {
    let (epoch, offset) = line.split_once(' ')?;
    Some((epoch.parse().ok()?, offset.parse().ok()?))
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

    #[test]
    fn the_end_of_an_epoch_is_where_the_next_one_with_records_begins() {
        let terms = terms();
        for (epoch, expected) in [
            (-1, None),
            (0, Some((0, 0))),
            (1, Some((1, 0))),
            (2, Some((2, 10))),
            (4, Some((2, 10))),
            (5, Some((2, 10))),
            (6, Some((6, 25))),
            (8, Some((6, 25))),
            (9, Some((6, 25))),
            (11, Some((6, 25))),
            (12, Some((12, 40))),
            (13, None),
            (i32::MAX, None),
        ] {
            assert_eq!(end_offset_for(&terms, 40, epoch), expected, "epoch {epoch}");
        }
        assert_eq!(end_offset_for(&[], 0, 3), None);
    }

    #[test]
    fn a_consumer_past_deleted_epochs_can_continue() {
        // Records up to offset 24 were deleted, including all records of epoch 6. A consumer at offset 25 with epoch 6
        // has already read them, so it misses nothing.
        assert_eq!(end_offset_for(&terms()[4..], 40, 6), Some((6, 25)));
    }

    #[test]
    fn the_current_epoch_is_known_before_its_first_record() {
        let terms = terms();
        assert_eq!(end_offset_for(&terms, 25, 12), Some((12, 25)));
        assert_eq!(end_offset_for(&terms, 25, 9), Some((6, 25)));
        assert_eq!(end_offset_for(&terms[..1], 0, 2), Some((2, 0)));
    }

    #[test]
    fn records_belong_to_the_last_term_that_began_at_or_before_them() {
        let terms = terms();
        for (offset, epoch) in
            [(-1, None), (0, Some(2)), (9, Some(2)), (10, Some(6)), (24, Some(6)), (25, Some(12))]
        {
            assert_eq!(epoch_of(&terms, offset), epoch, "offset {offset}");
        }
    }

    #[test]
    fn the_checkpoint_has_no_row_for_a_term_without_records() {
        let terms = terms();
        assert_eq!(rows(&terms, 0, 40), [(2, 0), (6, 10), (12, 25)]);
        assert_eq!(rows(&terms, 0, 25), [(2, 0), (6, 10)]);
        assert_eq!(rows(&terms, 12, 40), [(6, 12), (12, 25)]);
        assert_eq!(rows(&terms, 40, 40), []);
        let text = to_checkpoint(&rows(&terms, 0, 40));
        assert_eq!(text, "0\n3\n2 0\n6 10\n12 25\n");
        assert_eq!(from_checkpoint(&text), Ok(vec![(2, 0), (6, 10), (12, 25)]));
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
