//! The peer registry: node identities, addresses and admission checks.
//!
//! A node ID belongs to one data directory at one address. A node that uses the ID with a different directory or
//! address is a *claimant*. All that a claimant may do is ask the controller to grant it the ID (see
//! `Registration::check_claim`). If there is no controller, a majority of nodes may have changed address, so a new
//! address is accepted immediately.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use log_store::ReplicaId;
use tokio::{sync::watch, time::Instant};

use super::{
    bootstrap_fence::BootstrapFence,
    frame::Hello,
    lost_writes::{LostWriteDetector, former_incarnation},
};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    NodeId, Partition, ReplicationError, lock,
    metadata::{
        METADATA_TOPIC_ID, MetadataImage, NO_REPLICA, cluster_id,
        features::{Levels, OLDEST_PEER, supports_baseline},
        record::UNKNOWN_DIRECTORIES,
    },
    raft::transport::Target,
};

/// How long this node keeps reporting a split brain after its last contact with the other side of the split.
const SPLIT_BRAIN_TTL: Duration = Duration::from_secs(5);
/// The shortest time between two warnings about peers that are too old. Such a peer reconnects many times a second.
const VERSION_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// This node's handshake message, and what it knows about its peers.
#[derive(Debug)]
pub(crate) struct PeerRegistry {
    own: Mutex<Hello>,
    /// The configured `cluster.id`, if any.
    pinned_cluster: Option<String>,
    /// Whether this node knows an active controller.
    has_controller: AtomicBool,
    peers: Mutex<KnownPeers>,
    image: ArcSwap<MetadataImage>,
    pub(crate) lost_writes: LostWriteDetector,
    /// Set when a peer reports that this node lost acknowledged writes.
    disowned: watch::Sender<Option<ReplicationError>>,
    /// Whether this node was decommissioned.
    is_gone: watch::Sender<bool>,
    /// See [`PeerRegistry::note_split`].
    split: Mutex<Option<SplitBrain>>,
}

#[derive(Debug)]
struct SplitBrain {
    /// The last contact with the other side.
    seen_at: Instant,
    advice: String,
}

/// What this node has learned about its peers, from handshakes and from the metadata.
#[derive(Debug, Default)]
struct KnownPeers {
    /// Peer addresses by node ID.
    nodes: HashMap<NodeId, Arc<str>>,
    /// Peer addresses by metadata replica ID. They are kept here because they are needed before a metadata image
    /// exists.
    voters: HashMap<ReplicaId, Arc<str>>,
    /// Whether any contacted peer already belongs to a cluster.
    found_cluster: bool,
    /// Set if this node started as an initial voter without a cluster ID.
    fence: Option<BootstrapFence>,
    /// Each node's supported feature levels.
    features: HashMap<NodeId, Levels>,
    /// The largest number of replicas that each node can hold.
    replica_limits: HashMap<NodeId, u64>,
    /// See [`PeerRegistry::block_former_addresses`].
    blocked: HashSet<Arc<str>>,
    /// When this node last warned about a peer that is too old.
    last_version_warning: Option<Instant>,
}

/// The error message for a duplicate node ID.
pub(crate) fn id_in_use(node: NodeId, address: &str) -> String {
    format!(
        "node {node} is running at {address}: give each node a --node-id of its own. To serve a backup beside its cluster, run \
         'alluvium recover --new-cluster' on it first"
    )
}

/// The error message for a decommissioned or fenced data directory.
pub(crate) fn cannot_return(node: NodeId) -> String {
    format!(
        "this data directory of node {node} was removed from the cluster (decommissioned, replaced, or dropped by \
         'alluvium recover' or a take-over), and cannot come back. Keep it if the cluster may lack its records: 'alluvium recover \
         --new-cluster' serves them separately"
    )
}

impl PeerRegistry {
    pub(super) fn new(own: Hello, pinned_cluster: Option<String>, lost_writes: LostWriteDetector) -> Self {
        Self {
            own: Mutex::new(own),
            pinned_cluster,
            has_controller: AtomicBool::new(false),
            peers: Mutex::default(),
            image: ArcSwap::default(),
            lost_writes,
            disowned: watch::Sender::default(),
            is_gone: watch::Sender::default(),
            split: Mutex::default(),
        }
    }

    /// This node's handshake message.
    pub(crate) fn own(&self) -> Hello {
        lock(&self.own).clone()
    }

    /// Updates this node's handshake message.
    pub(crate) fn update_hello(&self, change: impl FnOnce(&mut Hello)) {
        change(&mut lock(&self.own));
    }

    /// Updates this node's handshake message and clears any report of lost writes.
    pub(super) fn reset_hello(&self, change: impl FnOnce(&mut Hello)) {
        let mut own = lock(&self.own);
        change(&mut own);
        self.disowned.send_replace(None);
    }

    pub(crate) fn set_has_controller(&self, has_controller: bool) {
        self.has_controller.store(has_controller, Ordering::Relaxed);
    }

    /// If `cluster.id` is configured, rejects a peer that belongs to a different cluster.
    pub(super) fn check_pin(&self, other: &Hello) -> Result<(), String> {
        // This node's own ID may follow the configured one, or precede it.
        if self.own().cluster == other.cluster || self.is_across_id_change(other) {
            return Ok(());
        }

        if let Some(pinned) = &self.pinned_cluster
            && !other.cluster.is_empty()
            && *pinned != other.cluster
        {
            return Err(format!(
                "node {} has cluster.id={pinned}, and node {} at {} belongs to cluster {}",
                self.own().node,
                other.node,
                other.address,
                other.cluster
            ));
        }
        Ok(())
    }

    /// Checks that a peer may be part of this cluster. The error is a message for the operator.
    pub(super) fn check(&self, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let this_node = format!("node {} at {}", own.node, own.address);

        if self.is_foreign(other) {
            return Err(format!(
                "{this_node} belongs to cluster {}, and the data directory of node {} to cluster {}. Keep that directory, \
                 and check the seeds. If the other nodes lost their data and bootstrapped a new cluster, stop them and \
                 see 'alluvium recover --help'",
                own.cluster, other.node, other.cluster
            ));
        }
        self.check_pin(other)?;

        let is_same_process = own.directory == other.directory && own.run == other.run;
        if own.node == other.node && !is_same_process {
            return Err(id_in_use(own.node, &own.address));
        }

        let both_new = own.cluster.is_empty() && other.cluster.is_empty();
        if both_new && own.initial_voters != other.initial_voters {
            return Err(format!(
                "the seeds differ: {this_node} was started with {}, and node {} with {}. Give all nodes of a new cluster the same \
                 --seeds",
                own.initial_voters.join(","),
                other.node,
                other.initial_voters.join(",")
            ));
        }

        self.check_version(other)?;
        let image = self.image.load();
        if let Some((name, level)) = image.features.unknown_to(&other.features) {
            return Err(format!(
                "cluster {} has level {level} of feature {name}, which node {} does not support: upgrade that node",
                own.cluster, other.node
            ));
        }

        if self.is_gone(other) {
            return Err(cannot_return(other.node));
        }

        // Accept a peer with a different data directory if its metadata replica ID is higher than the registered one.
        // The higher ID shows that the peer's directory was replaced, and that this node's metadata does not reflect
        // that yet. A replaced directory that may return is told to rejoin instead.
        if !other.cluster.is_empty()
            && !self.has_dropped(other)
            && let Some(known) = image.peer(other.node)
            && known.directory != other.directory
            && known.replica >= other.replica
        {
            return Err(format!(
                "node {} of cluster {} has the data directory {}, and this one is {}: start it on its own data directory. \
                 If 'alluvium restore --take-over' made this one, stop the old nodes first",
                other.node, own.cluster, known.directory, other.directory
            ));
        }
        Ok(())
    }

    /// Rejects a peer that is older than [`OLDEST_PEER`]. Also logs the advice, because the side that connects treats
    /// such a peer as merely unreachable.
    fn check_version(&self, other: &Hello) -> Result<(), String> {
        if supports_baseline(&other.features) {
            return Ok(());
        }

        let advice = format!(
            "node {} at {} runs a version older than {OLDEST_PEER}, and cannot share a cluster with node {}: upgrade it \
             to {OLDEST_PEER} first",
            other.node,
            other.address,
            self.own().node
        );

        let mut peers = lock(&self.peers);
        if peers.last_version_warning.is_none_or(|warned| warned.elapsed() >= VERSION_WARNING_INTERVAL) {
            peers.last_version_warning = Some(Instant::now());
            tracing::warn!("{advice}");
        }
        Err(advice)
    }

    /// Whether a peer belongs to another cluster. If so, neither node can fence the other, even if one cluster is a
    /// copy of the other.
    pub(super) fn is_foreign(&self, other: &Hello) -> bool {
        let own = self.own().cluster;
        !own.is_empty()
            && !other.cluster.is_empty()
            && own != other.cluster
            && !self.is_across_id_change(other)
    }

    /// Whether a peer is a member of this cluster, and only one of the two nodes has its new ID yet. The nodes of the
    /// cluster that keeps the former ID have other directories.
    fn is_across_id_change(&self, other: &Hello) -> bool {
        cluster_id::are_consecutive(&self.own().cluster, &other.cluster)
            && self.image.load().peer(other.node).is_some_and(|known| known.directory == other.directory)
    }

    /// Whether a peer's directory and address match its registration.
    pub(super) fn is_registered(&self, other: &Hello) -> bool {
        self.image
            .load()
            .peer(other.node)
            .is_some_and(|known| known.directory == other.directory && known.address == other.address)
    }

    /// Whether a node's data directory was decommissioned or fenced.
    pub(super) fn is_gone(&self, other: &Hello) -> bool {
        let image = self.image.load();
        if image.gone.contains_key(&other.directory) {
            return true;
        }

        // A recovery also fences directories whose IDs it does not know: those of all members with a lower metadata
        // replica ID than the fence's, unless they are registered.
        let Some(fence) = image.gone.get(&UNKNOWN_DIRECTORIES) else { return false };
        let predates_recovery = !other.cluster.is_empty() && (1..fence.replica.0).contains(&other.replica.0);
        predates_recovery && image.peer(other.node).is_none_or(|known| known.directory != other.directory)
    }

    /// Whether this node's metadata says that the peer's data directory was fenced, or that the peer's replicas were
    /// replaced.
    pub(super) fn has_dropped(&self, other: &Hello) -> bool {
        let former = former_incarnation(other.directory, other.replica);
        self.is_gone(other) || (!other.cluster.is_empty() && self.image.load().gone.contains_key(&former))
    }

    /// Records a split brain, in which this node and a peer have each fenced the other. Returns advice for the
    /// operator.
    pub(super) fn note_split(&self, other: &Hello) -> String {
        let own = self.own().node;
        let Hello { node, address, .. } = other;
        let advice = format!(
            "nodes {own} and {node} (at {address}) were recovered separately: each was first in its own 'alluvium \
             recover', so their metadata differs and they cannot form a cluster. Keep the one with the higher end \
             offsets, and start the other on an empty directory; then run 'alluvium cluster recover --all'. Keep the \
             other's old directory: 'alluvium recover --new-cluster' serves its records separately"
        );

        // Log only the first of a series of contacts.
        if self.split_brain_advice().is_none() {
            tracing::error!("{advice}");
        }
        *lock(&self.split) = Some(SplitBrain { seen_at: Instant::now(), advice: advice.clone() });
        advice
    }

    /// The latest split-brain advice from [`PeerRegistry::note_split`], if it is younger than `SPLIT_BRAIN_TTL`.
    pub(crate) fn split_brain_advice(&self) -> Option<String> {
        let split = lock(&self.split);
        let split = split.as_ref()?;
        (split.seen_at.elapsed() < SPLIT_BRAIN_TTL).then(|| split.advice.clone())
    }

    /// Whether a peer's address differs from its registration and has not been accepted yet.
    pub(super) fn has_moved(&self, other: &Hello) -> bool {
        let image = self.image.load();
        let is_registered_elsewhere = image
            .peer(other.node)
            .is_some_and(|known| known.directory == other.directory && known.address != other.address);

        is_registered_elsewhere
            && self.address_of_node(other.node).is_none_or(|accepted| *accepted != *other.address)
    }

    /// Whether a peer needs the controller's approval because it claims a registered node ID with a new directory or
    /// address.
    pub(super) fn is_claimant(&self, other: &Hello) -> bool {
        let is_replacement = other.cluster.is_empty()
            && self.image.load().peer(other.node).is_some_and(|known| known.directory != other.directory);
        is_replacement || (self.has_moved(other) && self.has_controller.load(Ordering::Relaxed))
    }

    /// Whether `replica` was removed from the partition. After an unclean election, such a replica may have an
    /// arbitrarily high term.
    pub(super) fn is_former_member(&self, partition: &Partition, replica: ReplicaId) -> bool {
        let image = self.image.load();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };

        // An ID that is not allocated yet belongs to a replica that is newer than this node's metadata.
        !topic.replicas_of(partition.index()).contains(&replica) && image.is_replica_id_allocated(replica)
    }

    /// If the metadata lists neither this node's address nor any of its seeds, the node may have been restored from a
    /// backup. In that case, this method blocks connections to the addresses that the metadata does list. The block
    /// lasts until a peer identifies itself with one of those addresses.
    pub(crate) fn block_former_addresses(&self, seeds: &[String]) {
        let own = self.own();
        let image = self.image.load();
        let former: HashSet<Arc<str>> = image
            .brokers
            .keys()
            .filter_map(|node| image.peer(*node))
            .map(|peer| Arc::from(peer.address.as_str()))
            .collect();

        let are_all_new = own.initial_voters.iter().all(|voter| !former.contains(voter.as_str()));
        if !seeds.is_empty() && former.len() > 1 && are_all_new {
            tracing::warn!(
                "this node's address and all its seeds are new: it does not connect to the cluster's former addresses"
            );
            lock(&self.peers).blocked = former;
        }
    }

    pub(crate) fn is_address_blocked(&self, address: &str) -> bool {
        lock(&self.peers).blocked.contains(address)
    }

    /// Returns a message for the operator if a peer has lost acknowledged writes.
    pub(super) fn describe_lost_writes(&self, other: &Hello) -> Option<String> {
        let image = self.image.load();
        let is_member = !other.cluster.is_empty();
        if is_member && image.peer(other.node).is_some_and(|known| known.replica < other.replica) {
            // The peer has already rejoined, and the local metadata is stale.
            return None;
        }

        if is_member && image.gone.contains_key(&former_incarnation(other.directory, other.replica)) {
            return Some(format!(
                "node {} has replicas that were replaced: its data directory is an old copy, or 'alluvium recover' has not run on it with the \
                 --survivors of node {}",
                other.node,
                self.own().node
            ));
        }

        let lost_round = self.lost_writes.lost_round(other)?;
        let recovered_round = other.run.after;
        Some(format!(
            "node {} lost records or votes: it had written round {} of its write-ahead log, according to node {}, but \
             started with round {}. Its disk lost writes, or an old copy of its data directory was restored",
            other.node,
            lost_round,
            self.own().node,
            recovered_round
        ))
    }

    /// Records a peer's report that this node lost acknowledged writes.
    pub(super) fn record_reported_loss(&self, sent_hello: &Hello, loss: &str) {
        let own = lock(&self.own);
        if own.replica != sent_hello.replica || own.is_suspect != sent_hello.is_suspect {
            // This node began to rejoin after it sent the handshake, so the peer's response is stale. Ignore it.
            return;
        }

        self.disowned.send_replace(Some(ReplicationError::Suspect(loss.to_owned())));
    }

    /// Checks that a connection to `address` reached the intended node. With a stale DNS name or a reused IP address,
    /// it may have reached another cluster member. If no node advertises `address` (a seed alias, for example), any
    /// peer is accepted.
    pub(super) fn check_address(&self, address: &str, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let is_initial_voter = |address: &str| own.initial_voters.iter().any(|voter| voter == address);
        let are_initial_voters = is_initial_voter(address) && is_initial_voter(&other.address);
        let is_misdirected = other.address != address
            && (are_initial_voters
                || self.has_moved(other)
                || self.node_at(address).is_some_and(|node| node != other.node));
        let is_this_node = other.directory == own.directory;

        if is_misdirected || is_this_node {
            return Err(format!("the address leads to node {} at {}", other.node, other.address));
        }
        Ok(())
    }

    /// The node that advertises an address. If several do, the one with the lowest ID.
    pub(crate) fn node_at(&self, address: &str) -> Option<NodeId> {
        let peers = lock(&self.peers);
        peers
            .nodes
            .iter()
            .filter(|(_, advertised)| advertised.as_ref() == address)
            .map(|(node, _)| *node)
            .min()
    }

    /// Records a peer's address and features after a handshake. Fails if the [`BootstrapFence`] rejects the peer.
    pub(super) fn record_handshake(&self, other: Hello) -> Result<(), String> {
        let address: Arc<str> = Arc::from(other.address.as_str());
        let own_cluster = self.own().cluster;
        let has_cluster = !other.cluster.is_empty();
        let has_valid_replica = self.has_valid_replica(&other, &own_cluster);

        if has_cluster && other.cluster != own_cluster && !self.is_across_id_change(&other) {
            self.admit_cluster_of(&other)?;
        }
        self.lost_writes.record_handshake(&other);

        let mut peers = lock(&self.peers);
        peers.features.insert(other.node, other.features);
        if let Some(limit) = other.replica_limit {
            peers.replica_limits.insert(other.node, limit);
        }
        if peers.blocked.contains(&address) {
            // A member still runs at a former address, so the cluster has not moved.
            peers.blocked.clear();
        }
        if has_cluster {
            peers.found_cluster = true;
        }
        peers.nodes.insert(other.node, Arc::clone(&address));
        if has_valid_replica {
            peers.voters.insert(other.replica, address);
        }
        Ok(())
    }

    /// Whether the metadata replica ID that a peer reports is really its own.
    fn has_valid_replica(&self, other: &Hello, own_cluster: &str) -> bool {
        // A joining node gets its metadata replica ID only when it registers. Until then the node assumes that it is an
        // initial voter, so the ID that it reports may belong to another node.
        let is_joining = other.cluster.is_empty() && !own_cluster.is_empty();
        // A node that stopped in the middle of a rejoin has no valid replica ID.
        if is_joining || other.replica == NO_REPLICA {
            return false;
        }

        let image = self.image.load();
        let belongs_to_another_node = image.brokers.values().any(|broker| {
            broker.id != other.node && broker.peer.as_ref().is_some_and(|peer| peer.replica == other.replica)
        });
        !belongs_to_another_node
    }

    /// Records that a peer belongs to a cluster, unless the [`BootstrapFence`] rejects that cluster.
    ///
    /// Shares a lock with [`Self::try_begin_bootstrap`], so that a node either finds a cluster or is fenced from it.
    fn admit_cluster_of(&self, other: &Hello) -> Result<(), String> {
        let mut peers = lock(&self.peers);
        if let Some(fence) = &mut peers.fence
            && !fence.admits(&other.cluster)
        {
            fence.defer(other.cluster.clone());
            return Err(format!(
                "node {} belongs to cluster {}, and this node may be bootstrapping another one",
                other.node, other.cluster
            ));
        }
        peers.found_cluster = true;
        Ok(())
    }

    /// Raises the [`BootstrapFence`], which rejects the members of any cluster that has not proved to be this node's own.
    /// Returns `false` instead if a contacted peer already belongs to a cluster, which this node must then join.
    pub(crate) fn try_begin_bootstrap(&self) -> bool {
        test_hook! {
            if planted::has(Bug::NoBootstrapFence) {
                return !self.has_found_cluster();
            }
        }

        let mut peers = lock(&self.peers);
        if peers.found_cluster {
            return false;
        }
        peers.fence.get_or_insert_default();
        true
    }

    /// Calls `visit` with the fence under the lock. Returns `None` if no fence was raised.
    pub(super) fn with_fence<T>(&self, visit: impl FnOnce(&mut BootstrapFence) -> T) -> Option<T> {
        lock(&self.peers).fence.as_mut().map(visit)
    }

    /// Whether any contacted peer already belongs to a cluster.
    pub(crate) fn has_found_cluster(&self) -> bool {
        lock(&self.peers).found_cluster
    }

    /// A node's supported feature levels; `None` before the first handshake.
    pub(crate) fn levels_of(&self, node: NodeId) -> Option<Levels> {
        lock(&self.peers).features.get(&node).cloned()
    }

    /// If a peer has reported that this node lost acknowledged writes, returns the error that this node must stop with.
    pub(crate) fn reported_loss(&self) -> Option<ReplicationError> {
        self.disowned.borrow().clone()
    }

    /// Waits for [`PeerRegistry::reported_loss`].
    pub(crate) async fn wait_for_reported_loss(&self) -> ReplicationError {
        let mut reports = self.disowned.subscribe();
        // Cannot fail: `self` owns the sender.
        let reason = reports.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or(ReplicationError::Stopping)
    }

    /// Marks this node as decommissioned.
    pub(crate) fn mark_decommissioned(&self) {
        self.is_gone.send_replace(true);
    }

    pub(crate) fn is_decommissioned(&self) -> bool {
        *self.is_gone.borrow()
    }

    /// Waits until this node is decommissioned.
    pub(crate) async fn wait_until_decommissioned(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.is_gone.subscribe().wait_for(|gone| *gone).await;
    }

    /// Sets a metadata replica's address unless it is already known.
    pub(super) fn set_default_address(&self, replica: ReplicaId, address: &str) {
        lock(&self.peers).voters.entry(replica).or_insert_with(|| Arc::from(address));
    }

    /// Adopts a new metadata image, and the addresses of the registrations that it changes.
    pub(crate) fn learn(&self, image: &Arc<MetadataImage>) {
        let previous = self.image.swap(Arc::clone(image));
        if Arc::ptr_eq(&previous.brokers, &image.brokers) {
            return;
        }

        let mut peers = lock(&self.peers);
        for broker in image.brokers.values() {
            // A handshake may have supplied a newer address than the one in a node's registration. Skip unchanged
            // registrations, so that they do not overwrite such an address.
            let former = previous.brokers.get(&broker.id);
            if former == Some(broker) {
                continue;
            }
            let Some(peer) = &broker.peer else { continue };

            let former_peer = former.and_then(|former| former.peer.as_ref());
            let has_rejoined = former_peer.is_some_and(|former| former.replica < peer.replica);
            if has_rejoined {
                self.lost_writes.reset_after_rejoin(peer.directory, peer.replica);
            }

            if !peer.address.is_empty() {
                let address: Arc<str> = Arc::from(peer.address.as_str());
                peers.nodes.insert(broker.id, Arc::clone(&address));
                peers.voters.insert(peer.replica, address);
            }
        }
    }

    /// The address of the node that holds a replica.
    pub(crate) fn address_of(&self, target: Target) -> Option<Arc<str>> {
        if target.topic == METADATA_TOPIC_ID {
            return lock(&self.peers).voters.get(&target.replica).cloned();
        }
        self.address_of_node(self.node_of(target)?)
    }

    /// The node to which the metadata assigns a replica.
    pub(super) fn node_of(&self, target: Target) -> Option<NodeId> {
        let image = self.image.load();
        image.topics_by_id.get(&target.topic)?.node_of(target.partition, target.replica)
    }

    /// The largest number of replicas that a node can hold; `None` before the first handshake.
    pub(crate) fn replica_limit_of(&self, node: NodeId) -> Option<u64> {
        lock(&self.peers).replica_limits.get(&node).copied()
    }

    pub(crate) fn address_of_node(&self, node: NodeId) -> Option<Arc<str>> {
        lock(&self.peers).nodes.get(&node).cloned()
    }

    /// The known addresses of all other nodes, sorted, without the blocked ones.
    pub(crate) fn others(&self) -> Vec<Arc<str>> {
        let own = self.own().address;
        let peers = lock(&self.peers);

        let mut others: Vec<_> = peers.nodes.values().chain(peers.voters.values()).cloned().collect();
        others.sort();
        others.dedup();
        others.retain(|address| **address != *own && !peers.blocked.contains(address));
        others
    }
}
