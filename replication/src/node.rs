//! The replicated part of a node: starts and stops it, runs its regular tasks, and gives access to its partitions and
//! metadata.
//!
//! ```text
//!  start     lock the directory -> recover -> flusher -> open all groups at once: vote, committed vote, blank entry,
//!            in three shared rounds -> image from the metadata log -> reconcile the replicas with it
//!  run       `controller` changes the metadata, `replicas` follows
//!  stop      end the groups -> flusher finishes its rounds -> checkpoint
//! ```
//!
//! [`Node`] is a facade: `start` creates the components and spawns their loops, and most methods delegate to one of them.

mod start;

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use uuid::Uuid;

#[cfg(test)]
pub(crate) use self::start::Opened;
pub(crate) use self::start::Unopened;
use crate::{
    FlusherStats, GroupStats, Offsets, Partition, ReplicationError,
    cleaner::{Cleaner, CompactionStats},
    cluster::{
        dispatch::{ClientHandler, Dispatcher},
        elections::{
            Elections, NotMoved,
            unclean::{NotElected, UncleanElection, UncleanElections},
        },
        isr::IsrTracker,
        placement::{Move, Placement},
        reconfiguration::{Quorum, Reconfiguration},
        registration::Registration,
        repair::Repair,
    },
    context::{NodeContext, events::Event},
    membership::{Membership, health::Assessment, heartbeat::Leader},
    metadata::{
        Configs, MetadataError, MetadataImage, NewTopic, TopicInfo,
        access::{Access, AccessChange},
        controller::Controller,
        controller_client::ControllerClient,
        features::FeatureChange,
    },
    peers::known_loss,
    retention::Retention,
    storage::space::DiskSpace,
};

/// The replicated side of a node.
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
    /// This node does not lead the group.
    pub fn metadata_offsets(&self) -> Result<Offsets, ReplicationError> {
        self.context.metadata.offsets()
    }

    /// Number of partitions with a replica on this node.
    pub fn partition_count(&self) -> usize {
        self.context.replicas.count()
    }

    /// Why this node's replica of the metadata is offline, if it is. The node then learns of no change in the cluster.
    pub fn metadata_failure(&self) -> Option<ReplicationError> {
        self.context.metadata.applied_offsets().err()
    }

    /// Waits until this node is taken out of the cluster: it can only stop then.
    pub async fn taken_out(&self) {
        match &self.context.wire {
            Some(wire) => wire.book.taken_out().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until another node says that this one lost what it had promised. It must stop then, and after
    /// [`ReplicationError::Suspect`] start again.
    pub async fn disowned(&self) -> ReplicationError {
        let Some(wire) = &self.context.wire else { return std::future::pending().await };
        let why = wire.book.disowned().await;
        self.remember_loss(&why);
        why
    }

    fn remember_loss(&self, why: &ReplicationError) {
        if let ReplicationError::Suspect(loss) = why {
            known_loss::write(&self.context.options, self.context.metadata.replica(), loss);
        }
    }

    /// Overwrites the records in the write-ahead log that segments have durably. Blocks for seconds.
    pub fn wipe_wal(&self) {
        self.context.flusher.wipe();
    }

    /// Counters of the flusher.
    pub fn flusher_stats(&self) -> FlusherStats {
        self.context.flusher.stats()
    }

    /// Has other nodes lead what this one leads, as far as they have replicas in sync. Clients are still served.
    pub async fn prepare_shutdown(&self) {
        self.elections.leave_leadership().await;
    }

    /// Finishes all queued work, writes a checkpoint, and closes everything.
    pub async fn shutdown(&self) {
        let _turn = self.context.store.turn().await;
        self.context.replicas.stop(&self.context.metadata).await;
        if let Some(wire) = &self.context.wire {
            wire.stop();
        }
        let flusher = Arc::clone(&self.context.flusher);
        // on a thread that may block, because it waits for syncs
        let _ = tokio::task::spawn_blocking(move || flusher.stop()).await;
    }

    /// Counts what moves now.
    pub fn group_stats(&self) -> GroupStats {
        let (repaired, unclean_elections) = (self.repair.repaired_count(), self.unclean.held_count());
        let mut stats = GroupStats { repaired, unclean_elections, ..GroupStats::default() };
        for (topic, index, partition) in self.partitions() {
            stats.resting += u64::from(partition.is_waiting() && partition.core().is_none());
            if partition.offsets().is_ok() && topic.is_moving(index) {
                stats.moving += 1;
                stats.joint += u64::from(partition.electorates().len() > 1);
            }
        }
        stats
    }
}

/// Local state. `NodeContext` documents these methods.
impl Node {
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.context.metadata()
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

    pub fn leads_metadata(&self) -> bool {
        self.context.leads_metadata()
    }

    pub fn controller(&self) -> Option<i32> {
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
    pub fn is_alive(&self, node: i32) -> bool {
        self.membership.is_alive(node)
    }

    pub fn ended_ago(&self, node: i32) -> Option<Duration> {
        self.membership.ended_ago(node)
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

    pub fn leaders_version(&self) -> u64 {
        self.membership.leaders_version()
    }

    pub fn leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        self.membership.leader(topic, partition)
    }

    pub fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(i32, u64)> {
        self.membership.bytes_behind(topic, partition)
    }

    pub fn active_controller(&self) -> Option<i32> {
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

    pub fn is_out_of_touch(&self) -> bool {
        self.membership.is_out_of_touch()
    }

    pub fn assess(&self) -> Assessment {
        self.membership.assess()
    }

    pub async fn offsets_at_leaders(&self, partitions: &[(&TopicInfo, i32)]) -> Vec<Option<Range<i64>>> {
        self.membership.offsets_at_leaders(partitions).await
    }
}

/// Metadata changes and forwarding. `Controller` and `ControllerClient` document these methods.
impl Node {
    pub async fn create_topics(
        &self,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        self.controller.create_topics(topics, validate_only).await
    }

    pub async fn delete_topics(&self, topics: Vec<Uuid>) -> Vec<Result<(), MetadataError>> {
        self.controller.delete_topics(topics).await
    }

    pub async fn delete_topic(&self, topic: Uuid) -> Result<(), MetadataError> {
        self.controller.delete_topic(topic).await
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
        broker: Option<i32>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        self.controller.alter_broker(broker, change).await
    }

    pub async fn alter_group<E: From<MetadataError> + Send + 'static>(
        &self,
        group: String,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        self.controller.alter_group(group, change).await
    }

    pub async fn add_partitions(
        &self,
        topic: Uuid,
        total: usize,
        added: Vec<Vec<i32>>,
        is_pinned: bool,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        self.controller.add_partitions(topic, total, added, is_pinned).await
    }

    pub fn decides(&self) -> bool {
        self.controller.decides()
    }

    pub async fn deciding(&self) -> Option<impl Drop + '_> {
        self.controller.deciding().await
    }

    pub async fn change_access<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&Access) -> (Vec<AccessChange>, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        self.controller.change_access(plan).await
    }

    pub async fn change_features(
        &self,
        changes: Vec<FeatureChange>,
        validate_only: bool,
    ) -> Result<(), MetadataError> {
        self.controller.change_features(changes, validate_only).await
    }

    pub async fn confirmed_metadata(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        self.controller_client.confirmed_metadata().await
    }

    pub async fn pass_on(&self, request: Bytes, patience: Duration) -> Result<Bytes, ReplicationError> {
        self.controller_client.pass_on(request, patience).await
    }

    pub async fn ask_node(
        &self,
        node: i32,
        request: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        self.controller_client.ask_node(node, request, patience).await
    }

    pub async fn next_producer_id(&self) -> Result<i64, ReplicationError> {
        self.controller_client.next_producer_id().await
    }
}

/// Administration. Each method is documented on the component that it calls.
impl Node {
    pub async fn move_leader(&self, topic: &TopicInfo, partition: i32, to: i32) -> Result<(), NotMoved> {
        self.elections.move_leader(topic, partition, to).await
    }

    pub async fn elect_unclean(
        &self,
        partitions: Vec<(Uuid, i32)>,
        preview: bool,
    ) -> Vec<Result<UncleanElection, NotElected>> {
        self.unclean.elect_unclean(partitions, preview).await
    }

    pub fn quorum(&self) -> Option<Quorum> {
        self.reconfiguration.quorum()
    }

    pub async fn reassign(&self, moves: Vec<Move>) -> Vec<Result<(), MetadataError>> {
        self.placement.reassign(moves).await
    }

    pub fn answer_clients(&self, handler: ClientHandler) {
        self.dispatcher.answer_clients(handler)
    }

    pub fn compaction_stats(&self) -> CompactionStats {
        self.cleaner.compaction_stats()
    }

    pub async fn retention(&self, now_ms: i64, producer_expiration_ms: i64) {
        self.retention.retention(now_ms, producer_expiration_ms).await
    }
}
