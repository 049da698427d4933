//! Counts the records that were deleted before a group read them, and remembers them after it has moved on.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_api::lag::Reading;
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
    lost: i64,
    /// When the committed offset was last seen below the log start offset.
    overtaken_ms: i64,
}

impl Losses {
    /// Adds a measurement, and returns the number of lost records.
    pub(super) fn note(
        &mut self,
        group: &Arc<str>,
        partition: PartitionId,
        committed: i64,
        reading: Reading,
        now_ms: i64,
    ) -> i64 {
        let first = Seen { committed, reading, lost: reading.lost(Some(committed)), overtaken_ms: now_ms };
        let seen = self.0.entry((Arc::clone(group), partition)).or_insert(first);
        // A concurrent measurement has overtaken this one.
        if reading.log_start < seen.reading.log_start {
            return seen.lost;
        }

        if committed < reading.log_start {
            seen.lost += seen.lost_since(committed, reading);
            seen.overtaken_ms = now_ms;
        } else if now_ms - seen.overtaken_ms > VISIBLE_MS {
            seen.lost = 0;
        }
        seen.committed = committed;
        seen.reading = reading;
        seen.lost
    }

    pub(super) fn retain(&mut self, kept: &HashSet<Key>) {
        self.0.retain(|key, _| kept.contains(key));
    }
}

impl Seen {
    /// The unread records that were deleted between this measurement and the next.
    fn lost_since(&self, committed: i64, next: Reading) -> i64 {
        let offsets = next.log_start - committed.max(self.reading.log_start);
        if committed < self.committed || next.is_upper_bound {
            return offsets;
        }

        // Some of those offsets may have held no record, such as the last marker of a group that had caught up.
        let appended = next.log_end - self.reading.log_end;
        (self.reading.records + appended - next.records).clamp(0, offsets)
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
        let reading = Reading { log_start: log.start, log_end: log.end, records, is_upper_bound: false };
        losses.note(&"billing".into(), PartitionId::new(Uuid::nil(), 0), committed, reading, now_ms)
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
    fn a_deleted_marker_is_no_loss() {
        let losses = &mut Losses::default();
        assert_eq!(note(losses, 3, 0..4, 0, 0), 0);
        assert_eq!(note(losses, 3, 4..4, 0, 1), 0);
    }
}
