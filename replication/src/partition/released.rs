//! Reads the records between the log start offset and the local start offset, which only the bucket has.
//!
//! No read waits. It is served from the cache, or starts a download and fails with `Downloading`; the end of the
//! download wakes the partition's readers. A fault of the bucket is always `Bucket`, and never counts against the replica.
//!
//! `downloads` gets manifests, indexes and blocks, and `lookups` searches by time and by leader epoch.

mod downloads;
mod lookups;

use std::sync::Arc;

use log_store::{LogSlice, coverage};

pub(crate) use self::downloads::Remote;
use super::{Isolation, Offsets, Partition, ReadOutcome};
use crate::{
    ReplicationError,
    archive::{
        Corrupt, Prefix,
        manifest::{LOST_START, Manifest},
        object::headers,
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
    pub fn uploaded_end(self: &Arc<Self>) -> Result<Option<i64>, ReplicationError> {
        let offsets = self.offsets()?;
        if !self.has_released() && (self.archive().is_err() || !self.log().config().remote.is_enabled) {
            return Ok(None);
        }
        let end =
            self.manifest(offsets.epoch, 0..0)?.rows.last().map(|row| row.end.min(offsets.high_watermark));
        Ok(end.filter(|end| *end > offsets.log_start))
    }

    pub(crate) fn prefix(&self) -> Prefix {
        Prefix { topic: self.id.topic_id, partition: self.id.index }
    }

    pub(crate) fn archive(&self) -> Result<Archive, ReplicationError> {
        Archive::current(self.host.store.as_ref())
    }

    /// Reads from one object, and only below the local start offset. Fails on a follower.
    pub(super) fn read_released(
        self: &Arc<Self>,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        isolation: Isolation,
    ) -> Result<ReadOutcome, ReplicationError> {
        let offsets = self.offsets()?;
        let Offsets { log_start, local_start, high_watermark, epoch, .. } = offsets;
        if offset < log_start {
            return Err(ReplicationError::OffsetOutOfRange { offset, start: log_start, end: high_watermark });
        }
        let mut read = ReadOutcome::empty(offsets, isolation);
        read.is_cut_short = true;
        if max_bytes == 0 && !at_least_one {
            return Ok(read);
        }
        let archive = self.archive()?;
        let manifest = self.manifest(epoch, offset..offset + 1)?;
        if self.has_lost_start(&manifest) {
            return Err(ReplicationError::Bucket(format!("{self:?}: {LOST_START}")));
        }
        let row = manifest.rows_in(offset..local_start).first().ok_or(ReplicationError::NotLeader)?;
        let end = row.end.min(local_start);
        let index = self.object_index(&archive, row)?;
        let blocks = index.blocks_in(&(offset..end));
        let mut next = offset;
        for (number, block) in blocks.iter().enumerate() {
            let key = (row.name.random, block.position);
            // The reader may not come back for a later block, which would stay pinned for nobody.
            let bytes = match read.bytes {
                0 => Some(self.block(&archive, row, &blocks[number..])?),
                _ => archive.store.blocks.peek(key),
            };
            let Some(bytes) = bytes else { break };
            let mut taken = 0..0;
            for header in headers(&bytes).take_while(|it| it.base_offset < end) {
                if header.next_offset() <= offset {
                    taken.start += header.size();
                } else if read.bytes + header.size() <= max_bytes || at_least_one && read.bytes == 0 {
                    read.bytes += header.size();
                    next = header.next_offset();
                } else {
                    break;
                }
                taken.end += header.size();
            }
            read.slices.extend((!taken.is_empty()).then(|| LogSlice::Bytes(bytes.slice(taken))));
            if next < block.end.min(end) {
                break;
            }
            archive.store.blocks.finish(key);
            if next >= end {
                archive.store.indexes.finish(row.index_key());
            }
            self.read_ahead(&archive, &manifest, next..local_start);
            if read.bytes >= max_bytes.min(MAX_READ_BYTES) {
                break;
            }
        }
        if at_least_one && read.bytes == 0 {
            return Err(
                Corrupt("it lacks offsets that the manifest lists").of(&self.prefix().object(row.name))
            );
        }
        if let Some(aborted) = read.aborted.as_mut().filter(|_| next > offset) {
            aborted.extend(index.aborted_in(offset..next).map(|it| (it.producer_id, it.first_offset)));
            coverage::mark_if("a released transaction was aborted", || !aborted.is_empty());
        }
        read.records = (next - offset).unsigned_abs();
        read.is_cut_short = next < offsets.visible_to(isolation);
        Ok(read)
    }
}
