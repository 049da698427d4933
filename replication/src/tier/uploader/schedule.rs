//! Decides what is due for a partition, and does it in order.

use std::time::Duration;

use log_store::{Threshold, config::LogConfig, coverage, retention::retention_start};

use super::{Handle, session::Session};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Offsets, ReplicationError, archive::manifest::Manifest, lock, metadata::MetadataImage,
    partition::replicas::log_config, tier::resources::Resources,
};

/// A full disk does not close an active segment below one part in this many of an object.
const MIN_PRESSED_SHARE: u64 = 64;
/// See `Handle::releasable_end`.
const OBJECTS_PER_HOUR_OF_DELAY: Threshold<usize> = Threshold::new("objects before a delay", 20..=1000);

/// The circumstances of one round of work.
#[derive(Clone, Copy)]
pub(crate) struct Round {
    pub(crate) interval: Duration,
    pub(crate) now_ms: i64,
    /// `remote.log.delete.delay.ms`.
    pub(crate) delete_delay_ms: i64,
    /// Whether a replica's disk is short of space.
    pub(crate) is_pressed: bool,
    /// The offset that an operator waits for.
    pub(crate) flushed_upto: Option<i64>,
}

impl Round {
    pub(in crate::tier) fn new(resources: &Resources) -> Self {
        let context = &resources.context;
        Self {
            interval: resources.interval(),
            now_ms: resources.expiry_ms(),
            delete_delay_ms: context.metadata().remote_delete_delay_ms(context.node_id()),
            is_pressed: false,
            flushed_upto: None,
        }
    }

    /// A problem fails the health check once it has lasted this long.
    pub(crate) fn grace(self) -> Duration {
        self.interval.saturating_mul(10).min(Duration::from_secs(30))
    }

    fn has_delay_passed(self, since_ms: i64) -> bool {
        self.now_ms.saturating_sub(since_ms) >= self.delete_delay_ms
    }
}

#[derive(Default, PartialEq)]
pub(super) struct Plan {
    /// Remove all of the partition's records from the bucket.
    discards: bool,
    /// Write the manifest, so that unlisted objects can be deleted, or because the topic has become compacted.
    sweeps: bool,
    /// Record the log start offset.
    trims: bool,
    upload: Option<Upload>,
    release: Option<i64>,
    /// Remove the deleted records from the first object.
    cuts: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Upload {
    /// The log start offset and the last stable offset, as of one moment.
    pub(super) log_start: i64,
    pub(super) stable: i64,
    /// The records below this offset are uploaded even if they do not fill an object.
    pub(super) due: i64,
    /// Whether all objects are replaced.
    pub(super) is_afresh: bool,
}

impl Plan {
    pub(super) fn has_work(&self) -> bool {
        *self != Self::default()
    }
}

impl Handle {
    pub(super) fn plan(&self, session: &Session, round: Round) -> Result<Plan, ReplicationError> {
        let offsets = self.offsets()?;
        let Offsets { log_start, last_stable: stable, .. } = offsets;
        let log = self.partition.log();
        let config = log.config();
        let manifest = &*session.stored.manifest;
        // A coordinator's log begins with a copy of its state, which must be stable before it replaces the older one.
        let is_partial = self.partition.is_internal() && self.partition.rewrite_end(log_start) > Some(stable);
        if session.writer.is_none() || is_partial {
            return Ok(Plan::default());
        }
        // A repair that loses the start of a compacted log must not take it for released.
        let has_become_backup =
            manifest.may_be_released && config.cleanup_policy.compact && log_start == offsets.local_start;
        let mut plan = Plan { sweeps: !session.unlisted.is_empty() || has_become_backup, ..Plan::default() };
        if config.remote.discards() {
            plan.discards = !manifest.rows.is_empty();
            return Ok(plan);
        }
        // Leaders may change more often than the interval, so what an earlier one has left is overdue.
        let is_inherited =
            || manifest.end < stable && self.partition.epoch_at(manifest.end) != Some(self.epoch);
        let has_waited = lock(&self.view).behind_since.is_some_and(|it| it.elapsed() >= round.interval);
        let is_overdue = has_waited && session.caught_up.is_none_or(|it| it.elapsed() >= round.interval)
            || session.caught_up.is_none() && is_inherited();
        plan.trims = manifest.log_start < log_start && (is_overdue || round.flushed_upto.is_some());
        plan.cuts = manifest.trimmed_ms.is_some_and(|it| round.has_delay_passed(it));
        if !config.remote.uploads() {
            return Ok(plan);
        }
        let pressed_end = round.is_pressed.then(|| self.pressed_end(&config, offsets)).flatten();
        let due =
            if is_overdue { stable } else { round.flushed_upto.max(pressed_end).unwrap_or(0).min(stable) };
        // A topic that is no longer compacted may release its records, and must not get the removed ones back.
        let is_compacted = || {
            (!config.cleanup_policy.compact || round.has_delay_passed(manifest.refreshed_ms))
                && log.cleaned_upto().min(manifest.end) > manifest.compacted_upto.max(log_start)
        };
        let is_afresh = log_start == offsets.local_start
            && stable >= manifest.end
            && (log_start < manifest.log_start || is_compacted());
        let end = manifest.end.max(log_start);
        let is_full = || end < stable && self.pending_bytes(end) >= self.resources.object_bytes() as u64;
        if is_afresh || end < due || is_full() || plan.trims && end < stable {
            let due = if plan.trims { stable } else { due };
            plan.upload = Some(Upload { log_start, stable, due, is_afresh });
        }
        let uploaded = self.releasable_end(manifest, round.now_ms)?;
        test_hook! {
            let uploaded = if planted::has(Bug::ReleaseBeforeUpload) { stable } else { uploaded };
        }
        let released = self.expired_end(&config, offsets, uploaded, round.now_ms).max(pressed_end);
        plan.release = released.filter(|it| *it > offsets.local_start);
        Ok(plan)
    }

    /// Released objects cannot be merged. The more a partition has, the longer its last small ones therefore stay local.
    /// A quiet partition with a short local retention would otherwise reach the limit of objects within a year.
    fn releasable_end(&self, manifest: &Manifest, now_ms: i64) -> Result<i64, ReplicationError> {
        let delay_ms = (manifest.rows.len() / OBJECTS_PER_HOUR_OF_DELAY.get()).min(24) as i64 * 3_600_000;
        if delay_ms == 0 {
            return Ok(manifest.end);
        }
        let last_final = manifest.rows.iter().nth_back(self.small_objects(manifest)?.len());
        Ok(last_final.filter(|it| now_ms - it.last_append_ms < delay_ms).map_or(manifest.end, |it| it.end))
    }

    /// The end of the uploaded segments that are past `local.retention.*`.
    fn expired_end(&self, config: &LogConfig, offsets: Offsets, uploaded: i64, now_ms: i64) -> Option<i64> {
        if !config.releases() || self.partition.is_internal() || uploaded <= offsets.local_start {
            return None;
        }
        let mut segments = self.partition.log().segments();
        // Nothing is deleted, so a timestamp in the future is no reason to wait.
        segments.iter_mut().for_each(|it| it.largest_timestamp = -1);
        let local = LogConfig {
            retention_ms: config.remote.local_retention_ms,
            retention_bytes: config.remote.local_retention_bytes,
            ..LogConfig::default()
        };
        retention_start(&segments, &local, uploaded, now_ms)
    }

    /// What a full disk releases: the older half of the closed segments, or else the active one.
    fn pressed_end(&self, config: &LogConfig, offsets: Offsets) -> Option<i64> {
        if !config.releases() || self.partition.is_internal() {
            return None;
        }
        let mut segments = self.partition.log().segments();
        let active = segments.pop()?;
        segments.retain(|it| (offsets.local_start + 1..=offsets.last_stable).contains(&it.end_offset));
        let is_large = active.size >= self.resources.object_bytes() as u64 / MIN_PRESSED_SHARE;
        let closed = segments.get(segments.len().saturating_sub(1) / 2).map(|it| it.end_offset);
        closed.or(is_large.then_some(offsets.last_stable))
    }

    pub(super) async fn work(&self, session: &mut Session, round: Round) -> Result<(), ReplicationError> {
        let log_start = self.offsets()?.log_start;
        let plan = self.plan(session, round)?;
        if plan.sweeps {
            self.commit(session, Manifest::clone(&session.stored.manifest)).await?;
        }
        if plan.discards && self.confirmed_config().await?.remote.discards() {
            coverage::mark("a topic stops using the bucket");
            let log_start = self.partition.trim_unguarded(self.offsets()?.local_start).await?;
            self.commit(session, Manifest::empty_at(log_start)).await?;
        }
        if let Some(upload) = plan.upload {
            self.upload(session, upload, round.flushed_upto.is_some()).await?;
        } else if plan.trims {
            let mut manifest = Manifest::clone(&session.stored.manifest);
            manifest.trim_to(log_start, self.partition.now_ms());
            self.commit(session, manifest).await?;
            session.caught_up = Some(tokio::time::Instant::now());
        }
        if let Some(local_start) = plan.release {
            coverage::mark_if("a full disk releases records", || round.is_pressed);
            self.release(session, local_start).await?;
        }
        if plan.cuts {
            self.cut_first_object(session).await?;
        }
        session.failed_delete.take().map_or(Ok(()), Err)
    }

    async fn release(&self, session: &mut Session, local_start: i64) -> Result<(), ReplicationError> {
        let _releasing = self.releasing.lock().await;
        let permitted = self.resources.controller_client.metadata_for_release().await;
        let Some(image) = permitted.map_err(|_| unconfirmed())? else { return Ok(()) };
        if !self.config_in(&image)?.releases() {
            return Ok(());
        }

        self.merge_below(session, local_start).await?;
        self.check_before_release(session, self.offsets()?.local_start..local_start).await?;
        if !session.has_written || !session.stored.manifest.may_be_released {
            self.commit(session, Manifest::clone(&session.stored.manifest)).await?;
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

    /// A node that is catching up may have settings that no longer hold.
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
