//! The replicated part of a node: starts and stops it, runs its regular tasks, and gives access to its partitions and
//! metadata.
//!
//! ```text
//!  start     lock the directory -> recover -> flusher -> open all groups at once: vote, committed vote, blank entry,
//!            in three shared rounds -> image from the metadata log -> reconcile the replicas with it
//!  run       `controller` changes the metadata, `replicas` follows
//!  stop      end the groups -> flusher finishes its rounds -> checkpoint
//! ```

use std::{
    collections::HashMap,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use log_store::{
    LogStoreError, ReplicaId,
    config::LogConfig,
    data_directory::{DataDirectory, META, Opener},
    disk::Disk,
    recovery::{self, Progress, RecoveredGroup, RecoveryOptions},
    segment::{PoolLimits, SegmentPool},
    wal::RING_FILES,
};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    ClusterOptions, FlusherStats, Offsets, Partition, ReplicationError,
    cleaner::{Compactions, compact_logs},
    cluster::{Cluster, NO_REPLICA},
    controller::Controller,
    events::Events,
    features,
    flusher::{Faults, Flusher, FlusherSetup},
    members::Changing,
    mending::read_through,
    metadata::{
        BrokerInfo, METADATA_REPLICA, METADATA_REPLICAS, MetadataImage, MetadataRecord, PeerInfo, TopicInfo,
    },
    peers::{
        Wire,
        frame::Hello,
        promises::{Promises, Run},
    },
    progress::watch_progress,
    replicas::{Replicas, end_cores},
    retention::Trimming,
    space::{DiskSpace, Space},
    supervise,
    transport::{NoPeers, Transport},
};

/// Everything that a node gets from outside. It reads no clock and creates no random numbers itself.
#[derive(Clone)]
pub struct NodeOptions {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The write-ahead log's directory, where it is not `<data_dir>/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Bytes of each file of the write-ahead log.
    pub wal_file_bytes: u64,
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// Runtimes, each with one thread. Partitions are distributed over them in turn.
    pub runtimes: Vec<tokio::runtime::Handle>,
    /// Wall clock, milliseconds since the epoch.
    pub now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Monotonic time since an arbitrary moment.
    pub monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Returns a fresh random number at each call.
    pub entropy: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Called with the progress of recovery.
    pub progress: Arc<dyn Fn(Progress) + Send + Sync>,
    /// Called with the duration of each sync of the write-ahead log, and of each sync of a segment that a round waits for.
    pub synced: Arc<dyn Fn(Duration) + Send + Sync>,
    /// This broker's entry for the metadata.
    pub broker: BrokerInfo,
    /// Settings for topics that set nothing themselves.
    pub log_defaults: LogConfig,
    /// Topics that only the broker itself writes. They may use the reserved disk space.
    pub internal_topics: &'static [&'static str],
    /// Largest number of closed segments that are kept open for reading.
    pub open_segments: usize,
    /// How it reaches the other nodes; `None` if it is alone.
    pub cluster: Option<ClusterOptions>,
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions")
            .field("data_dir", &self.data_dir)
            .field("broker", &self.broker)
            .finish_non_exhaustive()
    }
}

/// The replicated side of a node.
pub struct Node {
    pub(crate) options: NodeOptions,
    pub(crate) directory: DataDirectory,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) space: Arc<Space>,
    pub(crate) metadata: Arc<Partition>,
    pub(crate) controller: Controller,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) changing: Changing,
    /// Shared by requests that change the metadata; a leader of the metadata takes it alone while it hands over.
    pub(crate) deciding: tokio::sync::RwLock<()>,
    /// Damaged replicas that were asked about, each with the epoch of its partition's leader.
    pub(crate) asked_to_renew: Mutex<HashMap<ReplicaId, i32>>,
    /// How many damaged replicas this node has had replaced.
    pub(crate) repairs: std::sync::atomic::AtomicU64,
    pub(crate) events: Events,
    pub(crate) compactions: Compactions,
    pub(crate) trimming: Trimming,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Node {
    /// Locks and checks the data directory (creating it if it is missing), recovers, and opens every group. Returns once
    /// every partition serves.
    ///
    /// # Errors
    /// The data directory is refused, or recovery failed. After [`ReplicationError::Suspect`] the node has to be started again.
    pub async fn start(options: NodeOptions) -> Result<Arc<Self>, ReplicationError> {
        Self::start_with(options, Faults::new(Arc::new(abort)), Arc::new(NoPeers)).await
    }

    /// [`Node::start`], but `faults` says what to do on the first final error instead of aborting, and `transport` reaches
    /// the other nodes, unless the options name a cluster.
    pub(crate) async fn start_with(
        options: NodeOptions,
        faults: Faults,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Self>, ReplicationError> {
        let Opened { directory, pool, mut recovered } = Opened::recover(&options)?;
        let known = known_metadata(&directory, &recovered.groups)?;
        let is_metadata = |group: &&RecoveredGroup| METADATA_REPLICAS.contains(&group.state.replica.0);
        let held = recovered.groups.iter().find(is_metadata);
        let is_new = held.is_none_or(|group| group.state.end.last.is_none());
        let founders = options.cluster.as_ref().map(ClusterOptions::founders).unwrap_or_default();
        let own = held.map(|group| group.state.replica);
        let mut joins = false;
        let mut own =
            own.or(options.cluster.as_ref().map(ClusterOptions::replica)).unwrap_or(METADATA_REPLICA);
        let cluster = options.cluster.as_ref().map(|cluster| {
            let hello = Hello {
                cluster: directory.meta().cluster_id.clone(),
                node: options.broker.id,
                directory: directory.meta().directory_id,
                replica: own,
                address: cluster.address.clone(),
                founders,
                run: Some(Run { id: (options.entropy)(), after: recovered.last_round }),
                features: features::known(),
                is_suspect: Some(false),
                ..Hello::default()
            };
            let promises = Promises::read(&*options.disk, &options.data_dir);
            Cluster::new(Wire::new(hello, promises, Arc::clone(&cluster.net), options.runtimes[0].clone()))
        });
        let transport = cluster.as_ref().map_or(transport, |cluster| Arc::clone(&cluster.wire) as _);
        let space = Arc::new(Space::new(
            Arc::clone(&options.disk),
            options.data_dir.clone(),
            options.wal_file_bytes * RING_FILES as u64,
            Arc::clone(&options.now),
        ));
        let left_in_rounds = !recovered.touched.is_empty();
        let flusher = Flusher::start(FlusherSetup {
            wal: recovered.wal,
            states: recovered.states,
            damaged: recovered.damaged,
            dirty: recovered.dirty,
            touched: recovered.touched,
            disk: Arc::clone(&options.disk),
            data_dir: options.data_dir.clone(),
            space: Arc::clone(&space),
            monotonic: Arc::clone(&options.monotonic),
            synced: Arc::clone(&options.synced),
            faults,
        })
        .map_err(|error| ReplicationError::Storage(format!("threads of the flusher: {error}")))?;
        let (revive, revived) = mpsc::unbounded_channel();
        let replicas = Replicas::new(
            options.clone(),
            pool,
            Arc::clone(&flusher),
            Arc::clone(&space),
            transport,
            revive,
            cluster.as_ref().map(|it| it.wire.book.promises.saved_commits()).unwrap_or_default(),
        )?;
        if let Some(cluster) = &cluster {
            cluster.wire.book.learn(&Arc::new(known));
            cluster.wire.expect_founders();
            cluster.wire.listen(&replicas);
            let greeted = match is_new {
                true => cluster.meet().await,
                false => cluster.greet_seeds().await,
            };
            let greeted = cluster.wire.book.why_disowned().map_or(greeted, Err);
            if let Err(ReplicationError::Suspect(loss)) = greeted {
                tracing::warn!("{loss}. It rejoins, and gets its records from the others");
                own = cluster.rejoin(&replicas, &mut recovered.groups).await?;
                joins = true;
            } else if greeted.map(|()| is_new)? && cluster.wire.book.has_met_cluster() {
                let Hello { address, directory, .. } = cluster.wire.book.own();
                let peer = Some(PeerInfo { address, replica: NO_REPLICA, directory });
                own = cluster.enlist(BrokerInfo { peer, ..options.broker.clone() }).await?;
                cluster.wire.book.tell(|hello| hello.replica = own);
                joins = true;
            }
        }
        let founders = match &options.cluster {
            Some(cluster) => (1..).map(ReplicaId).take(cluster.founders().len()).collect(),
            None => vec![own],
        };
        let founders = (!joins).then_some(&founders[..]);
        let (metadata, openings) =
            replicas.open_recovered(recovered.groups, recovered.lost, own, founders)?;
        for opening in openings {
            let partition = Arc::clone(&opening.partition);
            if let Err(error) = opening.serves().await {
                // only this partition is offline; a failure of the metadata group ends the start
                partition.fail(&error.to_string());
                end_cores(&[partition]).await;
            }
        }
        let controller = Controller::new(Arc::clone(&metadata)).map_err(|error| {
            ReplicationError::Storage(format!(
                "the cluster's metadata cannot be read, and without it nothing can be served ({error}). Nothing was removed: \
                 restore the data directory from a backup. {}",
                recovery::doctor(&options.data_dir)
            ))
        })?;
        if controller.image().gone.contains_key(&directory.meta().directory_id) {
            return Err(ReplicationError::Refused(format!(
                "node {} was taken out of its cluster, and {} cannot come back: start it on an empty directory",
                options.broker.id,
                options.data_dir.display()
            )));
        }
        if cluster.is_none() && !metadata.is_alone() && metadata.is_online() {
            return Err(ReplicationError::Refused(format!(
                "{} belongs to node {} of a cluster with several nodes: start it with --peer-listen, so that the others reach \
                 it",
                options.data_dir.display(),
                options.broker.id
            )));
        }
        let node = Arc::new(Self {
            options,
            directory,
            flusher,
            space,
            metadata,
            controller,
            replicas,
            cluster,
            changing: Changing::default(),
            deciding: Default::default(),
            asked_to_renew: Mutex::default(),
            repairs: Default::default(),
            events: Events::default(),
            compactions: Compactions::default(),
            trimming: Trimming::default(),
        });
        match (&node.cluster, &node.options.cluster) {
            (Some(cluster), Some(ClusterOptions { address, .. })) => {
                cluster.wire.answer_for(&node);
                let directory = node.directory.meta().directory_id;
                let peer = Some(PeerInfo { address: address.clone(), replica: own, directory });
                let joined = tokio::select! {
                    biased;
                    why = cluster.wire.book.disowned() => Err(why),
                    joined = node.join(cluster, BrokerInfo { peer, ..node.options.broker.clone() }) => joined,
                };
                if let Some(why) = cluster.wire.book.why_disowned() {
                    node.shutdown().await;
                    return Err(why);
                }
                joined?;
            }
            _ => node.settle().await?,
        }
        if left_in_rounds {
            node.flusher.cover_recovered();
        }
        let (weak, requests) = (Arc::downgrade(&node), Arc::new(tokio::sync::Mutex::new(revived)));
        let restarts = move || revive_groups(Weak::clone(&weak), Arc::clone(&requests));
        node.replicas.lanes()[0].runtime().spawn(supervise("partition restarts", restarts));
        node.spawn_loop("progress checks", watch_progress);
        node.spawn_loop("segment checks", read_through);
        node.spawn_loop("log cleaner", compact_logs);
        Ok(node)
    }

    /// Writes this broker into the metadata if its entry is missing or different, and reconciles the recovered replicas
    /// with the metadata.
    async fn settle(&self) -> Result<(), ReplicationError> {
        let turn = self.controller.turn().await;
        let image = self.metadata();
        let mut records = Vec::new();
        if image.cluster_id.is_empty() {
            records.push(MetadataRecord::Cluster { id: self.directory.meta().cluster_id.clone() });
        }
        if image.brokers.get(&self.options.broker.id) != Some(&self.options.broker) {
            records.push(MetadataRecord::Broker(self.options.broker.clone()));
        }
        if !records.is_empty() {
            self.controller.commit(&turn, &records).await?;
        }
        // a topic may be in the metadata although the node stopped before its groups were created
        if let Err(error) = self.replicas.reconcile(&self.metadata()).await.serve().await {
            tracing::error!(%error, "a topic that was half created is made at the next start, unless it is deleted");
        }
        Ok(())
    }

    /// The current metadata.
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.controller.image()
    }

    /// The offsets of the metadata group's log.
    ///
    /// # Errors
    /// This node does not lead the group.
    pub fn metadata_offsets(&self) -> Result<Offsets, ReplicationError> {
        self.metadata.offsets()
    }

    /// [`Node::confirmed_metadata`] without waiting, which is possible only on the metadata's sole voter. Any other controller may have been
    /// deposed without knowing it.
    pub fn complete_metadata(&self) -> Option<Arc<MetadataImage>> {
        let image = self.metadata();
        let committed = self.metadata.offsets().ok()?.high_watermark;
        (self.metadata.is_alone() && image.next_offset >= committed).then_some(image)
    }

    /// The partition, if this node has a replica of it.
    pub fn partition(&self, topic_id: Uuid, partition: i32) -> Option<Arc<Partition>> {
        self.replicas.partition(topic_id, partition)
    }

    /// All partitions with a replica on this node, except the metadata group.
    pub fn partitions(&self) -> Vec<(Arc<TopicInfo>, i32, Arc<Partition>)> {
        let image = self.metadata();
        let partitions = self.replicas.partitions().into_iter();
        partitions
            .filter_map(|partition| {
                Some((
                    Arc::clone(image.topics_by_id.get(&partition.topic_id())?),
                    partition.index(),
                    partition,
                ))
            })
            .collect()
    }

    /// Number of partitions with a replica on this node.
    pub fn partition_count(&self) -> usize {
        self.replicas.count()
    }

    /// The free space of the data disk.
    ///
    /// # Errors
    /// Those of the system.
    pub fn disk_space(&self) -> std::io::Result<DiskSpace> {
        self.space.state()
    }

    /// Why this node's replica of the metadata is offline, if it is. The node then learns of no change in the cluster.
    pub fn metadata_failure(&self) -> Option<ReplicationError> {
        self.metadata.applied_offsets().err()
    }

    /// Restarts a group that has stopped. Takes the turn to change the metadata, so that its topic is not deleted meanwhile.
    async fn revive(&self, replica: ReplicaId) {
        let _turn = self.controller.turn().await;
        let partition = match replica == self.metadata.replica() {
            true => Some(Arc::clone(&self.metadata)),
            false => self.replicas.by_replica(replica),
        };
        if let Some(partition) = partition {
            self.replicas.revive(partition, &self.metadata()).await;
        }
    }

    /// Runs one of the node's loops, and restarts it after a panic.
    pub(crate) fn spawn_loop<F>(self: &Arc<Self>, name: &'static str, run: fn(Weak<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let node = Arc::downgrade(self);
        self.replicas.lanes()[0].runtime().spawn(supervise(name, move || run(Weak::clone(&node))));
    }

    /// Waits until this node is taken out of the cluster: it can only stop then.
    pub async fn taken_out(&self) {
        match &self.cluster {
            Some(cluster) => cluster.wire.book.taken_out().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until another node says that this one lost what it had promised. It must stop then, and after
    /// [`ReplicationError::Suspect`] start again.
    pub async fn disowned(&self) -> ReplicationError {
        match &self.cluster {
            Some(cluster) => cluster.wire.book.disowned().await,
            None => std::future::pending().await,
        }
    }

    /// Counters of the flusher.
    pub fn flusher_stats(&self) -> FlusherStats {
        self.flusher.stats()
    }

    /// Has other nodes lead what this one leads, as far as they have replicas in sync. Clients are still served.
    pub async fn prepare_shutdown(&self) {
        self.leave_leadership().await;
    }

    /// Finishes all queued work, writes a checkpoint, and closes everything.
    pub async fn shutdown(&self) {
        let _turn = self.controller.turn().await;
        self.replicas.stop(&self.metadata).await;
        if let Some(cluster) = &self.cluster {
            cluster.wire.stop();
        }
        let flusher = Arc::clone(&self.flusher);
        // on a thread that may block, because it waits for syncs
        let _ = tokio::task::spawn_blocking(move || flusher.stop()).await;
    }
}

/// Restarts the groups that ask for it, as long as the node exists.
async fn revive_groups(
    node: Weak<Node>,
    requests: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<ReplicaId>>>,
) {
    let mut requests = requests.lock().await;
    while let Some(replica) = requests.recv().await {
        let Some(node) = node.upgrade() else { return };
        node.revive(replica).await;
    }
}

/// The data directory, and the result of recovery.
pub(crate) struct Opened {
    pub(crate) directory: DataDirectory,
    pub(crate) pool: Arc<SegmentPool>,
    pub(crate) recovered: recovery::Recovered,
}

impl Opened {
    pub(crate) fn recover(options: &NodeOptions) -> Result<Self, ReplicationError> {
        let entropy = || u128::from((options.entropy)()) << 64 | u128::from((options.entropy)());
        let opener = Opener {
            node_id: options.broker.id,
            // a node with others learns it from them
            new_cluster_id: match &options.cluster {
                Some(_) => String::new(),
                None => log_store::data_directory::kafka_uuid(Uuid::from_u128(entropy())),
            },
            new_directory_id: Uuid::from_u128(entropy()),
            wal_dir: options.wal_dir.clone(),
        };
        let mut directory = DataDirectory::open(Arc::clone(&options.disk), &options.data_dir, &opener)?;
        let limits = PoolLimits { open_segments: options.open_segments, ..PoolLimits::default() };
        let pool = SegmentPool::new(Arc::clone(&options.disk), limits);
        let directory_is_fresh = directory.is_fresh();
        let mut phase = None;
        let mut progress = |progress: Progress| {
            // log each phase once, and only if there is something to do
            let begins =
                phase.replace(std::mem::discriminant(&progress)) != Some(std::mem::discriminant(&progress));
            if begins && !directory_is_fresh {
                tracing::info!("recovery: {}", in_words(&progress));
            }
            (options.progress)(progress);
        };
        let recovered = recovery::recover(
            &pool,
            &mut directory,
            RecoveryOptions {
                wal_file_bytes: options.wal_file_bytes,
                salt: (options.entropy)(),
                now_ms: (options.now)(),
                config: &|_| options.log_defaults.clone(),
                progress: &mut progress,
                vital: Some((METADATA_REPLICAS, "the cluster's metadata (which topics there are)")),
                mutation: recovery::Mutation::None,
            },
        )?;
        Ok(Self { directory, pool, recovered })
    }
}

/// The phase of recovery that begins, in words.
fn in_words(progress: &Progress) -> String {
    match progress {
        Progress::Reading(_) => "reading the write-ahead log".to_owned(),
        Progress::Comparing(_, bytes) => {
            format!("comparing {bytes} bytes of the write-ahead log with what partitions have on the disk")
        }
        Progress::Writing(_, bytes) => {
            format!("writing what partitions lack of {bytes} bytes of the write-ahead log")
        }
        Progress::Opening(_, logs) => format!("opening the logs of {logs} partitions"),
        Progress::Syncing => "making all of it durable".to_owned(),
    }
}

/// The metadata in the log, committed or not. Refuses a data directory with the metadata of another cluster, before any group
/// is opened.
fn known_metadata(
    directory: &DataDirectory,
    groups: &[RecoveredGroup],
) -> Result<MetadataImage, ReplicationError> {
    let metadata = groups.iter().find(|group| METADATA_REPLICAS.contains(&group.state.replica.0));
    let Some(Ok(log)) = metadata.map(|group| &group.log) else { return Ok(MetadataImage::default()) };
    // an unreadable log is reported when the group is opened
    let Ok(image) = MetadataImage::of(log) else { return Ok(MetadataImage::default()) };
    let (held, named) = (&image.cluster_id, &directory.meta().cluster_id);
    if held.is_empty() || named.is_empty() || held == named {
        return Ok(image);
    }
    let dir = directory.path().display();
    Err(LogStoreError::Refused(format!(
        "{dir} belongs to cluster {named} by its {META}, but what it holds is of cluster {held}: files of two data \
         directories were mixed. Nothing was removed: put the {META} of cluster {held} back, or choose the data \
         directory of cluster {named}, or an empty one"
    ))
    .into())
}

/// Aborts the process: nothing may be acknowledged any more, and it is unknown what is on the disk (durability rule 6).
fn abort(error: &LogStoreError) {
    tracing::error!(%error, "a sync, a write or a thread failed that everything depends on: aborting; the next start \
                             recovers what was acknowledged");
    std::process::abort();
}
