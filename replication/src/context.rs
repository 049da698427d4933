//! The state that a node's components share: options, storage, local replicas, metadata and peer connections. `events` keeps
//! the recent leader changes and replica moves, and `selection` picks the replicas that a control loop must visit.

pub(crate) mod events;
pub(crate) mod metadata_store;
pub(crate) mod release_pauses;
pub(crate) mod selection;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use log_store::{ReplicaId, data_directory::DataDirectory};
use uuid::Uuid;

use self::{events::Events, metadata_store::MetadataStore, release_pauses::ReleasePauses};
use crate::{
    NodeId, NodeOptions, Partition, ReplicationError,
    archive::store::Archive,
    metadata::{MetadataImage, TopicInfo},
    peers::PeerTransport,
    replicas::Replicas,
    storage::{
        flusher::Flusher,
        space::{DiskSpace, Space},
    },
    supervise, tasks,
};

/// After forwarding a request, a node waits up to this long for the change to appear in its own metadata before it
/// responds.
pub(crate) const CATCH_UP: Duration = Duration::from_secs(1);
/// How often such a wait looks at the metadata.
const CATCH_UP_POLL: Duration = Duration::from_millis(1);

/// The state that all components of a node share. The data directory stays locked until this struct is dropped.
pub(crate) struct NodeContext {
    pub(crate) options: NodeOptions,
    pub(crate) directory: DataDirectory,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) space: Arc<Space>,
    /// The local replica of the metadata log.
    pub(crate) metadata: Arc<Partition>,
    pub(crate) store: MetadataStore,
    pub(crate) replicas: Arc<Replicas>,
    /// The connections to the other nodes; `None` on a standalone node.
    pub(crate) peer_transport: Option<Arc<PeerTransport>>,
    pub(crate) events: Events,
    /// Whether uploads or downloads keep failing. Fails the health check with `NodeFault::Bucket`.
    pub(crate) has_bucket_fault: AtomicBool,
    /// Whether this node has learned that a restored cluster has taken the archive over (`tier::take_over`). It stays
    /// set for a moment after this cluster has got a new ID, so ask [`Self::is_superseded`].
    pub(crate) knows_take_over: AtomicBool,
    pub(crate) release_pauses: ReleasePauses,
}

impl NodeContext {
    pub(crate) fn node_id(&self) -> NodeId {
        self.options.broker.id
    }

    /// The current metadata.
    pub(crate) fn metadata(&self) -> Arc<MetadataImage> {
        self.store.image()
    }

    /// Returns the metadata if this node can tell, without asking other nodes, that it is up to date. Only a sole
    /// metadata voter can tell. With several voters, even the controller may have been deposed without knowing it.
    pub(crate) fn complete_metadata(&self) -> Option<Arc<MetadataImage>> {
        let image = self.metadata();
        let committed = self.metadata.offsets().ok()?.high_watermark;
        (self.metadata.is_alone() && image.next_offset >= committed).then_some(image)
    }

    /// The partition, if this node has a replica of it.
    pub(crate) fn partition(&self, topic_id: Uuid, partition: i32) -> Option<Arc<Partition>> {
        self.replicas.partition(topic_id, partition)
    }

    /// All partitions with a replica on this node, except the metadata group.
    pub(crate) fn partitions(&self) -> Vec<(Arc<TopicInfo>, i32, Arc<Partition>)> {
        let image = self.metadata();
        let with_topic = |partition: Arc<Partition>| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            Some((Arc::clone(topic), partition.index(), partition))
        };
        self.replicas.partitions().into_iter().filter_map(with_topic).collect()
    }

    pub(crate) fn archive(&self) -> Result<Archive, ReplicationError> {
        Archive::current(self.replicas.store.as_ref())
    }

    /// Whether a restored cluster with the same ID has replaced this one.
    pub(crate) fn is_superseded(&self) -> bool {
        self.knows_take_over.load(Ordering::Relaxed) && self.metadata().owns_archive()
    }

    /// Whether the data disk is too full for appends. While it is, this measures the free space again from time to time.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.space.admit().is_err()
    }

    /// The free space of the data disk.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn disk_space(&self) -> std::io::Result<DiskSpace> {
        self.space.state()
    }

    /// The largest number of replicas that a node can hold. A node that has not reported its limit is assumed to have
    /// the same operating system limits as this one.
    pub(crate) fn replica_limit(&self, node: NodeId) -> u64 {
        if node == self.node_id() {
            return self.options.replica_limit;
        }

        let reported =
            self.peer_transport.as_ref().and_then(|transport| transport.registry.replica_limit_of(node));
        reported.unwrap_or(self.options.replica_limit)
    }

    /// Whether this node is the controller.
    pub(crate) fn is_metadata_leader(&self) -> bool {
        self.metadata.is_leader()
    }

    /// The controller's node ID, if known.
    pub(crate) fn controller(&self) -> Option<NodeId> {
        if self.is_metadata_leader() {
            return Some(self.node_id());
        }
        let (replica, _) = self.metadata.leader()?;
        self.metadata().broker_of_metadata_replica(replica).map(|broker| broker.id)
    }

    /// Waits until the metadata image includes all records below `offset`. `None` if that takes longer than
    /// [`CATCH_UP`].
    pub(crate) async fn wait_for_metadata(&self, offset: i64) -> Option<Arc<MetadataImage>> {
        let caught_up = async {
            while self.metadata().next_offset < offset {
                tokio::time::sleep(CATCH_UP_POLL).await;
            }
            self.metadata()
        };
        tokio::time::timeout(CATCH_UP, caught_up).await.ok()
    }

    /// The node that hosts `replica`.
    pub(crate) fn node_of_replica(&self, partition: &Partition, replica: ReplicaId) -> Option<NodeId> {
        let image = self.metadata();
        match image.topics_by_id.get(&partition.topic_id()) {
            Some(topic) => topic.node_of(partition.index(), replica),
            None => image.broker_of_metadata_replica(replica).map(|broker| broker.id),
        }
    }

    /// A metadata replica ID above all that were ever used. It is taken only once a committed record names it.
    pub(crate) fn fresh_metadata_replica(&self, image: &MetadataImage) -> ReplicaId {
        // No ID is reserved for an empty address.
        self.next_metadata_replica(image, "")
    }

    /// Chooses the metadata replica ID of the node at `address`. An initial voter that joins late gets the ID that was
    /// reserved for it. Any other node gets a new ID.
    pub(crate) fn next_metadata_replica(&self, image: &MetadataImage, address: &str) -> ReplicaId {
        let reserved = self.reserved_metadata_replica(address);
        let members = self.metadata.members();

        let registered = image.brokers.values().filter_map(|broker| Some(broker.peer.as_ref()?.replica.0));
        let decommissioned = image.gone.values().map(|gone| gone.replica.0);
        let mut used: Vec<u64> = registered.chain(decommissioned).collect();
        used.push(self.metadata.replica().0);

        if let Some(id) = reserved
            && members.contains(&id)
            && !used.contains(&id)
        {
            return ReplicaId(id);
        }
        let highest = members.into_iter().chain(used).max().unwrap_or(0);
        ReplicaId(highest + 1)
    }

    /// The metadata replica ID of the initial voter at `address`. They are numbered from 1.
    fn reserved_metadata_replica(&self, address: &str) -> Option<u64> {
        let initial_voters = self.peer_transport.as_ref()?.registry.own().initial_voters;
        let index = initial_voters.iter().position(|voter| voter == address)?;
        Some(index as u64 + 1)
    }

    /// Runs one of the node's loops, and restarts it after a panic.
    pub(crate) fn spawn_loop<T, F>(&self, name: &'static str, owner: &Arc<T>, run: fn(Weak<T>) -> F)
    where
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let owner = Arc::downgrade(owner);
        let supervised = supervise(name, move || run(Weak::clone(&owner)));
        self.replicas.control_runtime().spawn(tasks::boxed(supervised));
    }
}
