//! Reads for consumers, from the local log. `released` serves the offsets below the local start offset.

use std::sync::Arc;

use log_store::{LogSlice, log::Waiting, producer_state::AbortedTransaction};

use super::{Isolation, Offsets, Partition, released};
use crate::{ReplicationError, lock};

/// The result of a read or lookup that may need the bucket. Neither waits for a download.
#[derive(Debug)]
#[must_use]
pub enum Readiness<T> {
    Ready(T),
    /// Repeat the call later. Usually a download is running, and its end wakes the waiters of [`Partition::wait`].
    /// Nothing wakes them if too many downloads were running, or if a release overtook a lookup, so poll as well.
    Pending,
}

impl<T> Readiness<T> {
    /// `None` if the result is pending.
    pub fn ready(self) -> Option<T> {
        match self {
            Self::Ready(value) => Some(value),
            Self::Pending => None,
        }
    }
}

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
    /// For `Isolation::ReadCommitted`: the aborted transactions that overlap the returned batches.
    pub aborted: Option<Vec<AbortedTransaction>>,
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

    /// The outcome of a read that must be repeated on a blocking thread.
    fn needs_disk(offsets: Offsets, isolation: Isolation) -> Self {
        Self { would_wait: true, is_cut_short: true, ..Self::empty(offsets, isolation) }
    }
}

/// What a consumer asks for; see [`Partition::read`].
#[derive(Clone, Copy)]
pub(super) struct ReadRequest {
    pub(super) offset: i64,
    pub(super) max_bytes: usize,
    pub(super) at_least_one: bool,
    pub(super) isolation: Isolation,
    pub(super) waiting: Waiting,
}

impl Partition {
    /// Reads up to `max_bytes` of whole batches, starting at `offset`. Returns only batches that are visible at the
    /// `isolation` level. With `at_least_one`, the first batch is returned even if it exceeds `max_bytes`. A read at
    /// the end of the log returns no slices. Only a read of released records can be pending.
    ///
    /// # Errors
    /// [`ReplicationError::OffsetOutOfRange`], [`ReplicationError::NotLeader`], [`ReplicationError::Storage`].
    /// For released records, [`ReplicationError::Bucket`].
    pub fn read(
        self: &Arc<Self>,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
        waiting: Waiting,
    ) -> Result<Readiness<ReadOutcome>, ReplicationError> {
        let request = ReadRequest { offset, max_bytes, at_least_one, isolation, waiting };
        self.read_within(self.offsets()?, request)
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
    ) -> Result<Readiness<ReadOutcome>, ReplicationError> {
        self.readers.note_follower_read(self.now_ms());
        let request = ReadRequest { offset, max_bytes, at_least_one, isolation, waiting };
        self.read_within(self.follower_offsets()?, request)
    }

    /// Reads all but the erased records.
    fn read_within(
        self: &Arc<Self>,
        offsets: Offsets,
        request: ReadRequest,
    ) -> Result<Readiness<ReadOutcome>, ReplicationError> {
        let Some(hidden) = self.hidden() else { return self.read_stored(offsets, request) };
        let is_rewritten = hidden.is_rewritten();
        let Readiness::Ready(mut outcome) = self.read_stored(offsets, request)? else {
            return Ok(Readiness::Pending);
        };

        // A read from the bucket reports a later local start offset.
        let is_local = request.offset >= outcome.offsets.local_start.max(self.log().log_start());
        if !(is_rewritten && is_local) {
            hidden.hide_in(&mut outcome, request.waiting)?;
        }
        Ok(Readiness::Ready(outcome))
    }

    /// Reads from the local log or from the bucket, whichever has the offset.
    fn read_stored(
        self: &Arc<Self>,
        offsets: Offsets,
        request: ReadRequest,
    ) -> Result<Readiness<ReadOutcome>, ReplicationError> {
        let offset = request.offset;
        if offset < offsets.log_start || offset > offsets.log_end {
            return Err(ReplicationError::OffsetOutOfRange {
                offset,
                start: offsets.log_start,
                end: offsets.high_watermark,
            });
        }

        if offset >= offsets.local_start {
            // A release may overtake the read, and so may a snapshot on a follower.
            let is_released_now = || {
                let marks = lock(&self.marks);
                (marks.log_start()..self.log().log_start()).contains(&offset)
            };
            match self.read_local(offsets, request) {
                Err(_) if is_released_now() => {}
                result => return result.map(Readiness::Ready),
            }
        }
        released::read(self, request)
    }

    fn read_local(
        self: &Arc<Self>,
        offsets: Offsets,
        request: ReadRequest,
    ) -> Result<ReadOutcome, ReplicationError> {
        let ReadRequest { offset, max_bytes, at_least_one, isolation, waiting } = request;
        let end = offsets.visible_to(isolation);
        if offset >= end {
            return Ok(ReadOutcome::empty(offsets, isolation));
        }

        let read = match self.log().read(offset, max_bytes, at_least_one, end, waiting) {
            Ok(read) => read,
            Err(error) => {
                // The read may have failed only because the topic was deleted and its files are gone. So if the replica
                // has stopped or been deleted, report that instead of the read error.
                self.require_online()?;
                return Err(self.read_failed(error));
            }
        };

        let mut aborted = None;
        if isolation == Isolation::ReadCommitted {
            let known_aborted =
                if read.bytes > 0 { self.aborted_in(offset..read.below, waiting)? } else { Some(Vec::new()) };
            let Some(transactions) = known_aborted else {
                return Ok(ReadOutcome::needs_disk(offsets, isolation));
            };
            aborted = Some(transactions);

            // If the segments were removed meanwhile, their aborted transactions are missing from the list.
            let start = self.log().log_start();
            if offset < start {
                return Err(ReplicationError::OffsetOutOfRange {
                    offset,
                    start,
                    end: offsets.high_watermark,
                });
            }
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
