//! The work on the archive as a whole. Each node checks that it can reach it. The controller also creates it, uploads
//! the metadata, and deletes the objects of deleted topics.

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
    deleted::{DeletedTopics, Directories},
    location::warn_of_other_archive,
    resources::{Problem, Resources},
    succession::{SUPERSEDED, Succession},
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

/// A take-over tells by the age of the metadata whether the cluster still runs.
const MAX_PERIOD: Duration = Duration::from_secs(60);
/// The controller creates the archive soon after the nodes have started. For this long, its absence is no problem.
const CREATION_GRACE: Duration = Duration::from_secs(5);

pub(super) struct Keeper {
    resources: Arc<Resources>,
    controller: Arc<Controller>,
    succession: Arc<Succession>,
    pub(super) deleted: Arc<DeletedTopics>,
    view: Mutex<View>,
    /// Locked by each run.
    written: Arc<tokio::sync::Mutex<Option<Written>>>,
    /// Locked while the objects of deleted topics are removed.
    deleting: Arc<tokio::sync::Mutex<()>>,
    /// What the uploads of the metadata include. The first upload in an epoch takes it from the bucket.
    checkpoint: Mutex<Option<CurrentCheckpoint>>,
}

#[derive(Clone)]
pub(super) struct CurrentCheckpoint {
    archive: Uuid,
    /// The controller's epoch.
    epoch: LeaderEpoch,
    pub(super) checkpoint: Option<Arc<Checkpoint>>,
}

#[derive(Default)]
struct View {
    last_run: Option<Instant>,
    last_check: Option<Check>,
    problem: Option<Problem>,
    deletion_problem: Option<Problem>,
    uploaded_ms: Option<i64>,
    unknown_directories: Vec<String>,
    /// The deleted topics whose delay had passed at the last upload of the metadata.
    expired: Vec<Uuid>,
}

#[derive(Clone)]
struct Check {
    ended: Instant,
    /// `Ok` if it found the marker of this cluster's generation.
    result: Result<(), ReplicationError>,
}

/// The metadata in the bucket, as this controller last saw it.
struct Written {
    epoch: LeaderEpoch,
    condition: Condition,
    directories: Directories,
    checkpoint: Option<Arc<Checkpoint>>,
    /// Why it must not be replaced.
    conflict: Option<String>,
}

impl Keeper {
    pub(super) fn new(
        resources: &Arc<Resources>,
        controller: &Arc<Controller>,
        succession: &Arc<Succession>,
    ) -> Arc<Self> {
        Arc::new(Self {
            resources: Arc::clone(resources),
            controller: Arc::clone(controller),
            succession: Arc::clone(succession),
            deleted: DeletedTopics::new(resources, controller),
            view: Mutex::default(),
            written: Arc::default(),
            deleting: Arc::default(),
            checkpoint: Mutex::default(),
        })
    }

    /// Whether the last check found the archive, and it is neither paused nor taken over. Uploaders wait for that.
    pub(super) fn is_usable(&self) -> bool {
        !self.resources.context.is_superseded()
            && !self.resources.context.metadata().is_archive_paused()
            && lock(&self.view).last_check.as_ref().is_some_and(|check| check.result.is_ok())
    }

    /// `None` until this node has uploaded the metadata as the controller of `epoch`.
    pub(super) fn checkpoint_in(&self, epoch: LeaderEpoch) -> Option<CurrentCheckpoint> {
        let archive = self.resources.context.metadata().archive.as_ref()?.id;
        lock(&self.checkpoint).clone().filter(|current| current.archive == archive && current.epoch == epoch)
    }

    /// Replaces the checkpoint, for the next uploads of the metadata.
    pub(super) fn set_checkpoint(&self, epoch: LeaderEpoch, checkpoint: Option<Arc<Checkpoint>>) {
        if let Some(current) = &mut *lock(&self.checkpoint)
            && current.epoch == epoch
        {
            current.checkpoint = checkpoint;
        }
    }

    /// Makes a new check due.
    pub(super) fn forget_checks(&self) {
        *lock(&self.view) = View::default();
    }

    pub(super) fn failing_for(&self) -> Duration {
        self.problem().map_or(Duration::ZERO, |problem| problem.since.elapsed())
    }

    fn problem(&self) -> Option<Problem> {
        let view = lock(&self.view);
        view.problem.clone().or_else(|| view.deletion_problem.clone())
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
        let view = lock(&self.view);
        TierStatus {
            problem,
            metadata_uploaded_ms: view.uploaded_ms,
            unknown_directories: view.unknown_directories.clone(),
            ..TierStatus::default()
        }
    }

    pub(super) fn due_work(self: &Arc<Self>) -> Vec<Pending<()>> {
        let period = self.resources.interval().min(MAX_PERIOD);
        let mut work: Vec<Pending<()>> = Vec::new();
        let mut view = lock(&self.view);

        let is_due = match &view.problem {
            Some(problem) => problem.is_retry_due(period),
            None => view.last_run.is_none_or(|at| at.elapsed() >= period),
        };
        if is_due && let Ok(mut written) = Arc::clone(&self.written).try_lock_owned() {
            let this = Arc::clone(self);
            work.push(Box::pin(async move { this.run(&mut written).await }));
        }

        let expired = std::mem::take(&mut view.expired);
        if !expired.is_empty()
            && let Ok(turn) = Arc::clone(&self.deleting).try_lock_owned()
        {
            let this = Arc::clone(self);
            work.push(Box::pin(async move {
                let failure = this.deleted.expire(&expired).await.err().map(|error| error.to_string());
                drop(turn);

                Problem::note(&mut lock(&this.view).deletion_problem, "deleted topics", failure);
                Ok(())
            }));
        }
        work
    }

    /// Fails unless this cluster may write the archive. If the last check did not succeed, waits for a new one.
    pub(super) async fn require_writable(&self) -> Result<(), ReplicationError> {
        if !self.is_usable() {
            let begun = Instant::now();
            let _turn = self.written.lock().await;

            // Many partitions are flushed at once. One check serves them all, even if it has hung until its deadline.
            let last_check = lock(&self.view).last_check.clone();
            match last_check {
                Some(check) if check.ended > begun => check.result?,
                _ => drop(self.check().await?),
            }
        }

        // Only a clone has no writer, whatever the epoch.
        self.resources.writer(LeaderEpoch::ZERO).map(drop)
    }

    pub(super) async fn flush(&self) -> Result<(), ReplicationError> {
        self.require_writable().await?;
        let mut written = self.written.lock().await;
        self.run(&mut written).await?;

        // A run uploads the metadata only on the controller.
        if written.is_some() { Ok(()) } else { Err(ReplicationError::NotLeader) }
    }

    pub(super) async fn reset(&self, preview: bool) -> Result<Option<String>, ReplicationError> {
        let context = &self.resources.context;
        let mut written = self.written.lock().await;
        let archive = context.archive()?;
        let writer = self.resources.writer(context.metadata.offsets()?.epoch)?;

        let (marker, condition) = archive.get(MARKER).await?;
        let marker = marker.and_then(|bytes| Document::decode(MARKER, &bytes).ok());
        let mut found = self.load(&archive, writer).await?;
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
            *written = Some(found);
            self.run(&mut written).await?;
        }
        Ok(reason)
    }

    /// Does the periodic work, and records whether it has failed.
    async fn run(&self, written: &mut Option<Written>) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let result = self.check_and_upload(written).await;

        let mut view = lock(&self.view);
        let awaits_creation =
            context.metadata().archive.is_none() && (context.options.monotonic)() < CREATION_GRACE;
        if !awaits_creation {
            view.last_run = Some(Instant::now());
            Problem::note(&mut view.problem, "archive", result.as_ref().err().map(ToString::to_string));
        }
        result
    }

    /// Leaves `written` empty unless this node has uploaded the metadata, because a failed write may still take effect.
    async fn check_and_upload(&self, written: &mut Option<Written>) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let before = written.take();
        let archive = self.check().await?;

        // Only the controller has the metadata log's offsets.
        if let Ok(offsets) = context.metadata.offsets()
            && context.metadata().owns_archive()
        {
            *written = Some(self.upload(&archive, offsets.epoch, before).await?);
        } else {
            // Forget what only the controller reports.
            let mut view = lock(&self.view);
            *view =
                View { last_check: view.last_check.take(), problem: view.problem.take(), ..View::default() };
        }
        Ok(())
    }

    /// Reads the archive's marker, and records the result. The controller first creates the archive if there is none.
    async fn check(&self) -> Result<Archive, ReplicationError> {
        let context = &self.resources.context;
        let checked = async {
            if context.metadata().archive.is_none() && context.is_metadata_leader() {
                self.create().await?;
            }
            let archive = context.archive()?;
            self.succession.require_no_take_over(&archive).await?;
            if context.metadata().owns_archive() {
                archive.require_writable()?;
            }
            Ok::<_, ReplicationError>(archive)
        }
        .await;

        lock(&self.view).last_check =
            Some(Check { ended: Instant::now(), result: checked.clone().map(drop) });
        checked
    }

    /// The marker is written first, so that no node ever misses it in the right bucket.
    async fn create(&self) -> Result<(), ReplicationError> {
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

    /// Reads the metadata in the bucket, and finds out whether `writer` may replace it.
    async fn load(&self, archive: &Archive, writer: Writer) -> Result<Written, ReplicationError> {
        let (bytes, condition) = archive.get(CLUSTER).await?;
        let mut found = Written {
            epoch: writer.epoch,
            condition,
            directories: Directories::default(),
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
                // Offsets do not compare across a recovery or a take-over, which has accepted the loss of the latest changes.
                let is_same_log = other.generation == writer.generation
                    && other.epoch != Writer::RESTORE_EPOCH
                    && u64::from(writer.epoch.get().abs_diff(other.epoch.get())) < UNCLEAN_EPOCH_STEP / 2;
                let is_newer =
                    is_same_log && backup.next_offset > self.resources.context.store.advance()?.next_offset;

                found.checkpoint = backup.checkpoint.clone();
                found.directories = Directories::of_backup(backup, written_ms);
                let reason = "it is newer than the cluster's, as after the start of an old backup";
                writer.fenced_by(other).or_else(|| is_newer.then(|| reason.to_owned()))
            }
        };

        found.conflict =
            conflict.map(|reason| format!("the metadata in the bucket is not replaced, because {reason}"));
        Ok(found)
    }

    /// Replaces the metadata in the bucket. `before` is the result of the last upload.
    async fn upload(
        &self,
        archive: &Archive,
        epoch: LeaderEpoch,
        before: Option<Written>,
    ) -> Result<Written, ReplicationError> {
        let context = &self.resources.context;
        let writer = self.resources.writer(epoch)?;
        let mut written = match before.filter(|before| before.epoch == epoch) {
            Some(written) => written,
            None => self.load(archive, writer).await?,
        };
        if let Some(reason) = written.conflict {
            return Err(ReplicationError::Bucket(format!("{reason}. See 'alluvium tier reset'")));
        }

        // The metadata is read after the checkpoint, so that it has all topics of that.
        if let Some(current) = self.checkpoint_in(epoch) {
            written.checkpoint = current.checkpoint;
        }
        let options = &self.resources.context.options;
        let group_topic = &archive.store.options.group_topic;
        if written.checkpoint.is_none()
            && !self.resources.context.metadata().topics.contains_key(&**group_topic)
        {
            // No group has done any work yet. Without this, a restore in the first interval could skip some.
            let taken_ms = (options.now)();
            written.checkpoint =
                Some(Arc::new(Checkpoint { taken_ms, ends: Vec::new(), snapshots: Vec::new() }));
        }
        let checkpoint = written.checkpoint.clone();
        let image = context.store.advance()?;
        let written_ms = (context.options.now)();
        self.deleted.survey(archive, &image, &mut written.directories, written_ms).await?;

        let deleted = written.directories.deleted.clone();
        let defaults = defaults_record(context, &image);
        let expired_ms =
            self.resources.expiry_ms().saturating_sub(image.remote_delete_delay_ms(context.node_id()));
        let redact = archive.store.options.redact_mirror;
        let encoded = tasks::spawn_blocking(move || {
            let mut records: Vec<_> =
                image.to_records().into_iter().filter_map(|record| archived_form(record, redact)).collect();
            records.push(defaults);
            ClusterBackup { next_offset: image.next_offset, deleted, records, checkpoint }.encode()
        });
        let body = encoded.await.map_err(|_| ReplicationError::Stopping)?;

        let document = Document { writer, written_ms, body };
        written.condition = archive.put_document(CLUSTER, &document, written.condition).await?;
        if self.checkpoint_in(epoch).is_none() {
            *lock(&self.checkpoint) = Some(CurrentCheckpoint {
                archive: archive.id,
                epoch,
                checkpoint: written.checkpoint.clone(),
            });
        }

        let mut view = lock(&self.view);
        view.uploaded_ms = Some(written_ms);
        view.expired = written.directories.deleted_until(expired_ms);
        view.unknown_directories.clone_from(&written.directories.unknown);
        if view.expired.is_empty() {
            view.deletion_problem = None;
        }
        Ok(written)
    }
}

/// This node's [`retention_defaults`], as its broker settings.
fn defaults_record(context: &NodeContext, image: &MetadataImage) -> MetadataRecord {
    let configs = retention_defaults(&context.replicas.log_defaults(image));
    MetadataRecord::BrokerConfigs { broker: Some(context.node_id()), configs }
}

/// What the bucket gets of a record: no keys, no secrets of mirrors, and no settings of single brokers.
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
