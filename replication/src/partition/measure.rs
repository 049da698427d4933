//! Measures what a deletion would remove from a partition that this node leads. Nothing here changes the log.

use std::ops::Range;

use log_store::{config::LogConfig, log::share_of, segment::SegmentSummary};

use super::Partition;
use crate::ReplicationError;

impl Partition {
    /// The size of the partition in the bucket. `None` on a follower, and while the manifest is not in memory.
    pub fn remote_size(&self) -> Option<u64> {
        let manifest = self.remote.manifest(self.offsets().ok()?.epoch)?;
        Some(manifest.bytes())
    }

    /// The size of the records at `offsets` on this replica. `None` if the log cannot be read.
    pub async fn local_bytes_in(&self, offsets: &Range<i64>) -> Option<u64> {
        let local = offsets.start.max(self.offsets().ok()?.local_start)..offsets.end;
        if local.is_empty() {
            return Some(0);
        }
        self.read_log(move |log| log.bytes_in(&local)).await
    }

    /// The size of the records at `offsets` in the bucket. [`Partition::uploaded_end`] must have succeeded first, which
    /// loads the manifest. An object that is cut counts in proportion.
    pub fn remote_bytes_in(&self, offsets: &Range<i64>) -> u64 {
        let manifest = self.offsets().ok().and_then(|leader| self.remote.manifest(leader.epoch));
        let Some(manifest) = manifest else { return 0 };
        manifest
            .rows_in(offsets.clone())
            .iter()
            .map(|row| share_of(row.bytes, row.base..row.end, offsets))
            .sum()
    }

    /// Predicts the effect of lowering the retention to `config`. The records below the returned range are deleted at once.
    /// Those within it exceed the limits too, and follow with the rest of their segment. `unfinished` is the first offset
    /// that an awaited group has not finished.
    ///
    /// # Errors
    /// As [`Partition::offsets`].
    pub async fn predict_retention(
        &self,
        config: &LogConfig,
        unfinished: i64,
        now_ms: i64,
    ) -> Result<Range<i64>, ReplicationError> {
        let offsets = self.offsets()?;
        let scope = self.retention_scope(config, offsets, unfinished, now_ms);
        // Lowering the retention causes an urgent check, which also deletes a part of a segment.
        let is_urgent = true;
        let start = self.retained_start(config, &scope, is_urgent).await;

        if config.follows_source_start() {
            return Ok(start..start);
        }
        if start < offsets.local_start {
            let surplus_end = self.surplus_end(&scope.segments, start, offsets.local_start, config);
            return Ok(start..surplus_end.min(scope.end).max(start));
        }

        let config = config.clone();
        let overdue_end = self.read_log(move |log| log.overdue_end(start, &config, now_ms)).await;
        Ok(start..overdue_end.unwrap_or(start).min(scope.end).max(start))
    }

    /// Estimates the end of the records that exceed `retention.bytes` in the released object that contains `start`.
    fn surplus_end(
        &self,
        segments: &[SegmentSummary],
        start: i64,
        local_start: i64,
        config: &LogConfig,
    ) -> i64 {
        let object = segments.iter().find(|segment| segment.end_offset > start);
        let Some(object) = object else { return start };
        let Some(retention_bytes) = config.retention_bytes else { return start };

        // Retention gives no size to an object that reaches into the local segments, but will once those are released.
        let size = self.remote_bytes_in(&(start..local_start)) + self.size();
        let object_size = self.remote_bytes_in(&(start..object.end_offset));
        let surplus = size.saturating_sub(retention_bytes).min(object_size);

        // Assume that the object's records are of equal size.
        let records = object.end_offset.abs_diff(start);
        let surplus_records = u128::from(records) * u128::from(surplus) / u128::from(object_size.max(1));
        start + surplus_records as i64
    }
}
