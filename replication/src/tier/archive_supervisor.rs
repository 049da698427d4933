//! Supervises the archive as a whole, in periodic *runs*. Each node checks that it can read the *marker*, the object
//! that identifies the archive. The controller also creates the archive, uploads the metadata as the object `CLUSTER`,
//! and erases deleted topics after the delete delay (`remote.log.delete.delay.ms`).
//!
//! A cluster stops writing the archive while an operator has *paused* it to copy the bucket, and for good once a
//! restored cluster has *taken it over*. A take-over raises the archive's *generation*, and leaves the former owner
//! *superseded*.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use log_store::LeaderEpoch;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    Pending, TierStatus,
    deleted_topics::{DeletedTopics, TopicDirectories},
    relocation::warn_of_other_archive,
    resources::{OngoingProblem, SharedResources},
    take_over::{SUPERSEDED, TakeOverMonitor},
};
use crate::{
    ReplicationError, UNCLEAN_EPOCH_STEP,
    archive::{
        CLUSTER, MARKER,
        checkpoint::Checkpoint,
        cluster::{ClusterBackup, retention_defaults},
        document::{Document, TAKEN_OVER, Writer},
        store::{Archive, Marker, PAUSED},
    },
    bucket::Condition,
    context::NodeContext,
    controller::Controller,
    lock,
    metadata::{ArchiveInfo, MetadataImage, MetadataRecord, access::AccessChange, features},
    tasks,
};

/// The longest time between runs. A restore judges by the age of the uploaded metadata whether this cluster is still
/// running.
const MAX_RUN_INTERVAL: Duration = Duration::from_secs(60);
/// The controller creates the archive soon after the nodes have started. For this long, its absence is no problem.
const CREATION_GRACE: Duration = Duration::from_secs(5);

pub(super) struct ArchiveSupervisor {
    resources: Arc<SharedResources>,
    controller: Arc<Controller>,
    take_over_monitor: Arc<TakeOverMonitor>,
    pub(super) deleted_topics: Arc<DeletedTopics>,
    status: Mutex<SupervisorStatus>,
    /// The result of the last upload of the metadata. Each run holds this lock.
    uploaded: Arc<tokio::sync::Mutex<Option<UploadedMetadata>>>,
    /// Locked while the objects of deleted topics are removed.
    erase_lock: Arc<tokio::sync::Mutex<()>>,
    /// The checkpoint (the groups' offsets for a restore) that is uploaded with the metadata. The first upload of an
    /// epoch reads it from the bucket.
    current_checkpoint: Mutex<Option<CurrentCheckpoint>>,
}

#[derive(Clone)]
pub(super) struct CurrentCheckpoint {
    archive: Uuid,
    /// The controller's epoch.
    epoch: LeaderEpoch,
    pub(super) checkpoint: Option<Arc<Checkpoint>>,
}

#[derive(Default)]
struct SupervisorStatus {
    last_run: Option<Instant>,
    last_check: Option<MarkerCheck>,
    problem: Option<OngoingProblem>,
    deletion_problem: Option<OngoingProblem>,
    uploaded_ms: Option<i64>,
    /// The archive's directories that belong to no known topic.
    unknown_directories: Vec<String>,
    /// The deleted topics whose delay had passed at the last upload of the metadata.
    expired: Vec<Uuid>,
}

#[derive(Clone)]
struct MarkerCheck {
    ended: Instant,
    /// `Ok` if it found the marker of this cluster's generation.
    result: Result<(), ReplicationError>,
}

/// The metadata in the bucket, as this controller last saw it.
struct UploadedMetadata {
    epoch: LeaderEpoch,
    /// Lets the next write succeed only if the object is unchanged.
    condition: Condition,
    directories: TopicDirectories,
    checkpoint: Option<Arc<Checkpoint>>,
    /// Why this controller must not replace the metadata in the bucket.
    conflict: Option<String>,
}

impl ArchiveSupervisor {
    pub(super) fn new(
        resources: &Arc<SharedResources>,
        controller: &Arc<Controller>,
        take_over_monitor: &Arc<TakeOverMonitor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            resources: Arc::clone(resources),
            controller: Arc::clone(controller),
            take_over_monitor: Arc::clone(take_over_monitor),
            deleted_topics: DeletedTopics::new(resources, controller),
            status: Mutex::default(),
            uploaded: Arc::default(),
            erase_lock: Arc::default(),
            current_checkpoint: Mutex::default(),
        })
    }

    /// Whether the last check found the archive, and it is neither paused nor taken over. Uploaders wait for that.
    pub(super) fn is_usable(&self) -> bool {
        !self.resources.context.is_superseded()
            && !self.resources.context.metadata().is_archive_paused()
            && lock(&self.status).last_check.as_ref().is_some_and(|check| check.result.is_ok())
    }

    /// `None` until this node has uploaded the metadata as the controller of `epoch`.
    pub(super) fn checkpoint_of_epoch(&self, epoch: LeaderEpoch) -> Option<CurrentCheckpoint> {
        let archive = self.resources.context.metadata().archive.as_ref()?.id;
        lock(&self.current_checkpoint)
            .clone()
            .filter(|current| current.archive == archive && current.epoch == epoch)
    }

    /// Replaces the checkpoint, for the next uploads of the metadata.
    pub(super) fn set_checkpoint(&self, epoch: LeaderEpoch, checkpoint: Option<Arc<Checkpoint>>) {
        if let Some(current) = &mut *lock(&self.current_checkpoint)
            && current.epoch == epoch
        {
            current.checkpoint = checkpoint;
        }
    }

    /// Clears the results of all earlier runs, so that the marker is checked again at once.
    pub(super) fn forget_checks(&self) {
        *lock(&self.status) = SupervisorStatus::default();
    }

    pub(super) fn failing_for(&self) -> Duration {
        self.problem().map_or(Duration::ZERO, |problem| problem.since.elapsed())
    }

    fn problem(&self) -> Option<OngoingProblem> {
        let status = lock(&self.status);
        status.problem.clone().or_else(|| status.deletion_problem.clone())
    }

    pub(super) fn status(&self) -> TierStatus {
        let problem = if self.resources.context.is_superseded() {
            Some(SUPERSEDED.to_owned())
        } else if self.resources.context.metadata().is_archive_paused() {
            Some(PAUSED.to_owned())
        } else {
            // The last check may have been made during a pause that has ended.
            self.problem().map(|problem| problem.reason).filter(|reason| !reason.ends_with(PAUSED))
        };
        let status = lock(&self.status);
        TierStatus {
            problem,
            metadata_uploaded_ms: status.uploaded_ms,
            unknown_directories: status.unknown_directories.clone(),
            ..TierStatus::default()
        }
    }

    /// Returns the tasks that are due and not running yet: a run, and the erasure of expired topics.
    pub(super) fn due_work(self: &Arc<Self>) -> Vec<Pending<()>> {
        let period = self.resources.upload_interval().min(MAX_RUN_INTERVAL);
        let mut work: Vec<Pending<()>> = Vec::new();
        let mut status = lock(&self.status);

        let is_due = match &status.problem {
            Some(problem) => problem.is_retry_due(period),
            None => status.last_run.is_none_or(|at| at.elapsed() >= period),
        };
        if is_due && let Ok(mut uploaded) = Arc::clone(&self.uploaded).try_lock_owned() {
            let this = Arc::clone(self);
            work.push(Box::pin(async move { this.run(&mut uploaded).await }));
        }

        let expired = std::mem::take(&mut status.expired);
        if !expired.is_empty()
            && let Ok(erase_guard) = Arc::clone(&self.erase_lock).try_lock_owned()
        {
            let this = Arc::clone(self);
            work.push(Box::pin(async move {
                let failure =
                    this.deleted_topics.erase_expired(&expired).await.err().map(|error| error.to_string());
                drop(erase_guard);

                OngoingProblem::note(&mut lock(&this.status).deletion_problem, "deleted topics", failure);
                Ok(())
            }));
        }
        work
    }

    /// Fails unless this cluster may write the archive. If the last check did not succeed, waits for a new one.
    pub(super) async fn require_writable(&self) -> Result<(), ReplicationError> {
        if !self.is_usable() {
            let begun = Instant::now();
            let _run_guard = self.uploaded.lock().await;

            // Many partitions are flushed at once. One check serves them all, even if it has hung until its deadline.
            let last_check = lock(&self.status).last_check.clone();
            match last_check {
                Some(check) if check.ended > begun => check.result?,
                _ => drop(self.check_marker().await?),
            }
        }

        // This fails exactly if another cluster owns the archive, so any epoch will do.
        self.resources.writer(LeaderEpoch::ZERO).map(drop)
    }

    /// Uploads the metadata now. Fails unless this node is the controller.
    pub(super) async fn flush(&self) -> Result<(), ReplicationError> {
        self.require_writable().await?;
        let mut uploaded = self.uploaded.lock().await;
        self.run(&mut uploaded).await?;

        // A run uploads the metadata only on the controller.
        if uploaded.is_some() { Ok(()) } else { Err(ReplicationError::NotLeader) }
    }

    /// Replaces a missing marker, or uploaded metadata that conflicts with the cluster's. Returns the reason, or `None`
    /// if there is nothing to repair.
    pub(super) async fn reset(&self, preview: bool) -> Result<Option<String>, ReplicationError> {
        let context = &self.resources.context;
        let mut uploaded = self.uploaded.lock().await;
        let archive = context.archive()?;
        let writer = self.resources.writer(context.metadata.offsets()?.epoch)?;

        let (marker, condition) = archive.get(MARKER).await?;
        let marker = marker.and_then(|bytes| Document::decode(MARKER, &bytes).ok());
        let mut found = self.load_metadata(&archive, writer).await?;
        let conflict = found.conflict.take();
        if marker.as_ref().is_some_and(|marker| marker.writer.generation > writer.generation) {
            return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
        }

        // A paused archive can only get its marker back, without which it cannot be resumed.
        let image = context.metadata();
        let restores_marker = marker.is_none()
            && image.archive.as_ref().is_some_and(|info| info.is_at(&archive.store.options.url));
        if !restores_marker {
            archive.require_writable()?;
        }

        let reason = if marker.is_none() {
            Some("the archive's marker is missing or corrupt".to_owned())
        } else {
            conflict
        };
        if reason.is_some() && !preview {
            context.metadata.confirm_leadership().await?;
            if marker.is_none() {
                let token = image.archive.as_ref().map_or(0, |info| info.marker_token);
                archive.put_marker(Marker { writer, token, is_paused: false, condition }).await?;
            }
            *uploaded = Some(found);
            self.run(&mut uploaded).await?;
        }
        Ok(reason)
    }

    /// Does the periodic work, and records whether it has failed.
    async fn run(&self, uploaded: &mut Option<UploadedMetadata>) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let result = self.check_and_upload(uploaded).await;

        let mut status = lock(&self.status);
        let awaits_creation =
            context.metadata().archive.is_none() && (context.options.monotonic)() < CREATION_GRACE;
        if !awaits_creation {
            status.last_run = Some(Instant::now());
            OngoingProblem::note(
                &mut status.problem,
                "archive",
                result.as_ref().err().map(ToString::to_string),
            );
        }
        result
    }

    /// Checks the marker, and on the controller uploads the metadata.
    ///
    /// `uploaded` is left empty unless the upload succeeds, because a failed write may still take effect.
    async fn check_and_upload(
        &self,
        uploaded: &mut Option<UploadedMetadata>,
    ) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let previous = uploaded.take();
        let archive = self.check_marker().await?;

        // Only the controller has the metadata log's offsets.
        if let Ok(offsets) = context.metadata.offsets()
            && context.metadata().owns_archive()
        {
            *uploaded = Some(self.upload_metadata(&archive, offsets.epoch, previous).await?);
        } else {
            // Forget what only the controller reports.
            let mut status = lock(&self.status);
            *status = SupervisorStatus {
                last_check: status.last_check.take(),
                problem: status.problem.take(),
                ..SupervisorStatus::default()
            };
        }
        Ok(())
    }

    /// Reads the archive's marker, and records the result. The controller first creates the archive if there is none.
    async fn check_marker(&self) -> Result<Archive, ReplicationError> {
        let context = &self.resources.context;
        let checked = async {
            if context.metadata().archive.is_none() && context.is_metadata_leader() {
                self.create_archive().await?;
            }
            let archive = context.archive()?;
            self.take_over_monitor.require_no_take_over(&archive).await?;
            if context.metadata().owns_archive() {
                archive.require_writable()?;
            }
            Ok::<_, ReplicationError>(archive)
        }
        .await;

        lock(&self.status).last_check =
            Some(MarkerCheck { ended: Instant::now(), result: checked.clone().map(drop) });
        checked
    }

    /// Creates the archive. The marker is written before the metadata's record is committed, so a node that knows the
    /// archive always finds the marker in the right bucket.
    async fn create_archive(&self) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let Some(store) = context.replicas.store.clone() else { return Ok(()) };

        warn_of_other_archive(&store).await?;

        let url = store.options.url.clone();
        let archive = Archive { id: Uuid::from_u128(store.random()), store };
        archive.put_document(MARKER, &Document::default(), Condition::Absent).await?;

        let change_lock = self.controller.change_lock().await?;
        let image = context.metadata();
        if image.archive.is_none() {
            let info = ArchiveInfo {
                id: archive.id,
                url,
                owner: image.cluster_id.clone(),
                generation: 0,
                is_paused: false,
                marker_token: 0,
            };
            let level = self
                .controller
                .first_use(features::TIER)
                .map_err(|error| ReplicationError::Bucket(error.to_string()))?;
            let records: Vec<_> = level.into_iter().chain([MetadataRecord::Archive(info)]).collect();
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
            tracing::info!(archive = %archive.id, "tiered storage is enabled");
        }
        Ok(())
    }

    /// Reads the metadata in the bucket, and finds out whether `writer`, which is this controller's identity, may
    /// replace it.
    async fn load_metadata(
        &self,
        archive: &Archive,
        writer: Writer,
    ) -> Result<UploadedMetadata, ReplicationError> {
        let (bytes, condition) = archive.get(CLUSTER).await?;
        let mut found = UploadedMetadata {
            epoch: writer.epoch,
            condition,
            directories: TopicDirectories::default(),
            checkpoint: None,
            conflict: None,
        };
        let Some(bytes) = bytes else { return Ok(found) };

        let decoded = Document::decode(CLUSTER, &bytes).and_then(|document| {
            Ok((document.writer, document.written_ms, ClusterBackup::decode(document.body)?))
        });
        let conflict = match decoded {
            Err(corrupt) => Some(format!("it is corrupt: {}", corrupt.0)),
            Ok((other, ..)) if other.generation > writer.generation => {
                return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
            }
            Ok((other, written_ms, backup)) => {
                // Offsets in the metadata log do not compare across a take-over or a recovery, which accept the loss of
                // the latest changes. A recovery shows as a jump of the epoch by about `UNCLEAN_EPOCH_STEP`.
                let is_same_log = other.generation == writer.generation
                    && other.epoch != Writer::RESTORE_EPOCH
                    && u64::from(writer.epoch.get().abs_diff(other.epoch.get())) < UNCLEAN_EPOCH_STEP / 2;
                let is_newer =
                    is_same_log && backup.next_offset > self.resources.context.store.advance()?.next_offset;

                found.checkpoint = backup.checkpoint.clone();
                found.directories = TopicDirectories::of_backup(backup, written_ms);
                let reason = "it is newer than the cluster's, as after the start of an old backup";
                writer.fenced_by(other).or_else(|| is_newer.then(|| reason.to_owned()))
            }
        };

        found.conflict =
            conflict.map(|reason| format!("the metadata in the bucket is not replaced, because {reason}"));
        Ok(found)
    }

    /// Replaces the metadata in the bucket. `previous` is the result of the last upload.
    async fn upload_metadata(
        &self,
        archive: &Archive,
        epoch: LeaderEpoch,
        previous: Option<UploadedMetadata>,
    ) -> Result<UploadedMetadata, ReplicationError> {
        let context = &self.resources.context;
        let writer = self.resources.writer(epoch)?;
        let mut uploaded = match previous.filter(|previous| previous.epoch == epoch) {
            Some(uploaded) => uploaded,
            None => self.load_metadata(archive, writer).await?,
        };
        if let Some(reason) = uploaded.conflict {
            return Err(ReplicationError::Bucket(format!("{reason}. See 'alluvium tier reset'")));
        }

        // The checkpoint is read before the metadata, so that the metadata has every topic that the checkpoint names.
        if let Some(current) = self.checkpoint_of_epoch(epoch) {
            uploaded.checkpoint = current.checkpoint;
        }
        let options = &self.resources.context.options;
        let group_topic = &archive.store.options.group_topic;
        if uploaded.checkpoint.is_none()
            && !self.resources.context.metadata().topics.contains_key(&**group_topic)
        {
            // No group exists yet, so an empty checkpoint is right. Without one, a restore from the first upload
            // interval could let groups skip records.
            let taken_ms = (options.now)();
            uploaded.checkpoint =
                Some(Arc::new(Checkpoint { taken_ms, ends: Vec::new(), snapshots: Vec::new() }));
        }
        let checkpoint = uploaded.checkpoint.clone();
        let image = context.store.advance()?;
        let written_ms = (context.options.now)();
        self.deleted_topics
            .refresh_directories(archive, &image, &mut uploaded.directories, written_ms)
            .await?;

        let deleted = uploaded.directories.deleted.clone();
        let defaults = defaults_record(context, &image);
        let expired_ms =
            self.resources.expiry_now_ms().saturating_sub(image.remote_delete_delay_ms(context.node_id()));
        let redact = archive.store.options.redact_mirror;
        let encoded = tasks::spawn_blocking(move || {
            let mut records: Vec<_> =
                image.to_records().into_iter().filter_map(|record| archived_form(record, redact)).collect();
            records.push(defaults);
            ClusterBackup { next_offset: image.next_offset, deleted, records, checkpoint }.encode()
        });
        let body = encoded.await.map_err(|_| ReplicationError::Stopping)?;

        let document = Document { writer, written_ms, body };
        uploaded.condition = archive.put_document(CLUSTER, &document, uploaded.condition).await?;
        if self.checkpoint_of_epoch(epoch).is_none() {
            *lock(&self.current_checkpoint) = Some(CurrentCheckpoint {
                archive: archive.id,
                epoch,
                checkpoint: uploaded.checkpoint.clone(),
            });
        }

        let mut status = lock(&self.status);
        status.uploaded_ms = Some(written_ms);
        status.expired = uploaded.directories.deleted_no_later_than(expired_ms);
        status.unknown_directories.clone_from(&uploaded.directories.unknown);
        if status.expired.is_empty() {
            status.deletion_problem = None;
        }
        Ok(uploaded)
    }
}

/// This node's retention defaults as a metadata record, because its configuration file may be lost with the cluster.
fn defaults_record(context: &NodeContext, image: &MetadataImage) -> MetadataRecord {
    let configs = retention_defaults(&context.replicas.log_defaults(image));
    MetadataRecord::BrokerConfigs { broker: Some(context.node_id()), configs }
}

/// The form in which a metadata record is uploaded: without secret keys, the secrets of mirrors, and the settings of
/// single brokers.
fn archived_form(
    record: MetadataRecord,
    redact: fn(&str, &Bytes) -> Option<Bytes>,
) -> Option<MetadataRecord> {
    match record {
        MetadataRecord::Access(AccessChange::Key(..))
        | MetadataRecord::BrokerConfigs { broker: Some(_), .. } => None,
        MetadataRecord::Stated(stated) => Some(MetadataRecord::Stated(stated.for_backup())),
        MetadataRecord::MirrorEntry { key, value } => {
            let redacted = redact(&key, &value?)?;
            Some(MetadataRecord::MirrorEntry { key, value: Some(redacted) })
        }
        other => Some(other),
    }
}
