//! Finds the objects with records that the log has lost, because they may be the only copy. Each object is a `Row` in
//! the partition's *manifest*.
//!
//! A repair of a corrupt log replaces lost batches by empty ones, but mirrors and compaction write empty batches too.
//! In a log without compaction, an object that is larger than the same offsets of the log reveals a loss, and is kept.
//!
//! A compacted log can only replace all its objects at once, so there a loss is a *conflict*, which stops uploads until
//! an operator resets the manifest. Sizes prove nothing in such a log, so only the repair's mark on the empty batch
//! (`BatchHeader::is_loss`) reveals it.

use std::ops::Range;

use log_store::BatchHeader;

use super::{PartitionUploader, session::ManifestSession};
use crate::{
    ReplicationError,
    archive::{manifest::Manifest, object::Row},
    lock,
};

impl PartitionUploader {
    /// Fails with a conflict if the bucket still has records of these lost offsets, which the upload would replace.
    pub(super) async fn require_no_uploaded_copy(
        &self,
        session: &ManifestSession,
        losses: &[Range<i64>],
    ) -> Result<(), ReplicationError> {
        // An internal topic's coordinator has continued without the lost records, and they are obsolete once it
        // rewrites its state.
        if self.partition.is_internal() {
            return Ok(());
        }
        for loss in losses {
            if let Some(reason) = self.conflict_of_loss(session, loss).await? {
                lock(&self.status).loss = Some(loss.clone());
                return Err(self.note_conflict(&reason));
            }
        }
        Ok(())
    }

    /// Describes the conflict if an object still has records of these lost offsets.
    pub(super) async fn conflict_of_loss(
        &self,
        session: &ManifestSession,
        loss: &Range<i64>,
    ) -> Result<Option<String>, ReplicationError> {
        let manifest = &session.stored.manifest;
        let kept = loss.start.max(manifest.log_start).max(self.offsets()?.log_start)..loss.end;
        for row in manifest.rows_in(kept.clone()) {
            let part = kept.start.max(row.base)..kept.end.min(row.end);
            if session.archive.has_records(self.partition.prefix(), row, part).await? {
                return Ok(Some(format!(
                    "a repair has lost the offsets {kept:?}, and only the bucket has records of them: copy what you need from a clone first"
                )));
            }
        }
        Ok(None)
    }

    /// The end of the last of these objects that the log does not have in full.
    pub(super) async fn end_of_last_loss(&self, rows: &[Row]) -> Result<Option<i64>, ReplicationError> {
        for row in rows.iter().rev() {
            if self.is_larger_than_log(row).await? {
                return Ok(Some(row.end));
            }
        }
        Ok(None)
    }

    /// Whether the object may have records from offset `from` on that the log lacks.
    pub(super) async fn may_be_only_copy(&self, row: &Row, mut from: i64) -> Result<bool, ReplicationError> {
        if self.gap_across(row.end).await?.is_some() {
            return Ok(true);
        }
        if !self.is_larger_than_log(row).await? {
            return Ok(false);
        }

        // Read the log as an upload would, only to look for offsets without a record.
        let _memory = self.resources.reserve_upload(row.bytes as usize).await;
        while from < row.end {
            let packed = self.pack(from..row.end, row.end, Default::default()).await?;
            if packed.has_holes {
                return Ok(true);
            }
            from = packed.draft.offsets.end;
        }
        Ok(false)
    }

    /// Whether the manifest ends in lost offsets, and matches the log before them. The leader epochs of lost offsets are
    /// a repair's guess, so they cannot be compared.
    pub(super) async fn fits_before_loss(&self, manifest: &Manifest) -> Result<bool, ReplicationError> {
        let offsets = self.offsets()?;
        // Walk back over the lost batches at the manifest's end.
        let mut loss_start = manifest.end;
        while loss_start > offsets.local_start
            && let Some(loss) = self.header_at(loss_start - 1).await?.filter(BatchHeader::is_loss)
        {
            loss_start = loss.base_offset;
        }

        let uploaded_epoch = manifest.epoch_at(loss_start - 1);
        let has_no_common_record = loss_start <= offsets.log_start.max(manifest.log_start);
        Ok(loss_start < manifest.end
            && (has_no_common_record || uploaded_epoch == self.partition.epoch_at(loss_start - 1)))
    }

    /// The empty batch that covers this offset and the one before it. No read of the log can end there.
    pub(super) async fn gap_across(&self, offset: i64) -> Result<Option<BatchHeader>, ReplicationError> {
        let header = self.header_at(offset - 1).await?;
        Ok(header.filter(|header| header.record_count == 0 && header.next_offset() > offset))
    }

    /// How far the manifest's log start can be applied to the log without deleting a local record.
    pub(super) async fn safe_trim_offset(&self, manifest: &Manifest) -> Result<i64, ReplicationError> {
        // The trim may pass lost batches, which have no records, and stops at any other.
        let mut start = self.offsets()?.local_start;
        while start < manifest.log_start
            && let Some(loss) = self.header_at(start).await?.filter(BatchHeader::is_loss)
        {
            start = loss.next_offset();
        }
        Ok(start.min(manifest.log_start))
    }

    /// Whether the object is larger than its part of the log.
    /// This is also true if the object begins before the local start offset, or if the read is cut short.
    async fn is_larger_than_log(&self, row: &Row) -> Result<bool, ReplicationError> {
        let local = row.base.max(self.offsets()?.local_start)..row.end;
        let bytes = self.local_bytes(local, usize::MAX).await?;
        let is_cut_short = bytes == usize::MAX;
        Ok(is_cut_short || row.bytes > bytes as u64)
    }
}
