//! Reads the records between the log start offset and the local start offset, which only the bucket has.
//!
//! No read waits. It is served from the cache, or starts a download and returns `Pending`; the end of the
//! download wakes the partition's readers. A fault of the bucket is always `Bucket`, and never counts against the replica.
//!
//! `downloads` gets manifests, indexes and blocks, `pace` decides how far ahead of a reader, and `lookups` searches by
//! time and by leader epoch.

mod downloads;
mod lookups;
mod pace;

use std::sync::Arc;

use bytes::Bytes;
use log_store::{LogSlice, coverage, producer_state::AbortedTransaction};

use self::downloads::Objects;
pub(crate) use self::downloads::Remote;
use super::{Offsets, Partition, ReadOutcome, read::ReadRequest};
use crate::{
    Readiness::{self, Pending, Ready},
    ReplicationError,
    archive::{
        Corrupt, Prefix,
        manifest::{LOST_START, Manifest},
        object::{Index, headers},
        store::Archive,
    },
    lock,
};

/// A read ends with the block that reaches this size, because a slow client holds the memory of its response.
const MAX_READ_BYTES: usize = 4 << 20;

impl Partition {
    /// Whether some of the records are only in the bucket.
    pub fn has_released(&self) -> bool {
        lock(&self.marks).has_released()
    }

    /// Whether the records below the local start offset were lost, and not released.
    pub(crate) fn has_lost_start(&self, manifest: &Manifest) -> bool {
        let local_start = lock(&self.marks).local_start;
        self.has_released() && manifest.has_lost_start(&self.log().config(), local_start)
    }

    /// The offset after the last uploaded record; `None` if the bucket has no record of the log.
    ///
    /// # Errors
    /// As [`Partition::read`].
    pub fn uploaded_end(self: &Arc<Self>) -> Result<Readiness<Option<i64>>, ReplicationError> {
        let offsets = self.offsets()?;
        let is_tiered =
            self.has_released() || (self.archive().is_ok() && self.log().config().remote.is_enabled);
        if !is_tiered {
            return Ok(Ready(None));
        }

        // Any manifest covers an empty range.
        let Ready(manifest) = self.remote.manifest_covering(self, offsets.epoch, 0..0)? else {
            return Ok(Pending);
        };
        let end = manifest.rows.last().map(|row| row.end.min(offsets.high_watermark));
        Ok(Ready(end.filter(|end| *end > offsets.log_start)))
    }

    pub(crate) fn prefix(&self) -> Prefix {
        Prefix { topic: self.archive_directory(), partition: self.id.index }
    }

    pub(crate) fn archive(&self) -> Result<Archive, ReplicationError> {
        Archive::current(self.host.store.as_ref())
    }
}

/// Reads from one object, and only below the local start offset. Fails on a follower.
pub(super) fn read(
    partition: &Arc<Partition>,
    request: ReadRequest,
) -> Result<Readiness<ReadOutcome>, ReplicationError> {
    let offset = request.offset;
    let offsets = partition.offsets()?;
    let Offsets { log_start, local_start, high_watermark, epoch, .. } = offsets;
    if offset < log_start {
        return Err(ReplicationError::OffsetOutOfRange { offset, start: log_start, end: high_watermark });
    }
    if request.max_bytes == 0 && !request.at_least_one {
        return Ok(Ready(ReadOutcome {
            is_cut_short: true,
            ..ReadOutcome::empty(offsets, request.isolation)
        }));
    }

    let objects = Objects::of(partition)?;
    let Ready(manifest) = partition.remote.manifest_covering(partition, epoch, offset..offset + 1)? else {
        return Ok(Pending);
    };
    if partition.has_lost_start(&manifest) {
        return Err(ReplicationError::Bucket(format!("{partition:?}: {LOST_START}")));
    }
    let row = manifest.rows_in(offset..local_start).first().ok_or(ReplicationError::NotLeader)?;
    let Ready(index) = objects.index(row)? else { return Ok(Pending) };

    let mut read = ObjectRead {
        request,
        next: offset,
        end: row.end.min(local_start),
        outcome: ReadOutcome::empty(offsets, request.isolation),
    };
    let blocks = index.blocks_in(&(offset..read.end));
    let mut block_start = index.block_start(offset).unwrap_or(row.base);
    for (number, block) in blocks.iter().enumerate() {
        let bytes = if read.outcome.bytes == 0 {
            let wanted = objects.at_readers_pace(block_start, &blocks[number..]);
            let Ready(bytes) = objects.block(row, wanted)? else { return Ok(Pending) };
            bytes
        } else {
            // Ask for no later block: the reader may not come back for it, and it would stay pinned for nobody.
            let Some(cached) = objects.cached_block(row, block) else { break };
            cached
        };

        read.take_batches(&bytes);
        let has_finished_block = read.next >= block.end.min(read.end);
        if !has_finished_block {
            break;
        }

        let window = objects.finish_block(row, block_start, block);
        block_start = block.end;
        if read.next >= read.end {
            objects.finish_object(row);
        }
        objects.read_ahead(&manifest, read.next..local_start, window);
        if read.outcome.bytes >= request.max_bytes.min(MAX_READ_BYTES) {
            break;
        }
    }

    if request.at_least_one && read.outcome.bytes == 0 {
        let object_key = partition.prefix().object(row.name);
        return Err(Corrupt("it lacks offsets that the manifest lists").of(&object_key));
    }
    Ok(Ready(read.finish(&index)))
}

/// Collects the batches of one read from the blocks of an object.
struct ObjectRead {
    request: ReadRequest,
    /// The offset after the batches collected so far.
    next: i64,
    /// The end of the object's released records.
    end: i64,
    outcome: ReadOutcome,
}

impl ObjectRead {
    /// Adds the block's batches from the requested offset on, as far as they fit.
    fn take_batches(&mut self, block: &Bytes) {
        let ReadRequest { offset, max_bytes, at_least_one, .. } = self.request;
        let mut positions = 0..0;
        for header in headers(block) {
            if header.base_offset >= self.end {
                break;
            }
            let size = header.size();
            if header.next_offset() <= offset {
                positions.start += size;
                positions.end += size;
                continue;
            }

            let fits = self.outcome.bytes + size <= max_bytes;
            let is_required = at_least_one && self.outcome.bytes == 0;
            if !fits && !is_required {
                break;
            }
            positions.end += size;
            self.outcome.bytes += size;
            self.next = header.next_offset();
        }

        if !positions.is_empty() {
            self.outcome.slices.push(LogSlice::Bytes(block.slice(positions)));
        }
    }

    fn finish(self, index: &Index) -> ReadOutcome {
        let Self { request, next, mut outcome, .. } = self;
        if next > request.offset
            && let Some(aborted) = &mut outcome.aborted
        {
            let transactions = index.aborted_in(request.offset..next);
            aborted.extend(transactions.map(AbortedTransaction::from));
            coverage::mark_if("a released transaction was aborted", || !aborted.is_empty());
        }

        outcome.records = (next - request.offset).unsigned_abs();
        outcome.is_cut_short = next < outcome.offsets.visible_to(request.isolation);
        outcome
    }
}
