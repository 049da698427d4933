//! Uploads that do not wait for the upload interval: those of schemas and new groups, and those that a checkpoint needs
//! before it can save the groups' offsets in the bucket.

use std::sync::Arc;

use super::PartitionUploader;
use crate::{Partition, ReplicationError, lock, tier::Tier};

/// How far an upload that was asked for has got.
pub(in crate::tier) enum UploadProgress {
    Done,
    /// It runs, or is the next work.
    Due,
    Blocked(String),
}

impl Tier {
    /// On the leader: uploads the committed records within about a second of their becoming stable.
    pub fn upload_soon(&self, partition: &Arc<Partition>) {
        if self.resources.needs_uploader(partition)
            && let Ok(uploader) = self.uploader(partition)
            && let Ok(offsets) = partition.offsets()
        {
            lock(&uploader.status).requested_end = offsets.high_watermark;
        }
    }
}

impl PartitionUploader {
    /// Requests an upload of the records below `end` as soon as they are stable, and reports its progress.
    pub(in crate::tier) fn request_upload(&self, end: i64) -> Result<UploadProgress, ReplicationError> {
        // With write caching, an upload also waits for the sync. That comes by itself, so it does not count as blocked.
        let last_stable = self.partition.offsets()?.last_stable;
        let manifest = self.partition.remote.manifest(self.epoch);

        let mut status = lock(&self.status);
        status.requested_end = end;
        // The manifest lists the uploaded records. If it conflicts with the log, it proves nothing.
        if !status.has_conflict && manifest.is_some_and(|manifest| manifest.end >= end) {
            return Ok(UploadProgress::Done);
        }
        if let Some(problem) = &status.problem {
            return Ok(UploadProgress::Blocked(problem.reason.clone()));
        }
        if last_stable < end {
            return Ok(UploadProgress::Blocked(format!("a transaction is open at offset {last_stable}")));
        }
        Ok(UploadProgress::Due)
    }

    /// Whether to upload now, if the bucket has the records below `uploaded_end`. `stable` is the last stable offset.
    pub(super) fn needs_early_upload(&self, uploaded_end: i64, stable: i64) -> bool {
        // This is the schema registry's topic. A record in the bucket is of no use without its schema.
        if self.partition.log().config().schemas.is_owned {
            return uploaded_end < stable;
        }
        let requested_end = lock(&self.status).requested_end;
        uploaded_end < requested_end && requested_end <= stable
    }
}
