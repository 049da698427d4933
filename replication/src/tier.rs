//! Tiered storage: leaders upload committed records to a bucket, and replicas then delete their local copies.
//!
//! # Terms
//!
//! | term | meaning |
//! | --- | --- |
//! | bucket | The object store, S3 or a directory. It knows only keys and bytes (`crate::bucket`). |
//! | archive | One cluster's objects in a bucket: record batches, manifests and the metadata (`crate::archive`). |
//! | marker | The object that identifies an archive. A node that cannot read it writes nothing. |
//! | manifest | The list of a partition's objects. Each `Row` has one object's name and offsets. |
//! | remote | Of a record: in the bucket, whether or not it is also local. Kafka's word, as in the settings. |
//! | release | To delete the local copies of remote records, which are then read from the bucket. |
//! | trim | An advance of the log start offset, by retention or by DeleteRecords. |
//! | delete delay | `remote.log.delete.delay.ms`: how long the bucket keeps deleted topics and trimmed records. |
//! | removed records | Trimmed records that the bucket keeps for the delete delay. |
//! | description | What the bucket keeps of a deleted topic besides its records, so that it can be undeleted. |
//! | hole | An offset without a record, left by compaction, a mirror or a repair. A *gap* is an empty batch. |
//! | loss | Offsets whose records a repair could not recover. The bucket may have the only copy. |
//! | conflict | A manifest that does not match the log. Uploads stop until an operator *resets* it. |
//! | checkpoint | The groups' offsets, as of a time up to which all records are in the bucket. |
//! | take-over | A restored cluster becomes the archive's owner, and raises its *generation*. |
//! | superseded | Of a cluster: its archive was taken over, so it rejects writes. |
//! | clone | A cluster that reads an archive which another cluster owns. |
//! | run | One pass of an uploader or of the supervisor over the work that is due. |
//!
//! # Rules
//!
//! ```text
//!  log start        local start        uploaded end      last stable offset
//!      ├─ only in the bucket ─┼─ in both ─┼─ only on the replicas ─┤
//! ```
//! 1. A record is released only after this leader has written a manifest that lists it.
//! 2. A manifest lists only objects that exist. Objects are deleted only after a successful write of a manifest without them.
//! 3. Only a committed `Trim` or erasure, a topic's settings or deletion, and an operator's reset remove offsets from the bucket.
//!    Missing local state never does, unless a repair has accepted its loss and the log is compacted: its objects must
//!    be replaced, or deleted keys would stay. A trim may be a mistake, so its records stay for the delete delay.
//! 4. No byte from the bucket is served before its CRC is checked, and no fault of it looks like a deleted offset.
//!
//! # Modules
//!
//! [`Tier`] starts the work that is due at each tick. Appends never wait for any of it.
//!
//! | module | job |
//! | --- | --- |
//! | `uploader` | uploads and releases the records of one partition that this node leads |
//! | `archive_supervisor` | checks the marker, and on the controller uploads the metadata |
//! | `checkpoints` | takes the checkpoints, on the controller |
//! | `deleted_topics`, `undelete` | keep, erase and bring back deleted topics |
//! | `take_over` | detects a take-over, and turns a superseded cluster into a clone |
//! | `relocation` | moves the archive to another bucket, or removes it |
//! | `low_disks` | finds the nodes that are short of disk space |
//! | `resources` | the memory and bandwidth that uploads share |
//! | `reports` | the types of statuses and results |

mod archive_supervisor;
pub(crate) mod checkpoints;
mod deleted_topics;
mod low_disks;
mod relocation;
mod reports;
mod resources;
mod take_over;
mod undelete;
mod uploader;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use log_store::ReplicaId;
use tokio::sync::watch;

pub use self::reports::{CheckpointStatus, PartitionStatus, Reset, TierState, TierStatus, Verification};
pub use self::take_over::SUPERSEDED;
pub use self::uploader::{Removed, Unserved};
use self::{
    archive_supervisor::ArchiveSupervisor,
    checkpoints::Checkpointer,
    low_disks::LowDisks,
    resources::SharedResources,
    take_over::TakeOverMonitor,
    uploader::{PartitionUploader, UploadTriggers},
};
use crate::{
    NodeFault, Partition, ReplicationError,
    context::NodeContext,
    controller::{Controller, client::ControllerClient},
    lock,
    membership::Membership,
    metadata::{ArchiveInfo, MetadataError},
    tasks,
};
pub use crate::{
    archive::{
        deleted::Description,
        store::{PAUSED, Traffic},
    },
    context::release_pauses::ReleasePause,
};

/// How often the uploaders look for work, unless the upload interval is shorter.
const TICK: Duration = Duration::from_secs(1);

/// How often a node without tiered storage looks whether the cluster has enabled it.
const IDLE_TICK: Duration = Duration::from_secs(5);

/// The result of an operation on the bucket.
type Pending<T> = BoxFuture<'static, Result<T, ReplicationError>>;

/// A node's part in tiered storage.
pub struct Tier {
    resources: Arc<SharedResources>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    supervisor: Arc<ArchiveSupervisor>,
    checkpoints: Arc<Checkpointer>,
    take_over_monitor: Arc<TakeOverMonitor>,
    uploaders: Mutex<BTreeMap<ReplicaId, Arc<PartitionUploader>>>,
    /// Ends all tasks when it is set or dropped. A request that hangs must not keep the data directory locked.
    stopped: watch::Sender<bool>,
}

/// The node's loop for tiered storage. It runs until the node is stopped or dropped.
pub(crate) async fn run_uploads(tier: Weak<Tier>) {
    let mut low_disks = LowDisks::default();
    let mut known_archive = None;
    while let Some(tier) = tier.upgrade() {
        if *tier.stopped.borrow() {
            return;
        }

        tier.apply_archive_change(&mut known_archive);
        let context = &tier.resources.context;
        let is_enabled = context.options.tier.is_some() || context.metadata().archive.is_some();
        let pause = if is_enabled {
            tier.take_over_monitor.update(|| tier.drop_sessions()).await;
            low_disks.update(context, &tier.membership).await;
            tier.tick(&low_disks);
            TICK.min(tier.resources.upload_interval())
        } else {
            IDLE_TICK
        };

        drop(tier);
        tokio::time::sleep(pause).await;
    }
}

impl Tier {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
    ) -> Arc<Self> {
        let resources = SharedResources::new(context, controller_client);
        let take_over_monitor = TakeOverMonitor::new(context, membership, controller);
        let supervisor = ArchiveSupervisor::new(&resources, controller, &take_over_monitor);
        Arc::new_cyclic(|tier| Self {
            checkpoints: Checkpointer::new(tier, &resources, membership, &supervisor),
            supervisor,
            take_over_monitor,
            resources,
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            uploaders: Mutex::default(),
            stopped: watch::Sender::new(false),
        })
    }

    /// Fails the node's start if `remote.log.storage.url` is missing or wrong. If it is the archive's own URL, the node
    /// starts even while the bucket is down.
    pub(crate) async fn check_at_start(&self) -> Result<(), ReplicationError> {
        self.take_over_monitor.check_at_start().await;

        let context = &self.resources.context;
        let Some(options) = &context.options.tier else {
            // While the setting is added node by node, those without it may still start.
            if let Some(archive) = &context.metadata().archive
                && context.replicas.partitions().iter().any(|partition| partition.has_released())
            {
                return Err(ReplicationError::Rejected(format!(
                    "this node has released records to a bucket: set remote.log.storage.url={}",
                    archive.url
                )));
            }
            return Ok(());
        };

        match &context.metadata().archive {
            Some(archive) if archive.url == options.url => Ok(()),
            // The marker shows whether this is the archive, or a copy of it.
            Some(_) => context.archive()?.marker_generation().await.map(drop),
            None => options.bucket.check().await.map_err(|error| {
                ReplicationError::Rejected(format!(
                    "remote.log.storage.url={} cannot be used: {error}",
                    options.url
                ))
            }),
        }
    }

    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// The status as this node knows it, without a request to the bucket.
    pub fn status(&self) -> TierStatus {
        let context = &self.resources.context;
        let image = context.metadata();
        let mut status = TierStatus {
            archive: image.archive.clone(),
            is_read_only: image.archive.is_some() && !image.owns_archive(),
            traffic: context.replicas.store.as_ref().map(|store| store.traffic()).unwrap_or_default(),
            ..self.supervisor.status()
        };

        if image.archive.is_some() || context.options.tier.is_some() {
            for uploader in self.current_uploaders() {
                status.partitions.extend(uploader.status(status.is_read_only));
            }
        }
        status
    }

    /// The memory that downloads use.
    pub fn cache_bytes(&self) -> usize {
        let store = self.resources.context.replicas.store.as_ref();
        store.map_or(0, |store| store.blocks.used() + store.indexes.used())
    }

    /// The memory that uploads use.
    pub fn upload_bytes(&self) -> usize {
        self.resources.used_memory()
    }

    /// Uploads a partition up to `upto`, or its last stable offset if that is lower. Returns the uploaded end.
    pub fn flush(&self, partition: &Arc<Partition>, upto: i64) -> Pending<i64> {
        let uploader = self.uploader(partition);
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            uploader?.flush(upto).await
        })
    }

    /// Fails unless this node may write its bucket, and can read the marker there now.
    pub fn require_writable(&self) -> Pending<()> {
        let archive = self.resources.context.archive();
        let take_over_monitor = Arc::clone(&self.take_over_monitor);
        self.spawn(async move {
            let archive = archive?;
            archive.require_writable()?;
            take_over_monitor.require_no_take_over(&archive).await
        })
    }

    /// Whether the cluster uploads now, so that a leader has to use the bucket.
    pub fn is_in_use(&self) -> bool {
        let image = self.resources.context.metadata();
        image.owns_archive() && !image.is_archive_paused() && !self.is_superseded()
    }

    /// Whether uploads or downloads on this node have failed for a while.
    pub fn has_fault(&self) -> bool {
        self.resources.context.has_bucket_fault.load(Ordering::Relaxed)
    }

    /// Fails unless this node finds the cluster's archive in its bucket now.
    pub fn check_marker(&self) -> Pending<()> {
        let archive = self.resources.context.archive();
        self.spawn(async move { archive?.marker_generation().await.map(drop) })
    }

    /// Like [`Tier::check_marker`], and also writes to the bucket.
    pub fn check_access(&self) -> Pending<()> {
        let archive = self.resources.context.archive();
        self.spawn(async move {
            let archive = archive?;
            archive.marker_generation().await?;
            archive
                .store
                .options
                .bucket
                .check()
                .await
                .map_err(|error| ReplicationError::Bucket(error.to_string()))
        })
    }

    /// On the controller: uploads the metadata.
    pub fn flush_metadata(&self) -> Pending<()> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move { supervisor.flush().await })
    }

    /// On the controller: uploads all partitions, and then a checkpoint with the offsets that were committed before this call.
    pub fn flush_offsets(&self) -> Pending<()> {
        let checkpoints = Arc::clone(&self.checkpoints);
        self.spawn(async move { checkpoints.flush().await })
    }

    /// Whether this node's last check of the archive has succeeded.
    pub fn is_bucket_usable(&self) -> bool {
        self.supervisor.is_usable()
    }

    /// `None` unless this node is the controller, and has uploaded the metadata.
    pub fn checkpoint_status(&self) -> Option<CheckpointStatus> {
        self.checkpoints.status()
    }

    /// Checks a partition's manifest, and its objects from offset `from` on, for about two seconds.
    pub fn verify(
        &self,
        partition: &Arc<Partition>,
        from: i64,
        reads_records: bool,
    ) -> Pending<Verification> {
        let uploader = self.uploader(partition);
        self.spawn(async move { uploader?.verify(from, reads_records).await })
    }

    /// Repairs a manifest that conflicts with the log or lists missing objects. Returns `None` if it needs no repair.
    pub fn reset(&self, partition: &Arc<Partition>, preview: bool) -> Pending<Option<Reset>> {
        let uploader = self.uploader(partition);
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            if !preview {
                supervisor.require_writable().await?;
            }
            uploader?.reset(preview).await
        })
    }

    /// On the controller: replaces a missing marker, and metadata that conflicts with the cluster's. Returns why.
    pub fn reset_metadata(&self, preview: bool) -> Pending<Option<String>> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move { supervisor.reset(preview).await })
    }

    /// Whether this node knows that a restored cluster has taken the archive over. It must then reject writes.
    pub fn is_superseded(&self) -> bool {
        self.resources.context.is_superseded()
    }

    /// On the controller: lets a superseded cluster continue as a clone, under a new ID.
    pub fn detach(&self) -> Pending<Result<(), MetadataError>> {
        let take_over_monitor = Arc::clone(&self.take_over_monitor);
        self.spawn(async move { Ok(take_over_monitor.detach().await) })
    }

    /// On the controller: keeps all leaders from beginning a release, while the result is held.
    pub fn pause_releases(&self) -> ReleasePause {
        self.resources.context.pause_releases()
    }

    /// Whether this node has been the controller throughout the pause.
    pub fn is_pause_unbroken(&self, pause: &ReleasePause) -> bool {
        self.resources.context.is_pause_unbroken(pause)
    }

    /// On a partition's leader: whether it has released records, or has begun a release.
    pub fn may_have_released(&self, partition: &Arc<Partition>) -> Pending<bool> {
        let uploader = self.uploader(partition);
        self.spawn(async move { uploader?.may_have_released().await })
    }

    /// Whether uploads will not free the partition's disk space for now. Only the leader knows that for certain.
    pub fn cannot_release(&self, partition: &Partition) -> bool {
        let context = &self.resources.context;
        let image = context.metadata();
        // A bucket is configured, and the controller is about to create the archive.
        let is_expected = image.archive.is_none() && context.options.tier.is_some();
        let grace_period = UploadTriggers::new(&self.resources).grace_period();
        if !(image.owns_archive() || is_expected)
            || image.is_archive_paused()
            || self.supervisor.failing_for() >= grace_period
        {
            return true;
        }

        if partition.is_leader() {
            let uploader = lock(&self.uploaders).get(&partition.replica()).cloned();
            return uploader.is_some_and(|uploader| uploader.failing_for(grace_period) >= grace_period);
        }
        let mut other_nodes = image.brokers.keys().filter(|node| **node != context.node_id());
        // The leader may be any other node.
        other_nodes.any(|node| self.membership.faults_of(*node).contains(&NodeFault::Bucket))
    }

    /// Discards the state that became stale when an operator paused, resumed or removed the archive. `known` is the
    /// archive's record as of the previous call.
    fn apply_archive_change(&self, known: &mut Option<ArchiveInfo>) {
        let image = self.resources.context.metadata();
        if *known == image.archive {
            return;
        }

        let Some(before) = std::mem::replace(known, image.archive.clone()) else { return };
        if image.archive.as_ref().is_some_and(|archive| archive.id == before.id) {
            self.supervisor.forget_checks();
        } else {
            self.drop_sessions();
            self.report_fault(false);
        }
    }

    /// Drops the uploaders with their loaded manifests (sessions), and the supervisor's status, so that the next write
    /// starts from what is in the bucket.
    fn drop_sessions(&self) {
        self.supervisor.forget_checks();
        lock(&self.uploaders).clear();
    }

    /// Starts the work that is due, and reports whether a problem has outlasted its grace period.
    fn tick(&self, low_disks: &LowDisks) {
        let context = &self.resources.context;
        if let Some(store) = &context.replicas.store {
            store.blocks.drop_idle();
            store.indexes.drop_idle();
        }

        for work in self.supervisor.due_work().into_iter().chain(self.checkpoints.due_work()) {
            drop(self.spawn(work));
        }

        let image = context.metadata();
        let is_usable = self.supervisor.is_usable();
        let triggers = UploadTriggers::new(&self.resources);
        let grace_period = triggers.grace_period();
        let mut failing_for = self.supervisor.failing_for();
        for uploader in self.current_uploaders() {
            let is_disk_low = low_disks.affects(&image, &uploader.partition);
            if let Some(work) = uploader.due_work(UploadTriggers { is_disk_low, ..triggers }, is_usable) {
                drop(self.spawn(work));
            }
            failing_for = failing_for.max(uploader.failing_for(grace_period));
        }

        // A paused archive is no fault: the nodes are restarted to move it, and each restart waits for a healthy
        // cluster.
        let is_failing = failing_for >= grace_period && !image.is_archive_paused();
        self.report_fault(is_failing || context.is_superseded());
    }

    fn report_fault(&self, has_fault: bool) {
        self.resources.context.has_bucket_fault.store(has_fault, Ordering::Relaxed);
        self.membership.report_fault(NodeFault::Bucket, has_fault);
    }

    /// The uploaders of the partitions that this node leads. Creates the missing ones, and drops those of past epochs.
    fn current_uploaders(&self) -> Vec<Arc<PartitionUploader>> {
        lock(&self.uploaders).retain(|_, uploader| {
            if !uploader.partition.is_leader() {
                uploader.partition.remote.forget();
            }
            uploader.is_current()
        });

        let mut partitions = self.resources.context.replicas.partitions();
        partitions.retain(|partition| partition.is_leader() && self.resources.needs_uploader(partition));
        partitions.iter().filter_map(|partition| self.uploader(partition).ok()).collect()
    }

    /// The partition's uploader, created if necessary. There is only one per leader epoch, so its lock orders the writes.
    fn uploader(&self, partition: &Arc<Partition>) -> Result<Arc<PartitionUploader>, ReplicationError> {
        let mut uploaders = lock(&self.uploaders);
        let epoch = partition.offsets()?.epoch;
        if let Some(uploader) = uploaders.get(&partition.replica())
            && uploader.epoch == epoch
        {
            return Ok(Arc::clone(uploader));
        }

        let uploader = PartitionUploader::new(&self.resources, partition, epoch);
        uploaders.insert(partition.replica(), Arc::clone(&uploader));
        Ok(uploader)
    }

    /// Runs `work` in a task of its own, which continues if the returned future is dropped.
    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ReplicationError>> + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = tokio::sync::oneshot::channel();
        self.spawn_until_stopped(Box::pin(async move { drop(sender.send(work.await)) }));
        Box::pin(async move { result.await.unwrap_or(Err(ReplicationError::Stopping)) })
    }

    fn spawn_until_stopped(&self, work: BoxFuture<'static, ()>) {
        let mut stopped = self.stopped.subscribe();
        self.resources.context.replicas.control_runtime().spawn(tasks::boxed(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
                () = work => {}
            }
        }));
    }
}
