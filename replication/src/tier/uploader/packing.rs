//! Reads batches from the local log, and packs them into an object for the bucket, on threads that may wait for the
//! disk.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use log_store::{BatchHeader, LogRead, LogSlice, RecordBatch, Threshold};

use super::PartitionUploader;
use crate::{
    Partition, ReplicationError, Waiting,
    archive::{
        manifest::{CutTransaction, comparable_crc, has_holes},
        object::Draft,
    },
    tasks,
};

/// An object consists of blocks of about this size, each from one read of the log.
const BLOCK_BYTES: Threshold<usize> = Threshold::new("object block", 100..=1 << 20);

/// An object in memory, and what the manifest, which lists the partition's objects, needs to know of it.
#[derive(Default)]
pub(super) struct PackedObject {
    pub(super) draft: Draft,
    /// Whether some of its offsets have no record.
    pub(super) has_holes: bool,
    /// The offsets whose records a repair has lost.
    pub(super) losses: Vec<Range<i64>>,
    /// The CRC of the last batch, by which a later leader compares the object with its log.
    pub(super) last_crc: Option<u32>,
    /// By producer ID, the transactions that are still open where the object ends.
    pub(super) cut: BTreeMap<i64, CutTransaction>,
}

impl PartitionUploader {
    /// The size of the batches in `range`, or `max_bytes` if they have more.
    pub(super) async fn local_bytes(
        &self,
        range: Range<i64>,
        max_bytes: usize,
    ) -> Result<usize, ReplicationError> {
        if range.is_empty() {
            return Ok(0);
        }
        let partition = Arc::clone(&self.partition);
        let read = tasks::spawn_blocking(move || read_log(&partition, range, max_bytes));
        let read = read.await.map_err(|_| ReplicationError::Stopping)??;
        Ok(if read.is_cut_short { max_bytes } else { read.bytes })
    }

    /// The header of the local batch that contains `offset`; `None` if it has just been deleted.
    pub(super) async fn header_at(&self, offset: i64) -> Result<Option<BatchHeader>, ReplicationError> {
        let partition = Arc::clone(&self.partition);
        let bytes = tasks::spawn_blocking(move || copy_to_buffer(read_log(&partition, offset..i64::MAX, 1)?));
        match bytes.await.map_err(|_| ReplicationError::Stopping)? {
            Err(ReplicationError::OffsetOutOfRange { .. }) => Ok(None),
            bytes => Ok(BatchHeader::parse(&bytes?).ok()),
        }
    }

    /// Fills one object from the start of `range`. `known_end` is where the manifest ends, which is beyond that start
    /// if objects are being replaced. `cut` has the transactions that are open at `known_end`, or at the start of
    /// `range` if that is later.
    pub(super) async fn pack(
        &self,
        range: Range<i64>,
        known_end: i64,
        cut: BTreeMap<i64, CutTransaction>,
    ) -> Result<PackedObject, ReplicationError> {
        let partition = Arc::clone(&self.partition);
        let max_bytes = self.resources.object_bytes();
        let packed = tasks::spawn_blocking(move || {
            let mut packed = PackedObject { cut, ..PackedObject::default() };
            let result = packed.fill(&partition, range.clone(), known_end, max_bytes);

            // If segments were removed meanwhile, their aborted transactions are missing.
            let start = partition.log().log_start();
            if range.start < start {
                return Err(ReplicationError::OffsetOutOfRange {
                    offset: range.start,
                    start,
                    end: range.end,
                });
            }
            result.map(|()| packed)
        });
        packed.await.map_err(|_| ReplicationError::Stopping)?
    }
}

impl PackedObject {
    fn fill(
        &mut self,
        partition: &Arc<Partition>,
        range: Range<i64>,
        known_end: i64,
        max_bytes: usize,
    ) -> Result<(), ReplicationError> {
        let mut next = range.start;
        let mut left = max_bytes;

        while next < range.end && left > 0 {
            let read = read_log(partition, next..range.end, left.min(BLOCK_BYTES.get()))?;
            if read.bytes > left && next > range.start {
                break;
            }

            left = left.saturating_sub(read.bytes);
            next = self.add_block(partition, read, range.start, next, known_end)?;
            std::thread::yield_now();
        }

        self.draft.offsets = range.start..next;
        self.draft.last_append_ms = partition.log().appended_ms(next - 1);
        self.draft.aborted = partition.ended_in(range.start..next, Waiting::ForDisk)?.unwrap_or_default();
        self.note_aborted_transactions(next.max(known_end));
        Ok(())
    }

    /// Marks the transactions that are open at `end` and abort later. The others commit, because only stable records are
    /// uploaded.
    pub(super) fn note_aborted_transactions(&mut self, end: i64) {
        for aborted in &self.draft.aborted {
            if aborted.last_offset >= end
                && let Some(open) = self.cut.get_mut(&aborted.producer_id)
            {
                open.commits = false;
            }
        }
    }

    /// Checks the batches that were read from offset `next` on, and adds them as a block. Returns the offset after them.
    fn add_block(
        &mut self,
        partition: &Arc<Partition>,
        read: LogRead,
        object_start: i64,
        mut next: i64,
        known_end: i64,
    ) -> Result<i64, ReplicationError> {
        let bytes = read.bytes;
        let report_corrupt = |offset: i64| {
            partition.check_read(offset, bytes);
            ReplicationError::Storage(format!(
                "the local batch at offset {offset} is corrupt, and is not uploaded"
            ))
        };
        let mut block = copy_to_buffer(read).map_err(|_| report_corrupt(next))?;

        let mut rest = block.clone();
        loop {
            // Fetches do not check batches, so this may be the first look at them since they were written.
            let header = match RecordBatch::take_first(&mut rest) {
                Ok(Some(batch)) if batch.is_crc_valid() => batch.header(),
                _ => return Err(report_corrupt(next)),
            };
            // Only an object's first batch may begin before the expected offset.
            let spans_start =
                next == object_start && (header.base_offset..header.next_offset()).contains(&next);
            if header.base_offset != next && !spans_start {
                return Err(report_corrupt(next));
            }

            if header.base_offset < next && header.record_count == 0 && !header.has_producer() {
                // This empty batch (a *gap*) begins before the object. Clip it, because the bucket may have records for
                // its first offsets.
                block = [clip_gap(header, next..header.next_offset()), rest.clone()].concat().into();
            }
            if header.is_loss() {
                self.losses.push(next..header.next_offset());
            }

            next = header.next_offset();
            self.note_batch(&header, known_end);
            if rest.is_empty() {
                break;
            }
        }

        self.draft.push(block);
        Ok(next)
    }

    /// Updates what the manifest needs to know of the batches. `cut` already reflects those below `known_end`.
    pub(super) fn note_batch(&mut self, header: &BatchHeader, known_end: i64) {
        self.has_holes |= has_holes(header);
        self.last_crc = comparable_crc(header);
        if header.next_offset() <= known_end {
            return;
        }
        if header.is_control() {
            self.cut.remove(&header.producer_id);
        } else if header.is_transactional() {
            let open = CutTransaction { producer_epoch: header.producer_epoch, commits: true };
            self.cut.entry(header.producer_id).or_insert(open);
        }
    }
}

/// An empty batch for some of the offsets of `gap`.
pub(super) fn clip_gap(gap: BatchHeader, offsets: Range<i64>) -> Bytes {
    let last_offset_delta = (offsets.end - offsets.start - 1) as i32;
    BatchHeader { base_offset: offsets.start, last_offset_delta, base_sequence: -1, ..gap }
        .part(0, 1)
        .to_bytes()
}

fn read_log(
    partition: &Arc<Partition>,
    range: Range<i64>,
    max_bytes: usize,
) -> Result<LogRead, ReplicationError> {
    let read = partition.log().read(range.start, max_bytes, true, range.end, Waiting::ForDisk);
    // The files of a deleted topic are gone, which is no corruption.
    let read = read
        .map_err(|error| partition.applied_offsets().err().unwrap_or_else(|| partition.read_failed(error)))?;

    for segment in &read.unchecked {
        partition.schedule_segment_check(*segment);
    }
    Ok(read)
}

/// Copies the slices of a read into one buffer.
fn copy_to_buffer(read: LogRead) -> Result<Bytes, ReplicationError> {
    let mut bytes = vec![0; read.bytes];
    let mut filled = 0;
    for slice in read.slices {
        match slice {
            LogSlice::Bytes(part) | LogSlice::Mapped(part) => {
                bytes[filled..filled + part.len()].copy_from_slice(&part);
                filled += part.len();
            }
            LogSlice::File { file, position, len } => {
                file.read_exact_at(&mut bytes[filled..filled + len], position)
                    .map_err(|error| ReplicationError::Storage(error.to_string()))?;
                filled += len;
            }
        }
    }
    Ok(bytes.into())
}
