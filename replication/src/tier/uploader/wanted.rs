//! Uploads that do not wait for the interval: those that a checkpoint needs, and those of schemas and new groups.

use std::sync::Arc;

use super::Handle;
use crate::{Partition, ReplicationError, lock, tier::Tier};

/// How far an upload that was asked for has got.
pub(in crate::tier) enum Progress {
    Done,
    /// It runs, or is the next work.
    Due,
    Blocked(String),
}

impl Tier {
    /// On the leader: uploads the committed records within about a second of their becoming stable.
    pub fn upload_soon(&self, partition: &Arc<Partition>) {
        if self.resources.concerns(partition)
            && let Ok(handle) = self.uploader(partition)
            && let Ok(offsets) = partition.offsets()
        {
            lock(&handle.view).wanted_end = offsets.high_watermark;
        }
    }
}

impl Handle {
    /// Makes the records below `end` due, as soon as they are stable.
    pub(in crate::tier) fn upload_soon(&self, end: i64) -> Result<Progress, ReplicationError> {
        // With write caching, this is not the last stable offset that an upload may use. That one follows by itself.
        let last_stable = self.partition.offsets()?.last_stable;
        let manifest = self.partition.remote.manifest(self.epoch);

        let mut view = lock(&self.view);
        view.wanted_end = end;
        if !view.is_conflict && manifest.is_some_and(|manifest| manifest.end >= end) {
            return Ok(Progress::Done);
        }
        if let Some(problem) = &view.problem {
            return Ok(Progress::Blocked(problem.reason.clone()));
        }
        if last_stable < end {
            return Ok(Progress::Blocked(format!("a transaction is open at offset {last_stable}")));
        }
        Ok(Progress::Due)
    }

    /// Whether a manifest that ends at `uploaded_end` must catch up now.
    pub(super) fn is_wanted(&self, uploaded_end: i64, stable: i64) -> bool {
        // A record in the bucket is of no use without its schema.
        if self.partition.log().config().schemas.is_owned {
            return uploaded_end < stable;
        }
        let wanted_end = lock(&self.view).wanted_end;
        uploaded_end < wanted_end && wanted_end <= stable
    }
}
