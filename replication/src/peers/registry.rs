//! What a node knows of itself and of the others: who they are, where they are, and whether they may take part.
//!
//! A node ID belongs to one data directory at one address. A node that greets with another directory or address is a *claimant*: it may only
//! ask the controller for the ID (`cluster::registration::identity`). Without a controller a new address is accepted at once, because most nodes may
//! have moved.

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
    frame::Hello,
    lost_writes::{Promises, former_life},
};
use crate::{
    Partition, ReplicationError, lock,
    metadata::{Gone, METADATA_TOPIC_ID, MetadataImage, NO_REPLICA, PeerInfo, features::Levels},
    raft::transport::Target,
    recover::UNKNOWN_DIRECTORIES,
};

/// How long a node that was recovered apart counts as running after it was last reached.
const SPLIT_LASTS: Duration = Duration::from_secs(5);

/// What this node tells about itself, and what it knows of the others.
#[derive(Debug)]
pub(crate) struct Book {
    own: Mutex<Hello>,
    /// `cluster.id`.
    pinned_cluster: Option<String>,
    /// Whether this node knows an active controller.
    has_controller: AtomicBool,
    places: Mutex<Places>,
    image: ArcSwap<MetadataImage>,
    pub(crate) promises: Promises,
    /// Why nobody can count on this node any more.
    disowned: watch::Sender<Option<ReplicationError>>,
    /// Whether this node was taken out of the cluster.
    is_gone: watch::Sender<bool>,
    /// See [`Book::note_split`].
    split: Mutex<Option<(Instant, String)>>,
}

#[derive(Debug, Default)]
struct Places {
    nodes: HashMap<i32, Arc<str>>,
    /// By replicas of the metadata, which have to be found before there is an image.
    voters: HashMap<ReplicaId, Arc<str>>,
    /// Whether one of the nodes that were met belongs to a cluster.
    met_cluster: bool,
    /// The levels up to which nodes know features.
    features: HashMap<i32, Levels>,
    /// See [`Book::shun_former_addresses`].
    shunned: HashSet<Arc<str>>,
}

/// Why a second process with a node's ID is rejected.
pub(crate) fn id_in_use(node: i32, address: &str) -> String {
    format!(
        "node {node} is running at {address}: give each node a --node-id of its own. To serve a backup beside its cluster, run \
         'alluvium recover --new-cluster' on it first"
    )
}

/// Why a data directory that was decommissioned or fenced is rejected.
pub(crate) fn cannot_return(node: i32) -> String {
    format!(
        "this data directory of node {node} was taken out of the cluster (decommissioned, replaced, or dropped by 'alluvium recover'), \
         and cannot come back. Keep it if the cluster may lack its records: 'alluvium recover --new-cluster' serves them separately"
    )
}

impl Book {
    pub(super) fn new(own: Hello, pinned_cluster: Option<String>, promises: Promises) -> Self {
        Self {
            own: Mutex::new(own),
            pinned_cluster,
            has_controller: AtomicBool::new(false),
            places: Mutex::default(),
            image: ArcSwap::default(),
            promises,
            disowned: watch::Sender::default(),
            is_gone: watch::Sender::default(),
            split: Mutex::default(),
        }
    }

    pub(crate) fn own(&self) -> Hello {
        lock(&self.own).clone()
    }

    /// Changes what this node tells about itself.
    pub(crate) fn tell(&self, change: impl FnOnce(&mut Hello)) {
        change(&mut lock(&self.own));
    }

    /// [`Book::tell`], and forgets what the others have said about this node.
    pub(super) fn tell_anew(&self, change: impl FnOnce(&mut Hello)) {
        let mut own = lock(&self.own);
        change(&mut own);
        self.disowned.send_replace(None);
    }

    pub(crate) fn set_has_controller(&self, has_controller: bool) {
        self.has_controller.store(has_controller, Ordering::Relaxed);
    }

    /// Checks another node's cluster against `cluster.id`.
    pub(super) fn check_pin(&self, other: &Hello) -> Result<(), String> {
        match self.pinned_cluster.as_ref().filter(|id| !other.cluster.is_empty() && **id != other.cluster) {
            Some(id) => Err(format!(
                "node {} has cluster.id={id}, and node {} at {} belongs to cluster {}",
                self.own().node,
                other.node,
                other.address,
                other.cluster
            )),
            None => Ok(()),
        }
    }

    /// Whether another node belongs to this one's cluster. The error is for the person who started it.
    pub(super) fn check(&self, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let place = format!("node {} at {}", own.node, own.address);
        if self.is_foreign(other) {
            return Err(format!(
                "{place} belongs to cluster {}, and the data directory of node {} to cluster {}. Keep that directory, and check the \
                 seeds. If the other nodes lost their data and founded a new cluster, stop them and see 'alluvium recover --help'",
                own.cluster, other.node, other.cluster
            ));
        }
        self.check_pin(other)?;
        if own.node == other.node && (own.directory, own.run) != (other.directory, other.run) {
            return Err(id_in_use(own.node, &own.address));
        }
        let both_new = own.cluster.is_empty() && other.cluster.is_empty();
        if both_new && own.founders != other.founders {
            return Err(format!(
                "the seeds differ: {place} was started with {}, and node {} with {}. Give all nodes of a new cluster the same \
                 --seeds",
                own.founders.join(","),
                other.node,
                other.founders.join(",")
            ));
        }
        let image = self.image.load();
        if let Some((name, level)) = image.features.unknown_to(&other.features) {
            return Err(format!(
                "cluster {} has level {level} of feature {name}, which the program of node {} does not know: start a newer one",
                own.cluster, other.node
            ));
        }
        if self.is_gone(other) {
            return Err(cannot_return(other.node));
        }
        // a later replica of the metadata shows a replacement that this node does not know of yet
        let is_other =
            |known: &&PeerInfo| known.directory != other.directory && known.replica >= other.replica;
        if let Some(known) = image.peer(other.node).filter(is_other).filter(|_| !other.cluster.is_empty()) {
            return Err(format!(
                "node {} of cluster {} has the data directory {}, and this one is {}: start it on its own data directory",
                other.node, own.cluster, known.directory, other.directory
            ));
        }
        Ok(())
    }

    /// Whether a node belongs to another cluster. Neither has a say about the other then, even if one is a copy of the other's cluster.
    pub(super) fn is_foreign(&self, other: &Hello) -> bool {
        let own = &lock(&self.own).cluster;
        !own.is_empty() && !other.cluster.is_empty() && *own != other.cluster
    }

    /// Whether a node greets with the directory and the address of a member.
    pub(super) fn is_registered(&self, other: &Hello) -> bool {
        self.image
            .load()
            .peer(other.node)
            .is_some_and(|it| it.directory == other.directory && it.address == other.address)
    }

    /// Whether a node's data directory was decommissioned or fenced.
    pub(super) fn is_gone(&self, other: &Hello) -> bool {
        let image = self.image.load();
        let predates_recovery = |fence: &Gone| {
            !other.cluster.is_empty()
                && (1..fence.replica.0).contains(&other.replica.0)
                && image.peer(other.node).is_none_or(|it| it.directory != other.directory)
        };
        image.gone.contains_key(&other.directory)
            || image.gone.get(&UNKNOWN_DIRECTORIES).is_some_and(predates_recovery)
    }

    /// Whether this node's metadata has dropped another node's directory, or the replicas that it greets with.
    pub(super) fn has_dropped(&self, other: &Hello) -> bool {
        let former = former_life(other.directory, other.replica);
        self.is_gone(other) || !other.cluster.is_empty() && self.image.load().gone.contains_key(&former)
    }

    /// Notes that this node and another one have each dropped the other. Returns what the operator has to know.
    pub(super) fn note_split(&self, other: &Hello) -> String {
        let (own, Hello { node, address, .. }) = (self.own().node, other);
        let advice = format!(
            "nodes {own} and {node} (at {address}) were recovered apart: each was first in its own 'alluvium recover', so their metadata \
             differs and they cannot form a cluster. Keep the one with the higher end offsets, and start the other on an empty directory; \
             then run 'alluvium cluster recover --all'. Keep the other's old directory: 'alluvium recover --new-cluster' serves its records separately"
        );
        if self.split().is_none() {
            tracing::error!("{advice}");
        }
        *lock(&self.split) = Some((Instant::now(), advice.clone()));
        advice
    }

    /// The last result of [`Book::note_split`], if it is recent.
    pub(crate) fn split(&self) -> Option<String> {
        lock(&self.split).as_ref().filter(|(at, _)| at.elapsed() < SPLIT_LASTS).map(|(_, it)| it.clone())
    }

    /// Whether a node has another address than the registered one, and was not accepted there.
    pub(super) fn has_moved(&self, other: &Hello) -> bool {
        let image = self.image.load();
        image
            .peer(other.node)
            .is_some_and(|it| it.directory == other.directory && it.address != other.address)
            && self.address_of_node(other.node).is_none_or(|at| *at != *other.address)
    }

    /// See the module.
    pub(super) fn is_claimant(&self, other: &Hello) -> bool {
        let is_replacement = other.cluster.is_empty()
            && self.image.load().peer(other.node).is_some_and(|it| it.directory != other.directory);
        is_replacement || self.has_moved(other) && self.has_controller.load(Ordering::Relaxed)
    }

    /// Whether a replica was dropped from the partition of `own`. After an unclean election it may still have any term.
    pub(super) fn is_former_member(&self, own: &Partition, replica: ReplicaId) -> bool {
        let image = self.image.load();
        image.topics_by_id.get(&own.topic_id()).is_some_and(|topic| {
            !topic.replicas_of(own.index()).contains(&replica) && image.has_given_out(replica)
        })
    }

    /// If neither this node's address nor any seed is in the metadata, the node may be a restored backup. It then connects to no address of
    /// the metadata, unless a node greets it from one.
    pub(crate) fn shun_former_addresses(&self, seeds: &[String]) {
        let (own, image) = (self.own(), self.image.load());
        let former = image.brokers.keys().filter_map(|node| Some(Arc::from(&*image.peer(*node)?.address)));
        let former: HashSet<Arc<str>> = former.collect();
        if !seeds.is_empty() && former.len() > 1 && own.founders.iter().all(|it| !former.contains(&**it)) {
            tracing::warn!(
                "this node's address and all its seeds are new: it does not connect to the cluster's former addresses"
            );
            lock(&self.places).shunned = former;
        }
    }

    pub(crate) fn is_shunned(&self, address: &str) -> bool {
        lock(&self.places).shunned.contains(address)
    }

    /// Why nobody may count on another node: it lost what it had promised. The words are for the person who started it.
    pub(super) fn loss(&self, other: &Hello) -> Option<String> {
        let image = self.image.load();
        let is_member = !other.cluster.is_empty();
        if is_member && image.peer(other.node).is_some_and(|known| known.replica < other.replica) {
            // it has rejoined, and this node's metadata does not say so yet
            return None;
        }
        if is_member && image.gone.contains_key(&former_life(other.directory, other.replica)) {
            return Some(format!(
                "node {} has replicas that were replaced: its data directory is an old copy, or 'alluvium recover' has not run on it with the \
                 --survivors of node {}",
                other.node,
                self.own().node
            ));
        }
        Some(format!(
            "node {} lost records or votes: it had written round {} of its write-ahead log, as node {} knows, and started with round {}. Its \
             disk forgot the rest, or an old copy of its data directory was put back",
            other.node,
            self.promises.lost(other)?,
            self.own().node,
            other.run?.after
        ))
    }

    /// Notes that another node does not count on this one any more.
    pub(super) fn disown(&self, greeted_as: &Hello, loss: &str, by: &Hello) {
        let own = lock(&self.own);
        if (own.replica, own.is_suspect) != (greeted_as.replica, greeted_as.is_suspect) {
            // the answer to a greeting from before it began to rejoin
            return;
        }
        let node = own.node;
        self.disowned.send_replace(Some(match by.is_suspect {
            Some(_) => ReplicationError::Suspect(loss.to_owned()),
            None => ReplicationError::Refused(format!(
                "{loss}. Node {node} cannot rejoin by itself, because node {} runs an earlier version",
                by.node
            )),
        }));
    }

    /// Checks that a connection to `address` has reached the node that it was meant for. A stale name or a reused IP address can lead to
    /// another member. An address that no node advertises, as a seed may have, can lead to any other node.
    pub(super) fn check_address(&self, address: &str, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let are_founders =
            [address, &other.address].iter().all(|it| own.founders.iter().any(|founder| founder == it));
        let is_misdirected = other.address != address
            && (are_founders
                || self.has_moved(other)
                || self.node_at(address).is_some_and(|node| node != other.node));
        match is_misdirected || other.directory == own.directory {
            true => Err(format!("the address leads to node {} at {}", other.node, other.address)),
            false => Ok(()),
        }
    }

    /// The node that advertises an address.
    pub(crate) fn node_at(&self, address: &str) -> Option<i32> {
        lock(&self.places).nodes.iter().filter(|(_, at)| ***at == *address).map(|(node, _)| *node).min()
    }

    /// Notes where a node is reached.
    pub(super) fn met(&self, other: Hello) {
        let address = &Arc::from(other.address.as_str());
        // a node that comes to a cluster has a replica of the metadata only once it is registered; until then it counts itself among the
        // founders, where its number is another one's
        let has_replica = !other.cluster.is_empty() || self.own().cluster.is_empty();
        // the same goes for one that ended while it rejoined
        let image = self.image.load();
        let mut brokers = image.brokers.values().filter(|broker| broker.id != other.node);
        let has_replica = has_replica
            && other.replica != NO_REPLICA
            && !brokers.any(|it| it.peer.as_ref().is_some_and(|peer| peer.replica == other.replica));
        self.promises.met(&other);
        let mut places = lock(&self.places);
        places.features.insert(other.node, other.features);
        if places.shunned.contains(address) {
            places.shunned.clear();
        }
        places.met_cluster |= !other.cluster.is_empty();
        places.nodes.insert(other.node, Arc::clone(address));
        if has_replica {
            places.voters.insert(other.replica, Arc::clone(address));
        }
    }

    /// Whether one of the nodes that were met belongs to a cluster.
    pub(crate) fn has_met_cluster(&self) -> bool {
        lock(&self.places).met_cluster
    }

    /// The levels up to which a node knows features; `None` if it was not met.
    pub(crate) fn levels_of(&self, node: i32) -> Option<Levels> {
        lock(&self.places).features.get(&node).cloned()
    }

    /// Why nobody can count on this node any more, if another node has said so.
    pub(crate) fn why_disowned(&self) -> Option<ReplicationError> {
        self.disowned.borrow().clone()
    }

    /// Waits for [`Book::why_disowned`].
    pub(crate) async fn disowned(&self) -> ReplicationError {
        // the sender lives as long as this book
        let why = self.disowned.subscribe().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or(ReplicationError::Stopping)
    }

    /// Notes that this node was taken out of the cluster.
    pub(crate) fn leaves(&self) {
        self.is_gone.send_replace(true);
    }

    /// Waits until this node was taken out of the cluster.
    pub(crate) async fn taken_out(&self) {
        // the sender lives as long as this book
        let _ = self.is_gone.subscribe().wait_for(|gone| *gone).await;
    }

    /// Notes where a replica of the metadata is before its node was met.
    pub(super) fn expect(&self, replica: ReplicaId, address: &str) {
        lock(&self.places).voters.entry(replica).or_insert_with(|| Arc::from(address));
    }

    pub(crate) fn learn(&self, image: &Arc<MetadataImage>) {
        let before = self.image.swap(Arc::clone(image));
        if Arc::ptr_eq(&before.brokers, &image.brokers) {
            return;
        }
        let mut places = lock(&self.places);
        // the address of a node that has not registered again may be older than the one at which it was met
        let changed = image.brokers.values().filter(|broker| before.brokers.get(&broker.id) != Some(broker));
        for broker in changed {
            if let Some(peer) = &broker.peer {
                let former = before.brokers.get(&broker.id).and_then(|former| former.peer.as_ref());
                if former.is_some_and(|former| former.replica < peer.replica) {
                    self.promises.forgive(peer.directory, peer.replica);
                }
                if peer.address.is_empty() {
                    continue;
                }
                let address: Arc<str> = Arc::from(peer.address.as_str());
                places.nodes.insert(broker.id, Arc::clone(&address));
                places.voters.insert(peer.replica, address);
            }
        }
    }

    pub(crate) fn address_of(&self, target: Target) -> Option<Arc<str>> {
        if target.topic == METADATA_TOPIC_ID {
            return lock(&self.places).voters.get(&target.replica).cloned();
        }
        let image = self.image.load();
        let node = image.topics_by_id.get(&target.topic)?.node_of(target.partition, target.replica)?;
        self.address_of_node(node)
    }

    pub(crate) fn address_of_node(&self, node: i32) -> Option<Arc<str>> {
        lock(&self.places).nodes.get(&node).cloned()
    }

    /// The addresses of all other nodes that are known.
    pub(crate) fn others(&self) -> Vec<Arc<str>> {
        let own = self.own().address;
        let places = lock(&self.places);
        let mut others: Vec<_> = places.nodes.values().chain(places.voters.values()).cloned().collect();
        others.sort();
        others.dedup();
        others.retain(|address| **address != *own && !places.shunned.contains(address));
        others
    }
}
