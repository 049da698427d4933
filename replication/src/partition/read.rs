//! Reads for consumers, from the local log. `released` serves the offsets below the local start offset.

use std::sync::Arc;

use log_store::{LogSlice, log::Waiting};

use super::{Isolation, Offsets, Partition};
use crate::{ReplicationError, lock};

#[derive(Debug)]
pub struct ReadOutcome {
    /// The partition's offsets at the time of the read.
    pub offsets: Offsets,
    /// Whole batches, not copied; the first may begin before the requested offset.
    pub slices: Vec<LogSlice>,
    /// The total size of `slices`.
    pub bytes: usize,
    /// See [`log_store::LogRead::records`].
    pub records: u64,
    /// The read needed blocking disk I/O, which the caller disallowed. Retry on a blocking thread.
    pub would_wait: bool,
    /// See [`log_store::LogRead::is_cut_short`].
    pub is_cut_short: bool,
    /// For `Isolation::ReadCommitted`: (producer ID, first offset) of each aborted transaction that overlaps the
    /// returned batches.
    pub aborted: Option<Vec<(i64, i64)>>,
}

impl ReadOutcome {
    pub(super) fn empty(offsets: Offsets, isolation: Isolation) -> Self {
        Self {
            offsets,
            slices: Vec::new(),
            bytes: 0,
            records: 0,
            would_wait: false,
            is_cut_short: false,
            aborted: (isolation == Isolation::ReadCommitted).then(Vec::new),
        }
    }
}

impl Partition {
    /// Reads up to `max_bytes` of whole batches, starting at `offset`. Returns only batches that are visible at the
    /// `isolation` level. With `at_least_one`, the first batch is returned even if it exceeds `max_bytes`. A read at
    /// the end of the log returns no slices.
    ///
    /// # Errors
    /// [`ReplicationError::OffsetOutOfRange`], [`ReplicationError::NotLeader`], [`ReplicationError::Storage`].
    /// For released records, [`ReplicationError::Downloading`] and [`ReplicationError::Bucket`].
    pub fn read(
        self: &Arc<Self>,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
        waiting: Waiting,
    ) -> Result<ReadOutcome, ReplicationError> {
        self.read_within(self.offsets()?, offset, max_bytes, at_least_one, isolation, waiting)
    }

    /// `Partition::read` on a follower, bounded by `Partition::follower_offsets`.
    ///
    /// # Errors
    /// As [`Partition::read`].
    pub fn read_as_follower(
        self: &Arc<Self>,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
        waiting: Waiting,
    ) -> Result<ReadOutcome, ReplicationError> {
        self.readers.note_follower_read(self.now_ms());
        self.read_within(self.follower_offsets()?, offset, max_bytes, at_least_one, isolation, waiting)
    }

    fn read_within(
        self: &Arc<Self>,
        offsets: Offsets,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
        waiting: Waiting,
    ) -> Result<ReadOutcome, ReplicationError> {
        if offset < offsets.log_start || offset > offsets.log_end {
            return Err(ReplicationError::OffsetOutOfRange {
                offset,
                start: offsets.log_start,
                end: offsets.high_watermark,
            });
        }
        if offset >= offsets.local_start {
            let read = self.read_local(offsets, offset, max_bytes, at_least_one, isolation, waiting);
            // A release may have overtaken the read, and so may a snapshot on a follower.
            let is_overtaken = || {
                let marks = lock(&self.marks);
                (marks.log_start()..self.log().log_start()).contains(&offset)
            };
            if read.is_ok() || !is_overtaken() {
                return read;
            }
        }
        self.read_released(offset, max_bytes, at_least_one, isolation)
    }

    fn read_local(
        self: &Arc<Self>,
        offsets: Offsets,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
        waiting: Waiting,
    ) -> Result<ReadOutcome, ReplicationError> {
        let end = offsets.visible_to(isolation);
        let nothing = |would_wait| ReadOutcome {
            would_wait,
            is_cut_short: would_wait,
            ..ReadOutcome::empty(offsets, isolation)
        };
        if offset >= end {
            return Ok(nothing(false));
        }
        let read = match self.log().read(offset, max_bytes, at_least_one, end, waiting) {
            Ok(read) => read,
            // The read may have failed only because the topic was deleted and its files are gone. So if the replica has
            // stopped or been deleted, report that instead of the read error.
            Err(error) => {
                let ended = self.applied_offsets().err();
                return Err(ended.unwrap_or_else(|| self.read_failed(error)));
            }
        };
        let aborted = match isolation {
            Isolation::ReadCommitted if read.bytes > 0 => {
                match self.aborted_in(offset..read.below, waiting)? {
                    None => return Ok(nothing(true)),
                    aborted => aborted,
                }
            }
            Isolation::ReadCommitted => Some(Vec::new()),
            Isolation::ReadUncommitted => None,
        };
        // If the segments were removed meanwhile, their aborted transactions are missing from the list.
        if aborted.is_some()
            && let start = self.log().log_start()
            && offset < start
        {
            return Err(ReplicationError::OffsetOutOfRange { offset, start, end: offsets.high_watermark });
        }
        for segment in read.unchecked {
            self.schedule_segment_check(segment);
        }
        self.check_if_repeated(offset, read.bytes);
        Ok(ReadOutcome {
            offsets,
            slices: read.slices,
            bytes: read.bytes,
            records: read.records,
            would_wait: read.would_wait,
            is_cut_short: read.is_cut_short,
            aborted,
        })
    }
}
