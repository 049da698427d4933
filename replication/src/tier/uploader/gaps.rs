//! Finds the objects with records that the log has lost, because they may be the only copy.
//!
//! A repair replaces lost batches by empty ones, as mirrors and compaction make them too. Without compaction, an object
//! that is larger than its part of the log shows a loss, and stays. A compacted log can only replace all its objects, so
//! a loss is a conflict. There, only the mark of `BatchHeader::is_loss` shows it.

use std::ops::Range;

use super::{Handle, session::Session};
use crate::{
    ReplicationError,
    archive::{check::Depth, manifest::Manifest, object::Row, store::Archive},
    lock,
};

impl Handle {
    /// Fails if an object with these lost offsets would replace their records.
    pub(super) async fn check_losses(
        &self,
        session: &Session,
        losses: &[Range<i64>],
    ) -> Result<(), ReplicationError> {
        // A coordinator has gone on without the lost records, and its next rewrite deletes them.
        if self.partition.is_internal() {
            return Ok(());
        }
        for loss in losses {
            if let Some(reason) = self.conflict_of_loss(session, loss).await? {
                lock(&self.view).loss = Some(loss.clone());
                return self.set_conflict(Some(reason));
            }
        }
        Ok(())
    }

    pub(super) async fn conflict_of_loss(
        &self,
        session: &Session,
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
    pub(super) async fn end_of_loss(&self, rows: &[Row]) -> Result<Option<i64>, ReplicationError> {
        for row in rows.iter().rev() {
            if self.exceeds_log(row).await? {
                return Ok(Some(row.end));
            }
        }
        Ok(None)
    }

    /// For an object that has failed a check. Failed requests are no reason to give up its records.
    pub(super) async fn may_be_only_copy(
        &self,
        archive: &Archive,
        row: &Row,
    ) -> Result<bool, ReplicationError> {
        Ok(self.exceeds_log(row).await?
            && !matches!(archive.fault(self.partition.prefix(), row, Depth::AllBlocks).await, Ok(Some(_))))
    }

    /// Whether one empty batch covers the object's last offset and later ones. The log then cannot fill such an object.
    pub(super) async fn ends_in_gap(&self, row: &Row) -> Result<bool, ReplicationError> {
        Ok(self.header_at(row.end - 1).await?.is_some_and(|it| it.next_offset() > row.end))
    }

    /// A log that starts before its manifest replaces all objects. Fails if that could lose records.
    pub(super) async fn check_lost_trim(
        &self,
        manifest: &Manifest,
        log_start: i64,
    ) -> Result<(), ReplicationError> {
        if log_start >= manifest.log_start {
            return Ok(());
        }
        for row in &manifest.rows {
            if !self.exceeds_log(row).await? {
                continue;
            }
            let _memory = self.resources.admit(row.bytes as usize).await;
            let kept = row.base.max(manifest.log_start)..row.end;
            if self.ends_in_gap(row).await? || self.pack(kept, row.end, Default::default()).await?.has_holes {
                return Err(ReplicationError::Bucket(format!(
                    "the log has lost a trim, and may lack records that the bucket has: trim it to offset {} again",
                    manifest.log_start
                )));
            }
        }
        Ok(())
    }

    /// This is also true if the object begins before the local start offset, or if the read is cut short.
    async fn exceeds_log(&self, row: &Row) -> Result<bool, ReplicationError> {
        let local = row.base.max(self.offsets()?.local_start)..row.end;
        let bytes = self.measure(local, usize::MAX).await?;
        Ok(bytes == usize::MAX || row.bytes > bytes as u64)
    }
}
