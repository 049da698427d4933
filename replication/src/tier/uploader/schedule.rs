//! Decides which uploads, releases and deletions are due for a partition, and does them in order.
//!
//! The *manifest* lists the partition's objects in the bucket, and a *session* is this leader's loaded copy of it. A
//! *trim* is an advance of the log start offset. The bucket keeps trimmed records for the *delete delay*.

use std::time::Duration;

use log_store::{Threshold, config::LogConfig, coverage, retention::retention_start};

use super::{PartitionUploader, session::ManifestSession};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Offsets, ReplicationError,
    archive::{manifest::Manifest, removed::Retention},
    lock,
    metadata::MetadataImage,
    replicas::log_config,
    tier::resources::SharedResources,
};

/// When a disk is short of space, the active segment is released only if its size is at least an object's divided by
/// this.
const MIN_ACTIVE_SEGMENT_DIVISOR: u64 = 64;
/// For each this many objects that a partition has, its last small ones stay local for another hour, so that they can
/// still be merged.
const OBJECTS_PER_HOUR_OF_DELAY: Threshold<usize> = Threshold::new("objects before a delay", 20..=1000);
const MAX_DELAY_HOURS: usize = 24;
const HOUR_MS: i64 = 3_600_000;

/// What decides the work that is due, besides the log and the manifest: the time, the node's settings, full disks, and
/// an operator's flush.
#[derive(Clone, Copy)]
pub(crate) struct UploadTriggers {
    /// The upload interval.
    pub(crate) interval: Duration,
    pub(crate) now_ms: i64,
    /// `remote.log.delete.delay.ms`.
    pub(crate) delete_delay_ms: i64,
    /// Whether a replica's disk is short of space.
    pub(crate) is_disk_low: bool,
    /// The offset that an operator waits for.
    pub(crate) flush_offset: Option<i64>,
    /// Whether an operator wants the deleted records erased now.
    pub(crate) is_purge: bool,
}

impl UploadTriggers {
    pub(in crate::tier) fn new(resources: &SharedResources) -> Self {
        let context = &resources.context;
        Self {
            interval: resources.upload_interval(),
            now_ms: resources.expiry_now_ms(),
            delete_delay_ms: context.metadata().remote_delete_delay_ms(context.node_id()),
            is_disk_low: false,
            flush_offset: None,
            is_purge: false,
        }
    }

    /// A problem fails the health check once it has lasted this long.
    pub(crate) fn grace_period(self) -> Duration {
        self.interval.saturating_mul(10).min(Duration::from_secs(30))
    }

    /// The current time minus the delete delay. The delay has passed for everything up to this time.
    pub(super) fn passed_ms(self) -> i64 {
        self.now_ms.saturating_sub(self.delete_delay_ms)
    }

    fn has_delay_passed(self, since_ms: i64) -> bool {
        since_ms <= self.passed_ms()
    }
}

#[derive(Default, PartialEq)]
pub(super) struct WorkPlan {
    /// Remove all of the partition's records from the bucket.
    discards: bool,
    /// Write the manifest, so that objects can be deleted, or because the topic's retention or cleanup policy has changed.
    rewrites_manifest: bool,
    /// Record the log start offset.
    records_trim: bool,
    upload: Option<PlannedUpload>,
    /// Release the records below this offset.
    release: Option<i64>,
    /// Remove the deleted records from the first object.
    cuts_first_object: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct PlannedUpload {
    /// The log start offset and the last stable offset, as of one moment.
    pub(super) log_start: i64,
    pub(super) stable: i64,
    /// The records below this offset are uploaded even if they do not fill an object.
    pub(super) due_end: i64,
    pub(super) scope: UploadScope,
}

/// What an upload does with the objects that the manifest already lists.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum UploadScope {
    /// They stay, except that the last small ones may be merged.
    Append,
    /// The log is uploaded from its start, and one write of the manifest replaces them all.
    ReplaceAll,
}

impl WorkPlan {
    pub(super) fn has_work(&self) -> bool {
        *self != Self::default()
    }
}

impl PartitionUploader {
    /// Decides what a run would do now. It makes no request.
    ///
    /// An upload is planned in three cases:
    ///
    /// 1. All objects must be replaced.
    /// 2. The manifest ends below `due_end`. That is the last stable offset if the upload is overdue or a trim is to be
    ///    recorded. Otherwise, it is the offset that a flush or a full disk needs, if any.
    /// 3. The records that are not uploaded fill an object.
    ///
    /// A release goes as far as `local.retention.*` or a full disk requires, whichever is further.
    pub(super) fn plan(
        &self,
        session: &ManifestSession,
        triggers: UploadTriggers,
    ) -> Result<WorkPlan, ReplicationError> {
        let offsets = self.offsets()?;
        let Offsets { log_start, last_stable: stable, .. } = offsets;
        let config = self.partition.log().config();
        let manifest = &*session.stored.manifest;

        // A coordinator's log begins with a copy of its state, which must be stable before it replaces the older copy
        // in the bucket.
        let is_partial = self.partition.is_internal()
            && self.partition.rewrite_end(log_start).is_some_and(|copy_end| copy_end > stable);
        // A clone only reads an archive that another cluster owns.
        if session.is_clone() || is_partial {
            return Ok(WorkPlan::default());
        }

        // The log has become compacted and is all local, so rewrite the manifest without `may_be_released`. Otherwise,
        // if a repair lost the start of the log, those records would be mistaken for released ones.
        let has_become_backup =
            manifest.may_be_released && config.cleanup_policy.compact && log_start == offsets.local_start;
        let has_objects_to_delete =
            !session.objects_to_delete.is_empty() || !session.pages_to_delete.is_empty();
        // The manifest's list of deleted records is outdated once the retention changes, or their delete delay passes.
        let is_removed_outdated = session.stored.exists()
            && !self.partition.is_internal()
            && manifest.removed.is_outdated(Retention::of(&config), triggers.passed_ms());
        let mut plan = WorkPlan {
            rewrites_manifest: has_objects_to_delete || has_become_backup || is_removed_outdated,
            ..WorkPlan::default()
        };
        if config.remote.discards() {
            plan.discards = !manifest.rows.is_empty();
            return Ok(plan);
        }

        let is_overdue = self.is_overdue(session, stable, triggers.interval)
            || self.needs_early_upload(manifest.end, stable);
        plan.records_trim = manifest.log_start < log_start && (is_overdue || triggers.flush_offset.is_some());
        plan.cuts_first_object =
            manifest.trimmed_ms.is_some_and(|trimmed_ms| triggers.has_delay_passed(trimmed_ms));
        if !config.remote.uploads() {
            return Ok(plan);
        }

        let low_disk_release_end =
            if triggers.is_disk_low { self.low_disk_release_end(&config, offsets) } else { None };
        let due_end = if is_overdue || plan.records_trim {
            stable
        } else {
            triggers.flush_offset.max(low_disk_release_end).unwrap_or(0).min(stable)
        };
        let replaces_all = self.replaces_all_objects(manifest, &config, offsets, triggers);
        let upload_start = manifest.end.max(log_start);
        let fills_object = || {
            upload_start < stable && self.pending_bytes(upload_start) >= self.resources.object_bytes() as u64
        };
        if replaces_all || upload_start < due_end || fills_object() {
            let scope = if replaces_all { UploadScope::ReplaceAll } else { UploadScope::Append };
            plan.upload = Some(PlannedUpload { log_start, stable, due_end, scope });
        }

        let releasable_end = self.releasable_end(manifest, triggers.now_ms)?;
        test_hook! {
            let releasable_end = if planted::has(Bug::ReleaseBeforeUpload) { stable } else { releasable_end };
        }
        let release_end = self
            .local_retention_end(&config, offsets, releasable_end, triggers.now_ms)
            .max(low_disk_release_end);
        plan.release = release_end.filter(|end| *end > offsets.local_start);
        Ok(plan)
    }

    /// Whether the manifest has lacked records or a trim for a whole upload interval.
    fn is_overdue(&self, session: &ManifestSession, stable: i64, interval: Duration) -> bool {
        let has_waited = lock(&self.status).behind_since.is_some_and(|since| since.elapsed() >= interval);
        if let Some(caught_up_at) = session.caught_up_at {
            return has_waited && caught_up_at.elapsed() >= interval;
        }

        // Leaders may change more often than the interval, so what an earlier one has left is overdue.
        let end = session.stored.manifest.end;
        has_waited || (end < stable && self.partition.epoch_at(end) != Some(self.epoch))
    }

    /// Whether the log is uploaded afresh: it starts before the manifest, or has been compacted since its upload.
    fn replaces_all_objects(
        &self,
        manifest: &Manifest,
        config: &LogConfig,
        offsets: Offsets,
        triggers: UploadTriggers,
    ) -> bool {
        let is_all_local = offsets.log_start == offsets.local_start && offsets.last_stable >= manifest.end;
        if !is_all_local {
            return false;
        }
        if offsets.log_start < manifest.log_start {
            return true;
        }

        // A compacted log is uploaded afresh at most once per delete delay. One that is no longer compacted does not
        // wait: it may release its records, and must not read back from the bucket those that compaction removed.
        if config.cleanup_policy.compact && !triggers.has_delay_passed(manifest.refreshed_ms) {
            return false;
        }
        let cleaned_upto = self.partition.log().cleaned_upto().min(manifest.end);
        cleaned_upto > manifest.compacted_upto.max(offsets.log_start)
    }

    /// The offset up to which uploaded records may be released.
    ///
    /// Released objects cannot be merged, so the more objects a partition has, the longer its last small ones stay local.
    /// A quiet partition with a short local retention would otherwise get 100,000 objects a year.
    ///
    /// With 2,500 objects, the small ones stay until two hours after the last append to the object before them.
    fn releasable_end(&self, manifest: &Manifest, now_ms: i64) -> Result<i64, ReplicationError> {
        let delay_hours = (manifest.rows.len() / OBJECTS_PER_HOUR_OF_DELAY.get()).min(MAX_DELAY_HOURS);
        if delay_hours == 0 {
            return Ok(manifest.end);
        }

        let delay_ms = delay_hours as i64 * HOUR_MS;
        let last_before_small = manifest.rows.iter().nth_back(self.small_objects(manifest)?.len());
        match last_before_small {
            Some(row) if now_ms - row.last_append_ms < delay_ms => Ok(row.end),
            _ => Ok(manifest.end),
        }
    }

    /// The end of the uploaded segments that are past `local.retention.*`.
    fn local_retention_end(
        &self,
        config: &LogConfig,
        offsets: Offsets,
        releasable_end: i64,
        now_ms: i64,
    ) -> Option<i64> {
        if !config.releases() || self.partition.is_internal() || releasable_end <= offsets.local_start {
            return None;
        }

        // Nothing is deleted, so a timestamp in the future is no reason to wait. Without timestamps, a segment's age
        // counts from its last append.
        let mut segments = self.partition.log().segments();
        for segment in &mut segments {
            segment.largest_timestamp = -1;
        }

        let local = LogConfig {
            retention_ms: config.remote.local_retention_ms,
            retention_bytes: config.remote.local_retention_bytes,
            ..LogConfig::default()
        };
        retention_start(&segments, &local, releasable_end, now_ms)
    }

    /// The offset up to which records are released when a disk is short of space: the older half of the closed
    /// segments, or else the active one.
    fn low_disk_release_end(&self, config: &LogConfig, offsets: Offsets) -> Option<i64> {
        if !config.releases() || self.partition.is_internal() {
            return None;
        }

        let mut closed = self.partition.log().segments();
        let active = closed.pop()?;
        closed.retain(|segment| {
            offsets.local_start < segment.end_offset && segment.end_offset <= offsets.last_stable
        });
        if let Some(middle) = closed.get(closed.len().saturating_sub(1) / 2) {
            return Some(middle.end_offset);
        }

        let is_large = active.size >= self.resources.object_bytes() as u64 / MIN_ACTIVE_SEGMENT_DIVISOR;
        is_large.then_some(offsets.last_stable)
    }

    /// Makes a plan, and carries it out.
    pub(super) async fn run_plan(
        &self,
        session: &mut ManifestSession,
        triggers: UploadTriggers,
    ) -> Result<(), ReplicationError> {
        let log_start = self.offsets()?.log_start;
        let plan = self.plan(session, triggers)?;

        if plan.rewrites_manifest {
            self.commit_manifest(session, Manifest::clone(&session.stored.manifest)).await?;
        }
        if plan.discards && self.confirmed_config().await?.remote.discards() {
            coverage::mark("a topic stops using the bucket");
            let log_start = self.partition.trim_unguarded(self.offsets()?.local_start).await?;
            self.commit_manifest(session, Manifest::empty_at(log_start)).await?;
        }

        if let Some(upload) = plan.upload {
            self.upload(session, upload, triggers.flush_offset.is_some()).await?;
        } else if plan.records_trim {
            let mut manifest = Manifest::clone(&session.stored.manifest);
            manifest.trim_to(log_start, self.partition.now_ms());
            self.commit_manifest(session, manifest).await?;
            session.caught_up_at = Some(tokio::time::Instant::now());
        }

        if let Some(local_start) = plan.release {
            coverage::mark_if("a full disk releases records", || triggers.is_disk_low);
            self.release(session, local_start).await?;
        }
        if triggers.is_purge {
            self.purge_removed(session).await?;
        } else if plan.cuts_first_object {
            self.cut_first_object(session).await?;
        }

        match session.failed_delete.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Releases the uploaded records below `local_start`, if the controller permits it and their objects are intact.
    async fn release(&self, session: &mut ManifestSession, local_start: i64) -> Result<(), ReplicationError> {
        let _releasing = self.release_lock.lock().await;
        let permitted = self.resources.controller_client.metadata_for_release().await;
        // While the controller pauses releases, it gives no metadata. A later run tries again.
        let Some(image) = permitted.map_err(|_| unconfirmed())? else { return Ok(()) };
        if !self.config_in(&image)?.releases() {
            return Ok(());
        }
        // This node may not have known that the bucket is paused, moved or removed.
        let Some(info) = &image.archive else { return Ok(()) };
        session.archive.require_writable_as(info)?;

        self.merge_below(session, local_start).await?;
        self.check_before_release(session, self.offsets()?.local_start..local_start).await?;

        // A release needs a manifest that this leader has written, and that has `may_be_released` set.
        if !session.has_written || !session.stored.manifest.may_be_released {
            self.commit_manifest(session, Manifest::clone(&session.stored.manifest)).await?;
        }

        let manifest = &session.stored.manifest;
        let end = manifest.end.min(local_start);
        test_hook! {
            let end = if planted::has(Bug::ReleaseBeforeUpload) { local_start } else { end };
        }
        let offsets = self.offsets()?;
        if manifest.log_start <= offsets.log_start && offsets.local_start < end {
            self.partition.release_uploaded(self.epoch, end).await?;
            tracing::debug!(partition = ?self.partition, local_start = end, "released uploaded records");
        }
        Ok(())
    }

    /// The topic's settings, as the controller confirms them. A node that is catching up may have stale ones.
    async fn confirmed_config(&self) -> Result<LogConfig, ReplicationError> {
        let image = self.resources.controller_client.confirmed_metadata().await;
        self.config_in(&*image.map_err(|_| unconfirmed())?)
    }

    fn config_in(&self, image: &MetadataImage) -> Result<LogConfig, ReplicationError> {
        let topic =
            image.topics_by_id.get(&self.partition.topic_id()).ok_or(ReplicationError::TopicDeleted)?;
        Ok(log_config(topic, &self.resources.context.replicas.log_defaults(image)))
    }
}

fn unconfirmed() -> ReplicationError {
    ReplicationError::Bucket("no controller confirms the topic's settings".to_owned())
}
