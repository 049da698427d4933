//! The replicas on this node. [`Replicas::reconcile`] makes them match the metadata.
//!
//! ```text
//!  image ── reconcile ─┬─ assigned here and recovered   serve it with the topic's config
//!                      ├─ assigned here but missing     create it: Created record -> membership, votes, no-op entry
//!                      ├─ missing, but held before      keep it offline, so that the cluster replaces it
//!                      ├─ deleted                       reject requests immediately; in the background: stop the Raft task ->
//!                      │                                Dropped record durable -> rename the directory -> remove the files
//!                      ├─ replaced by a new replica     the same, but keep the files until the new replica is a voter
//!                      └─ unknown to the metadata       stop serving it; keep the files under another name
//! ```
//! *Open* does not mean *serving*: `reconcile` returns once every replica is open, with the list of those that are not serving yet.
//!
//! `FileDisposition::of` decides what happens to a removed replica's files.
//!
//! Submodules: `reconcile` applies an image, `requests` passes Raft requests to a replica's Raft task, and `removal`
//! removes the replica.

mod reconcile;
mod removal;
mod requests;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fmt,
    sync::{Arc, Mutex, RwLock, atomic::AtomicU64},
};

use futures_util::future::join_all;
use log_store::{
    GroupState, Log, LogId, ReplicaId, config::LogConfig, coverage, recovery::RecoveredGroup,
    segment::SegmentPool, wal::WalRecord,
};
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

use self::removal::Removals;
pub(crate) use self::removal::{Confirmation, FileDisposition, Removal};
use crate::{
    NodeOptions, Partition, ReplicationError, Worker,
    archive::store::Store,
    lock,
    metadata::{METADATA_REPLICAS, METADATA_TOPIC, METADATA_TOPIC_ID, MetadataImage, TopicInfo},
    node_progress::NodeProgress,
    partition::{
        CheckpointMarks, Host, PartitionKey, PartitionSetup,
        adapters::{network::Peers, throttle::Throttle},
        changes::{ChangeLog, Changes},
        raft_task::{RaftSetup, Timers, initialize_in_turn, stop_raft_tasks, wait_until_ready},
    },
    raft::transport::Transport,
    read,
    storage::{
        flusher::{AfterDurable, Flusher, Work},
        lane::Lane,
        space::Space,
    },
    tasks, write,
};

/// The counter of leadership changes must never repeat a value, even across restarts. Its initial value is therefore
/// the node's startup time, in milliseconds, multiplied by this factor.
pub(crate) const CHANGES_PER_START_MS: u64 = 1 << 20;

/// How many replicas are hibernated at a time. Clients are served in between.
const HIBERNATIONS_PER_TURN: usize = 32;

/// Everything that [`Replicas::new`] needs.
pub(crate) struct ReplicasSetup {
    pub(crate) options: NodeOptions,
    pub(crate) workers: Vec<Worker>,
    pub(crate) pool: Arc<SegmentPool>,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) space: Arc<Space>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Requests the restart of a replica that was stopped, for example by a full disk.
    pub(crate) restart_requests: mpsc::UnboundedSender<ReplicaId>,
    /// What was known to be committed before the node restarted.
    pub(crate) committed_before: LastCommits,
}

pub(crate) struct Replicas {
    /// `None` without tiered storage.
    pub(crate) store: Option<Arc<Store>>,
    pub(crate) erasures_changed: tokio::sync::watch::Sender<()>,
    options: NodeOptions,
    pool: Arc<SegmentPool>,
    flusher: Arc<Flusher>,
    space: Arc<Space>,
    /// One lane per worker, and then the lane of the runtime that started the node.
    lanes: Vec<Arc<Lane>>,
    workers: Vec<Worker>,
    timers: Timers,
    metadata_timers: Timers,
    transport: Arc<dyn Transport>,
    throttle: Arc<Throttle>,
    /// Requests the restart of a replica that was stopped, for example by a full disk.
    restart_requests: mpsc::UnboundedSender<ReplicaId>,
    changes: Arc<Changes>,
    /// Every replica with a lower ID that is assigned to this node has been created, unless that failed.
    reconciled_replica_ids: AtomicU64,
    /// The same, as of the last image that the controller confirmed.
    confirmed_replica_ids: AtomicU64,
    /// The metadata image that the replicas were last reconciled with.
    image: Mutex<Arc<MetadataImage>>,
    /// Topics with a replica that could not be created.
    failed_topics: Mutex<BTreeSet<Uuid>>,
    /// The replicas that recovery found on disk. They wait here until the first metadata image shows which of them are
    /// still assigned to this node.
    found: Mutex<Found>,
    partitions: RwLock<crate::SeedlessMap<PartitionKey, Arc<Partition>>>,
    removals: Arc<Removals>,
    progress: NodeProgress,
    /// For each replica, the last entry that was known to be committed before the node restarted. This entry is usually
    /// more recent than the one in the checkpoint.
    committed_before: HashMap<ReplicaId, LogId>,
}

/// The replicas that recovery found on disk.
#[derive(Default)]
struct Found {
    open: HashMap<ReplicaId, Arc<Partition>>,
    /// Replicas whose state is corrupt in both copies of the checkpoint.
    lost: HashSet<ReplicaId>,
    /// Whether the node started without local metadata. If so, the recovered replicas may be newer than the metadata
    /// that the node receives.
    may_be_newer: bool,
}

/// A replica that is being opened. If it is the only voter, it is ready once it serves as leader. Otherwise it may
/// never lead, because its peers may be down or one of them may be the leader. Such a replica is ready as soon as it is
/// open.
pub(crate) struct Opening {
    pub(crate) partition: Arc<Partition>,
    serves: oneshot::Receiver<Result<(), ReplicationError>>,
}

impl Opening {
    /// Runs `open` on the partition's runtime.
    fn spawn<F>(partition: Arc<Partition>, open: impl FnOnce(Arc<Partition>) -> F) -> Self
    where
        F: Future<Output = Result<(), ReplicationError>> + Send + 'static,
    {
        let (sender, serves) = oneshot::channel();
        let opening = open(Arc::clone(&partition));
        partition.lane().runtime().spawn(tasks::boxed(async move {
            // The receiver may have been dropped.
            let _ = sender.send(opening.await);
        }));
        Self { partition, serves }
    }

    /// Waits until the replica is ready.
    pub(crate) async fn serves(self) -> Result<(), ReplicationError> {
        self.serves.await.unwrap_or(Err(ReplicationError::Stopping))
    }
}

/// The outcome of [`Replicas::reconcile`].
#[derive(Default)]
pub(crate) struct Reconciled {
    /// The replicas that were created.
    created: Vec<Opening>,
    /// The first error of a replica that could not be created.
    failed: Option<ReplicationError>,
}

impl Reconciled {
    /// Waits until every created replica is ready or has failed. Returns the first error.
    pub(crate) async fn serve(self) -> Result<(), ReplicationError> {
        let mut first_error = self.failed;
        for opening in self.created {
            if let Err(error) = opening.serves().await {
                first_error.get_or_insert(error);
            }
        }
        first_error.map_or(Ok(()), Err)
    }
}

impl fmt::Debug for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicas").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Replicas {
    pub(crate) fn index_bytes(&self) -> usize {
        self.pool.index_bytes()
    }

    /// The sequence number of the WAL's last durable group commit (`round`).
    pub(crate) fn durable_round(&self) -> u64 {
        self.flusher.durable_round()
    }

    pub(crate) fn new(setup: ReplicasSetup) -> Result<Arc<Self>, ReplicationError> {
        let ReplicasSetup {
            options,
            workers,
            pool,
            flusher,
            space,
            transport,
            restart_requests,
            committed_before,
        } = setup;
        if options.runtimes.is_empty() {
            return Err(ReplicationError::Storage("a node needs a runtime".to_owned()));
        }

        let unsent_bytes = options.tuning.caches.replication / workers.len().max(1);
        let start_lane = |runtime: &Worker| {
            flusher.add_lane(|number| {
                Lane::start(number, runtime.clone(), Arc::clone(flusher.queue()), unsent_bytes)
            })
        };
        let control_worker = Worker::on(&tokio::runtime::Handle::current());
        let lanes = workers.iter().chain([&control_worker]).map(start_lane).collect();

        let (timers, metadata_timers) = match &options.cluster {
            Some(_) => (Timers::for_data()?, Timers::for_metadata()?),
            None => (Timers::standalone()?, Timers::standalone()?),
        };

        let now_ms = (options.now)();
        Ok(Arc::new(Self {
            store: options.tier.as_ref().map(|tier| Store::new(tier, &options.entropy)),
            removals: Removals::new(options.clone(), Arc::clone(&flusher)),
            options,
            pool,
            flusher,
            space,
            lanes,
            workers,
            erasures_changed: Default::default(),
            reconciled_replica_ids: AtomicU64::new(0),
            confirmed_replica_ids: AtomicU64::new(0),
            timers,
            metadata_timers,
            transport,
            throttle: Arc::default(),
            restart_requests,
            // Peers refetch this node's list of led partitions when this counter changes. If a value repeated after a
            // restart, they could keep a stale list. So derive the initial value from the clock.
            changes: Arc::new(Changes {
                announced: ChangeLog::starting_at((now_ms as u64).wrapping_mul(CHANGES_PER_START_MS)),
                local: ChangeLog::default(),
            }),
            image: Mutex::default(),
            failed_topics: Mutex::default(),
            found: Mutex::default(),
            partitions: RwLock::default(),
            progress: NodeProgress::default(),
            committed_before: committed_before.into_iter().collect(),
        }))
    }

    /// Measures the free space, on a thread that may wait for the disk.
    ///
    /// # Errors
    /// The data directory is gone, or its disk fails.
    pub(crate) async fn check_space(&self) -> std::io::Result<()> {
        let space = Arc::clone(&self.space);
        // A node that is stopping has nothing to report.
        self.removals.on_worker(move |_| space.state().map(drop)).await.unwrap_or(Ok(()))
    }

    pub(crate) fn progress(&self) -> &NodeProgress {
        &self.progress
    }

    #[cfg(test)]
    pub(crate) fn lanes(&self) -> &[Arc<Lane>] {
        &self.lanes
    }

    /// The runtime of the control loops and of the metadata Raft group.
    pub(crate) fn control_runtime(&self) -> &tokio::runtime::Handle {
        self.lanes[self.lanes.len() - 1].runtime().thread()
    }

    pub(crate) fn workers(&self) -> &[Worker] {
        &self.workers
    }

    /// The throttle for replicas that are far behind.
    #[cfg(test)]
    pub(crate) fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    pub(crate) fn pool(&self) -> &Arc<SegmentPool> {
        &self.pool
    }

    /// The partition, if this node has a replica of it.
    pub(crate) fn partition(&self, topic_id: Uuid, partition: i32) -> Option<Arc<Partition>> {
        read(&self.partitions).get(&(topic_id, partition)).cloned()
    }

    /// The partition of a replica.
    pub(crate) fn by_replica(&self, replica: ReplicaId) -> Option<Arc<Partition>> {
        self.flusher.partition(replica)
    }

    /// The log of leadership and ISR changes. This node sends its version in heartbeats.
    pub(crate) fn changes(&self) -> &ChangeLog {
        &self.changes.announced
    }

    /// See [`Changes::local`].
    pub(crate) fn local_changes(&self) -> &ChangeLog {
        &self.changes.local
    }

    /// Those of the given partitions that have a replica on this node.
    pub(crate) fn select(&self, keys: impl IntoIterator<Item = PartitionKey>) -> Vec<Arc<Partition>> {
        let partitions = read(&self.partitions);
        let selected = keys.into_iter().filter_map(|key| partitions.get(&key).cloned());
        test_hook! {
            let selected = selected.inspect(|_| crate::tests::cluster::scale::count_selected());
        }
        selected.collect()
    }

    /// All partitions with a replica on this node.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        test_hook! {
            crate::tests::cluster::scale::count_full_scan();
        }
        read(&self.partitions).values().cloned().collect()
    }

    /// Returns the latest entry that this replica knows to be committed, or knew to be committed before the node
    /// restarted.
    fn last_commit(&self, partition: &Partition) -> Option<LogId> {
        partition.committed().max(self.committed_before.get(&partition.replica()).copied())
    }

    /// Whether any replica's commit index has advanced since the last call.
    pub(crate) fn take_has_committed(&self) -> bool {
        // Every lane's flag must be reset, so do not stop at the first.
        let mut has_committed = false;
        for lane in &self.lanes {
            has_committed |= lane.take_has_committed();
        }
        has_committed
    }

    /// Whether any leader has woken from hibernation since the last call.
    pub(crate) fn take_has_woken(&self) -> bool {
        // Every lane's flag must be reset, so do not stop at the first.
        let mut has_woken = false;
        for lane in &self.lanes {
            has_woken |= lane.take_has_woken();
        }
        has_woken
    }

    /// The last committed entry of each replica (see `Replicas::last_commit`). Omits any replica that is the only voter
    /// of its Raft group.
    pub(crate) fn last_commits(&self) -> LastCommits {
        let mut commits = Vec::new();
        for partition in self.flusher.partitions() {
            if partition.is_alone() {
                continue;
            }

            // A committed entry that is only cached may be lost on all replicas, and then proves no divergence.
            let known =
                if partition.uses_caching() { partition.synced_commit() } else { partition.committed() };
            let before = self.committed_before.get(&partition.replica()).copied();
            if let Some(last) = known.max(before) {
                commits.push((partition.replica(), last));
            }
        }
        commits
    }

    /// Number of partitions with a replica on this node.
    pub(crate) fn count(&self) -> usize {
        read(&self.partitions).len()
    }

    /// Opens all recovered Raft groups concurrently, so that they share WAL group commits. Creates the metadata replica
    /// if it is missing. If `initial_voters` is set, the new replica starts a Raft group with those voters. Otherwise
    /// it joins an existing group. Which partitions are still needed is decided later, from the first metadata image.
    pub(crate) fn open_recovered(
        &self,
        groups: Vec<RecoveredGroup>,
        lost: Vec<ReplicaId>,
        metadata_replica: ReplicaId,
        initial_voters: Option<&[ReplicaId]>,
    ) -> Result<(Arc<Partition>, Vec<Opening>), ReplicationError> {
        let mut openings = Vec::new();
        let mut found = lock(&self.found);
        found.lost.extend(lost);
        let has_metadata = groups
            .iter()
            .any(|group| group.state.replica == metadata_replica && group.state.end.last.is_some());
        found.may_be_newer = !has_metadata;

        for RecoveredGroup { state, log, .. } in groups {
            let log = match log {
                Ok(log) => log,
                Err(error) => {
                    // Recovery has logged the error.
                    let offline = Partition::offline(self.setup(&state), &error.to_string());
                    found.open.insert(state.replica, offline);
                    continue;
                }
            };

            let partition = match self.open(&state, log, initial_voters) {
                Ok(opening) => {
                    let partition = Arc::clone(&opening.partition);
                    openings.push(opening);
                    partition
                }
                Err(error) => self.offline_after(&state, error),
            };
            found.open.insert(state.replica, partition);
        }

        if let Some(metadata) = found.open.remove(&metadata_replica) {
            return Ok((metadata, openings));
        }

        let state = GroupState::new(metadata_replica, METADATA_TOPIC_ID, METADATA_TOPIC.to_owned(), 0);
        let config = LogConfig { retention_ms: None, ..LogConfig::default() };
        let opening = self.create(&state, config, initial_voters.map(<[_]>::to_vec))?;
        let metadata = Arc::clone(&opening.partition);
        openings.push(opening);
        Ok((metadata, openings))
    }

    /// Logs why a recovered replica could not be opened, and returns an offline partition in its place.
    fn offline_after(&self, state: &GroupState, error: ReplicationError) -> Arc<Partition> {
        tracing::error!(
            topic = state.topic, partition = state.partition, %error,
            "partition is offline: acknowledged data is corrupt; nothing was removed: restore its \
             directory from a backup or delete the topic"
        );

        // Requests to the offline partition will fail with `Storage(reason)`. If `error` is already a storage error,
        // unwrap it so that it is not wrapped twice.
        let reason = match error {
            ReplicationError::Storage(reason) => reason,
            other => other.to_string(),
        };
        Partition::offline(self.setup(state), &reason)
    }

    /// Wraps a recovered replica without starting a Raft task, so it handles no requests.
    pub(crate) fn unopened(&self, RecoveredGroup { state, log, .. }: &RecoveredGroup) -> Arc<Partition> {
        if let Ok(log) = log
            && let Ok(partition) = Partition::new(self.setup(state), Arc::clone(log))
        {
            return partition;
        }
        Partition::offline(self.setup(state), "it is corrupt")
    }

    /// Creates a replica. With `voters` it initializes a new Raft group; otherwise it joins an existing one.
    fn create(
        &self,
        state: &GroupState,
        config: LogConfig,
        voters: Option<Vec<ReplicaId>>,
    ) -> Result<Opening, ReplicationError> {
        let log = Log::create(&self.pool, &self.options.data_dir.join(state.directory()), state, config)?;

        // This must be the replica's first WAL record.
        let record = WalRecord::Created {
            replica: state.replica,
            topic_id: state.topic_id,
            topic: state.topic.clone(),
            partition: state.partition,
        };
        self.lane(state).push(Work::record(record, AfterDurable::Nothing));

        self.start(state, log, voters)
    }

    /// Starts a recovered replica.
    fn open(
        &self,
        state: &GroupState,
        log: Arc<Log>,
        initial_voters: Option<&[ReplicaId]>,
    ) -> Result<Opening, ReplicationError> {
        // Only the metadata group is initialized here. Other groups get their voters from the metadata image later.
        let is_metadata = METADATA_REPLICAS.contains(&state.replica.0);
        let is_blank = state.end.last.is_none();
        let voters = if is_metadata && is_blank { initial_voters.map(<[_]>::to_vec) } else { None };
        self.start(state, log, voters)
    }

    /// Starts a replica's Raft task on its runtime, and initializes the Raft group if `voters` is given.
    fn start(
        &self,
        state: &GroupState,
        log: Arc<Log>,
        voters: Option<Vec<ReplicaId>>,
    ) -> Result<Opening, ReplicationError> {
        let partition = Partition::new(self.setup(state), log)?;
        self.flusher.add_partition(&partition);

        let started = self.start_raft_task(Arc::clone(&partition));
        let timers = self.timers_of(&partition);
        let initial = voters.map(|voters| (voters, self.raft_setup(&partition)));
        Ok(Opening::spawn(partition, async move |partition| {
            started.await?;
            if let Some((voters, setup)) = initial {
                initialize_in_turn(&partition, voters, setup).await?;
            }
            wait_until_ready(&partition, &timers).await
        }))
    }

    /// Initializes the Raft group of an open replica with an empty log.
    fn initialize_group(&self, partition: Arc<Partition>, voters: Vec<ReplicaId>) -> Opening {
        let timers = self.timers_of(&partition);
        let setup = self.raft_setup(&partition);
        Opening::spawn(partition, async move |partition| {
            initialize_in_turn(&partition, voters, setup).await?;
            wait_until_ready(&partition, &timers).await
        })
    }

    fn setup<'a>(&self, state: &'a GroupState) -> PartitionSetup<'a> {
        let topic = state.topic.as_str();
        PartitionSetup {
            state,
            internal: topic == METADATA_TOPIC || self.options.internal_topics.contains(&topic),
            host: Host {
                lane: Arc::clone(self.lane(state)),
                space: Arc::clone(&self.space),
                now: Arc::clone(&self.options.now),
                files: Arc::clone(self.flusher.files()),
                max_batch_bytes: self.flusher.max_batch_bytes(),
                restart_requests: self.restart_requests.clone(),
                changes: Arc::clone(&self.changes),
                store: self.store.clone(),
            },
        }
    }

    /// Starts a replica's Raft task.
    fn start_raft_task(
        &self,
        partition: Arc<Partition>,
    ) -> impl Future<Output = Result<(), ReplicationError>> + Send + 'static {
        let setup = self.raft_setup(&partition);
        async move { Box::pin(partition.start_raft_task(setup)).await }
    }

    fn raft_setup(&self, partition: &Arc<Partition>) -> RaftSetup {
        let peers = Peers {
            transport: Arc::clone(&self.transport),
            throttle: Arc::clone(&self.throttle),
            own: Arc::downgrade(partition),
            topic: partition.topic_id(),
            partition: partition.index(),
        };
        RaftSetup { timers: self.timers_of(partition), peers }
    }

    /// Hibernates those of the `awake` replicas that have been idle since the last call. Returns their number.
    pub(crate) async fn hibernate_idle(&self, awake: Vec<Arc<Partition>>) -> usize {
        let mut idle = awake;
        // A group that relies on openraft's timers must keep running.
        idle.retain(|partition| {
            partition.hibernation.take_was_idle(partition)
                && (self.elects_by_node_heartbeats(partition.replica()) || partition.is_alone())
        });

        let mut count = 0;
        for turn in idle.chunks(HIBERNATIONS_PER_TURN) {
            let hibernating = turn.iter().map(|partition| {
                let setup = self.raft_setup(partition);
                let idle = Arc::clone(partition);
                let hibernate = async move { idle.hibernation.hibernate(&idle, setup).await };
                partition.lane().runtime().spawn(tasks::boxed(hibernate))
            });
            let results = join_all(hibernating).await;
            count += results.iter().filter(|result| matches!(result, Ok(true))).count();
        }
        count
    }

    /// Whether this replica's elections are driven by node heartbeats rather than by openraft's timers.
    fn elects_by_node_heartbeats(&self, replica: ReplicaId) -> bool {
        self.options.cluster.is_some() && !METADATA_REPLICAS.contains(&replica.0)
    }

    fn timers_of(&self, partition: &Partition) -> Timers {
        let is_metadata = METADATA_REPLICAS.contains(&partition.replica().0);
        if is_metadata { self.metadata_timers.clone() } else { self.timers.clone() }
    }

    /// Restarts a replica from its durable log end, after a failed write or a crash of its Raft task.
    pub(crate) async fn restart_replica(&self, partition: Arc<Partition>, image: &MetadataImage) {
        partition.clear_restart_request();
        if partition.needs_restart() {
            let result = self.reopen(Arc::clone(&partition), image).await;
            partition.restart_ended(result);
        }
    }

    async fn reopen(&self, partition: Arc<Partition>, image: &MetadataImage) -> Result<(), ReplicationError> {
        // The flusher drops anything that the old Raft task still queues.
        partition.stop_raft_task().await;
        if !partition.flushed().await {
            return Err(ReplicationError::Stopping);
        }
        let are_files_complete = partition.delayed_writes().try_resume();
        if !are_files_complete {
            return Err(ReplicationError::Storage(
                "its last batches cannot be written to their segment".to_owned(),
            ));
        }

        let Some(mut state) = self.flusher.durable_state(partition.replica()) else { return Ok(()) };
        let CheckpointMarks { committed, log_start } = partition.checkpoint_marks();
        state.clamp(committed, log_start);

        let defaults = self.log_defaults(image);
        let config = match image.topics_by_id.get(&partition.topic_id()) {
            Some(topic) => log_config(topic, &defaults),
            None => defaults,
        };

        coverage::mark("a replica restarts on a running node");
        let dir = self.options.data_dir.join(state.directory());
        let pool = Arc::clone(&self.pool);
        let now_ms = (self.options.now)();
        let reopened = Arc::clone(&partition);
        // Use a blocking thread, because this reads and verifies a whole segment.
        let reopening = tasks::spawn_blocking(move || {
            reopened.log().supersede();
            let log = Log::open(&pool, &dir, &state, None, config, now_ms)?;
            reopened.reopen(&state, log)
        });
        reopening.await.unwrap_or_else(|panic| Err(ReplicationError::Storage(panic.to_string())))?;

        let started = self.start_raft_task(Arc::clone(&partition));
        let timers = self.timers_of(&partition);
        let opening = Opening::spawn(Arc::clone(&partition), async move |partition| {
            started.await?;
            wait_until_ready(&partition, &timers).await
        });
        opening.serves().await
    }

    /// Removes a replica: requests now fail with `TopicDeleted`. Its files are deleted or moved aside in the
    /// background, even if the returned future is dropped.
    pub(crate) fn remove_replica(&self, partition: Arc<Partition>, disposition: FileDisposition) -> Removal {
        self.removals.remove_replica(partition, disposition)
    }

    /// Whether the files of any replaced replica are still kept.
    pub(crate) async fn has_replaced(&self) -> bool {
        self.removals.has_replaced().await
    }

    /// When a replica is replaced, its old files are kept. This deletes those files in two cases: the metadata in
    /// `image` shows that they are no longer needed, or `dispensable` lists their partition.
    pub(crate) async fn delete_replaced(
        &self,
        image: Arc<MetadataImage>,
        dispensable: HashSet<PartitionKey>,
    ) {
        self.removals.delete_replaced(image, dispensable).await;
    }

    /// Whether the `unclaimed/` directory has any files that need an operator's attention. That directory keeps the
    /// files of removed replicas.
    pub(crate) async fn has_unclaimed(&self) -> bool {
        self.removals.has_unclaimed().await
    }

    /// Waits until the directories of a deleted topic were renamed.
    pub(crate) fn wait_until_removed(
        &self,
        topic: &TopicInfo,
    ) -> impl Future<Output = Result<(), ReplicationError>> + Send + use<> {
        let placed = topic.placed_on(self.options.broker.id);
        let directories = placed.map(|(partition, _)| format!("{}-{partition}", topic.name));
        let removals = self.removals.unfinished_in(directories);
        async move { join_all(removals).await.into_iter().collect() }
    }

    /// Stops all replicas, and waits until the files of deleted ones are removed.
    pub(crate) async fn stop(&self, metadata: &Arc<Partition>) {
        self.removals.finish().await;

        let mut partitions = self.partitions();
        partitions.push(Arc::clone(metadata));
        for partition in &partitions {
            partition.stop();
        }
        stop_raft_tasks(&partitions).await;

        for lane in &self.lanes {
            lane.drain().await;
        }
    }

    fn insert(&self, partition: Arc<Partition>) {
        write(&self.partitions).insert(partition.key(), Arc::clone(&partition));
        // A sole voter may have become leader before it was added to `partitions`. It would then be missing from the
        // peers' copies of this node's leader list, so tell the peers again.
        partition.note_change();
    }

    fn lane(&self, state: &GroupState) -> &Arc<Lane> {
        let workers = self.options.runtimes.len();
        if state.topic_id == METADATA_TOPIC_ID {
            // The control runtime's lane follows those of the workers.
            return &self.lanes[workers];
        }
        &self.lanes[worker_of(state.topic_id, state.partition, workers)]
    }
}

/// The worker of a partition. Nodes with the same number of workers choose the same one, so entries arrive on the
/// thread that appends them. Steps of the golden ratio spread a topic's partitions evenly, and also every n-th of them,
/// which is what a node leads.
fn worker_of(topic: Uuid, partition: i32, workers: usize) -> usize {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let (high, low) = topic.as_u64_pair();
    let position = (high ^ low).wrapping_add(partition.unsigned_abs().into()).wrapping_mul(GOLDEN_RATIO);

    // Scale the position from the range of `u64` to `0..workers`.
    ((u128::from(position) * workers as u128) >> 64) as usize
}

/// Returns a topic's effective log config. The settings were validated when they were set. If parsing fails anyway,
/// returns the defaults, so that the partition stays online.
pub(crate) fn log_config(topic: &TopicInfo, defaults: &LogConfig) -> LogConfig {
    LogConfig::from_settings(&topic.configs, defaults).unwrap_or_else(|error| {
        tracing::warn!(topic = %topic.name, %error, "invalid topic settings; using the defaults");
        defaults.clone()
    })
}

/// The last committed entry of each replica on this node.
pub(crate) type LastCommits = Vec<(ReplicaId, LogId)>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partitions_that_a_node_leads_use_all_workers() {
        for (workers, nodes) in [(2, 1), (3, 3), (4, 4), (6, 3), (8, 1), (8, 4), (12, 6)] {
            let mut counts = vec![0; workers];
            for at in 0..240 {
                counts[worker_of(Uuid::from_u128(77), at * nodes, workers)] += 1;
            }
            let even = 240 / workers;
            assert!(
                counts.iter().all(|count| even.abs_diff(*count) <= even / 5),
                "{nodes} nodes: {counts:?}"
            );
        }
    }
}
