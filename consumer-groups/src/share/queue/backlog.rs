//! Tracks two kinds of offsets beyond a queue's read-ahead window: those with a delayed record, and those with nothing
//! to deliver. This information is used only to count the queue's records.

use std::{collections::VecDeque, ops::Range};

use super::{Queue, RecordMeta};

/// Records beyond the read-ahead window are counted by a scan. That scan covers at most `MAX_OFFSETS` offsets, and
/// keeps at most `MAX_RUNS` offset ranges in memory.
const MAX_OFFSETS: i64 = 1_000_000;
const MAX_RUNS: usize = 100_000;
/// Time is divided into intervals of this length. Adjacent records whose due times fall into the same interval are
/// merged into one offset range.
const PRECISION_MS: i64 = 1000;

/// A range of offsets and their latest due time. `None` means nothing to deliver: transaction markers, aborted records,
/// or records meant for other groups.
type Run = (Range<i64>, Option<i64>);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The first offset that was not scanned.
    end: i64,
    runs: VecDeque<Run>,
}

impl Backlog {
    pub(super) fn memory(&self) -> usize {
        self.runs.capacity() * size_of::<Run>()
    }

    pub(super) fn forget_below(&mut self, offset: i64) {
        while self.runs.pop_front_if(|(run, _)| run.end <= offset).is_some() {}
        if self.runs.is_empty() {
            self.runs.shrink_to_fit();
        }
    }

    /// Returns the (ready, delayed) record counts in this range. Offsets not yet scanned count as ready.
    pub(super) fn count(&self, offsets: Range<i64>, now_ms: i64) -> (u64, u64) {
        let overlap = |it: &Range<i64>| {
            u64::try_from(it.end.min(offsets.end) - it.start.max(offsets.start)).unwrap_or(0)
        };
        self.runs.iter().fold((overlap(&offsets), 0), |(ready, delayed), (run, due_ms)| match due_ms {
            None => (ready - overlap(run), delayed),
            Some(due_ms) if *due_ms > now_ms => (ready - overlap(run), delayed + overlap(run)),
            Some(_) => (ready, delayed),
        })
    }

    fn push(&mut self, run: Range<i64>, due_ms: Option<i64>) {
        let interval = |due_ms: Option<i64>| due_ms.map(|ms| ms / PRECISION_MS);
        match self.runs.back_mut() {
            _ if run.is_empty() => {}
            Some((last, last_ms)) if last.end == run.start && interval(*last_ms) == interval(due_ms) => {
                (last.end, *last_ms) = (run.end, due_ms.max(*last_ms));
            }
            _ => self.runs.push_back((run, due_ms)),
        }
    }
}

impl Queue {
    /// Returns the next offset range that must be scanned for `counts` to be accurate. `log` is the offset range of the
    /// whole log.
    pub fn uncounted(&self, log: Range<i64>, now_ms: i64) -> Option<Range<i64>> {
        let unread = self.pages.unknown(self.end, now_ms).next().unwrap_or(self.end).max(log.start);
        let range = self.backlog.end.max(unread)..log.end.min(unread + MAX_OFFSETS);
        (!range.is_empty() && self.backlog.runs.len() < MAX_RUNS).then_some(range)
    }

    /// Number of delayed records in offset ranges that have yet to be re-read from the log, for example after a leader
    /// change.
    pub(super) fn delayed_in_unread_pages(&self, now_ms: i64) -> u64 {
        let Backlog { end, runs } = &self.backlog;
        let scanned = |offset: &i64| {
            runs.get(runs.partition_point(|(run, _)| run.end <= *offset))
                .filter(|(run, _)| run.contains(offset))?
                .1
        };
        let due_ms = |offset: &i64| self.tried.get(offset).map(|it| it.due_ms).or_else(|| scanned(offset));
        let unknown = self.pages.unknown(*end, now_ms).take(MAX_OFFSETS as usize);
        unknown.filter(|it| due_ms(it) > Some(now_ms) && !self.dead.contains(it)).count() as u64
    }

    /// Adds the `records` found by scanning `range` to the backlog counts, and changes nothing else. `range` is a
    /// prefix of the range that `uncounted` returned. `records` is in offset order.
    pub fn counted(&mut self, range: Range<i64>, records: &[RecordMeta], now_ms: i64) {
        if range.start < self.backlog.end {
            return;
        }
        let mut next = range.start;
        for record in records {
            self.backlog.push(next..record.offset, None);
            next = record.offset + 1;
            if record.due_ms > now_ms {
                self.backlog.push(record.offset..next, Some(record.due_ms));
            }
        }
        self.backlog.push(next..range.end, None);
        self.backlog.end = range.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_count_until_they_are_due_or_read() {
        let mut backlog = Backlog::default();
        for (run, due_ms) in [(2..3, Some(5100)), (3..5, Some(5000)), (5..6, None), (8..9, Some(9000))] {
            backlog.push(run, due_ms);
        }
        assert_eq!(backlog.runs.len(), 3);
        assert_eq!([0, 5100, 9000].map(|now_ms| backlog.count(0..10, now_ms)), [(5, 4), (8, 1), (9, 0)]);
        backlog.forget_below(4);
        assert_eq!(backlog.count(4..10, 0), (3, 2));
        backlog.forget_below(9);
        assert_eq!(backlog.memory(), 0);
    }
}
