//! Counts the records that were deleted before a group read them, and remembers them after it has moved on.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_api::lag::{Loss, Reading};
use consumer_groups::assigned::PartitionId;

/// A loss is reported for this long after the group has moved past it.
const VISIBLE_MS: i64 = 3_600_000;

type Key = (Arc<str>, PartitionId);

#[derive(Default)]
pub(super) struct Losses(HashMap<Key, Seen>);

/// The last measurement of a group in a partition.
struct Seen {
    committed: i64,
    reading: Reading,
    loss: Loss,
    /// When the committed offset was last seen below the log start offset.
    overtaken_ms: i64,
}

impl Losses {
    /// Adds a measurement, and returns the loss so far.
    pub(super) fn note(
        &mut self,
        group: &Arc<str>,
        partition: PartitionId,
        committed: i64,
        reading: Reading,
        now_ms: i64,
    ) -> Loss {
        let first = Seen { committed, reading, loss: reading.loss(Some(committed)), overtaken_ms: now_ms };
        let seen = self.0.entry((Arc::clone(group), partition)).or_insert(first);
        // A concurrent measurement has overtaken this one.
        if reading.log_start < seen.reading.log_start {
            return seen.loss;
        }

        if committed < reading.log_start {
            seen.add_deleted(committed, reading);
            seen.overtaken_ms = now_ms;
        } else if now_ms - seen.overtaken_ms > VISIBLE_MS {
            seen.loss = Loss::default();
        }
        seen.committed = committed;
        seen.reading = reading;
        seen.loss
    }

    pub(super) fn retain(&mut self, kept: &HashSet<Key>) {
        self.0.retain(|key, _| kept.contains(key));
    }
}

impl Seen {
    /// Adds the unread records that were deleted between this measurement and the next.
    fn add_deleted(&mut self, committed: i64, next: Reading) {
        let last = self.reading;
        let offsets = next.log_start - committed.max(last.log_start);
        if committed < self.committed {
            self.loss.add_offsets(offsets, next.max_markers);
            return;
        }

        let appended = next.log_end - last.log_end;
        let had_no_gaps = last.records == last.log_end - self.committed.max(last.log_start);
        if had_no_gaps && !last.is_upper_bound && next.log_start <= last.log_end {
            self.loss.records += offsets;
        } else if next.is_upper_bound {
            self.loss.add_offsets(offsets, next.max_markers);
        } else {
            // Some of the offsets may have held no record, such as the last marker of a group that had caught up.
            let at_most = (last.records + appended - next.records).clamp(0, offsets);
            if !last.is_upper_bound && appended == 0 && committed == self.committed {
                self.loss.records += at_most;
            } else {
                self.loss.add_offsets(at_most, next.max_markers);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn note(
        losses: &mut Losses,
        committed: i64,
        log: std::ops::Range<i64>,
        records: i64,
        now_ms: i64,
    ) -> i64 {
        let reading = Reading {
            log_start: log.start,
            log_end: log.end,
            records,
            is_upper_bound: false,
            max_markers: 1,
        };
        losses.note(&"billing".into(), PartitionId::new(Uuid::nil(), 0), committed, reading, now_ms).records
    }

    #[test]
    fn a_loss_counts_once_and_outlasts_the_reset() {
        let losses = &mut Losses::default();
        assert_eq!(note(losses, 3, 0..1003, 1000, 0), 0);
        assert_eq!(note(losses, 3, 503..1003, 500, 1), 500);
        assert_eq!(note(losses, 3, 1003..1003, 0, 2), 1000);
        assert_eq!(note(losses, 3, 1003..1003, 0, 2 * VISIBLE_MS), 1000);
        assert_eq!(note(losses, 1003, 1003..1003, 0, 3 * VISIBLE_MS), 1000);
        assert_eq!(note(losses, 1003, 1003..1003, 0, 3 * VISIBLE_MS + 1), 0);
    }

    #[test]
    fn a_first_measurement_counts_offsets_beyond_what_markers_explain() {
        let first = |log_start, max_markers| {
            let reading = Reading { max_markers, ..Reading::from_offsets(Some(3), log_start, log_start) };
            Losses::default().note(&"billing".into(), PartitionId::new(Uuid::nil(), 0), 3, reading, 0)
        };
        assert_eq!(first(4, 1), Loss { records: 0, is_upper_bound: false, possible: 1 });
        assert_eq!(first(4, 0), Loss { records: 1, is_upper_bound: true, possible: 0 });
        assert_eq!(first(5, 1), Loss { records: 2, is_upper_bound: true, possible: 0 });
    }

    #[test]
    fn a_deleted_marker_is_no_loss() {
        let losses = &mut Losses::default();
        assert_eq!(note(losses, 3, 0..4, 0, 0), 0);
        assert_eq!(note(losses, 3, 4..4, 0, 1), 0);
    }
}
