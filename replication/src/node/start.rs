//! Node startup: recovers the data directory (`opened`), joins the cluster and opens the replicas (`unopened`), and then
//! registers the node and spawns its loops.

mod opened;
mod unopened;

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use log_store::{LogStoreError, ReplicaId, data_directory::identity};
use tokio::sync::mpsc;

pub(crate) use self::{opened::Opened, unopened::Unopened};
use super::{Node, markers};
use crate::{
    ClusterOptions, ReplicationError,
    cleaner::{Cleaner, compact_logs},
    cluster::{
        dispatch::Dispatcher,
        elections::{
            Elections, balance_leaders,
            unclean::{UncleanElections, lost_tails::resolve_lost_tails, undeleted::fill_undeleted_topics},
            watch_controller, watch_leaders,
        },
        isr::{IsrTracker, watch_replicas},
        local_replicas::{follow, hibernate_replicas, restart_groups},
        placement::{Placement, place},
        reconfiguration::Reconfiguration,
        registration::Registration,
        repair::{Repair, repair_replicas},
        scrub::scrub_segments,
    },
    context::NodeContext,
    controller::{
        Controller,
        client::{ControllerClient, keep_producer_ids},
    },
    erasure::{Eraser, erase_objects, erase_replicas, sweep_node},
    membership::{
        Membership, heartbeat::poll_heartbeats, liveness::watch_nodes, progress::watch_progress,
        threads::watch_threads,
    },
    metadata::{BrokerInfo, MetadataRecord, PeerInfo, cluster_id},
    options::NodeOptions,
    peers::cannot_return,
    raft::transport::{NoPeers, Transport},
    replicas::Confirmation::Confirmed,
    retention::{Retention, reclaim_space},
    storage::flusher::Faults,
    supervise, tasks,
    tier::{Tier, run_uploads},
};

/// The error for a cluster member that is started as a standalone node.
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
    if let Some(pinned) = &options.cluster_id
        && !held.is_empty()
        && *pinned != held
        && !cluster_id::are_consecutive(pinned, &held)
    {
        return Err(ReplicationError::Rejected(format!(
            "cluster.id is {pinned}, but {dir} belongs to cluster {held}: correct the setting, or choose that cluster's directory"
        )));
    }
    Ok(())
}

impl Node {
    /// Locks and validates the data directory (creating it if needed), recovers, and opens every Raft group. Returns
    /// once all partitions are online.
    ///
    /// # Errors
    /// The data directory is rejected, or recovery failed. After [`ReplicationError::Suspect`] or
    /// [`ReplicationError::OtherBucket`] the node has to be started again.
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

        let metadata_replica = unopened.metadata_replica;
        let has_replayed_records = unopened.has_replayed_records;
        let (node, restart_requests) = unopened.open().await?;

        let entered = async {
            node.enter(metadata_replica).await?;
            node.confirm_bucket()?;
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
        node.start_local_loops(restart_requests);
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
        let registration =
            Registration::new(&context, &membership, &controller, &controller_client, &repair, &unclean);
        let isr = IsrTracker::new(&context, &membership, &reconfiguration);
        let tier = Tier::new(&context, &membership, &controller, &controller_client);
        let dispatcher = Arc::new(Dispatcher {
            context: Arc::clone(&context),
            membership: Arc::clone(&membership),
            controller: Arc::clone(&controller),
            controller_client: Arc::clone(&controller_client),
            elections: Arc::clone(&elections),
            unclean: Arc::clone(&unclean),
            reconfiguration: Arc::clone(&reconfiguration),
            repair: Arc::clone(&repair),
            registration: Arc::clone(&registration),
            tier: Arc::clone(&tier),
            clients: Default::default(),
            registering: Default::default(),
        });
        let cleaner = Cleaner::new(&context, &membership);
        let retention = Retention::new(&context, &membership);
        let eraser = Eraser::new(&context, &controller, &controller_client, &tier);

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
            eraser,
            tier,
        }
    }

    fn confirm_bucket(&self) -> Result<(), ReplicationError> {
        let cluster = self.context.options.cluster.as_ref();
        let Some(choice) = cluster.and_then(|cluster| cluster.bucket_choice.as_ref()) else { return Ok(()) };

        let is_confirmed = choice.confirm(&self.metadata()).map_err(ReplicationError::Rejected)?;
        if is_confirmed { Ok(()) } else { Err(ReplicationError::OtherBucket) }
    }

    /// Starts the loops that every node runs, even a standalone one.
    fn start_local_loops(&self, restart_requests: mpsc::UnboundedReceiver<ReplicaId>) {
        let context = Arc::downgrade(&self.context);
        // The receiver is shared, so that it survives a panic of the loop.
        let requests = Arc::new(tokio::sync::Mutex::new(restart_requests));
        let restarts = move || restart_groups(Weak::clone(&context), Arc::clone(&requests));
        self.context
            .replicas
            .control_runtime()
            .spawn(tasks::boxed(supervise("partition restarts", restarts)));

        self.context.spawn_loop("progress checks", &self.membership, watch_progress);
        self.context.spawn_loop("lost tails", &self.unclean, resolve_lost_tails);
        self.context.spawn_loop("undeleted topics", &self.unclean, fill_undeleted_topics);
        self.context.spawn_loop("hibernation", &self.context, hibernate_replicas);
        self.context.spawn_loop("segment checks", &self.context, scrub_segments);
        self.context.spawn_loop("log cleaner", &self.cleaner, compact_logs);
        self.context.spawn_loop("freeing space", &self.context, reclaim_space);
        self.context.spawn_loop("erasure in replicas", &self.eraser, erase_replicas);
        self.context.spawn_loop("erasure in the bucket", &self.eraser, erase_objects);
        self.context.spawn_loop("erasure in other files", &self.eraser, sweep_node);
        self.context.spawn_loop("tiered storage", &self.tier, run_uploads);
    }

    /// Starts the loops that only a registered member of a cluster runs.
    fn start_control_loops(&self) {
        self.context.spawn_loop("metadata updates", &self.controller_client, follow);
        self.context.spawn_loop("heartbeats", &self.membership, poll_heartbeats);

        // This runs beside the heartbeats, because any other thread may be the blocked one.
        let membership = Arc::downgrade(&self.membership);
        let checks = supervise("thread checks", move || watch_threads(Weak::clone(&membership)));
        self.context.options.heartbeat_runtime.spawn(tasks::boxed(checks));

        self.context.spawn_loop("liveness", &self.membership, watch_nodes);
        self.context.spawn_loop("in-sync replicas", &self.isr, watch_replicas);
        self.context.spawn_loop("elections", &self.elections, watch_leaders);
        self.context.spawn_loop("controller elections", &self.elections, watch_controller);
        self.context.spawn_loop("leader balance", &self.elections, balance_leaders);
        self.context.spawn_loop("replica placement", &self.placement, place);
        self.context.spawn_loop("replica repair", &self.repair, repair_replicas);
        self.context.spawn_loop("producer IDs", &self.controller_client, keep_producer_ids);
    }

    /// Registers the node in the metadata. A cluster member then starts its control loops.
    async fn enter(&self, metadata_replica: ReplicaId) -> Result<(), ReplicationError> {
        let context = &self.context;
        let image = self.metadata();
        let directory = context.directory.meta().directory_id;
        let decommissioned = || ReplicationError::Removed(cannot_return(context.node_id()));
        if image.gone.contains_key(&directory) {
            return Err(decommissioned());
        }

        let (Some(peer_transport), Some(ClusterOptions { address, is_checked, .. })) =
            (&context.peer_transport, &context.options.cluster)
        else {
            let has_peers =
                image.brokers.len() > 1 || (!context.metadata.is_alone() && context.metadata.is_online());
            if has_peers {
                return Err(needs_peers(&context.options));
            }
            return self.register_standalone().await;
        };

        peer_transport.attach_node(Arc::downgrade(&self.dispatcher) as _);
        let peer = PeerInfo { address: address.clone(), replica: metadata_replica, directory };
        let broker = BrokerInfo { peer: Some(peer), ..context.options.broker.clone() };
        let joined = tokio::select! {
            biased;
            reason = peer_transport.registry.wait_for_reported_loss() => Err(reason),
            () = peer_transport.registry.wait_until_decommissioned() => Err(decommissioned()),
            never = peer_transport.admit_own_cluster(&context.metadata) => match never {},
            joined = self.registration.join(peer_transport, broker) => joined,
        };
        if joined.is_ok() {
            if *is_checked {
                self.membership.begin_unproven_if_new();
            }
            self.start_control_loops();
        }

        match peer_transport.registry.reported_loss() {
            Some(loss) => Err(loss),
            None => joined,
        }
    }

    /// Writes this broker into the metadata if its entry is missing or different, and reconciles the recovered replicas
    /// with the metadata.
    async fn register_standalone(&self) -> Result<(), ReplicationError> {
        let change_lock = self.context.store.change_lock().await;
        let image = self.metadata();

        let mut records = Vec::new();
        if image.cluster_id.is_empty() {
            records.push(MetadataRecord::Cluster { id: self.context.directory.meta().cluster_id.clone() });
        }
        if image.brokers.get(&self.context.node_id()) != Some(&self.context.options.broker) {
            records.push(MetadataRecord::Broker(self.context.options.broker.clone()));
        }
        // Any commit raises the feature levels to the baseline, even an empty one.
        if !records.is_empty() {
            self.context.store.commit(&change_lock, &records).await?;
        } else if image.features.raised_to_baseline().is_some()
            && let Err(error) = self.context.store.commit(&change_lock, &[]).await
        {
            tracing::warn!(%error, "failed to raise the feature levels; the next change of the metadata raises them");
        }

        // The node may have stopped after adding a topic to the metadata but before creating the topic's Raft groups.
        // Create any missing groups now.
        if let Err(error) = self.context.replicas.reconcile(&self.metadata(), Confirmed).await.serve().await {
            tracing::error!(%error, "failed to finish creating a topic; will retry at the next start unless it is deleted");
        }
        Ok(())
    }
}

/// Aborts the process: the state of the disk is unknown, so nothing more may be acknowledged (durability rule 6).
fn abort(error: &LogStoreError) {
    tracing::error!(%error, "a critical sync, write or thread failed: aborting; acknowledged data will be recovered at the next start");
    std::process::abort();
}
