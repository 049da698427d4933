//! The second step of a start: starts the storage, contacts the cluster, and opens the replicas.

use std::sync::Arc;

use log_store::{
    LogStoreError, ReplicaId,
    data_directory::{DataDirectory, META, REJOINING, SUPERSEDED},
    recovery::{self, RecoveredGroup},
    wal::RING_FILES,
};
use tokio::sync::mpsc;

use super::{Opened, abort, needs_peers};
use crate::{
    ClusterOptions, ReplicationError, Worker,
    cluster::bootstrap::{Bootstrap, BootstrapQuorum},
    context::{NodeContext, events::Events, metadata_store::MetadataStore},
    metadata::{
        BrokerInfo, METADATA_REPLICA, METADATA_REPLICAS, MetadataImage, NO_REPLICA, PeerInfo, cluster_id,
        features,
    },
    node::{Node, markers, stop_storage},
    options::NodeOptions,
    partition::raft_task::stop_raft_tasks,
    peers::{
        PeerRuntimes, PeerTransport,
        frame::Hello,
        known_loss,
        lost_writes::{LostWriteDetector, Run},
    },
    raft::transport::{NoPeers, Transport},
    replicas::{FileDisposition, Replicas, ReplicasSetup},
    storage::{
        flusher::{Faults, Flusher, FlusherSetup},
        freeing::{Freeing, PacedDisk},
        space::Space,
    },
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
    /// The replicas whose state is unreadable.
    lost: Vec<ReplicaId>,
    /// This node's metadata replica, if `alluvium recover` kept another surviving node's metadata instead. The replica
    /// is then not included in `groups`.
    superseded: Option<RecoveredGroup>,
    /// The metadata in the log, committed or not.
    pub(crate) known: Arc<MetadataImage>,
    pub(super) metadata_replica: ReplicaId,
    /// Whether the metadata replica joins an existing Raft group instead of initializing one.
    joins_existing_group: bool,
    pub(super) has_replayed_records: bool,
    restart_requests: mpsc::UnboundedReceiver<ReplicaId>,
}

impl Unopened {
    /// Opens the storage without any peer connections, for `alluvium recover`.
    pub(crate) fn offline(options: NodeOptions) -> Result<Self, ReplicationError> {
        Self::new(NodeOptions { cluster: None, ..options }, Faults::new(Arc::new(abort)), Arc::new(NoPeers))
    }

    /// Recovers the data directory and starts the storage threads. `transport` is used only without a cluster.
    pub(super) fn new(
        mut options: NodeOptions,
        faults: Faults,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, ReplicationError> {
        let max_waiting_files = options.open_segments / OPEN_SEGMENTS_PER_WAITING_FILE;
        let freeing = Freeing::new(max_waiting_files, Arc::clone(&faults.fatal));
        options.disk = Arc::new(PacedDisk::new(Arc::clone(&options.disk), Arc::clone(&freeing)));

        let Opened { directory, pool, mut recovered } = Opened::recover(&options)?;
        let is_superseded = options.cluster.is_some() && markers::is_superseded(&options);
        let superseded = recovered.groups.extract_if(.., |group| is_superseded && is_metadata(group)).last();

        // `alluvium recover --new-cluster` first changes the cluster ID of the data directory, and only then the
        // cluster ID in the metadata log. So the two IDs may differ during a recovery.
        let is_recovering = markers::is_interrupted(&options) || markers::is_superseded(&options);
        let known = Arc::new(known_metadata(&directory, &recovered.groups, is_recovering)?);
        let metadata_replica = metadata_replica_id(&options, &directory, &recovered.groups);
        if let Some(tier) =
            options.cluster.as_ref().and_then(|cluster| cluster.bucket_choice.as_ref()?.open(&known))
        {
            options.tier = Some(tier);
            options.log_defaults.remote.is_enabled = true;
        }

        let workers = Worker::all_on(&options.runtimes);
        let peer_transport = options.cluster.as_ref().map(|cluster| {
            let hello = Hello {
                cluster: directory.meta().cluster_id.clone(),
                node: options.broker.id,
                directory: directory.meta().directory_id,
                replica: metadata_replica,
                address: cluster.address.clone(),
                initial_voters: cluster.initial_voters(),
                run: Run { id: (options.entropy)(), after: recovered.last_round },
                features: features::known(),
                replica_limit: Some(options.replica_limit),
                ..Hello::default()
            };
            let lost_writes = LostWriteDetector::read(&*options.disk, &options.data_dir);
            let net = Arc::clone(&cluster.net);
            let runtimes = PeerRuntimes::of(&options, workers.clone());
            PeerTransport::new(hello, options.cluster_id.clone(), lost_writes, net, runtimes)
        });
        let transport: Arc<dyn Transport> = match &peer_transport {
            Some(peer_transport) => Arc::clone(peer_transport) as _,
            None => transport,
        };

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
            on_sync: Arc::clone(&options.synced),
            tuning: options.tuning,
            threads: options.runtimes.len(),
            faults,
        })
        .map_err(|error| {
            ReplicationError::Storage(format!("failed to start the flusher threads: {error}"))
        })?;

        let (restart_sender, restart_requests) = mpsc::unbounded_channel();
        let saved_commits = peer_transport.as_ref().map(|peers| peers.registry.lost_writes.saved_commits());
        let replicas = Replicas::new(ReplicasSetup {
            options: options.clone(),
            workers,
            pool,
            flusher: Arc::clone(&flusher),
            space: Arc::clone(&space),
            transport,
            restart_requests: restart_sender,
            committed_before: saved_commits.unwrap_or_default(),
        })?;

        Ok(Self {
            options,
            directory,
            flusher,
            space,
            replicas,
            peer_transport,
            groups: recovered.groups,
            lost: recovered.lost,
            superseded,
            known,
            metadata_replica,
            joins_existing_group: false,
            has_replayed_records,
            restart_requests,
        })
    }

    /// Handshakes with the other nodes, and obtains a metadata replica ID if needed.
    pub(super) async fn contact_cluster(&mut self) -> Result<(), ReplicationError> {
        // A node is new until its metadata log has an entry.
        let is_new = metadata_group(&self.groups).is_none_or(|group| group.state.end.last.is_none());
        let has_partitions = self.groups.iter().any(|group| !is_metadata(group));
        let (Some(peer_transport), Some(ClusterOptions { seeds, requires_all_seeds, .. })) =
            (&self.peer_transport, &self.options.cluster)
        else {
            return if is_new && has_partitions { Err(needs_peers(&self.options)) } else { Ok(()) };
        };

        let registry = &peer_transport.registry;
        registry.learn(&self.known);
        registry.block_former_addresses(seeds);
        peer_transport.register_initial_voters();
        if !is_new && self.directory.meta().cluster_id.is_empty() {
            // The node has stopped in the middle of a bootstrap.
            registry.try_begin_bootstrap();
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
        let mut contacted = if is_new {
            bootstrap.wait_for_quorum(bootstrap_quorum).await
        } else {
            bootstrap.contact_seeds().await
        };

        // A loss that an earlier run has recorded overrides a success. One that a peer reports now overrides any result.
        if let Some(loss) = known_loss::read(&self.options, self.metadata_replica)?
            && !is_new
            && contacted.is_ok()
        {
            contacted = Err(ReplicationError::Suspect(loss));
        }
        if let Some(reported) = registry.reported_loss() {
            contacted = Err(reported);
        }

        match contacted {
            Err(ReplicationError::Suspect(loss)) => {
                tracing::warn!("{loss}. The node will rejoin and replicate its records from the others");
                known_loss::write(&self.options, self.metadata_replica, &loss);
                self.metadata_replica = bootstrap.rejoin(&self.replicas, &mut self.groups).await?;
                markers::remove(&self.options, REJOINING)?;
                self.joins_existing_group = true;
            }
            Err(ReplicationError::Rejected(reason)) if registry.is_decommissioned() => {
                return Err(ReplicationError::Removed(reason));
            }
            Err(error) => return Err(error),
            Ok(()) if is_new => {
                // This is refused if a cluster exists already. That cluster then assigns the replica ID.
                let bootstraps = registry.try_begin_bootstrap();
                if !bootstraps {
                    let Hello { address, directory, .. } = registry.own();
                    let peer = Some(PeerInfo { address, replica: NO_REPLICA, directory });
                    let assigned = bootstrap
                        .register_new_node(BrokerInfo { peer, ..self.options.broker.clone() })
                        .await?;
                    registry.update_hello(|hello| hello.replica = assigned);
                    self.metadata_replica = assigned;
                    self.joins_existing_group = true;
                }
            }
            Ok(()) => {}
        }
        self.drop_superseded().await
    }

    /// If `alluvium recover` chose another node's metadata, this node's metadata replica is superseded. This method
    /// moves the superseded replica aside, once the recovered cluster has assigned this node a new replica.
    async fn drop_superseded(&mut self) -> Result<(), ReplicationError> {
        match self.superseded.take() {
            // The response came from the original cluster, not the recovered one. That cluster still relies on this
            // replica's votes, so keep the replica.
            Some(held) if held.state.replica == self.metadata_replica => {
                self.groups.push(held);
                self.joins_existing_group = false;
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
        stop_storage(self.flusher, Arc::clone(&self.space.freeing)).await;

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
            metadata_replica,
            joins_existing_group,
            restart_requests,
            ..
        } = self;

        let initial_voters = match &options.cluster {
            Some(cluster) => (1..).map(ReplicaId).take(cluster.initial_voters().len()).collect(),
            None => vec![metadata_replica],
        };
        let initial_voters = if joins_existing_group { None } else { Some(&initial_voters[..]) };
        let (metadata, openings) = replicas.open_recovered(groups, lost, metadata_replica, initial_voters)?;
        for opening in openings {
            let partition = Arc::clone(&opening.partition);
            if let Err(error) = opening.serves().await {
                // Only this partition goes offline. If it is the metadata partition, startup fails below.
                partition.fail(&error.to_string());
                stop_raft_tasks(&[partition]).await;
            }
        }

        let store =
            MetadataStore::new(Arc::clone(&metadata), options.settings.clone(), Arc::clone(&options.entropy))
                .map_err(|error| unreadable_metadata(&options, &error))?;
        if let Some(remote_store) = &replicas.store {
            remote_store.learn(&store.image());
        }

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
            events: Events::default(),
            has_bucket_fault: Default::default(),
        };
        Ok((Arc::new(Node::new(Arc::new(context))), restart_requests))
    }
}

fn is_metadata(group: &RecoveredGroup) -> bool {
    METADATA_REPLICAS.contains(&group.state.replica.0)
}

fn metadata_group(groups: &[RecoveredGroup]) -> Option<&RecoveredGroup> {
    groups.iter().find(|group| is_metadata(group))
}

/// The ID of this node's metadata replica, as far as it is known before the cluster is contacted.
fn metadata_replica_id(
    options: &NodeOptions,
    directory: &DataDirectory,
    groups: &[RecoveredGroup],
) -> ReplicaId {
    if let Some(group) = metadata_group(groups) {
        return group.state.replica;
    }

    let is_unused = groups.is_empty() && directory.meta().cluster_id.is_empty();
    match &options.cluster {
        Some(cluster) if is_unused => cluster.replica(),
        // The node has lost its replica, and the cluster must assign it a new one.
        Some(_) => NO_REPLICA,
        None => METADATA_REPLICA,
    }
}

fn unreadable_metadata(options: &NodeOptions, error: &dyn std::fmt::Display) -> ReplicationError {
    ReplicationError::Storage(format!(
        "the cluster's metadata cannot be read, and without it nothing can be served ({error}). Nothing was removed: \
         if a majority of the cluster's nodes is healthy, keep the data directory elsewhere and start this node with a new one. \
         Otherwise restore the data directory from a backup. {}",
        recovery::doctor(&options.data_dir)
    ))
}

/// Reads the metadata log, including uncommitted records. Rejects a directory that holds another cluster's metadata,
/// before any Raft group is opened.
fn known_metadata(
    directory: &DataDirectory,
    groups: &[RecoveredGroup],
    is_recovering: bool,
) -> Result<MetadataImage, ReplicationError> {
    let Some(Ok(log)) = metadata_group(groups).map(|group| &group.log) else {
        return Ok(MetadataImage::default());
    };
    // If the metadata log is unreadable, ignore the error here. It is reported when the metadata Raft group is opened.
    let Ok(image) = MetadataImage::of(log) else { return Ok(MetadataImage::default()) };

    let held = &image.cluster_id;
    let named = &directory.meta().cluster_id;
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
