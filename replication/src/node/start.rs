//! Starts a node: recovers its data directory, finds its place in the cluster, and opens its replicas.

use std::sync::{Arc, Mutex, Weak};

use log_store::{
    LogStoreError, ReplicaId,
    data_directory::{DataDirectory, META, Opener, REJOINING, SUPERSEDED, identity, kafka_uuid},
    recovery::{self, Progress, RecoveredGroup, RecoveryOptions},
    segment::{PoolLimits, SegmentPool},
    wal::RING_FILES,
};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::{Node, NodeOptions};
use crate::{
    ClusterOptions, ReplicationError,
    cleaner::compact_logs,
    cluster::{Cluster, Founding, NO_REPLICA, progress::watch_progress, repair::read_through},
    metadata::{
        BrokerInfo, METADATA_REPLICA, METADATA_REPLICAS, MetadataImage, MetadataRecord, PeerInfo,
        controller::Controller, features,
    },
    partition::replicas::{Fate, Replicas, end_cores},
    peers::{
        Wire, cannot_return,
        frame::Hello,
        known_loss,
        lost_writes::{Promises, Run},
    },
    raft::transport::{NoPeers, Transport},
    recover,
    storage::{
        flusher::{Faults, Flusher, FlusherSetup},
        space::Space,
    },
    supervise,
};

/// A node whose storage runs, and whose replicas are not open yet.
pub(crate) struct Unopened {
    options: NodeOptions,
    pub(crate) directory: DataDirectory,
    pub(crate) flusher: Arc<Flusher>,
    space: Arc<Space>,
    pub(crate) replicas: Arc<Replicas>,
    cluster: Option<Cluster>,
    pub(crate) groups: Vec<RecoveredGroup>,
    lost: Vec<ReplicaId>,
    /// The replica of the metadata that another survivor's replaces. It is not among `groups`.
    superseded: Option<RecoveredGroup>,
    /// The metadata in the log, committed or not.
    pub(crate) known: Arc<MetadataImage>,
    /// This node's replica of the metadata.
    own: ReplicaId,
    /// Whether that replica joins a Raft group that exists.
    joins: bool,
    left_in_rounds: bool,
    revived: mpsc::UnboundedReceiver<ReplicaId>,
}

fn is_metadata(group: &&RecoveredGroup) -> bool {
    METADATA_REPLICAS.contains(&group.state.replica.0)
}

impl Unopened {
    /// For `recover`: connects to nobody.
    pub(crate) fn offline(options: NodeOptions) -> Result<Self, ReplicationError> {
        Self::new(NodeOptions { cluster: None, ..options }, Faults::new(Arc::new(abort)), Arc::new(NoPeers))
    }

    fn new(
        options: NodeOptions,
        faults: Faults,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, ReplicationError> {
        let Opened { directory, pool, mut recovered } = Opened::recover(&options)?;
        let is_superseded = options.cluster.is_some() && recover::is_superseded(&options);
        let superseded = recovered.groups.extract_if(.., |it| is_superseded && is_metadata(&&*it)).last();
        // `recover --new-cluster` changes the directory's cluster ID before the metadata's
        let is_recovering = recover::is_interrupted(&options) || recover::is_superseded(&options);
        let known = Arc::new(known_metadata(&directory, &recovered.groups, is_recovering)?);
        let is_unused = recovered.groups.is_empty() && directory.meta().cluster_id.is_empty();
        let own = match (recovered.groups.iter().find(is_metadata), &options.cluster) {
            (Some(held), _) => held.state.replica,
            (None, Some(cluster)) if is_unused => cluster.replica(),
            (None, Some(_)) => NO_REPLICA,
            (None, None) => METADATA_REPLICA,
        };
        let cluster = options.cluster.as_ref().map(|cluster| {
            let hello = Hello {
                cluster: directory.meta().cluster_id.clone(),
                node: options.broker.id,
                directory: directory.meta().directory_id,
                replica: own,
                address: cluster.address.clone(),
                founders: cluster.founders(),
                run: Some(Run { id: (options.entropy)(), after: recovered.last_round }),
                features: features::known(),
                is_suspect: Some(false),
                ..Hello::default()
            };
            let promises = Promises::read(&*options.disk, &options.data_dir);
            let (net, runtime) = (Arc::clone(&cluster.net), options.runtimes[0].clone());
            Cluster::new(Wire::new(hello, options.cluster_id.clone(), promises, net, runtime))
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
        let (groups, lost) = (recovered.groups, recovered.lost);
        Ok(Self {
            options,
            directory,
            flusher,
            space,
            replicas,
            cluster,
            groups,
            lost,
            superseded,
            known,
            own,
            joins: false,
            left_in_rounds,
            revived,
        })
    }

    /// Greets the other nodes, and gets a replica of the metadata if this node needs one.
    async fn greet(&mut self) -> Result<(), ReplicationError> {
        let is_new = self.groups.iter().find(is_metadata).is_none_or(|it| it.state.end.last.is_none());
        let has_partitions = self.groups.iter().any(|group| !is_metadata(&group));
        let (Some(cluster), Some(ClusterOptions { seeds, founds_with_all, .. })) =
            (&self.cluster, &self.options.cluster)
        else {
            return if is_new && has_partitions { Err(needs_peers(&self.options)) } else { Ok(()) };
        };
        cluster.wire.book.learn(&self.known);
        cluster.wire.book.shun_former_addresses(seeds);
        cluster.wire.expect_founders();
        cluster.wire.listen(&self.replicas);
        let founding = if has_partitions || !self.directory.meta().cluster_id.is_empty() {
            Founding::Never
        } else if *founds_with_all || self.options.cluster_id.is_some() {
            Founding::All
        } else {
            Founding::Majority
        };
        let greeted = if is_new { cluster.meet(founding).await } else { cluster.greet_seeds().await };
        let known_loss = known_loss::read(&self.options, self.own)?.filter(|_| !is_new);
        let greeted = greeted.and(known_loss.map(ReplicationError::Suspect).map_or(Ok(()), Err));
        let greeted = cluster.wire.book.why_disowned().map_or(greeted, Err);
        if let Err(ReplicationError::Suspect(loss)) = greeted {
            tracing::warn!("{loss}. It rejoins, and gets its records from the others");
            known_loss::write(&self.options, self.own, &loss);
            self.own = cluster.rejoin(&self.replicas, &mut self.groups).await?;
            recover::remove(&self.options, REJOINING)?;
            self.joins = true;
        } else if greeted.map(|()| is_new)? && cluster.wire.book.has_met_cluster() {
            let Hello { address, directory, .. } = cluster.wire.book.own();
            let peer = Some(PeerInfo { address, replica: NO_REPLICA, directory });
            let own = cluster.enlist(BrokerInfo { peer, ..self.options.broker.clone() }).await?;
            cluster.wire.book.tell(|hello| hello.replica = own);
            (self.own, self.joins) = (own, true);
        }
        self.drop_superseded().await
    }

    /// Sets the old metadata aside, now that the first survivor has given this node a new replica.
    async fn drop_superseded(&mut self) -> Result<(), ReplicationError> {
        match self.superseded.take() {
            // the old cluster has responded, and counts on this replica's votes
            Some(held) if held.state.replica == self.own => {
                self.groups.push(held);
                self.joins = false;
            }
            Some(held) => self.replicas.give_up(self.replicas.unopened(&held), Fate::Replaced).await?,
            None if !recover::is_superseded(&self.options) => return Ok(()),
            None => {}
        }
        Ok(recover::remove(&self.options, SUPERSEDED)?)
    }

    /// Ends a start that was rejected. A directory that it created is removed again.
    pub(crate) async fn close(self) {
        if let Some(cluster) = &self.cluster {
            cluster.wire.stop();
        }
        let flusher = self.flusher;
        // a panic was logged where it happened
        let _ = tokio::task::spawn_blocking(move || flusher.stop()).await;
        if let Err(error) = self.directory.undo_first_start() {
            tracing::warn!(%error, "failed to remove the files of a rejected first start");
        }
    }

    /// Opens all replicas. Returns the node, and the requests to restart a replica.
    pub(crate) async fn open(
        self,
    ) -> Result<(Arc<Node>, mpsc::UnboundedReceiver<ReplicaId>), ReplicationError> {
        let Self {
            options,
            directory,
            flusher,
            space,
            replicas,
            cluster,
            groups,
            lost,
            own,
            joins,
            revived,
            ..
        } = self;
        let founders = match &options.cluster {
            Some(cluster) => (1..).map(ReplicaId).take(cluster.founders().len()).collect(),
            None => vec![own],
        };
        let (metadata, openings) =
            replicas.open_recovered(groups, lost, own, (!joins).then_some(&founders[..]))?;
        for opening in openings {
            let partition = Arc::clone(&opening.partition);
            if let Err(error) = opening.serves().await {
                // only this partition is offline; a failure of the metadata group ends the start
                partition.fail(&error.to_string());
                end_cores(&[partition]).await;
            }
        }
        let controller = Controller::new(Arc::clone(&metadata), options.settings.clone()).map_err(|error| {
            ReplicationError::Storage(format!(
                "the cluster's metadata cannot be read, and without it nothing can be served ({error}). Nothing was removed: \
                 if a majority of the cluster's nodes is healthy, keep the data directory elsewhere and start this node with a new one. \
                 Otherwise restore the data directory from a backup. {}",
                recovery::doctor(&options.data_dir)
            ))
        })?;
        let node = Node {
            options,
            directory,
            flusher,
            space,
            metadata,
            controller,
            replicas,
            cluster,
            changing: Default::default(),
            deciding: Default::default(),
            asked_to_renew: Mutex::default(),
            repairs: Default::default(),
            unclean_elections: Default::default(),
            events: Default::default(),
            compactions: Default::default(),
            trimming: Default::default(),
        };
        Ok((Arc::new(node), revived))
    }
}

fn needs_peers(options: &NodeOptions) -> ReplicationError {
    ReplicationError::Refused(format!(
        "{} belongs to node {} of a cluster with several nodes: start it with --peer-listen, so that the others reach it. If they are lost \
         for good, see 'alluvium recover --help'",
        options.data_dir.display(),
        options.broker.id
    ))
}

/// Rejects a directory of another cluster than `cluster.id`, or one whose recovery was interrupted, before anything is written.
fn check_identity(options: &NodeOptions) -> Result<(), ReplicationError> {
    let dir = options.data_dir.display();
    if recover::is_interrupted(options) {
        return Err(ReplicationError::Refused(format!(
            "'alluvium recover' was interrupted on {dir}: run it again"
        )));
    }
    let held = identity(&*options.disk, &options.data_dir)?.map(|meta| meta.cluster_id).unwrap_or_default();
    match options.cluster_id.as_ref().filter(|pinned| !held.is_empty() && **pinned != held) {
        Some(pinned) => Err(ReplicationError::Refused(format!(
            "cluster.id is {pinned}, but {dir} belongs to cluster {held}: correct the setting, or choose that cluster's directory"
        ))),
        None => Ok(()),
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
        check_identity(&options)?;
        let mut unopened = Unopened::new(options, faults, transport)?;
        if let Err(error) = unopened.greet().await {
            unopened.close().await;
            return Err(error);
        }
        let (own, left_in_rounds) = (unopened.own, unopened.left_in_rounds);
        let (node, revived) = unopened.open().await?;
        if let Err(error) = node.enter(own).await {
            node.remember_loss(&error);
            node.shutdown().await;
            return Err(error);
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

    /// Registers the node. `own` is its replica of the metadata.
    async fn enter(self: &Arc<Self>, own: ReplicaId) -> Result<(), ReplicationError> {
        let (image, directory) = (self.metadata(), self.directory.meta().directory_id);
        if image.gone.contains_key(&directory) {
            return Err(ReplicationError::Refused(cannot_return(self.options.broker.id)));
        }
        let (Some(cluster), Some(ClusterOptions { address, .. })) = (&self.cluster, &self.options.cluster)
        else {
            let has_peers = image.brokers.len() > 1 || !self.metadata.is_alone() && self.metadata.is_online();
            return if has_peers { Err(needs_peers(&self.options)) } else { self.settle().await };
        };
        cluster.wire.answer_for(self);
        let peer = Some(PeerInfo { address: address.clone(), replica: own, directory });
        let joined = tokio::select! {
            biased;
            why = cluster.wire.book.disowned() => Err(why),
            () = cluster.wire.book.taken_out() => Err(ReplicationError::Refused(cannot_return(self.options.broker.id))),
            joined = self.join(cluster, BrokerInfo { peer, ..self.options.broker.clone() }) => joined,
        };
        cluster.wire.book.why_disowned().map_or(joined, Err)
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
                None => options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(Uuid::from_u128(entropy()))),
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
    is_recovering: bool,
) -> Result<MetadataImage, ReplicationError> {
    let metadata = groups.iter().find(|group| METADATA_REPLICAS.contains(&group.state.replica.0));
    let Some(Ok(log)) = metadata.map(|group| &group.log) else { return Ok(MetadataImage::default()) };
    // an unreadable log is reported when the group is opened
    let Ok(image) = MetadataImage::of(log) else { return Ok(MetadataImage::default()) };
    let (held, named) = (&image.cluster_id, &directory.meta().cluster_id);
    if is_recovering || held.is_empty() || named.is_empty() || held == named {
        return Ok(image);
    }
    let dir = directory.path().display();
    Err(LogStoreError::Refused(format!(
        "{dir} belongs to cluster {named} by its {META}, but what it holds is of cluster {held}: files of two data \
         directories were mixed. Nothing was removed: put the {META} of cluster {held} back, or choose the data \
         directory of cluster {named}"
    ))
    .into())
}

/// Aborts the process: nothing may be acknowledged any more, and it is unknown what is on the disk (durability rule 6).
fn abort(error: &LogStoreError) {
    tracing::error!(%error, "a sync, a write or a thread failed that everything depends on: aborting; the next start \
                             recovers what was acknowledged");
    std::process::abort();
}
