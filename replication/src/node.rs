//! A node's replication layer: startup, shutdown, background tasks, and access to partitions and metadata.
//!
//! ```text
//!  start     lock the directory -> recover -> start the flusher -> open all Raft groups together (vote, committed vote and no-op
//!            entry take three shared group commits) -> build the metadata image -> reconcile the replicas with it
//!  run       `Controller` changes the metadata, and `Replicas` applies the changes
//!  stop      stop the Raft groups -> drain the flusher -> checkpoint
//! ```
//!
//! [`Node`] is a facade: `start` creates the components and spawns their loops, and most methods delegate to one of them.
//!
//! Its slow operations return boxed futures. An `async fn` is compiled in each crate that awaits it, with all that it
//! calls, and that would include openraft.

pub(crate) mod markers;
mod memory;
pub(crate) mod start;

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use log_store::{LeaderEpoch, ReplicaId, erasure::ErasedOffsets};
use uuid::Uuid;

#[cfg(test)]
pub(crate) use self::start::Opened;
pub(crate) use self::start::Unopened;
use crate::{
    FlusherStats, GroupStats, NodeFault, NodeId, Offsets, Partition, PeerTraffic, ReplicationError,
    cleaner::{Cleaner, CompactionStats},
    cluster::{
        dispatch::{ClientHandler, Dispatcher},
        elections::{
            Elections, NotMoved,
            unclean::{Mode, NotElected, UncleanElection, UncleanElections},
        },
        isr::IsrTracker,
        placement::{DiskWaits, Move, Placement},
        reconfiguration::{Quorum, Reconfiguration},
        registration::Registration,
        repair::Repair,
    },
    context::{NodeContext, events::Event},
    controller::{Controller, SettingsPlan, client::ControllerClient},
    erasure::Eraser,
    membership::{
        Membership,
        health::Assessment,
        heartbeat::Leader,
        stop_check::{Layout, StopCheck},
    },
    metadata::{
        Configs, MetadataError, MetadataImage, NewTopic, TopicInfo,
        access::{Access, AccessChange},
        features::{Cause, FeatureChange},
        mirrors::MirrorPlan,
    },
    partition::PartitionKey,
    peers::known_loss,
    retention::Retention,
    storage::{
        flusher::Flusher,
        freeing::Freeing,
        space::{DiskExcess, DiskSpace},
    },
    tasks,
    tier::Tier,
};

/// A node's replication layer.
pub struct Node {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) controller: Arc<Controller>,
    pub(crate) controller_client: Arc<ControllerClient>,
    pub(crate) elections: Arc<Elections>,
    unclean: Arc<UncleanElections>,
    pub(crate) reconfiguration: Arc<Reconfiguration>,
    placement: Arc<Placement>,
    repair: Arc<Repair>,
    registration: Arc<Registration>,
    isr: Arc<IsrTracker>,
    dispatcher: Arc<Dispatcher>,
    cleaner: Arc<Cleaner>,
    retention: Arc<Retention>,
    eraser: Arc<Eraser>,
    tier: Arc<Tier>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("options", &self.context.options).finish_non_exhaustive()
    }
}

impl Node {
    /// The offsets of the metadata group's log.
    ///
    /// # Errors
    /// This node is not the controller.
    pub fn metadata_offsets(&self) -> Result<Offsets, ReplicationError> {
        self.context.metadata.offsets()
    }

    /// Number of partitions with a replica on this node.
    pub fn partition_count(&self) -> usize {
        self.context.replicas.count()
    }

    /// The local replica that `topic` assigns to this node. Just after a metadata change, [`Node::partition`] may still
    /// return the replica that the change removed.
    pub fn assigned_partition(&self, topic: &TopicInfo, partition: i32) -> Option<Arc<Partition>> {
        let replica = topic.replica(partition, self.context.node_id())?;
        self.context.partition(topic.id, partition).filter(|local| local.replica() == replica)
    }

    /// The workers that share the partitions.
    pub fn workers(&self) -> &[crate::Worker] {
        self.context.replicas.workers()
    }

    /// The largest number of replicas that a node can hold.
    pub fn replica_limit(&self, node: NodeId) -> u64 {
        self.context.replica_limit(node)
    }

    /// The error that took the local metadata replica offline, if any. The node then receives no metadata updates.
    pub fn metadata_failure(&self) -> Option<ReplicationError> {
        self.context.metadata.applied_offsets().err()
    }

    /// Waits until this node is decommissioned, after which it must shut down.
    pub async fn wait_until_decommissioned(&self) {
        match &self.context.peer_transport {
            Some(peer_transport) => peer_transport.registry.wait_until_decommissioned().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until a peer reports that this node lost acknowledged writes. The caller must then stop the node. If the
    /// returned error is `ReplicationError::Suspect`, the caller must also restart the node.
    pub async fn disowned(&self) -> ReplicationError {
        let Some(peer_transport) = &self.context.peer_transport else { return std::future::pending().await };
        let reason = peer_transport.registry.wait_for_reported_loss().await;
        self.remember_loss(&reason);
        reason
    }

    /// If `reason` is a loss of acknowledged writes, records it on disk for the next start.
    fn remember_loss(&self, reason: &ReplicationError) {
        if let ReplicationError::Suspect(loss) = reason {
            known_loss::write(&self.context.options, self.context.metadata.replica(), loss);
        }
    }

    /// Zeroes WAL records that are already durable in segments. Blocks for seconds.
    pub fn wipe_wal(&self) {
        self.context.flusher.wipe();
    }

    /// Why the WAL cannot get another file, for example because its disk is full.
    pub fn wal_growth_error(&self) -> Option<String> {
        self.context.flusher.growth_error()
    }

    pub fn tier(&self) -> &Arc<Tier> {
        &self.tier
    }

    pub fn pacer(&self) -> &Arc<crate::Pacer> {
        &self.context.flusher.files().pacer
    }

    pub fn flusher_stats(&self) -> FlusherStats {
        self.context.flusher.stats()
    }

    /// Transfers all leadership to in-sync replicas where possible, while still serving clients.
    pub fn prepare_shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.elections.resign_leadership())
    }

    /// Finishes all queued work, writes a checkpoint, and closes everything.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.tier.stop();
            let _change_lock = self.context.store.lock_for_shutdown().await;
            self.context.replicas.stop(&self.context.metadata).await;
            if let Some(peer_transport) = &self.context.peer_transport {
                peer_transport.stop();
            }

            stop_storage(Arc::clone(&self.context.flusher), Arc::clone(&self.context.space.freeing)).await;
        })
    }

    pub fn group_stats(&self) -> GroupStats {
        let mut stats = GroupStats {
            repaired: self.repair.repaired_count(),
            unclean_elections: self.unclean.held_count(),
            possible_losses: self.context.possible_losses(),
            ..GroupStats::default()
        };

        for (topic, index, partition) in self.partitions() {
            let is_leader = partition.is_leader();
            if partition.is_hibernating() {
                if is_leader {
                    stats.hibernating_leaders += 1;
                } else {
                    stats.hibernating += 1;
                }
            }

            if is_leader && topic.is_moving(index) {
                stats.moving += 1;
                if partition.voter_sets().len() > 1 {
                    stats.joint += 1;
                }
            }
        }
        stats
    }
}

/// Stops the storage threads. Uses a blocking thread, because stopping waits for fsyncs.
async fn stop_storage(flusher: Arc<Flusher>, freeing: Arc<Freeing>) {
    let stopped = tasks::spawn_blocking(move || {
        flusher.stop();
        freeing.stop();
    });
    // Ignore a join error: the panic has already been logged.
    let _ = stopped.await;
}

/// Local state. `NodeContext` documents these methods.
impl Node {
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.context.metadata()
    }

    /// The `next_offset` of [`Node::metadata`], which is cheaper to get.
    pub fn metadata_version(&self) -> i64 {
        self.context.store.next_offset()
    }

    /// Whether a metadata voter, such as a seed of a new cluster, has never registered.
    pub fn awaits_voter(&self) -> bool {
        let image = self.metadata();
        let is_missing = |voter: &u64| image.broker_of_metadata_replica(ReplicaId(*voter)).is_none();
        !self.context.metadata.is_alone() && self.context.metadata.voters().iter().any(is_missing)
    }

    pub fn complete_metadata(&self) -> Option<Arc<MetadataImage>> {
        self.context.complete_metadata()
    }

    pub fn partition(&self, topic_id: Uuid, partition: i32) -> Option<Arc<Partition>> {
        self.context.partition(topic_id, partition)
    }

    pub fn partitions(&self) -> Vec<(Arc<TopicInfo>, i32, Arc<Partition>)> {
        self.context.partitions()
    }

    pub fn disk_space(&self) -> std::io::Result<DiskSpace> {
        self.context.disk_space()
    }

    pub fn is_metadata_leader(&self) -> bool {
        self.context.is_metadata_leader()
    }

    pub fn controller(&self) -> Option<NodeId> {
        self.context.controller()
    }

    pub fn events(&self) -> Vec<Event> {
        self.context.events()
    }

    pub fn commit_latency(&self) -> Duration {
        self.context.store.commit_latency()
    }
}

/// Liveness, leaders and health. `Membership` documents these methods.
impl Node {
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.membership.is_alive(node)
    }

    pub fn last_heard_ago(&self, node: NodeId) -> Option<Duration> {
        self.membership.last_heard_ago(node)
    }

    pub fn ended_ago(&self, node: NodeId) -> Option<Duration> {
        self.membership.ended_ago(node)
    }

    pub fn median_time(&self) -> std::ops::RangeInclusive<i64> {
        self.membership.median_time()
    }

    pub fn is_clock_confirmed(&self) -> bool {
        self.membership.is_clock_confirmed()
    }

    pub fn wait_for_clocks(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.membership.wait_for_clocks())
    }

    pub fn is_cut_off(&self) -> bool {
        self.membership.is_cut_off()
    }

    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.membership.may_be_replaced(partition)
    }

    pub fn followers_are_full(&self, partition: &Partition) -> bool {
        self.membership.followers_are_full(partition)
    }

    /// Whether full disks keep a partition from taking records. This node need not have a replica of it.
    pub fn lacks_space(&self, topic: Uuid, index: i32) -> bool {
        self.membership.lacks_space(topic, index)
    }

    pub fn leaders_version(&self) -> u64 {
        self.membership.leaders_version()
    }

    pub fn leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        self.membership.leader(topic, partition)
    }

    pub fn last_leader_epoch(&self, topic: &TopicInfo, partition: i32) -> Option<LeaderEpoch> {
        self.membership.last_leader_epoch(topic, partition)
    }

    pub fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(NodeId, u64)> {
        self.membership.bytes_behind(topic, partition)
    }

    pub fn active_controller(&self) -> Option<NodeId> {
        self.membership.active_controller()
    }

    pub fn is_active_controller(&self) -> bool {
        self.membership.is_active_controller()
    }

    pub fn disk_stall(&self) -> Option<Duration> {
        self.membership.disk_stall()
    }

    pub fn has_withdrawn(&self) -> bool {
        self.membership.has_withdrawn()
    }

    pub fn has_stale_view(&self) -> bool {
        self.membership.has_stale_view()
    }

    pub fn assess(&self) -> Assessment {
        self.membership.assess()
    }

    pub fn full_replication(&self, image: &MetadataImage, topic: &TopicInfo, partition: i32) -> usize {
        self.membership.full_replication(image, topic, partition)
    }

    pub fn check_stop<'a>(&'a self, image: &'a MetadataImage, node: NodeId) -> BoxFuture<'a, StopCheck> {
        Box::pin(self.membership.check_stop(image, node))
    }

    pub fn layout(&self, image: &MetadataImage) -> Layout {
        self.membership.layout(image)
    }

    pub fn planned_layout(&self, image: &MetadataImage) -> Layout {
        self.placement.planned_layout(image)
    }

    pub fn report_checks(&self, faults: Vec<NodeFault>, has_passed: bool) {
        self.membership.report_checks(faults, has_passed);
    }

    pub fn is_unproven(&self) -> bool {
        self.membership.is_unproven()
    }

    pub fn is_fit(&self, node: NodeId) -> bool {
        self.membership.is_fit(node)
    }

    pub fn restart_faults(&self, node: NodeId) -> Vec<NodeFault> {
        self.membership.restart_faults(node)
    }

    /// Why a new TLS connection to another node fails. `None` if it works, or if this node does not use TLS.
    pub fn try_new_connection(&self, node: NodeId) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move { self.context.peer_transport.as_ref()?.try_new_connection(node).await })
    }

    pub fn peer_traffic(&self) -> Vec<PeerTraffic> {
        let Some(peer_transport) = &self.context.peer_transport else { return Vec::new() };
        let others = self.metadata().brokers.keys().copied().collect::<Vec<_>>().into_iter();
        others
            .filter(|node| *node != self.context.node_id())
            .filter_map(|node| peer_transport.traffic_to(node))
            .collect()
    }

    /// The data disks of the nodes that respond and whose version reports them.
    pub fn disks(&self) -> BoxFuture<'_, BTreeMap<NodeId, DiskSpace>> {
        Box::pin(async { self.membership.survey_with_disks(&[]).await.disks })
    }

    /// The other nodes that count as alive, but fail two requests in a row. Heartbeats take seconds to show that.
    pub fn unresponsive_nodes(&self) -> BoxFuture<'_, Vec<NodeId>> {
        Box::pin(async {
            let mut nodes: Vec<NodeId> = self.metadata().brokers.keys().copied().collect();
            nodes.retain(|node| *node != self.context.node_id() && self.is_alive(*node));

            for _ in 0..2 {
                let empty_requests = nodes.iter().map(|node| (*node, Vec::new())).collect();
                let survey = self.membership.survey(empty_requests).await;
                nodes.retain(|node| !survey.has_responded(*node));
            }
            nodes
        })
    }

    pub fn lagging_replicas(&self) -> usize {
        self.membership.lagging_replicas()
    }

    pub fn replicas_behind_leaders(&self) -> BoxFuture<'_, usize> {
        Box::pin(self.membership.replicas_behind_leaders())
    }

    pub fn offsets_at_leaders<'a>(
        &'a self,
        partitions: &'a [(&'a TopicInfo, i32)],
    ) -> BoxFuture<'a, Vec<Option<Range<i64>>>> {
        Box::pin(self.membership.offsets_at_leaders(partitions))
    }
}

/// Metadata changes and forwarding. `Controller` and `ControllerClient` document these methods.
impl Node {
    pub fn create_topics(
        &self,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> BoxFuture<'_, Vec<Result<Arc<TopicInfo>, MetadataError>>> {
        Box::pin(self.controller.create_topics(topics, validate_only))
    }

    pub fn commit_topics(
        &self,
        topics: Vec<NewTopic>,
    ) -> BoxFuture<'_, Vec<Result<Arc<TopicInfo>, MetadataError>>> {
        Box::pin(self.controller.commit_topics(topics, false))
    }

    pub fn wait_for_leaders(&self, topics: Vec<Arc<TopicInfo>>) -> BoxFuture<'_, ()> {
        Box::pin(self.controller.wait_for_leaders(topics))
    }

    pub fn delete_topics(&self, topics: Vec<Uuid>) -> BoxFuture<'_, Vec<Result<(), MetadataError>>> {
        Box::pin(self.controller.delete_topics(topics))
    }

    pub fn delete_topic(&self, topic: Uuid) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.delete_topic(topic))
    }

    pub async fn alter_topic<E: From<MetadataError> + Send + 'static>(
        &self,
        topic: Uuid,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<Arc<TopicInfo>, E> {
        self.controller.alter_topic(topic, change).await
    }

    pub async fn alter_broker<E: From<MetadataError> + Send + 'static>(
        &self,
        broker: Option<NodeId>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        self.controller.alter_broker(broker, change).await
    }

    pub fn change_settings(&self, plan: SettingsPlan) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.change_settings(plan))
    }

    pub async fn alter_group<E: From<MetadataError> + Send + 'static>(
        &self,
        group: String,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        self.controller.alter_group(group, change).await
    }

    pub async fn set_catalog_entry(
        &self,
        topic: Uuid,
        name: String,
        value: Option<Bytes>,
        is_expected: impl FnOnce(Option<&Bytes>) -> bool + Send + 'static,
    ) -> Result<bool, MetadataError> {
        self.controller.set_catalog_entry(topic, name, value, is_expected).await
    }

    pub async fn change_definitions<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&MetadataImage) -> (crate::metadata::definitions::Edits, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        self.controller.change_definitions(plan).await
    }

    pub fn change_mirrors(&self, plan: MirrorPlan) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.change_mirrors(plan))
    }

    pub fn erase(
        &self,
        topic: Uuid,
        parts: Vec<(i32, ErasedOffsets)>,
    ) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.erase(topic, parts))
    }

    pub fn replace_topic(&self, topic: Uuid, partitions: usize) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.replace_topic(topic, partitions))
    }

    pub fn add_partitions(
        &self,
        topic: Uuid,
        total: usize,
        added: Vec<Vec<NodeId>>,
        is_pinned: bool,
    ) -> BoxFuture<'_, Result<Arc<TopicInfo>, MetadataError>> {
        Box::pin(self.controller.add_partitions(topic, total, added, is_pinned))
    }

    pub fn handles_metadata_changes(&self) -> bool {
        self.controller.handles_metadata_changes()
    }

    pub async fn controller_guard(&self) -> Option<impl Drop + '_> {
        self.controller.controller_guard().await
    }

    pub async fn change_access<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&Access) -> (Vec<AccessChange>, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        self.controller.change_access(plan).await
    }

    pub fn change_features(
        &self,
        changes: Vec<FeatureChange>,
        cause: Cause,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.controller.change_features(changes, cause, validate_only))
    }

    pub fn runs_older_version(&self, node: NodeId) -> bool {
        self.controller.runs_older_version(node)
    }

    pub fn confirmed_metadata(&self) -> BoxFuture<'_, Result<Arc<MetadataImage>, ReplicationError>> {
        Box::pin(self.controller_client.confirmed_metadata())
    }

    pub fn forward_to_controller(
        &self,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, ReplicationError>> {
        Box::pin(self.controller_client.forward_to_controller(request, timeout))
    }

    pub fn forward_to_node(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, ReplicationError>> {
        Box::pin(self.controller_client.forward_to_node(node, request, timeout))
    }

    pub fn next_producer_id(&self) -> BoxFuture<'_, Result<i64, ReplicationError>> {
        Box::pin(self.controller_client.next_producer_id())
    }
}

/// Administration. Each method is documented on the component that it calls.
impl Node {
    pub fn move_leader<'a>(
        &'a self,
        topic: &'a TopicInfo,
        partition: i32,
        to: NodeId,
    ) -> BoxFuture<'a, Result<(), NotMoved>> {
        Box::pin(self.elections.move_leader(topic, partition, to))
    }

    pub fn elect_unclean(
        &self,
        partitions: Vec<PartitionKey>,
        preview: bool,
    ) -> BoxFuture<'_, Vec<Result<UncleanElection, NotElected>>> {
        Box::pin(self.unclean.elect_unclean(partitions, Mode { is_preview: preview, ignores_bucket: false }))
    }

    /// Like [`Node::elect_unclean`], for a bucket that cannot be reached. The winner may reuse uploaded offsets.
    pub fn elect_unclean_ignoring_bucket(
        &self,
        partitions: Vec<PartitionKey>,
        preview: bool,
    ) -> BoxFuture<'_, Vec<Result<UncleanElection, NotElected>>> {
        Box::pin(self.unclean.elect_unclean(partitions, Mode { is_preview: preview, ignores_bucket: true }))
    }

    pub fn quorum(&self) -> Option<Quorum> {
        self.reconfiguration.quorum()
    }

    pub fn reassign(&self, moves: Vec<Move>) -> BoxFuture<'_, Vec<Result<(), MetadataError>>> {
        Box::pin(self.placement.reassign(moves))
    }

    pub fn disk_waits(&self) -> BoxFuture<'_, DiskWaits> {
        Box::pin(self.placement.disk_waits())
    }

    pub fn check_room_to_leave(&self, node: NodeId) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.placement.check_room_to_leave(node))
    }

    pub fn set_client_handler(&self, handler: ClientHandler) {
        self.dispatcher.set_client_handler(handler)
    }

    pub fn compaction_stats(&self) -> CompactionStats {
        self.cleaner.compaction_stats()
    }

    pub fn retention(&self, now_ms: i64, producer_expiration_ms: i64) -> BoxFuture<'_, ()> {
        Box::pin(self.retention.retention(now_ms, producer_expiration_ms))
    }

    /// Retention deletes from these topics only what [`Partition::keep_from`] allows.
    pub fn set_awaited_topics(&self, topics: HashSet<Uuid>) {
        self.retention.set_awaited(topics);
    }

    /// The topics whose retention was lowered on a local replica since the last call.
    pub fn take_lowered_retention(&self) -> HashSet<Uuid> {
        self.context.space.reclaim_queue.take_lowered()
    }

    pub fn follow_log_starts(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.retention.follow_log_starts())
    }

    /// How many bytes must be freed to reach `log.disk.target.percent`. May wait for the disk.
    pub fn disk_excess(&self) -> DiskExcess {
        let held_bytes = self.context.replicas.pool().held_bytes();
        let target = self.metadata().disk_target(self.context.node_id());
        self.context.space.excess(target).without(held_bytes)
    }

    /// Sets `NodeFault::Unsecured`, which lasts until the node restarts.
    pub fn report_unsecured(&self) {
        self.membership.report_fault(NodeFault::Unsecured, true);
    }

    /// Sets the fault that says what fills the coordinators' memory, or clears it.
    pub fn report_full_pool(&self, fault: Option<NodeFault>) {
        self.membership.report_full_pool(fault);
    }

    /// Sets or clears `NodeFault::DiskTarget`.
    pub fn report_missed_disk_target(&self, is_missed: bool) {
        self.membership.report_missed_disk_target(is_missed);
    }

    /// Whether the disk was full or above its target at the last check.
    pub fn is_short_of_space(&self) -> bool {
        self.context.space.is_short()
    }

    /// Applies retention only to these topics. If that `is_urgent`, it also deletes parts of segments.
    pub fn retention_of<'a>(
        &'a self,
        topics: &'a HashSet<Uuid>,
        now_ms: i64,
        is_urgent: bool,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.retention.run(now_ms, is_urgent, |partition| topics.contains(&partition.topic_id())).await
        })
    }
}
