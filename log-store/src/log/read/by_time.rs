//! Finds records by their timestamps.

use std::cell::Cell;

use super::{SeekTarget, View, copy_batch, retry_if_deleted};
use crate::{Log, LogStoreError, RecordBatch, TimedRecord, Waiting, batch::compression::Codec};

/// A lookup that may not wait reads at most this many headers, and one batch of at most this size.
const MAX_QUICK_HEADERS: usize = 128;
const MAX_QUICK_BYTES: usize = 128 << 10;

/// The largest timestamp among some batches of a segment.
#[derive(Clone, Copy)]
struct LargestTimestamp {
    timestamp: i64,
    /// An offset in the batch that has it.
    offset: i64,
}

impl Log {
    /// [`Log::offset_for_time`] in the usual case, for a thread that must not wait: the record is in a small, uncompressed
    /// batch in the page cache. `None` says nothing about the log.
    pub fn cached_offset_for_time(&self, timestamp: i64, upper_bound: i64) -> Option<TimedRecord> {
        let state = self.state();
        let slot = state.segments.iter().find(|slot| slot.stats.largest_timestamp >= timestamp)?;
        let view = state.view(slot);
        let log_start = state.log_start;
        drop(state);

        let open = view.segment.handle_if_open()?;
        let index = view.index_for(&open, Waiting::Never).ok()?;
        let older = index.times.last_before(timestamp);
        let from = view.segment.base_offset() + older.map_or(0, |entry| i64::from(entry.relative_offset) + 1);

        let mut walk = view.walk(&index, &open, SeekTarget::Offset(from), Waiting::Never);
        for _ in 0..MAX_QUICK_HEADERS {
            let found = walk.next().ok()??;
            if found.header.max_timestamp < timestamp {
                continue;
            }
            if found.header.size() > MAX_QUICK_BYTES || found.header.codec() != Ok(Codec::None) {
                return None;
            }

            let batch = copy_batch(&mut walk, &found).ok()?;
            return first_record(&view, &batch, log_start, upper_bound, |record_ms| record_ms >= timestamp)
                .ok()?;
        }
        None
    }

    /// The first record below `upper_bound` whose timestamp is at or above `timestamp`. Reads files.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`]; I/O errors.
    pub fn offset_for_time(
        &self,
        timestamp: i64,
        upper_bound: i64,
    ) -> Result<Option<TimedRecord>, LogStoreError> {
        retry_if_deleted(|| self.find_time(timestamp, upper_bound))
    }

    fn find_time(&self, timestamp: i64, upper_bound: i64) -> Result<Option<TimedRecord>, LogStoreError> {
        let (views, log_start) = self.views();
        for view in views.iter().filter(|view| view.stats.largest_timestamp >= timestamp) {
            let index = view.index()?;
            let base_offset = view.segment.base_offset();
            let older = index.times.last_before(timestamp);
            let from = older.map_or(base_offset, |entry| base_offset + i64::from(entry.relative_offset) + 1);

            let found = self.find_batch(view, from.max(log_start), upper_bound, |header, read_batch| {
                if header.max_timestamp < timestamp {
                    return Ok(None);
                }
                first_record(view, &read_batch()?, log_start, upper_bound, |record_ms| record_ms >= timestamp)
            })?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The first record below `upper_bound` with the largest timestamp. Reads files.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`]; I/O errors.
    pub fn offset_of_max_timestamp(&self, upper_bound: i64) -> Result<Option<TimedRecord>, LogStoreError> {
        retry_if_deleted(|| self.find_max_timestamp(upper_bound))
    }

    fn find_max_timestamp(&self, upper_bound: i64) -> Result<Option<TimedRecord>, LogStoreError> {
        let (views, log_start) = self.views();
        let mut largest: Option<(LargestTimestamp, &View)> = None;
        for view in &views {
            let candidate = self.largest_timestamp_in(view, log_start, upper_bound)?;
            if candidate.timestamp > largest.map_or(-1, |(so_far, _)| so_far.timestamp) {
                largest = Some((candidate, view));
            }
        }

        let Some((largest, view)) = largest else { return Ok(None) };
        self.find_batch(view, largest.offset, upper_bound, |_, read_batch| {
            first_record(view, &read_batch()?, log_start, upper_bound, |timestamp| {
                timestamp == largest.timestamp
            })
        })
    }

    /// The largest timestamp of a segment's batches in `log_start..upper_bound`, or -1 if they have none.
    fn largest_timestamp_in(
        &self,
        view: &View,
        log_start: i64,
        upper_bound: i64,
    ) -> Result<LargestTimestamp, LogStoreError> {
        let stats = &view.stats;
        if stats.end_offset <= upper_bound && view.segment.base_offset() >= log_start {
            return Ok(LargestTimestamp {
                timestamp: stats.largest_timestamp,
                offset: stats.largest_timestamp_offset,
            });
        }

        // The statistics may describe a batch outside the range, so scan the headers.
        let mut largest = LargestTimestamp { timestamp: -1, offset: -1 };
        let from = view.segment.base_offset().max(log_start);
        self.find_batch(view, from, upper_bound, |header, read_batch| {
            if header.max_timestamp <= largest.timestamp || header.next_offset() > upper_bound {
                return Ok(None);
            }

            let mut timestamp = header.max_timestamp;
            if header.base_offset < log_start {
                // The record with that timestamp may be one of those that were deleted.
                let remaining = Cell::new(-1);
                first_record(view, &read_batch()?, log_start, upper_bound, |record_ms| {
                    remaining.set(record_ms.max(remaining.get()));
                    false
                })?;
                timestamp = remaining.get();
            }
            if timestamp > largest.timestamp {
                largest = LargestTimestamp { timestamp, offset: header.last_offset() };
            }
            Ok(None::<()>)
        })?;
        Ok(largest)
    }
}

/// Finds the batch's first record that has an offset in `log_start..upper_bound` and a timestamp that satisfies
/// `wanted`.
fn first_record(
    view: &View,
    batch: &RecordBatch,
    log_start: i64,
    upper_bound: i64,
    wanted: impl Fn(i64) -> bool,
) -> Result<Option<TimedRecord>, LogStoreError> {
    let corrupt = |reason: String| LogStoreError::Corrupt {
        path: view.segment.path(),
        position: 0,
        reason: format!("the batch at offset {}: {reason}", batch.base_offset()),
    };

    let mut records = batch.stream().map_err(|error| corrupt(error.to_string()))?;
    while let Some(record) = records.next_offset_and_timestamp() {
        let record = record.map_err(|error| corrupt(error.to_string()))?;
        if record.offset >= upper_bound {
            return Ok(None);
        }
        if record.offset >= log_start && wanted(record.timestamp) {
            let leader_epoch = batch.leader_epoch();
            return Ok(Some(TimedRecord {
                offset: record.offset,
                timestamp: record.timestamp,
                leader_epoch,
            }));
        }
    }
    Ok(None)
}
