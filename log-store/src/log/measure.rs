//! Measures parts of the log, for the preview of a deletion. The methods here may wait for the disk.

use std::ops::Range;

use super::{
    Log, Slot,
    read::{SeekTarget, View, retry_if_deleted},
};
use crate::{LogStoreError, config::LogConfig};

/// The part of `bytes` that belongs to the offsets `wanted`, if the offsets `all` share them evenly.
pub fn share_of(bytes: u64, all: Range<i64>, wanted: &Range<i64>) -> u64 {
    let overlap = wanted.end.min(all.end).saturating_sub(wanted.start.max(all.start));
    if overlap <= 0 {
        return 0;
    }

    let share = i128::from(bytes) * i128::from(overlap) / i128::from(all.end - all.start);
    u64::try_from(share).unwrap_or(bytes)
}

impl View {
    /// The size of the segment's records below `offset`. A batch that is cut counts in proportion.
    fn bytes_below(&self, offset: i64) -> Result<u64, LogStoreError> {
        if offset <= self.segment.base_offset() {
            return Ok(0);
        }
        if offset >= self.stats.end_offset {
            return Ok(self.stats.bytes);
        }

        let Some(batch) = self.batch_at(SeekTarget::Offset(offset))? else { return Ok(self.written) };
        let batch_offsets = batch.header.base_offset..batch.header.next_offset();
        Ok(batch.position + share_of(batch.header.size() as u64, batch_offsets, &(0..offset)))
    }
}

impl Log {
    /// The size of the records at `offsets`, which must not begin below the log start offset.
    pub fn bytes_in(&self, offsets: &Range<i64>) -> Result<u64, LogStoreError> {
        retry_if_deleted(|| {
            let mut bytes = 0;
            let mut cut_segments = Vec::new();
            let state = self.state();
            for slot in &state.segments {
                let covered = slot.base_offset()..slot.stats.end_offset;
                if offsets.start <= covered.start && covered.end <= offsets.end {
                    bytes += slot.size();
                } else if offsets.start < covered.end && covered.start < offsets.end {
                    cut_segments.push(state.view(slot));
                }
            }
            drop(state);

            for view in cut_segments {
                bytes += view.bytes_below(offsets.end)?.saturating_sub(view.bytes_below(offsets.start)?);
            }
            Ok(bytes)
        })
    }

    /// The end of the records from `start` on that exceed the retention limits, but stay until the rest of their segment
    /// does too.
    pub fn overdue_end(&self, start: i64, config: &LogConfig, now_ms: i64) -> Result<i64, LogStoreError> {
        let state = self.state();
        let first = state.slot_of(start);
        let slot = &state.segments[first];
        if !config.cleanup_policy.delete || slot.is_empty() {
            return Ok(start);
        }
        let size: u64 = state.segments.range(first..).map(Slot::size).sum();
        let surplus = config.retention_bytes.map_or(0, |retained| size.saturating_sub(retained));
        let first_kept_position = slot.hole + surplus;
        let view = state.view(slot);
        drop(state);

        let segment_end = view.stats.end_offset;
        let mut end = start;
        if surplus > 0 {
            let kept = view.batch_at(SeekTarget::Position(first_kept_position))?;
            end = end.max(kept.map_or(segment_end, |batch| batch.header.base_offset));
        }
        if let Some(retention_ms) = config.retention_ms {
            let oldest_kept_ms = now_ms.saturating_sub(retention_ms);
            if view.stats.first_append_ms < oldest_kept_ms {
                let kept = self.offset_for_time(oldest_kept_ms, segment_end)?;
                end = end.max(kept.map_or(segment_end, |record| record.offset));
            }
        }
        Ok(end)
    }
}
