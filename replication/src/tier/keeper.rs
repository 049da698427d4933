//! The work on the archive as a whole. Each node checks that it can reach it. The controller also creates it, uploads
//! the metadata, and deletes the objects of deleted topics.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use log_store::coverage;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    Pending, TierStatus,
    resources::{Problem, Resources},
    succession::{SUPERSEDED, Succession},
};
use crate::{
    ReplicationError, UNCLEAN_EPOCH_STEP,
    archive::{
        CLUSTER, MARKER,
        cluster::{ClusterBackup, retention_defaults},
        document::{Document, TAKEN_OVER, Writer},
        store::Archive,
    },
    bucket::Condition,
    controller::Controller,
    lock,
    metadata::{ArchiveInfo, MetadataImage, MetadataRecord, access::AccessChange, features},
    tasks,
};

/// A take-over tells by the age of the metadata whether the cluster still runs.
const MAX_PERIOD: Duration = Duration::from_secs(60);
/// The topics' directories are listed after each change of the metadata, and otherwise this often.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct Keeper {
    resources: Arc<Resources>,
    controller: Arc<Controller>,
    succession: Arc<Succession>,
    view: Mutex<View>,
    /// Locked by each round of work.
    written: Arc<tokio::sync::Mutex<Option<Written>>>,
    deleting: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct View {
    last_round: Option<Instant>,
    /// When the last check ended, and whether it found the marker of this cluster's generation.
    last_check: Option<(Instant, Result<(), ReplicationError>)>,
    problem: Option<Problem>,
    deletion_problem: Option<Problem>,
    uploaded_ms: Option<i64>,
    /// When the directories were listed, and the metadata offset then.
    listed: Option<(Instant, i64)>,
    unknown_directories: Vec<String>,
    /// The deleted topics whose delay had passed at the last upload of the metadata.
    expired: Vec<Uuid>,
}

/// The metadata in the bucket, as this controller last saw it.
struct Written {
    epoch: i32,
    condition: Condition,
    deleted: Vec<(Uuid, i64)>,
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
            view: Mutex::default(),
            written: Arc::default(),
            deleting: Arc::default(),
        })
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.resources.context.is_superseded() && matches!(lock(&self.view).last_check, Some((_, Ok(()))))
    }

    /// Makes a new check due.
    pub(super) fn forget_checks(&self) {
        *lock(&self.view) = View::default();
    }

    pub(super) fn failing_for(&self) -> Duration {
        self.problem().map_or(Duration::ZERO, |it| it.since.elapsed())
    }

    fn problem(&self) -> Option<Problem> {
        let view = lock(&self.view);
        view.problem.clone().or_else(|| view.deletion_problem.clone())
    }

    pub(super) fn status(&self) -> TierStatus {
        let problem = if self.resources.context.is_superseded() {
            Some(SUPERSEDED.to_owned())
        } else {
            self.problem().map(|problem| problem.reason)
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
            None => view.last_round.is_none_or(|at| at.elapsed() >= period),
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
                let failure = this.delete_topics(&expired).await.err().map(|it| it.to_string());
                drop(turn);
                let mut view = lock(&this.view);
                view.listed = None;
                Problem::note(&mut view.deletion_problem, "deleted topics", failure);
                Ok(())
            }));
        }
        work
    }

    pub(super) async fn require_writable(&self) -> Result<(), ReplicationError> {
        if !self.is_usable() {
            let begun = Instant::now();
            let _turn = self.written.lock().await;
            // Many partitions are flushed at once. One check serves them all, even if it has hung until its deadline.
            let last = lock(&self.view).last_check.clone().filter(|(at, _)| *at > begun);
            match last {
                Some((_, result)) => result?,
                None => drop(self.check().await?),
            }
        }
        self.resources.writer(0).map(drop)
    }

    pub(super) async fn flush(&self) -> Result<(), ReplicationError> {
        self.require_writable().await?;
        let mut written = self.written.lock().await;
        self.run(&mut written).await?;
        written.as_ref().map(drop).ok_or(ReplicationError::NotLeader)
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
        if marker.as_ref().is_some_and(|it| it.writer.generation > writer.generation) {
            return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
        }
        let reason =
            marker.is_none().then(|| "the archive's marker is missing or corrupt".to_owned()).or(conflict);
        if reason.is_some() && !preview {
            context.metadata.confirm_leadership().await?;
            if marker.is_none() {
                archive.put_document(MARKER, &Document { writer, ..Document::default() }, condition).await?;
            }
            *written = Some(found);
            self.run(&mut written).await?;
        }
        Ok(reason)
    }

    async fn run(&self, written: &mut Option<Written>) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let result = async {
            let before = written.take();
            let archive = self.check().await?;
            match context.metadata.offsets() {
                Ok(offsets) if context.metadata().owns_archive() => {
                    *written = Some(self.upload(&archive, offsets.epoch, before).await?);
                }
                _ => {
                    let mut view = lock(&self.view);
                    *view = View {
                        last_check: view.last_check.take(),
                        problem: view.problem.take(),
                        ..View::default()
                    };
                }
            }
            Ok::<_, ReplicationError>(())
        };
        let result = result.await;
        let mut view = lock(&self.view);
        // The controller creates the archive soon after the nodes have started, which is no reason for a warning.
        let is_awaited =
            context.metadata().archive.is_none() && (context.options.monotonic)() < MAX_PERIOD / 12;
        if !is_awaited {
            view.last_round = Some(Instant::now());
            Problem::note(&mut view.problem, "archive", result.as_ref().err().map(ToString::to_string));
        }
        result
    }

    async fn check(&self) -> Result<Archive, ReplicationError> {
        let context = &self.resources.context;
        let checked = async {
            if context.metadata().archive.is_none() && context.is_metadata_leader() {
                self.create().await?;
            }
            let archive = context.archive()?;
            self.succession.check(&archive).await.map(|()| archive)
        };
        let checked = checked.await;
        lock(&self.view).last_check = Some((Instant::now(), checked.clone().map(drop)));
        checked
    }

    /// The marker is written first, so that no node ever misses it in the right bucket.
    async fn create(&self) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let Some(store) = context.replicas.store.clone() else { return Ok(()) };
        // A follower's segments may end elsewhere than its leader's, so it frees parts of segments.
        let raise = || {
            let image = context.metadata();
            let raised = self.controller.first_use_of(&image, [features::TIER, features::RETENTION]);
            raised.map_err(|error| ReplicationError::Bucket(error.to_string()))
        };
        raise()?;
        let url = store.options.url.clone();
        let archive = Archive { id: Uuid::from_u128(store.random()), store };
        archive.put_document(MARKER, &Document::default(), Condition::Absent).await?;
        let change_lock = self.controller.change_lock().await?;
        let image = context.metadata();
        if image.archive.is_none() {
            let info = ArchiveInfo { id: archive.id, url, owner: image.cluster_id.clone(), generation: 0 };
            let records = Vec::from_iter(raise()?.into_iter().chain([MetadataRecord::Archive(info)]));
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
            tracing::info!(archive = %archive.id, "tiered storage is enabled");
        }
        Ok(())
    }

    async fn load(&self, archive: &Archive, writer: Writer) -> Result<Written, ReplicationError> {
        let (bytes, condition) = archive.get(CLUSTER).await?;
        let mut found = Written { epoch: writer.epoch, condition, deleted: Vec::new(), conflict: None };
        let Some(bytes) = bytes else { return Ok(found) };
        match Document::decode(CLUSTER, &bytes)
            .and_then(|it| Ok((it.writer, ClusterBackup::decode(it.body)?)))
        {
            Err(corrupt) => found.conflict = Some(format!("it is corrupt: {}", corrupt.0)),
            Ok((other, _)) if other.generation > writer.generation => {
                return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
            }
            Ok((other, backup)) => {
                // A recovery or a take-over has accepted the loss of the latest changes.
                let is_same_log = other.generation == writer.generation
                    && other.epoch != Writer::RESTORE_EPOCH
                    && u64::from(writer.epoch.abs_diff(other.epoch)) < UNCLEAN_EPOCH_STEP / 2;
                let is_newer =
                    is_same_log && backup.next_offset > self.resources.context.store.advance()?.next_offset;
                let reason = "it is newer than the cluster's, as after the start of an old backup";
                found.conflict = writer.fenced_by(other).or_else(|| is_newer.then(|| reason.to_owned()));
                found.deleted = backup.deleted;
            }
        }
        found.conflict =
            found.conflict.map(|it| format!("the metadata in the bucket is not replaced, because {it}"));
        Ok(found)
    }

    async fn upload(
        &self,
        archive: &Archive,
        epoch: i32,
        before: Option<Written>,
    ) -> Result<Written, ReplicationError> {
        let context = &self.resources.context;
        let writer = self.resources.writer(epoch)?;
        let mut written = match before.filter(|it| it.epoch == epoch) {
            Some(written) => written,
            None => {
                lock(&self.view).listed = None;
                self.load(archive, writer).await?
            }
        };
        if let Some(reason) = written.conflict {
            return Err(ReplicationError::Bucket(format!("{reason}. See 'alluvium tier reset'")));
        }
        let image = context.store.advance()?;
        let written_ms = (context.options.now)();
        self.find_deleted(archive, &image, &mut written.deleted, written_ms).await?;
        let mut backup = ClusterBackup {
            next_offset: image.next_offset,
            deleted: written.deleted.clone(),
            records: Vec::new(),
        };
        let configs = retention_defaults(&context.replicas.log_defaults(&image));
        let defaults = MetadataRecord::BrokerConfigs { broker: Some(context.node_id()), configs };
        let expired_ms =
            self.resources.expiry_ms().saturating_sub(image.remote_delete_delay_ms(context.node_id()));
        let redact = archive.store.options.redact_mirror;
        let body = tasks::spawn_blocking(move || {
            backup.records.extend(image.to_records().into_iter().filter_map(|record| match record {
                MetadataRecord::Access(AccessChange::Key(..))
                | MetadataRecord::BrokerConfigs { broker: Some(_), .. } => None,
                MetadataRecord::MirrorEntry { key, value } => {
                    Some(MetadataRecord::MirrorEntry { value: Some(redact(&key, &value?)?), key })
                }
                other => Some(other),
            }));
            backup.records.push(defaults);
            backup.encode()
        });
        let document =
            Document { writer, written_ms, body: body.await.map_err(|_| ReplicationError::Stopping)? };
        written.condition = archive.put_document(CLUSTER, &document, written.condition).await?;
        let mut view = lock(&self.view);
        view.uploaded_ms = Some(written_ms);
        view.expired = written.deleted.iter().filter(|it| it.1 <= expired_ms).map(|it| it.0).collect();
        if view.expired.is_empty() {
            view.deletion_problem = None;
        }
        Ok(written)
    }

    /// Updates the list of the deleted topics that have objects.
    async fn find_deleted(
        &self,
        archive: &Archive,
        image: &MetadataImage,
        deleted: &mut Vec<(Uuid, i64)>,
        now_ms: i64,
    ) -> Result<(), ReplicationError> {
        if lock(&self.view)
            .listed
            .is_some_and(|(at, offset)| offset == image.next_offset && at.elapsed() < LIST_INTERVAL)
        {
            return Ok(());
        }
        let directories = archive.list("").await?.directories;
        let known: std::collections::HashMap<_, _> = deleted.drain(..).collect();
        let mut unknown = Vec::new();
        for name in directories {
            match name.parse() {
                Ok(id) if image.topics_by_id.contains_key(&id) => {}
                Ok(id) if known.contains_key(&id) || image.has_deleted(id) => {
                    deleted.push((id, known.get(&id).copied().unwrap_or(now_ms)))
                }
                _ => unknown.push(name),
            }
        }
        // A topic may have been created during the listing.
        let current = self.resources.context.metadata();
        unknown.retain(|name| !name.parse().is_ok_and(|id| current.topics_by_id.contains_key::<Uuid>(&id)));
        let mut view = lock(&self.view);
        view.listed = Some((Instant::now(), image.next_offset));
        view.unknown_directories = unknown;
        Ok(())
    }

    async fn delete_topics(&self, topics: &[Uuid]) -> Result<(), ReplicationError> {
        let archive = self.resources.context.archive()?;
        for topic in topics {
            for partition in archive.list(&topic.to_string()).await?.directories {
                let directory = format!("{topic}/{partition}");
                archive.delete(&[format!("{directory}/manifest")]).await?;
                let names = archive.list(&directory).await?.objects;
                archive
                    .delete(&Vec::from_iter(names.iter().map(|name| format!("{directory}/{name}"))))
                    .await?;
            }
            coverage::mark("a deleted topic leaves the bucket");
            tracing::info!(%topic, "removed a deleted topic from the bucket");
        }
        Ok(())
    }
}
