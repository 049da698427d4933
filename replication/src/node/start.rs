//! Node startup: recovers the data directory, joins the cluster and opens the replicas.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use log_store::{
    LogStoreError, ReplicaId,
    data_directory::{DataDirectory, META, Opener, REJOINING, SUPERSEDED, identity, kafka_uuid},
    recovery::{self, Progress, RecoveredGroup, RecoveryOptions},
    segment::{PoolLimits, SegmentPool},
    wal::RING_FILES,
};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::{Node, markers};
use crate::{
    ClusterOptions, ReplicationError, Worker,
    cleaner::{Cleaner, compact_logs},
    cluster::{
        bootstrap::{Bootstrap, BootstrapQuorum},
        dispatch::Dispatcher,
        elections::{
            Elections, balance_leaders,
            unclean::{UncleanElections, lost_tails::resolve_lost_tails},
            watch_leaders,
        },
        isr::{IsrTracker, watch_replicas},
        local_replicas::{follow, hibernate_replicas, restart_groups},
        placement::{Placement, place},
        reconfiguration::Reconfiguration,
        registration::Registration,
        repair::{Repair, repair_replicas},
        scrub::scrub_segments,
    },
    context::{NodeContext, events::Events, metadata_store::MetadataStore},
    controller::{Controller, client::ControllerClient},
    membership::{
        Membership, heartbeat::poll_heartbeats, liveness::watch_nodes, progress::watch_progress,
        threads::watch_threads,
    },
    metadata::{
        BrokerInfo, METADATA_REPLICA, METADATA_REPLICAS, MetadataImage, MetadataRecord, NO_REPLICA, PeerInfo,
        cluster_id, features,
    },
    options::NodeOptions,
    partition::{
        replicas::{Confirmation::Confirmed, FileDisposition, Replicas, stop_raft_tasks},
        storage::{
            flusher::{Faults, Flusher, FlusherSetup},
            freeing::{Freeing, PacedDisk},
            space::Space,
        },
    },
    peers::{
        PeerRuntimes, PeerTransport, cannot_return,
        frame::Hello,
        known_loss,
        lost_writes::{LostWriteDetector, Run},
    },
    raft::transport::{NoPeers, Transport},
    retention::{Retention, reclaim_space},
    supervise, tasks,
    tier::{Tier, run_uploads},
};

/// The removed files that wait to be freed may take one descriptor for this many segments that are open for reading.
const OPEN_SEGMENTS_PER_WAITING_FILE: usize = 8;

/// A starting node whose storage is running but whose replicas are not open yet.
pub(crate) struct Unopened {
    options: NodeOptions,
    pub(crate) directory: DataDirectory,
    pub(crate) flusher: Arc<Flusher>,
    space: Arc<Space>,
    pub(crate) replicas: Arc<Replicas>,
    peer_transport: Option<Arc<PeerTransport>>,
    pub(crate) groups: Vec<RecoveredGroup>,
    lost: Vec<ReplicaId>,
    /// This node's metadata replica, if `alluvium recover` kept another surviving node's metadata instead. The replica
    /// is then not included in `groups`.
    superseded: Option<RecoveredGroup>,
    /// The metadata in the log, committed or not.
    pub(crate) known: Arc<MetadataImage>,
    /// This node's metadata replica ID.
    own: ReplicaId,
    /// Whether the metadata replica joins an existing Raft group instead of initializing one.
    joins: bool,
    has_replayed_records: bool,
    revived: mpsc::UnboundedReceiver<ReplicaId>,
}

fn is_metadata(group: &&RecoveredGroup) -> bool {
    METADATA_REPLICAS.contains(&group.state.replica.0)
}

impl Unopened {
    /// Opens the storage without any peer connections, for `alluvium recover`.
    pub(crate) fn offline(options: NodeOptions) -> Result<Self, ReplicationError> {
        Self::new(NodeOptions { cluster: None, ..options }, Faults::new(Arc::new(abort)), Arc::new(NoPeers))
    }

    fn new(
        mut options: NodeOptions,
        faults: Faults,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, ReplicationError> {
        let max_waiting_files = options.open_segments / OPEN_SEGMENTS_PER_WAITING_FILE;
        let freeing = Freeing::new(max_waiting_files, Arc::clone(&faults.fatal));
        options.disk = Arc::new(PacedDisk::new(Arc::clone(&options.disk), Arc::clone(&freeing)));

        let Opened { directory, pool, mut recovered } = Opened::recover(&options)?;
        let is_superseded = options.cluster.is_some() && markers::is_superseded(&options);
        let superseded = recovered.groups.extract_if(.., |it| is_superseded && is_metadata(&&*it)).last();
        // `alluvium recover --new-cluster` first changes the cluster ID of the data directory, and only then the
        // cluster ID in the metadata log. So the two IDs may differ during a recovery.
        let is_recovering = markers::is_interrupted(&options) || markers::is_superseded(&options);
        let known = Arc::new(known_metadata(&directory, &recovered.groups, is_recovering)?);
        let is_unused = recovered.groups.is_empty() && directory.meta().cluster_id.is_empty();
        let own = match (recovered.groups.iter().find(is_metadata), &options.cluster) {
            (Some(held), _) => held.state.replica,
            (None, Some(cluster)) if is_unused => cluster.replica(),
            (None, Some(_)) => NO_REPLICA,
            (None, None) => METADATA_REPLICA,
        };
        let workers = Worker::all_on(&options.runtimes);
        let peer_transport = options.cluster.as_ref().map(|cluster| {
            let hello = Hello {
                cluster: directory.meta().cluster_id.clone(),
                node: options.broker.id,
                directory: directory.meta().directory_id,
                replica: own,
                address: cluster.address.clone(),
                initial_voters: cluster.initial_voters(),
                run: Some(Run { id: (options.entropy)(), after: recovered.last_round }),
                features: features::known(),
                is_suspect: Some(false),
                replica_limit: Some(options.replica_limit),
                ..Hello::default()
            };
            let lost_writes = LostWriteDetector::read(&*options.disk, &options.data_dir);
            let net = Arc::clone(&cluster.net);
            let runtimes = PeerRuntimes::of(&options, workers.clone());
            PeerTransport::new(hello, options.cluster_id.clone(), lost_writes, net, runtimes)
        });
        let transport =
            peer_transport.as_ref().map_or(transport, |peer_transport| Arc::clone(peer_transport) as _);
        let space = Arc::new(Space::new(
            Arc::clone(&options.disk),
            freeing,
            options.data_dir.clone(),
            options.wal_file_bytes * RING_FILES as u64,
            Arc::clone(&options.now),
        ));
        let has_replayed_records = !recovered.touched.is_empty();
        let flusher = Flusher::start(FlusherSetup {
            wal: recovered.wal,
            states: recovered.states,
            corrupt: recovered.corrupt,
            dirty: recovered.dirty,
            touched: recovered.touched,
            disk: Arc::clone(&options.disk),
            data_dir: options.data_dir.clone(),
            space: Arc::clone(&space),
            monotonic: Arc::clone(&options.monotonic),
            synced: Arc::clone(&options.synced),
            tuning: options.tuning,
            threads: options.runtimes.len(),
            faults,
        })
        .map_err(|error| {
            ReplicationError::Storage(format!("failed to start the flusher threads: {error}"))
        })?;
        let (restart_requests, revived) = mpsc::unbounded_channel();
        let replicas = Replicas::new(
            (options.clone(), workers),
            pool,
            Arc::clone(&flusher),
            Arc::clone(&space),
            transport,
            restart_requests,
            peer_transport.as_ref().map(|it| it.registry.lost_writes.saved_commits()).unwrap_or_default(),
        )?;
        let (groups, lost) = (recovered.groups, recovered.lost);
        Ok(Self {
            options,
            directory,
            flusher,
            space,
            replicas,
            peer_transport,
            groups,
            lost,
            superseded,
            known,
            own,
            joins: false,
            has_replayed_records,
            revived,
        })
    }

    /// Handshakes with the other nodes, and obtains a metadata replica ID if needed.
    async fn contact_cluster(&mut self) -> Result<(), ReplicationError> {
        let is_new = self.groups.iter().find(is_metadata).is_none_or(|it| it.state.end.last.is_none());
        let has_partitions = self.groups.iter().any(|group| !is_metadata(&group));
        let (Some(peer_transport), Some(ClusterOptions { seeds, requires_all_seeds, .. })) =
            (&self.peer_transport, &self.options.cluster)
        else {
            return if is_new && has_partitions { Err(needs_peers(&self.options)) } else { Ok(()) };
        };
        peer_transport.registry.learn(&self.known);
        peer_transport.registry.block_former_addresses(seeds);
        peer_transport.register_initial_voters();
        if !is_new && self.directory.meta().cluster_id.is_empty() {
            // The node has stopped in the middle of a bootstrap.
            peer_transport.registry.begin_bootstrap();
        }
        peer_transport.listen(&self.replicas);
        let bootstrap_quorum = if has_partitions || !self.directory.meta().cluster_id.is_empty() {
            BootstrapQuorum::Never
        } else if *requires_all_seeds || self.options.cluster_id.is_some() {
            BootstrapQuorum::All
        } else {
            BootstrapQuorum::Majority
        };
        let bootstrap = Bootstrap { peer_transport };
        let contacted = if is_new {
            bootstrap.wait_for_quorum(bootstrap_quorum).await
        } else {
            bootstrap.contact_seeds().await
        };
        let known_loss = known_loss::read(&self.options, self.own)?.filter(|_| !is_new);
        let contacted = contacted.and(known_loss.map(ReplicationError::Suspect).map_or(Ok(()), Err));
        let contacted = peer_transport.registry.reported_loss().map_or(contacted, Err);
        if let Err(ReplicationError::Suspect(loss)) = contacted {
            tracing::warn!("{loss}. The node will rejoin and replicate its records from the others");
            known_loss::write(&self.options, self.own, &loss);
            self.own = bootstrap.rejoin(&self.replicas, &mut self.groups).await?;
            markers::remove(&self.options, REJOINING)?;
            self.joins = true;
        } else if contacted.map(|()| is_new)? && !peer_transport.registry.begin_bootstrap() {
            let Hello { address, directory, .. } = peer_transport.registry.own();
            let peer = Some(PeerInfo { address, replica: NO_REPLICA, directory });
            let own = bootstrap.register_new_node(BrokerInfo { peer, ..self.options.broker.clone() }).await?;
            peer_transport.registry.update_hello(|hello| hello.replica = own);
            (self.own, self.joins) = (own, true);
        }
        self.drop_superseded().await
    }

    /// If `alluvium recover` chose another node's metadata, this node's metadata replica is superseded. This method
    /// moves the superseded replica aside, once the recovered cluster has assigned this node a new replica.
    async fn drop_superseded(&mut self) -> Result<(), ReplicationError> {
        match self.superseded.take() {
            // The response came from the original cluster, not the recovered one. That cluster still relies on this
            // replica's votes, so keep the replica.
            Some(held) if held.state.replica == self.own => {
                self.groups.push(held);
                self.joins = false;
            }
            Some(held) => {
                self.replicas.remove_replica(self.replicas.unopened(&held), FileDisposition::Replaced).await?
            }
            None if !markers::is_superseded(&self.options) => return Ok(()),
            None => {}
        }
        Ok(markers::remove(&self.options, SUPERSEDED)?)
    }

    /// Cleans up after a rejected start, removing the data directory if this start created it.
    pub(crate) async fn close(self) {
        if let Some(peer_transport) = &self.peer_transport {
            peer_transport.stop();
        }
        let flusher = self.flusher;
        let freeing = Arc::clone(&self.space.freeing);
        // Ignore a join error: the panic has already been logged.
        let _ = tasks::spawn_blocking(move || {
            flusher.stop();
            freeing.stop();
        })
        .await;
        if let Err(error) = self.directory.undo_first_start() {
            tracing::warn!(%error, "failed to remove the files of a rejected first start");
        }
    }

    /// Opens all replicas. Returns the node and the receiver of replica restart requests.
    pub(crate) async fn open(
        self,
    ) -> Result<(Arc<Node>, mpsc::UnboundedReceiver<ReplicaId>), ReplicationError> {
        let Self {
            options,
            directory,
            flusher,
            space,
            replicas,
            peer_transport,
            groups,
            lost,
            own,
            joins,
            revived,
            ..
        } = self;
        let initial_voters = match &options.cluster {
            Some(cluster) => (1..).map(ReplicaId).take(cluster.initial_voters().len()).collect(),
            None => vec![own],
        };
        let (metadata, openings) =
            replicas.open_recovered(groups, lost, own, (!joins).then_some(&initial_voters[..]))?;
        for opening in openings {
            let partition = Arc::clone(&opening.partition);
            if let Err(error) = opening.serves().await {
                // Only this partition goes offline. If it is the metadata partition, startup fails below.
                partition.fail(&error.to_string());
                stop_raft_tasks(&[partition]).await;
            }
        }
        let store = MetadataStore::new(Arc::clone(&metadata), options.settings.clone(), Arc::clone(&options.entropy)).map_err(|error| {
            ReplicationError::Storage(format!(
                "the cluster's metadata cannot be read, and without it nothing can be served ({error}). Nothing was removed: \
                 if a majority of the cluster's nodes is healthy, keep the data directory elsewhere and start this node with a new one. \
                 Otherwise restore the data directory from a backup. {}",
                recovery::doctor(&options.data_dir)
            ))
        })?;
        let events = Events::default();
        replicas.store.iter().for_each(|it| it.learn(&store.image()));
        let context = NodeContext {
            knows_take_over: markers::is_taken_over(&options).into(),
            release_pauses: Default::default(),
            options,
            directory,
            flusher,
            space,
            metadata,
            store,
            replicas,
            peer_transport,
            events,
            has_bucket_fault: Default::default(),
        };
        Ok((Arc::new(Node::new(Arc::new(context))), revived))
    }
}

fn needs_peers(options: &NodeOptions) -> ReplicationError {
    ReplicationError::Rejected(format!(
        "{} belongs to node {} of a cluster with several nodes: start it with --peer-listen, so that the others reach \
         it. If they are permanently lost, see 'alluvium recover --help'",
        options.data_dir.display(),
        options.broker.id
    ))
}

/// Rejects a directory that does not match `cluster.id` or whose recovery was interrupted. Runs before anything is
/// written.
fn check_identity(options: &NodeOptions) -> Result<(), ReplicationError> {
    let dir = options.data_dir.display();
    if markers::is_interrupted(options) {
        return Err(ReplicationError::Rejected(format!(
            "'alluvium recover' was interrupted on {dir}: run it again"
        )));
    }
    if markers::is_restoring(options) {
        return Err(ReplicationError::Rejected(format!(
            "'alluvium restore' was interrupted on {dir}: run it again"
        )));
    }
    let held = identity(&*options.disk, &options.data_dir)?.map(|meta| meta.cluster_id).unwrap_or_default();
    let is_other = |pinned: &&String| **pinned != held && !cluster_id::are_consecutive(pinned, &held);
    match options.cluster_id.as_ref().filter(|pinned| !held.is_empty() && is_other(pinned)) {
        Some(pinned) => Err(ReplicationError::Rejected(format!(
            "cluster.id is {pinned}, but {dir} belongs to cluster {held}: correct the setting, or choose that cluster's directory"
        ))),
        None => Ok(()),
    }
}

impl Node {
    /// Locks and validates the data directory (creating it if needed), recovers, and opens every Raft group. Returns
    /// once all partitions are online.
    ///
    /// # Errors
    /// The data directory is rejected, or recovery failed. After [`ReplicationError::Suspect`] the node has to be
    /// started again.
    pub fn start(options: NodeOptions) -> BoxFuture<'static, Result<Arc<Self>, ReplicationError>> {
        Box::pin(
            async move { Self::start_with(options, Faults::new(Arc::new(abort)), Arc::new(NoPeers)).await },
        )
    }

    /// Like `Node::start`, but with test hooks. A fatal error goes to `faults` instead of aborting the process.
    /// `transport` is used only if `options` does not configure a cluster.
    pub(crate) async fn start_with(
        options: NodeOptions,
        faults: Faults,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Self>, ReplicationError> {
        check_identity(&options)?;
        let mut unopened = Unopened::new(options, faults, transport)?;
        if let Err(error) = unopened.contact_cluster().await {
            unopened.close().await;
            return Err(error);
        }
        let (own, has_replayed_records) = (unopened.own, unopened.has_replayed_records);
        let (node, revived) = unopened.open().await?;
        let entered = async {
            node.enter(own).await?;
            node.tier.check_at_start().await
        };
        if let Err(error) = entered.await {
            node.remember_loss(&error);
            node.shutdown().await;
            return Err(error);
        }
        if has_replayed_records {
            node.context.flusher.checkpoint_recovered();
        }
        let (weak, requests) = (Arc::downgrade(&node.context), Arc::new(tokio::sync::Mutex::new(revived)));
        let restarts = move || restart_groups(Weak::clone(&weak), Arc::clone(&requests));
        node.context
            .replicas
            .control_runtime()
            .spawn(tasks::boxed(supervise("partition restarts", restarts)));
        node.context.spawn_loop("progress checks", &node.membership, watch_progress);
        node.context.spawn_loop("lost tails", &node.unclean, resolve_lost_tails);
        node.context.spawn_loop("hibernation", &node.context, hibernate_replicas);
        node.context.spawn_loop("segment checks", &node.context, scrub_segments);
        node.context.spawn_loop("log cleaner", &node.cleaner, compact_logs);
        node.context.spawn_loop("freeing space", &node.context, reclaim_space);
        node.context.spawn_loop("tiered storage", &node.tier, run_uploads);
        Ok(node)
    }

    /// Creates the components. Each depends only on earlier ones, so there is no reference cycle.
    fn new(context: Arc<NodeContext>) -> Self {
        let membership = Membership::new(&context);
        let controller = Controller::new(&context, &membership);
        let controller_client = ControllerClient::new(&context, &membership);
        let elections = Elections::new(&context, &membership, &controller);
        let unclean = UncleanElections::new(&context, &membership, &controller);
        let reconfiguration =
            Reconfiguration::new(&context, &membership, &controller, &controller_client, &elections);
        let placement = Placement::new(&context, &membership, &controller, &reconfiguration);
        let repair = Repair::new(&context, &membership, &controller, &controller_client, &elections);
        let registration = Registration::new(&context, &membership, &controller, &controller_client, &repair);
        let isr = IsrTracker::new(&context, &membership, &reconfiguration);
        let dispatcher = Arc::new(Dispatcher {
            context: Arc::clone(&context),
            membership: Arc::clone(&membership),
            controller_client: Arc::clone(&controller_client),
            elections: Arc::clone(&elections),
            unclean: Arc::clone(&unclean),
            reconfiguration: Arc::clone(&reconfiguration),
            repair: Arc::clone(&repair),
            registration: Arc::clone(&registration),
            clients: Default::default(),
            registering: Default::default(),
        });
        let cleaner = Cleaner::new(&context, &membership);
        let retention = Retention::new(&context, &membership);
        let tier = Tier::new(&context, &membership, &controller, &controller_client);
        Self {
            context,
            membership,
            controller,
            controller_client,
            elections,
            unclean,
            reconfiguration,
            placement,
            repair,
            registration,
            isr,
            dispatcher,
            cleaner,
            retention,
            tier,
        }
    }

    /// Starts the loops that only a registered member of a cluster runs.
    fn start_control_loops(&self) {
        self.context.spawn_loop("metadata updates", &self.controller_client, follow);
        self.context.spawn_loop("heartbeats", &self.membership, poll_heartbeats);
        let membership = Arc::downgrade(&self.membership);
        let checks = supervise("thread checks", move || watch_threads(Weak::clone(&membership)));
        self.context.options.heartbeat_runtime.spawn(tasks::boxed(checks));
        self.context.spawn_loop("liveness", &self.membership, watch_nodes);
        self.context.spawn_loop("in-sync replicas", &self.isr, watch_replicas);
        self.context.spawn_loop("elections", &self.elections, watch_leaders);
        self.context.spawn_loop("leader balance", &self.elections, balance_leaders);
        self.context.spawn_loop("replica placement", &self.placement, place);
        self.context.spawn_loop("replica repair", &self.repair, repair_replicas);
    }

    /// Registers the node. `own` is its metadata replica ID.
    async fn enter(&self, own: ReplicaId) -> Result<(), ReplicationError> {
        let (image, directory) = (self.metadata(), self.context.directory.meta().directory_id);
        if image.gone.contains_key(&directory) {
            return Err(ReplicationError::Rejected(cannot_return(self.context.node_id())));
        }
        let (Some(peer_transport), Some(ClusterOptions { address, .. })) =
            (&self.context.peer_transport, &self.context.options.cluster)
        else {
            let has_peers = image.brokers.len() > 1
                || !self.context.metadata.is_alone() && self.context.metadata.is_online();
            return if has_peers { Err(needs_peers(&self.context.options)) } else { self.settle().await };
        };
        peer_transport.attach_node(Arc::downgrade(&self.dispatcher) as _);
        let peer = Some(PeerInfo { address: address.clone(), replica: own, directory });
        let joined = tokio::select! {
            biased;
            reason = peer_transport.registry.disowned() => Err(reason),
            () = peer_transport.registry.wait_until_decommissioned() => Err(ReplicationError::Rejected(cannot_return(self.context.node_id()))),
            never = peer_transport.admit_own_cluster(&self.context.metadata) => match never {},
            joined = self.registration.join(peer_transport, BrokerInfo { peer, ..self.context.options.broker.clone() }) => {
                joined.map(|()| self.start_control_loops())
            }
        };
        peer_transport.registry.reported_loss().map_or(joined, Err)
    }

    /// Writes this broker into the metadata if its entry is missing or different, and reconciles the recovered replicas
    /// with the metadata.
    async fn settle(&self) -> Result<(), ReplicationError> {
        let change_lock = self.context.store.change_lock().await;
        let image = self.metadata();
        let mut records = Vec::new();
        if image.cluster_id.is_empty() {
            records.push(MetadataRecord::Cluster { id: self.context.directory.meta().cluster_id.clone() });
        }
        if image.brokers.get(&self.context.node_id()) != Some(&self.context.options.broker) {
            records.push(MetadataRecord::Broker(self.context.options.broker.clone()));
        }
        if !records.is_empty() {
            self.context.store.commit(&change_lock, &records).await?;
        }
        // The node may have stopped after adding a topic to the metadata but before creating the topic's Raft groups.
        // Create any missing groups now.
        if let Err(error) = self.context.replicas.reconcile(&self.metadata(), Confirmed).await.serve().await {
            tracing::error!(%error, "failed to finish creating a topic; will retry at the next start unless it is deleted");
        }
        Ok(())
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
            // A cluster member learns the cluster ID when it joins.
            new_cluster_id: match &options.cluster {
                Some(_) => String::new(),
                None => options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(Uuid::from_u128(entropy()))),
            },
            new_directory_id: Uuid::from_u128(entropy()),
            wal_dir: options.wal_dir.clone(),
        };
        let mut directory = DataDirectory::open(Arc::clone(&options.disk), &options.data_dir, &opener)?;
        let NodeOptions { open_segments, written_segments, .. } = *options;
        let index_bytes = options.tuning.caches.segment_indexes.min(PoolLimits::default().index_bytes);
        let limits = PoolLimits { open_segments, written_segments, index_bytes };
        let pool = SegmentPool::new(Arc::clone(&options.disk), limits);
        let directory_is_fresh = directory.is_fresh();
        let mut phase = None;
        let mut progress = |progress: Progress| {
            // log each phase once, and only if there is something to do
            let begins =
                phase.replace(std::mem::discriminant(&progress)) != Some(std::mem::discriminant(&progress));
            if begins && !directory_is_fresh {
                tracing::info!("recovery: {}", describe_phase(&progress));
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
                required: Some((METADATA_REPLICAS, "the cluster's metadata (the list of topics)")),
                mutation: recovery::Mutation::None,
            },
        )?;
        Ok(Self { directory, pool, recovered })
    }
}

/// Describes a recovery phase for the log.
fn describe_phase(progress: &Progress) -> String {
    match progress {
        Progress::Reading(_) => "reading the write-ahead log".to_owned(),
        Progress::Comparing(_, bytes) => {
            format!("comparing {bytes} bytes of the write-ahead log with the segment files")
        }
        Progress::Writing(_, bytes) => {
            format!("restoring missing segment data from {bytes} bytes of the write-ahead log")
        }
        Progress::Opening(_, logs) => format!("opening the logs of {logs} partitions"),
        Progress::Syncing => "syncing the recovered data".to_owned(),
    }
}

/// Reads the metadata log, including uncommitted records. Rejects a directory that holds another cluster's metadata,
/// before any Raft group is opened.
fn known_metadata(
    directory: &DataDirectory,
    groups: &[RecoveredGroup],
    is_recovering: bool,
) -> Result<MetadataImage, ReplicationError> {
    let metadata = groups.iter().find(|group| METADATA_REPLICAS.contains(&group.state.replica.0));
    let Some(Ok(log)) = metadata.map(|group| &group.log) else { return Ok(MetadataImage::default()) };
    // If the metadata log is unreadable, ignore the error here. It is reported when the metadata Raft group is opened.
    let Ok(image) = MetadataImage::of(log) else { return Ok(MetadataImage::default()) };
    let (held, named) = (&image.cluster_id, &directory.meta().cluster_id);
    let is_changing = is_recovering || cluster_id::are_consecutive(held, named);
    if is_changing || held.is_empty() || named.is_empty() || held == named {
        return Ok(image);
    }
    let dir = directory.path().display();
    Err(LogStoreError::Rejected(format!(
        "{dir} belongs to cluster {named} according to its {META}, but holds the metadata of cluster {held}: files of \
         two data directories were mixed. Nothing was removed: put the {META} of cluster {held} back, or choose the \
         data directory of cluster {named}"
    ))
    .into())
}

/// Aborts the process: the state of the disk is unknown, so nothing more may be acknowledged (durability rule 6).
fn abort(error: &LogStoreError) {
    tracing::error!(%error, "a critical sync, write or thread failed: aborting; acknowledged data will be recovered at the next start");
    std::process::abort();
}
