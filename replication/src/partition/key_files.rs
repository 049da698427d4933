//! Stores the `.keys` files of a replica. The broker builds them from the sealed segments, on leaders and followers. They
//! are caches: they are not synced, and their reader validates them.

use std::{io, sync::Arc};

use log_store::{
    disk::{Access, DiskFile, write_cache_file},
    segment::SegmentSummary,
};

use super::Partition;
use crate::{ReplicationError, lock};

/// Identifies the contents of a segment that is committed and no longer appended to. Compaction, truncation and an
/// erasure change at least one field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SealedSegment {
    pub base_offset: i64,
    pub end_offset: i64,
    pub size: u64,
    /// The leader epoch of the last offset.
    pub epoch: u64,
    /// Identifies the unfinished erasure that hides some of its records; 0 for none.
    pub erasure: u64,
}

impl Partition {
    /// The log start offset, and the sealed segments that have records from there on, oldest first.
    ///
    /// # Errors
    /// The replica has failed, stopped or been deleted.
    pub fn sealed_segments(&self) -> Result<(i64, Vec<SealedSegment>), ReplicationError> {
        let applied = self.applied_offsets()?.ok_or(ReplicationError::NotLeader)?;
        let segments = self.log().segments();
        let terms = self.log().terms();

        let mut sealed = Vec::new();
        for &SegmentSummary { base_offset, end_offset, size, active, .. } in &segments {
            if active || end_offset > applied.end {
                break;
            }
            let has_records = end_offset > applied.start.max(base_offset);
            if has_records {
                let epoch = terms.iter().rfind(|row| row.start_offset < end_offset).map_or(0, |row| row.term);
                let erasure = self.hidden_version(&(base_offset..end_offset));
                sealed.push(SealedSegment { base_offset, end_offset, size, epoch, erasure });
            }
        }
        Ok((applied.start, sealed))
    }

    /// Rolls the active segment, unless it is empty.
    pub fn roll(&self) {
        if let Some(log) = self.open_log() {
            log.roll();
        }
    }

    pub fn has_disk_space(&self) -> bool {
        self.host.space.admit().is_ok()
    }

    /// # Errors
    /// The file is missing or cannot be opened.
    pub fn open_key_file(&self, segment: &SealedSegment) -> io::Result<Arc<dyn DiskFile>> {
        let log = self.open_log().ok_or(io::ErrorKind::NotFound)?;
        log.disk().open(&log.key_file(segment.base_offset), Access::Read)
    }

    /// # Errors
    /// The segment no longer exists, or the file cannot be written.
    pub fn write_key_file(&self, segment: &SealedSegment, content: &[u8]) -> io::Result<()> {
        let owns_directory = lock(self.directory_owner());
        if !*owns_directory {
            return Err(io::ErrorKind::NotFound.into());
        }
        let log = self.open_log().ok_or(io::ErrorKind::NotFound)?;
        self.host.space.admit().map_err(io::Error::other)?;
        // The content may be from before an erasure.
        if self.was_erased() && !self.sealed_segments().is_ok_and(|(_, sealed)| sealed.contains(segment)) {
            return Err(io::ErrorKind::NotFound.into());
        }

        let path = log.key_file(segment.base_offset);
        write_cache_file(log.disk(), &path, content)?;

        if log.segments().iter().all(|existing| existing.base_offset != segment.base_offset) {
            // Retention or compaction has removed the segment's other files in the meantime.
            log.disk().remove_file(&path)?;
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    }
}
