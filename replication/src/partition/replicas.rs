//! The replicas on this node. [`Replicas::reconcile`] makes them match the metadata.
//!
//! ```text
//!  image ── reconcile ─┬─ placed here, found by recovery    serves it, with the topic's settings
//!                      ├─ placed here, does not exist yet   creates it: Created record -> membership, votes, blank entry
//!                      ├─ deleted                           answers "deleted" at once; then in the background: core ends -> Dropped
//!                      │                                    record durable -> directory renamed -> files removed
//!                      ├─ replaced by a new replica         the same, but its files are kept until the new one is a voter
//!                      └─ unknown to the metadata           stops serving it; its files are kept under another name
//! ```
//! *Opened* does not mean *serving*: `reconcile` returns when every replica is open, and returns those that do not serve
//! yet.
//!
//! [`Fate::of`] decides what becomes of the files of a replica that ends.
//!
//! `raft_task` starts a replica's Raft task, `requests` passes Raft requests to it, and `removal` ends the replica.

mod raft_task;
mod removal;
mod requests;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fmt,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use futures_util::future::join_all;
use imbl::ordmap::DiffItem;
use log_store::{
    GroupState, Log, LogId, ReplicaId, config::LogConfig, recovery::RecoveredGroup, segment::SegmentPool,
    wal::WalRecord,
};
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

pub(crate) use self::{
    raft_task::{CoreSetup, end_cores},
    removal::{End, Fate},
};
use self::{
    raft_task::{Timers, begin, of_metadata, settled, unwatched, watched},
    removal::Leaving,
};
use super::PartitionSetup;
use crate::{
    NodeOptions, Partition, ReplicationError, lock,
    membership::progress::NodeProgress,
    metadata::{METADATA_REPLICAS, METADATA_TOPIC, METADATA_TOPIC_ID, MetadataImage, TopicInfo},
    peers::lost_writes::LastCommits,
    raft::transport::{Peers, Throttle, Transport},
    storage::{
        flusher::{AfterDurable, Flusher, Work},
        lane::Lane,
        space::Space,
    },
};

/// The count of changes begins so much higher for each millisecond that a node starts later.
pub(crate) const CHANGES_APART: u64 = 1 << 20;

/// The replicas of this node.
pub(crate) struct Replicas {
    options: NodeOptions,
    pool: Arc<SegmentPool>,
    flusher: Arc<Flusher>,
    space: Arc<Space>,
    lanes: Vec<Arc<Lane>>,
    next_lane: AtomicUsize,
    timers: Timers,
    metadata_timers: Timers,
    transport: Arc<dyn Transport>,
    throttle: Arc<Throttle>,
    /// Gets the ids of groups that a full disk stopped and that can restart.
    revive: mpsc::UnboundedSender<ReplicaId>,
    /// Counts what other nodes have to hear of.
    changes: Arc<AtomicU64>,
    /// The image that the replicas were last reconciled with.
    image: Mutex<Arc<MetadataImage>>,
    /// Topics of which a replica could not be created.
    unmade: Mutex<BTreeSet<Uuid>>,
    /// Replicas from recovery, until the first image says which of them are still placed here.
    found: Mutex<Found>,
    partitions: RwLock<HashMap<(Uuid, i32), Arc<Partition>>>,
    leaving: Arc<Leaving>,
    progress: NodeProgress,
    /// What the replicas knew to be committed when the node's last run ended. A checkpoint has that too, but may be much older.
    committed_before: HashMap<ReplicaId, LogId>,
}

#[derive(Default)]
struct Found {
    open: HashMap<ReplicaId, Arc<Partition>>,
    /// Replicas whose states are damaged in the checkpoint and in its copy.
    lost: HashSet<ReplicaId>,
    /// Whether the node started without metadata of its own. What it gets may then be older than these replicas.
    may_be_newer: bool,
}

/// A replica that is being opened. It is ready once it serves, or once it is open if its group has other voters, too: these
/// may be down, and another one may lead.
pub(crate) struct Opening {
    pub(crate) partition: Arc<Partition>,
    serves: oneshot::Receiver<Result<(), ReplicationError>>,
}

impl Opening {
    /// Runs `open` on the partition's runtime.
    fn of<F>(partition: Arc<Partition>, open: impl FnOnce(Arc<Partition>) -> F) -> Self
    where
        F: Future<Output = Result<(), ReplicationError>> + Send + 'static,
    {
        let (sender, serves) = oneshot::channel();
        let opening = open(Arc::clone(&partition));
        partition.lane().runtime().spawn(async move {
            // the caller may no longer wait
            let _ = sender.send(opening.await);
        });
        Self { partition, serves }
    }

    /// Waits until the replica is ready.
    pub(crate) async fn serves(self) -> Result<(), ReplicationError> {
        self.serves.await.unwrap_or(Err(ReplicationError::Stopping))
    }
}

/// The result of a reconciliation.
#[derive(Default)]
pub(crate) struct Reconciled {
    /// The replicas that were created.
    made: Vec<Opening>,
    /// The first error of a replica that could not be created.
    failed: Option<ReplicationError>,
}

impl Reconciled {
    /// Waits until every created replica serves.
    pub(crate) async fn serve(self) -> Result<(), ReplicationError> {
        let mut failed = self.failed;
        for opening in self.made {
            failed = failed.or(opening.serves().await.err());
        }
        failed.map_or(Ok(()), Err)
    }
}

impl fmt::Debug for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicas").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Replicas {
    /// The last round of the write-ahead log that is durable.
    pub(crate) fn durable_round(&self) -> u64 {
        self.flusher.durable_round()
    }

    pub(crate) fn new(
        options: NodeOptions,
        pool: Arc<SegmentPool>,
        flusher: Arc<Flusher>,
        space: Arc<Space>,
        transport: Arc<dyn Transport>,
        revive: mpsc::UnboundedSender<ReplicaId>,
        committed_before: LastCommits,
    ) -> Result<Arc<Self>, ReplicationError> {
        let start = |runtime: &tokio::runtime::Handle| {
            flusher.add_lane(|number| Lane::start(number, runtime.clone(), Arc::clone(flusher.queue())))
        };
        let lanes: Vec<_> = options.runtimes.iter().map(start).collect();
        if lanes.is_empty() {
            return Err(ReplicationError::Storage("a node needs a runtime".to_owned()));
        }
        let (timers, metadata_timers) = match &options.cluster {
            Some(_) => (watched()?, of_metadata()?),
            None => (unwatched()?, unwatched()?),
        };
        let now_ms = (options.now)();
        Ok(Arc::new(Self {
            leaving: Leaving::new(options.clone(), Arc::clone(&flusher)),
            options,
            pool,
            flusher,
            space,
            lanes,
            next_lane: AtomicUsize::new(0),
            timers,
            metadata_timers,
            transport,
            throttle: Arc::default(),
            revive,
            // others must not take what this run leads for what they heard of the last one, so no count comes again
            changes: Arc::new(AtomicU64::new((now_ms as u64).wrapping_mul(CHANGES_APART))),
            image: Mutex::default(),
            unmade: Mutex::default(),
            found: Mutex::default(),
            partitions: RwLock::default(),
            progress: NodeProgress::default(),
            committed_before: committed_before.into_iter().collect(),
        }))
    }

    pub(crate) fn progress(&self) -> &NodeProgress {
        &self.progress
    }

    pub(crate) fn lanes(&self) -> &[Arc<Lane>] {
        &self.lanes
    }

    /// What holds back entries for replicas that are far behind.
    #[cfg(test)]
    pub(crate) fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    /// The pool of open segments.
    #[cfg(test)]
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

    /// Counts the changes that other nodes have to hear of.
    pub(crate) fn changes(&self) -> &AtomicU64 {
        &self.changes
    }

    /// All partitions with a replica on this node.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        read(&self.partitions).values().cloned().collect()
    }

    /// The last entry that a replica has known to be committed, in this run or an earlier one.
    fn last_commit(&self, partition: &Partition) -> Option<LogId> {
        partition.committed().max(self.committed_before.get(&partition.replica()).copied())
    }

    /// [`Replicas::last_commit`] of each replica that may get another leader.
    pub(crate) fn last_commits(&self) -> LastCommits {
        let shared = self.flusher.partitions().into_iter().filter(|it| !it.is_alone());
        shared.filter_map(|it| Some((it.replica(), self.last_commit(&it)?))).collect()
    }

    /// Number of partitions with a replica on this node.
    pub(crate) fn count(&self) -> usize {
        read(&self.partitions).len()
    }

    /// Opens all recovered groups at once, so that they share their rounds. Creates this node's replica of the metadata, whose
    /// first voters are the `founders` (`None`: it joins an existing group), if there is none. The first image decides later which of the partitions are still
    /// needed.
    pub(crate) fn open_recovered(
        &self,
        groups: Vec<RecoveredGroup>,
        lost: Vec<ReplicaId>,
        own: ReplicaId,
        founders: Option<&[ReplicaId]>,
    ) -> Result<(Arc<Partition>, Vec<Opening>), ReplicationError> {
        let mut openings = Vec::new();
        let mut found = lock(&self.found);
        found.lost.extend(lost);
        found.may_be_newer = !groups.iter().any(|it| it.state.replica == own && it.state.end.last.is_some());
        for RecoveredGroup { state, log, .. } in groups {
            let log = match log {
                Ok(log) => log,
                Err(error) => {
                    // recovery has logged the error
                    let offline = Partition::offline(self.setup(&state, self.lane()), &error.to_string());
                    found.open.insert(state.replica, offline);
                    continue;
                }
            };
            let partition = match self.open(&state, log, founders) {
                Ok(opening) => {
                    let partition = Arc::clone(&opening.partition);
                    openings.push(opening);
                    partition
                }
                Err(error) => {
                    tracing::error!(
                        topic = state.topic, partition = state.partition, %error,
                        "partition is offline: what was promised of it is damaged; nothing of it was removed, restore \
                         its directory from a backup or delete the topic"
                    );
                    Partition::offline(self.setup(&state, self.lane()), &error.to_string())
                }
            };
            found.open.insert(state.replica, partition);
        }
        if let Some(metadata) = found.open.remove(&own) {
            return Ok((metadata, openings));
        }
        let state = GroupState::new(own, METADATA_TOPIC_ID, METADATA_TOPIC.to_owned(), 0);
        let config = LogConfig { retention_ms: None, ..LogConfig::default() };
        let opening = self.create(&state, config, founders.map(<[_]>::to_vec))?;
        let metadata = Arc::clone(&opening.partition);
        openings.push(opening);
        Ok((metadata, openings))
    }

    /// A recovered replica without a core: it answers nobody.
    pub(crate) fn unopened(&self, RecoveredGroup { state, log, .. }: &RecoveredGroup) -> Arc<Partition> {
        let whole = log
            .as_ref()
            .ok()
            .and_then(|log| Partition::new(self.setup(state, self.lane()), Arc::clone(log)).ok());
        whole.unwrap_or_else(|| Partition::offline(self.setup(state, self.lane()), "it is damaged"))
    }

    /// Makes the replicas and their settings match the image. Only one call at a time: the caller has the turn to change
    /// the metadata.
    pub(crate) async fn reconcile(&self, image: &Arc<MetadataImage>) -> Reconciled {
        self.transport.learn(image);
        self.throttle.set(image.move_rate(self.options.broker.id));
        self.throttle.pause(image.moves_are_paused());
        let before = std::mem::replace(&mut *lock(&self.image), Arc::clone(image));
        let node = self.options.broker.id;
        let mut topics = Vec::new();
        for difference in before.topics.diff(&image.topics) {
            let (former, topic) = match difference {
                DiffItem::Add(_, topic) => (None, Some(topic)),
                DiffItem::Update { old: (_, former), new: (_, topic) } => (Some(former), Some(topic)),
                DiffItem::Remove(_, former) => (Some(former), None),
            };
            if let Some(former) = former {
                self.give_up_unplaced(image, former, topic.filter(|topic| topic.id == former.id));
            }
            topics.extend(topic.cloned());
        }
        for id in std::mem::take(&mut *lock(&self.unmade)) {
            let topic = image.topics_by_id.get(&id).filter(|_| topics.iter().all(|topic| topic.id != id));
            topics.extend(topic.cloned());
        }
        let defaults = self.log_defaults(image);
        if self.log_defaults(&before) != defaults {
            // existing partitions get the new defaults, too
            topics = image.topics.values().cloned().collect();
        }
        let mut missing = Vec::new();
        let mut reconciled = Reconciled::default();
        for topic in &topics {
            for (partition, replica) in topic.placed_on(node) {
                if let Some(there) = self.partition(topic.id, partition) {
                    there.configure(log_config(topic, &defaults));
                } else if let Some(found) = self.take_found(topic, partition, replica) {
                    found.configure(log_config(topic, &defaults));
                    if found.is_blank() && topic.begins(replica) {
                        // the node stopped after the replica was created, and before its group began
                        reconciled.made.push(self.begin(found, topic.founders(partition)));
                    }
                } else {
                    missing.push((topic, partition, replica));
                }
            }
        }
        self.give_up_found(image);
        for (topic, partition, replica) in missing {
            let state = GroupState::new(replica, topic.id, topic.name.to_string(), partition);
            let made = self.leaving.make_way(&state.directory()).await;
            // one that was added to a group gets its leader's entries
            let voters = topic.begins(replica).then(|| topic.founders(partition));
            match made.and_then(|()| self.create(&state, log_config(topic, &defaults), voters)) {
                Ok(opening) => {
                    self.insert(Arc::clone(&opening.partition));
                    reconciled.made.push(opening);
                }
                Err(error) => {
                    lock(&self.unmade).insert(topic.id);
                    _ = reconciled.failed.get_or_insert(error);
                }
            }
        }
        reconciled
    }

    /// Whether a replica could not be created, which [`Replicas::reconcile`] tries again.
    pub(crate) fn lacks_replicas(&self) -> bool {
        !lock(&self.unmade).is_empty()
    }

    /// The settings for topics of an image that set nothing themselves.
    pub(crate) fn log_defaults(&self, image: &MetadataImage) -> LogConfig {
        image.log_defaults(self.options.broker.id, &self.options.log_defaults)
    }

    /// Ends the replicas of a topic that are no longer placed here; all of them if the topic was deleted.
    fn give_up_unplaced(&self, image: &MetadataImage, former: &TopicInfo, topic: Option<&Arc<TopicInfo>>) {
        for (partition, replica) in former.placed_on(self.options.broker.id) {
            if topic.and_then(|topic| topic.replica(partition, self.options.broker.id)) == Some(replica) {
                continue;
            }
            let taken = write(&self.partitions).remove(&(former.id, partition));
            if let Some(partition) = taken {
                let fate = Fate::of(image, &partition);
                drop(self.give_up(partition, fate));
            }
        }
    }

    /// Starts serving a replica that recovery found.
    fn take_found(&self, topic: &TopicInfo, partition: i32, replica: ReplicaId) -> Option<Arc<Partition>> {
        let mut found = lock(&self.found);
        let there = match found.open.remove(&replica) {
            Some(there) => there,
            None if found.lost.remove(&replica) => self.lost(topic, partition, replica),
            None => return None,
        };
        self.insert(Arc::clone(&there));
        Some(there)
    }

    /// A partition whose state is damaged in the checkpoint and in its copy. It is offline, and none of its files may be
    /// changed.
    fn lost(&self, topic: &TopicInfo, partition: i32, replica: ReplicaId) -> Arc<Partition> {
        let reason = "the checkpoint and its copy are both damaged where they tell of this partition";
        tracing::error!(
            topic = %topic.name, partition, reason,
            "partition is offline: nothing of it was removed, restore the data directory from a backup or delete the \
             topic"
        );
        let state = GroupState::new(replica, topic.id, topic.name.to_string(), partition);
        Partition::offline(self.setup(&state, self.lane()), reason)
    }

    /// Ends the recovered replicas that the image does not place here.
    fn give_up_found(&self, image: &MetadataImage) {
        let found = std::mem::take(&mut *lock(&self.found));
        for partition in found.open.into_values() {
            let fate = if found.may_be_newer { Fate::Kept } else { Fate::of(image, &partition) };
            match fate {
                Fate::Removed => tracing::info!(
                    ?partition,
                    "the files of a partition that was deleted before the last stop are removed"
                ),
                Fate::Kept if !image.has_given_out(partition.replica()) => tracing::error!(
                    ?partition,
                    "the cluster's metadata does not know this partition, so it is not served: the metadata is older than \
                     the partition. Its files are kept"
                ),
                Fate::Kept | Fate::Replaced => {}
            }
            drop(self.give_up(partition, fate));
        }
        for replica in found.lost {
            // checkpoints keep the state of all others, so that their files are not removed
            if image.has_given_out(replica) {
                self.flusher.files().forget_damaged(replica);
            }
        }
    }

    /// Creates a replica of a new group with these voters, or of one that exists.
    fn create(
        &self,
        state: &GroupState,
        config: LogConfig,
        voters: Option<Vec<ReplicaId>>,
    ) -> Result<Opening, ReplicationError> {
        let log = Log::create(&self.pool, &self.options.data_dir.join(state.directory()), state, config)?;
        let lane = self.lane();
        // queued before everything that the group queues
        let record = WalRecord::Created {
            replica: state.replica,
            topic_id: state.topic_id,
            topic: state.topic.clone(),
            partition: state.partition,
        };
        lane.push(Work::record(record, AfterDurable::Nothing));
        self.open_on(lane, state, log, voters)
    }

    fn open(
        &self,
        state: &GroupState,
        log: Arc<Log>,
        founders: Option<&[ReplicaId]>,
    ) -> Result<Opening, ReplicationError> {
        // all other groups wait for the image, which knows their voters
        let is_metadata = METADATA_REPLICAS.contains(&state.replica.0);
        let is_blank = state.end.last.is_none();
        let voters = founders.filter(|_| is_metadata && is_blank).map(<[_]>::to_vec);
        self.open_on(self.lane(), state, log, voters)
    }

    /// Opens a replica on its runtime: starts its core and, if `voters` are given, begins their group.
    fn open_on(
        &self,
        lane: Arc<Lane>,
        state: &GroupState,
        log: Arc<Log>,
        voters: Option<Vec<ReplicaId>>,
    ) -> Result<Opening, ReplicationError> {
        let partition = Partition::new(self.setup(state, lane), log)?;
        self.flusher.add_partition(&partition);
        let started = self.start_core(Arc::clone(&partition));
        let timers = self.timers_of(&partition);
        Ok(Opening::of(partition, async move |partition| {
            started.await?;
            if let Some(voters) = voters {
                begin(&partition, voters, &timers).await?;
            }
            settled(&partition).await
        }))
    }

    /// Begins a group whose replica here is open and has an empty log.
    fn begin(&self, partition: Arc<Partition>, voters: Vec<ReplicaId>) -> Opening {
        let timers = self.timers_of(&partition);
        Opening::of(partition, async move |partition| {
            begin(&partition, voters, &timers).await?;
            settled(&partition).await
        })
    }

    fn setup<'a>(&self, state: &'a GroupState, lane: Arc<Lane>) -> PartitionSetup<'a> {
        let topic = state.topic.as_str();
        PartitionSetup {
            state,
            internal: topic == METADATA_TOPIC || self.options.internal_topics.contains(&topic),
            lane,
            space: Arc::clone(&self.space),
            now: Arc::clone(&self.options.now),
            files: Arc::clone(self.flusher.files()),
            max_batch_bytes: self.flusher.max_batch_bytes(),
            revive: self.revive.clone(),
            changes: Arc::clone(&self.changes),
        }
    }

    /// Starts the core of a group.
    fn start_core(
        &self,
        partition: Arc<Partition>,
    ) -> impl Future<Output = Result<(), ReplicationError>> + Send + 'static {
        let setup = self.core_setup(&partition);
        async move { setup.open(&partition).await }
    }

    fn core_setup(&self, partition: &Arc<Partition>) -> CoreSetup {
        let (transport, topic) = (Arc::clone(&self.transport), partition.topic_id());
        let (throttle, own) = (Arc::clone(&self.throttle), Arc::downgrade(partition));
        let peers = Peers { transport, throttle, own, topic, partition: partition.index() };
        CoreSetup { timers: self.timers_of(partition), peers }
    }

    /// Lets the followers rest that had nothing to do since the last call. Returns how many.
    pub(crate) async fn rest_idle(&self) -> usize {
        let mut idle = self.partitions();
        idle.retain(|partition| partition.was_idle());
        // a few at a time, so that clients are served in between
        for some in idle.chunks(32) {
            join_all(some.iter().map(|partition| partition.rest(self.core_setup(partition)))).await;
        }
        idle.len()
    }

    /// Whether `elections` decides when this replica stands, and not openraft's timers.
    fn is_watched(&self, replica: ReplicaId) -> bool {
        self.options.cluster.is_some() && !METADATA_REPLICAS.contains(&replica.0)
    }

    fn timers_of(&self, partition: &Partition) -> Timers {
        match METADATA_REPLICAS.contains(&partition.replica().0) {
            true => self.metadata_timers.clone(),
            false => self.timers.clone(),
        }
    }

    /// Restarts a group that a failed write or a crash stopped, at its durable end.
    pub(crate) async fn revive(&self, partition: Arc<Partition>, image: &MetadataImage) {
        if partition.restart_begins() {
            partition.restart_ended(self.reopen(Arc::clone(&partition), image).await);
        }
    }

    async fn reopen(&self, partition: Arc<Partition>, image: &MetadataImage) -> Result<(), ReplicationError> {
        // the flusher drops what the core still queues
        partition.end_core().await;
        let (sender, drained) = oneshot::channel();
        partition.lane().push(Work::barrier(sender));
        drained.await.map_err(|_| ReplicationError::Stopping)?;
        let Some(mut state) = self.flusher.durable_state(partition.replica()) else { return Ok(()) };
        let (committed, log_start) = partition.checkpoint_marks();
        state.clamp(committed, log_start);
        let defaults = self.log_defaults(image);
        let config = match image.topics_by_id.get(&partition.topic_id()) {
            Some(topic) => log_config(topic, &defaults),
            None => defaults,
        };
        let dir = self.options.data_dir.join(state.directory());
        let (pool, now_ms, reopened) = (Arc::clone(&self.pool), (self.options.now)(), Arc::clone(&partition));
        // on a thread that may block, because it reads and checks a whole segment
        let reopening = tokio::task::spawn_blocking(move || {
            let log = Log::open(&pool, &dir, &state, None, config, now_ms)?;
            reopened.reopen(&state, log)
        });
        reopening.await.unwrap_or_else(|panic| Err(ReplicationError::Storage(panic.to_string())))?;
        let started = self.start_core(Arc::clone(&partition));
        Opening::of(Arc::clone(&partition), async move |partition| {
            started.await?;
            settled(&partition).await
        })
        .serves()
        .await
    }

    /// Ends a replica: it answers "deleted" from now on. Its files are removed in the background, or kept under another
    /// name, even if the caller drops the returned future.
    pub(crate) fn give_up(&self, partition: Arc<Partition>, fate: Fate) -> End {
        self.leaving.give_up(partition, fate)
    }

    /// Deletes the files of replaced replicas that `image` shows to be no longer needed, and those of the `dispensable` partitions.
    pub(crate) async fn delete_replaced(&self, image: Arc<MetadataImage>, dispensable: HashSet<(Uuid, i32)>) {
        self.leaving.delete_replaced(image, dispensable).await;
    }

    /// Whether files that were set aside wait for an operator.
    pub(crate) async fn has_unclaimed(&self) -> bool {
        self.leaving.has_unclaimed().await
    }

    /// Waits until the directories of a deleted topic were renamed.
    pub(crate) fn left(
        &self,
        topic: &TopicInfo,
    ) -> impl Future<Output = Result<(), ReplicationError>> + Send + use<> {
        let placed = topic.placed_on(self.options.broker.id);
        let ends = self.leaving.of(placed.map(|(partition, _)| format!("{}-{partition}", topic.name)));
        async move { join_all(ends).await.into_iter().collect() }
    }

    /// Ends all groups, and waits until the files of deleted ones are removed.
    pub(crate) async fn stop(&self, metadata: &Arc<Partition>) {
        self.leaving.finish().await;
        let mut partitions = self.partitions();
        partitions.push(Arc::clone(metadata));
        for partition in &partitions {
            partition.stop();
        }
        end_cores(&partitions).await;
        for lane in &self.lanes {
            lane.drain().await;
        }
    }

    fn insert(&self, partition: Arc<Partition>) {
        write(&self.partitions).insert((partition.topic_id(), partition.index()), partition);
        // one without peers may have begun to lead before it stood in this list, and other nodes may have asked in between
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    fn lane(&self) -> Arc<Lane> {
        let next = self.next_lane.fetch_add(1, Ordering::Relaxed);
        Arc::clone(&self.lanes[next % self.lanes.len()])
    }
}

/// The settings of a topic. They were checked when they were set; if they cannot be read all the same, the defaults are
/// better than an offline partition.
pub(crate) fn log_config(topic: &TopicInfo, defaults: &LogConfig) -> LogConfig {
    LogConfig::from_settings(&topic.configs, defaults).unwrap_or_else(|error| {
        tracing::warn!(topic = %topic.name, %error, "the defaults hold for this topic");
        defaults.clone()
    })
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(|poisoned| poisoned.into_inner())
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(|poisoned| poisoned.into_inner())
}
