//! Finds places within a segment up to which it is worth deleting records. Freeing their space takes a copy of the
//! rest of the segment (`clean::hollow`). The methods here may wait for the disk.

use std::sync::Arc;

use super::{
    AgeSample, Log, Place, Slot,
    read::{SeekTarget, retry_if_deleted},
};
use crate::{LogStoreError, Segment, Threshold, config::LogConfig, segment::raft_file::SegmentStats};

/// A segment is copied only to free at least this many bytes, and one part in `MIN_SHARE` of its size.
const MIN_BYTES: Threshold<u64> = Threshold::new("hollowed bytes", 128..=1 << 20);
const MIN_SHARE: u64 = 5;
/// The number of portions of a large segment. It is below `MIN_SHARE`, so that deleting one frees its space.
const PORTIONS: u64 = 4;
/// A segment's age is sampled whenever it has grown by this much, and by one part in `AGE_SAMPLE_SHARE`.
const AGE_SAMPLE_BYTES: u64 = 256 << 10;
const AGE_SAMPLE_SHARE: u64 = 16;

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
    end: Place,
    /// The offset at `end`, if that is the end of the segment.
    end_offset: Option<i64>,
    pub bytes: u64,
    /// The time of the last append. It is interpolated within a segment.
    pub appended_ms: i64,
    /// None of its batches was appended after this time.
    pub appended_by_ms: i64,
    /// Whether it lies below the log start offset already.
    pub is_trimmed: bool,
}

/// What [`Log::portions`] needs of a segment, copied so that the log's lock can be released.
struct SegmentOutline {
    base_offset: i64,
    stats: SegmentStats,
    hole: u64,
    ages: Vec<AgeSample>,
}

/// Compaction removes trimmed records itself. A key index describes whole segments, which it keeps small.
fn allows_holes(config: &LogConfig) -> bool {
    !config.cleanup_policy.compact && !config.has_key_index
}

impl Slot {
    /// Called before each append.
    pub(super) fn sample_age_if_due(&mut self) {
        let last_position = self.ages.last().map_or(0, |sample| sample.position);
        if self.stats.bytes >= last_position + AGE_SAMPLE_BYTES.max(last_position / AGE_SAMPLE_SHARE) {
            self.ages.push(AgeSample { position: self.stats.bytes, latest_ms: self.latest_ms() });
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
        let purge_point = self.purged().map(|(_, offset)| offset);
        let log_start = self.log_start();
        for offset in purge_point.into_iter().chain([log_start]) {
            if let Some(prefix) = self.prefix_below(offset)?
                && prefix.kept_bytes <= room
            {
                return Ok(Some(prefix));
            }
        }
        Ok(None)
    }

    /// The batches of the first segment that lie below offset `start`, if they are worth freeing.
    fn prefix_below(&self, start: i64) -> Result<Option<TrimmedPrefix>, LogStoreError> {
        retry_if_deleted(|| {
            let state = self.state();
            let view = state.view(&state.segments[0]);
            drop(state);

            let Some(kept) = view.batch_at(SeekTarget::Offset(start))? else { return Ok(None) };

            // The first segment may have been replaced while the lock was released.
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

        // The positions below which each limit is exceeded.
        let by_size = config.retention_bytes.map(|retained| slot.hole + size.saturating_sub(retained));
        let is_expired = |sample: &AgeSample| {
            config
                .retention_ms
                .is_some_and(|retention_ms| now_ms.saturating_sub(sample.latest_ms) > retention_ms)
        };
        let by_time =
            slot.ages.iter().take_while(|sample| is_expired(sample)).last().map(|sample| sample.position);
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
        let segments: Vec<SegmentOutline> = state
            .segments
            .iter()
            .filter(|slot| !slot.is_empty())
            .map(|slot| SegmentOutline {
                base_offset: slot.base_offset(),
                stats: slot.stats,
                hole: slot.hole,
                ages: slot.ages.clone(),
            })
            .collect();
        drop(state);

        let mut trimmed_end = Place { segment: first.segment.base_offset(), position: 0 };
        if start > trimmed_end.segment {
            let first_kept = first.batch_at(SeekTarget::Offset(start))?;
            trimmed_end.position = first_kept.map_or(first.written, |batch| batch.position);
        }

        let mut portions = Vec::new();
        let mut appended_ms = i64::MIN;
        for SegmentOutline { base_offset, stats, hole, ages } in segments {
            let size = stats.bytes - hole;
            let divides = is_divisible && size >= PORTIONS * MIN_BYTES.get() && size > max_bytes;
            let count = if divides { PORTIONS } else { 1 };
            let span_ms = stats.last_append_ms.saturating_sub(stats.first_append_ms) as f64;

            let mut begin = hole;
            for number in 1..=count {
                let end = Place { segment: base_offset, position: hole + size * number / count };
                let rest_bytes = stats.bytes - end.position;
                if rest_bytes > room {
                    // The rest could not be copied, so these bytes become part of the next portion.
                    continue;
                }

                let rest_ms = span_ms * rest_bytes as f64 / stats.bytes as f64;
                appended_ms = appended_ms.max(stats.last_append_ms - rest_ms as i64);
                let next_sample = ages.iter().find(|sample| sample.position >= end.position);
                let sampled_ms = next_sample.map_or(i64::MAX, |sample| sample.latest_ms);

                portions.push(Portion {
                    end,
                    end_offset: (number == count).then_some(stats.end_offset),
                    bytes: end.position - begin,
                    appended_ms,
                    appended_by_ms: sampled_ms.min(stats.last_append_ms),
                    is_trimmed: end <= trimmed_end,
                });
                begin = end.position;
            }
        }
        Ok(portions)
    }

    /// The log start offset that deletes a portion. `None` if its last batch is not written yet.
    pub fn offset_after(&self, portion: Portion) -> Result<Option<i64>, LogStoreError> {
        if portion.end_offset.is_some() {
            return Ok(portion.end_offset);
        }

        let Place { segment: base_offset, position } = portion.end;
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
