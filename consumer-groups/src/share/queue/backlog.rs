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

/// Consecutive offsets that were not ready when they were scanned.
#[derive(Debug)]
struct Run {
    offsets: Range<i64>,
    /// The latest of their due times. `None` means nothing to deliver: transaction markers, aborted records, or records
    /// meant for other groups.
    due_ms: Option<i64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct BacklogCounts {
    pub(super) ready: u64,
    pub(super) delayed: u64,
}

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
        while self.runs.pop_front_if(|run| run.offsets.end <= offset).is_some() {}
        if self.runs.is_empty() {
            self.runs.shrink_to_fit();
        }
    }

    /// Counts the records in this range. Offsets not yet scanned count as ready.
    pub(super) fn count(&self, offsets: Range<i64>, now_ms: i64) -> BacklogCounts {
        let overlap = |range: &Range<i64>| {
            let start = range.start.max(offsets.start);
            let end = range.end.min(offsets.end);
            u64::try_from(end - start).unwrap_or(0)
        };

        let mut ready = overlap(&offsets);
        let mut delayed = 0;
        for run in &self.runs {
            match run.due_ms {
                None => ready -= overlap(&run.offsets),
                Some(due_ms) if due_ms > now_ms => {
                    let not_due = overlap(&run.offsets);
                    ready -= not_due;
                    delayed += not_due;
                }
                Some(_) => {}
            }
        }
        BacklogCounts { ready, delayed }
    }

    /// The due time of `offset`, if the scan found a delayed record there.
    fn due_ms(&self, offset: i64) -> Option<i64> {
        let index = self.runs.partition_point(|run| run.offsets.end <= offset);
        let run = self.runs.get(index)?;
        if run.offsets.contains(&offset) { run.due_ms } else { None }
    }

    /// Appends a run, or extends the last one if it is adjacent and due in the same interval.
    fn push(&mut self, offsets: Range<i64>, due_ms: Option<i64>) {
        if offsets.is_empty() {
            return;
        }

        let interval = |due_ms: Option<i64>| due_ms.map(|ms| ms / PRECISION_MS);
        if let Some(last) = self.runs.back_mut()
            && last.offsets.end == offsets.start
            && interval(last.due_ms) == interval(due_ms)
        {
            last.offsets.end = offsets.end;
            last.due_ms = due_ms.max(last.due_ms);
        } else {
            self.runs.push_back(Run { offsets, due_ms });
        }
    }
}

impl Queue {
    /// Returns the next offset range that must be scanned for `counts` to be accurate. `log` is the offset range of the
    /// whole log.
    pub fn uncounted(&self, log: Range<i64>, now_ms: i64) -> Option<Range<i64>> {
        let first_unknown = self.pages.unknown(self.end, now_ms).next().unwrap_or(self.end);
        let scan_start = first_unknown.max(log.start);
        let scan_end = log.end.min(scan_start + MAX_OFFSETS);

        let range = self.backlog.end.max(scan_start)..scan_end;
        (!range.is_empty() && self.backlog.runs.len() < MAX_RUNS).then_some(range)
    }

    /// Number of delayed records in offset ranges that have yet to be re-read from the log, for example after a leader
    /// change.
    pub(super) fn delayed_in_unread_pages(&self, now_ms: i64) -> u64 {
        let is_delayed = |offset: &i64| {
            let due_ms = match self.tried.get(offset) {
                Some(failed) => Some(failed.due_ms),
                None => self.backlog.due_ms(*offset),
            };
            due_ms.is_some_and(|due_ms| due_ms > now_ms) && !self.dead.contains(offset)
        };

        let unknown = self.pages.unknown(self.backlog.end, now_ms).take(MAX_OFFSETS as usize);
        unknown.filter(is_delayed).count() as u64
    }

    /// Adds the `records` found by scanning `range` to the backlog counts, and changes nothing else. `range` is a
    /// prefix of the range that `uncounted` returned. `records` is in offset order.
    pub fn counted(&mut self, range: Range<i64>, records: &[RecordMeta], now_ms: i64) {
        if range.start < self.backlog.end {
            return;
        }

        // The gaps between the records have nothing to deliver. A record that is due needs no run.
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
        let counts = |ready, delayed| BacklogCounts { ready, delayed };
        let mut backlog = Backlog::default();
        for (run, due_ms) in [(2..3, Some(5100)), (3..5, Some(5000)), (5..6, None), (8..9, Some(9000))] {
            backlog.push(run, due_ms);
        }
        assert_eq!(backlog.runs.len(), 3);
        assert_eq!(
            [0, 5100, 9000].map(|now_ms| backlog.count(0..10, now_ms)),
            [counts(5, 4), counts(8, 1), counts(9, 0)]
        );
        backlog.forget_below(4);
        assert_eq!(backlog.count(4..10, 0), counts(3, 2));
        backlog.forget_below(9);
        assert_eq!(backlog.memory(), 0);
    }
}
