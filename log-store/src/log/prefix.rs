//! Finds places within a segment up to which it is worth deleting records. Freeing their space takes a copy of the
//! rest of the segment (`clean::hollow`). The methods here may wait for the disk.

use std::sync::Arc;

use super::{
    Log, Slot,
    read::{SeekTarget, retry_if_deleted},
};
use crate::{LogStoreError, Segment, Threshold, config::LogConfig};

/// A segment is copied only to free at least this many bytes, and one part in `MIN_SHARE` of its size.
const MIN_BYTES: Threshold<u64> = Threshold::new("hollowed bytes", 128..=1 << 20);
const MIN_SHARE: u64 = 5;
/// The number of portions of a large segment. It is below `MIN_SHARE`, so that deleting one frees its space.
const PORTIONS: u64 = 4;
/// A segment's age is sampled whenever it has grown by this much, and by a sixteenth.
const AGE_SAMPLE_BYTES: u64 = 256 << 10;

/// The batches of the first segment that lie below the log start offset.
#[derive(Debug)]
pub struct TrimmedPrefix {
    pub(super) segment: Arc<Segment>,
    pub(super) entries: u32,
    pub end_offset: i64,
    /// The disk space that they take.
    pub bytes: u64,
    /// The size of the segment's other batches.
    pub kept_bytes: u64,
}

/// A segment, or a part of one, whose space can be freed once all earlier portions are deleted.
#[derive(Clone, Copy, Debug)]
pub struct Portion {
    /// The base offset of the segment, and the position in it at which the portion ends.
    end: (i64, u64),
    /// The offset there, if that is the end of the segment.
    end_offset: Option<i64>,
    pub bytes: u64,
    /// The time of the last append. It is interpolated within a segment.
    pub appended_ms: i64,
    /// None of its batches was appended after this time.
    pub appended_by_ms: i64,
    /// Whether it lies below the log start offset already.
    pub is_trimmed: bool,
}

/// Compaction removes trimmed records itself. A key index describes whole segments, which it keeps small.
fn allows_holes(config: &LogConfig) -> bool {
    !config.cleanup_policy.compact && !config.has_key_index
}

impl Slot {
    /// Called before each append.
    pub(super) fn sample_age(&mut self) {
        let last = self.ages.last().map_or(0, |(position, _)| *position);
        if self.stats.bytes >= last + AGE_SAMPLE_BYTES.max(last / 16) {
            self.ages.push((self.stats.bytes, self.stats.largest_timestamp.max(self.stats.last_append_ms)));
        }
    }

    fn is_worth_hollowing(&self, position: u64) -> bool {
        position >= self.hole + MIN_BYTES.get().max(self.size() / MIN_SHARE)
    }
}

impl Log {
    /// Whether a part of a segment could be worth freeing. Does not read the disk.
    pub fn is_divisible(&self) -> bool {
        self.size() > MIN_BYTES.get() && allows_holes(&self.state().config)
    }

    /// Whether [`Log::trimmed_prefix`] may find something, now or after a purge. Does not read the disk.
    pub fn starts_within_segment(&self) -> bool {
        let state = self.state();
        let slot = &state.segments[state.slot_of(state.log_start)];
        allows_holes(&state.config) && slot.base_offset() < state.log_start && slot.size() > MIN_BYTES.get()
    }

    /// The trimmed part of the first segment, if it is worth freeing and the rest fits in `room` bytes. A part that
    /// is purged already comes first, so that frequent trims do not postpone it for ever.
    pub fn trimmed_prefix(&self, room: u64) -> Result<Option<TrimmedPrefix>, LogStoreError> {
        for offset in self.purged().map(|(_, offset)| offset).into_iter().chain([self.log_start()]) {
            if let Some(prefix) = self.prefix_below(offset)?.filter(|it| it.kept_bytes <= room) {
                return Ok(Some(prefix));
            }
        }
        Ok(None)
    }

    fn prefix_below(&self, start: i64) -> Result<Option<TrimmedPrefix>, LogStoreError> {
        retry_if_deleted(|| {
            let state = self.state();
            let view = state.view(&state.segments[0]);
            drop(state);
            let Some(kept) = view.batch_at(SeekTarget::Offset(start))? else { return Ok(None) };
            let state = self.state();
            let slot = &state.segments[0];
            let is_due = allows_holes(&state.config)
                && Arc::ptr_eq(&slot.segment, &view.segment)
                && slot.is_worth_hollowing(kept.position);
            Ok(is_due.then(|| TrimmedPrefix {
                segment: view.segment,
                entries: kept.ordinal,
                end_offset: kept.header.base_offset,
                bytes: kept.position - slot.hole,
                kept_bytes: view.stats.bytes - kept.position,
            }))
        })
    }

    /// Continues [`retention_start`](crate::retention::retention_start) into the segment that contains `start`.
    /// Returns the offset below which that segment's records exceed the retention limits, if they are worth freeing.
    pub fn retention_within(
        &self,
        start: i64,
        config: &LogConfig,
        now_ms: i64,
    ) -> Result<Option<i64>, LogStoreError> {
        let state = self.state();
        let at = state.slot_of(start);
        let slot = &state.segments[at];
        let size: u64 = state.segments.range(at..).map(Slot::size).sum();
        let by_size = config.retention_bytes.map(|retained| slot.hole + size.saturating_sub(retained));
        let is_expired = |ms: i64| config.retention_ms.is_some_and(|it| now_ms.saturating_sub(ms) > it);
        let by_time = slot.ages.iter().take_while(|(_, ms)| is_expired(*ms)).last().map(|(at, _)| *at);
        let position = by_size.max(by_time).unwrap_or(0);
        if !config.cleanup_policy.delete || !allows_holes(config) || !slot.is_worth_hollowing(position) {
            return Ok(None);
        }
        let view = state.view(slot);
        drop(state);
        if position >= view.stats.bytes {
            return Ok(Some(view.stats.end_offset));
        }
        Ok(view.batch_at(SeekTarget::Position(position))?.map(|kept| kept.header.base_offset))
    }

    /// The whole log in portions, oldest first. A segment above `max_bytes` is divided where its rest fits in `room`.
    pub fn portions(&self, max_bytes: u64, room: u64) -> Result<Vec<Portion>, LogStoreError> {
        let state = self.state();
        let start = state.log_start;
        let first = state.view(&state.segments[state.slot_of(start)]);
        let is_divisible = allows_holes(&state.config);
        let filled = state.segments.iter().filter(|slot| !slot.is_empty());
        let segments =
            Vec::from_iter(filled.map(|slot| (slot.base_offset(), slot.stats, slot.hole, slot.ages.clone())));
        drop(state);
        let mut trimmed = (first.segment.base_offset(), 0);
        if start > trimmed.0 {
            trimmed.1 = first.batch_at(SeekTarget::Offset(start))?.map_or(first.written, |it| it.position);
        }
        let mut portions = Vec::new();
        let mut appended_ms = i64::MIN;
        for (base_offset, stats, hole, ages) in segments {
            let size = stats.bytes - hole;
            let divides = is_divisible && size >= PORTIONS * MIN_BYTES.get() && size > max_bytes;
            let count = if divides { PORTIONS } else { 1 };
            let span_ms = stats.last_append_ms.saturating_sub(stats.first_append_ms) as f64;
            let mut begin = hole;
            for number in 1..=count {
                let end = (base_offset, hole + size * number / count);
                if stats.bytes - end.1 > room {
                    continue;
                }
                let earlier_ms = span_ms * (stats.bytes - end.1) as f64 / stats.bytes as f64;
                appended_ms = appended_ms.max(stats.last_append_ms - earlier_ms as i64);
                let end_offset = (number == count).then_some(stats.end_offset);
                let next_sample = ages.iter().find(|(position, _)| *position >= end.1);
                let sampled_ms = next_sample.map_or(i64::MAX, |(_, ms)| *ms);
                portions.push(Portion {
                    end,
                    end_offset,
                    bytes: end.1 - std::mem::replace(&mut begin, end.1),
                    appended_ms,
                    appended_by_ms: sampled_ms.min(stats.last_append_ms),
                    is_trimmed: end <= trimmed,
                });
            }
        }
        Ok(portions)
    }

    /// The log start offset that deletes a portion. `None` if its last batch is not written yet.
    pub fn offset_after(&self, portion: Portion) -> Result<Option<i64>, LogStoreError> {
        if portion.end_offset.is_some() {
            return Ok(portion.end_offset);
        }
        let (base_offset, position) = portion.end;
        let state = self.state();
        let view = state.view(&state.segments[state.slot_of(base_offset)]);
        drop(state);
        if view.segment.base_offset() != base_offset {
            // The segment was removed meanwhile.
            return Ok(Some(base_offset));
        }
        Ok(view.batch_at(SeekTarget::Position(position - 1))?.map(|last| last.header.next_offset()))
    }
}
