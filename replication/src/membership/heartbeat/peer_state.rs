//! What the heartbeats say about the nodes: which are reachable, which may lead, and whose disks work.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use uuid::Uuid;

use super::{
    DECLINES_LEADERSHIP, DISK_IS_FULL, DISK_IS_SLOW, FAULTS, IS_SUPERSEDED, IS_UNFIT, NodesAndFlags,
    ONLY_ON_PROBATION, PeerStatus,
};
use crate::{
    NodeFault, NodeId, Partition,
    membership::{Membership, is_majority},
};

/// Liveness and connectivity.
impl Membership {
    /// Whether a node sends heartbeats. Always true for the local node.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.context.node_id() || self.cluster.as_ref().is_some_and(|cluster| cluster.is_alive(node))
    }

    /// The IDs of the other live nodes, sorted.
    pub(crate) fn live_peers(&self) -> Vec<NodeId> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let peers = cluster.peer_status();
        let mut live: Vec<_> =
            peers.iter().filter(|(_, peer)| peer.is_alive()).map(|(node, _)| *node).collect();
        live.sort_unstable();
        live
    }

    /// Time since a node's last heartbeat. `None` if none has arrived since this node started.
    pub(crate) fn last_heard_ago(&self, node: NodeId) -> Option<Duration> {
        let peers = self.cluster.as_ref()?.peer_status();
        let peer = peers.get(&node)?;
        Some(peer.heard_at.or(peer.ended_at)?.elapsed())
    }

    /// Time since a node's process exited. `None` if it is running or its host is unreachable.
    pub(crate) fn ended_ago(&self, node: NodeId) -> Option<Duration> {
        let peers = self.cluster.as_ref()?.peer_status();
        let peer = peers.get(&node)?;
        if peer.heard_at.is_some() {
            return None;
        }
        Some(peer.ended_at?.elapsed())
    }

    /// Whether this node is isolated: it can reach neither a majority of all nodes nor a majority of the metadata
    /// voters. If so, the rest of the cluster may be making progress without this node.
    pub(crate) fn is_cut_off(&self) -> bool {
        if self.cluster.is_none() {
            return false;
        }

        let image = self.context.metadata();
        let live_nodes = image.brokers.keys().filter(|node| self.is_alive(**node)).count();
        if is_majority(live_nodes, image.brokers.len()) {
            return false;
        }

        let voters = self.context.metadata.voters();
        let live_voters = self.nodes_of_voters(&voters).filter(|node| self.is_alive(*node)).count();
        !is_majority(live_voters, voters.len())
    }

    /// Whether this node reaches a majority of a partition's nodes over uncongested links. The node counts itself.
    /// Congested links are excluded because congestion must not cause a leader change. A new leader would have no more
    /// bandwidth, and would truncate records acknowledged with `acks=1`.
    pub(crate) fn reaches_majority(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };

        let nodes = || topic.counted_nodes(partition.index());
        let reached = nodes().filter(|node| self.is_alive(*node) && !self.is_congested(*node)).count();
        is_majority(reached, nodes().count())
    }

    /// Whether the other metadata voters could commit without this node. That requires a majority of all voters to be
    /// live peers with healthy disks and uncongested links.
    pub(crate) fn other_voters_work(&self) -> bool {
        let voters = self.context.metadata.voters();
        let working = self
            .nodes_of_voters(&voters)
            .filter(|node| self.has_working_disk(*node) && !self.is_congested(*node));
        is_majority(working.count(), voters.len())
    }

    /// Whether `node` reports that it cannot reach a majority of `nodes`. Only outbound connectivity matters, because a
    /// leader replicates over connections that it opens.
    pub(crate) fn is_isolated(&self, node: NodeId, nodes: &[NodeId]) -> bool {
        self.peer_reports(node, |peer| {
            let reached = nodes.iter().filter(|other| **other == node || peer.reaches(**other)).count();
            !is_majority(reached, nodes.len())
        })
    }

    /// Whether the peers cannot reach this node, although this node reaches at least two of them. Each live peer must
    /// report that it reaches some other node but not this node. A peer that reaches no node at all may just be
    /// starting, so its report proves nothing.
    pub(crate) fn is_unreachable(&self) -> bool {
        let own = self.context.node_id();
        let reaches_only_others = |peer: &PeerStatus| !peer.reaches(own) && peer.reaches_any_node();

        let live_peers = self.live_peers();
        live_peers.len() >= 2 && live_peers.iter().all(|node| self.peer_reports(*node, reaches_only_others))
    }

    /// Whether `node` is another node that at most half of `nodes` can reach. A peer's report that it reaches `node`
    /// counts only while that peer is alive.
    pub(crate) fn is_gone(&self, node: NodeId, nodes: &[NodeId]) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let own = self.context.node_id();
        if node == own {
            return false;
        }

        let peers = cluster.peer_status();
        let reaches_node = |observer: NodeId| {
            observer == node
                || (observer == own && peers.get(&node).is_some_and(PeerStatus::is_alive))
                || peers.get(&observer).is_some_and(|peer| peer.is_alive() && peer.reaches(node))
        };
        let observers = nodes.iter().filter(|observer| reaches_node(**observer)).count();
        !is_majority(observers, nodes.len())
    }

    /// Whether any live peer reports that it can reach `node`.
    pub(crate) fn is_reached_by_a_peer(&self, node: NodeId) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.peer_status().values().any(|peer| peer.is_alive() && peer.reaches(node))
    }

    /// The reachable nodes and the flags that each live peer last reported, by the peer's ID. The results of
    /// `Self::is_gone` cannot change unless this map changes.
    pub(crate) fn nodes_and_flags_by_peer(&self) -> BTreeMap<NodeId, NodesAndFlags> {
        let Some(cluster) = &self.cluster else { return BTreeMap::new() };
        let peers = cluster.peer_status();
        let live = peers.iter().filter(|(_, peer)| peer.is_alive());
        live.map(|(node, peer)| (*node, peer.nodes_and_flags.clone())).collect()
    }

    fn is_congested(&self, node: NodeId) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.peer_transport.is_congested(node))
    }

    /// Whether `node` is a live peer whose last heartbeat satisfies `holds`, which runs under the peers' lock.
    fn peer_reports(&self, node: NodeId, holds: impl FnOnce(&PeerStatus) -> bool) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.peer_status().get(&node).is_some_and(|peer| peer.is_alive() && holds(peer))
    }

    /// Whether `node` is a live peer whose last heartbeat has `flag`.
    fn peer_has_flag(&self, node: NodeId, flag: i32) -> bool {
        self.peer_reports(node, |peer| peer.has_flag(flag))
    }

    /// Whether `node` is a live peer whose last heartbeat lacks `flag`.
    fn peer_lacks_flag(&self, node: NodeId, flag: i32) -> bool {
        self.peer_reports(node, |peer| !peer.has_flag(flag))
    }
}

/// Fitness to lead, and faults.
impl Membership {
    /// Whether leadership may be transferred to a node: it is alive, can connect to this node, and does not decline
    /// leadership.
    pub(crate) fn accepts_leadership(&self, node: NodeId) -> bool {
        let own = self.context.node_id();
        self.is_willing_to_lead(node) && self.peer_reports(node, |peer| peer.reaches(own))
    }

    /// Whether another node is alive and does not decline leadership.
    pub(crate) fn is_willing_to_lead(&self, node: NodeId) -> bool {
        self.peer_lacks_flag(node, DECLINES_LEADERSHIP)
    }

    pub(in crate::membership) fn is_fit_peer(&self, node: NodeId) -> bool {
        self.peer_lacks_flag(node, IS_UNFIT)
    }

    /// Whether a peer would accept leadership from this node, except that it stalled recently.
    pub(crate) fn is_only_on_probation(&self, node: NodeId) -> bool {
        self.peer_reports(node, |peer| {
            peer.has_flag(ONLY_ON_PROBATION) && peer.reaches(self.context.node_id())
        })
    }

    /// Whether another node reports that a restored cluster has taken the archive over.
    pub(crate) fn reports_take_over(&self, node: NodeId) -> bool {
        self.peer_has_flag(node, IS_SUPERSEDED)
    }

    /// The faults that another node reports.
    pub(crate) fn faults_of(&self, node: NodeId) -> Vec<NodeFault> {
        let reported = FAULTS.iter().filter(|(_, flag)| self.peer_has_flag(node, *flag));
        reported.map(|(fault, _)| *fault).collect()
    }
}

/// Slow and full disks.
impl Membership {
    /// Whether more than half of the live peers report healthy disks. At least two peers must do so.
    pub(crate) fn other_disks_work(&self) -> bool {
        let live_peers = self.live_peers();
        let working = live_peers.iter().filter(|node| self.has_working_disk(**node)).count();
        working >= 2 && is_majority(working, live_peers.len())
    }

    /// Whether a partition must use the reserved disk space in order to commit. That is the case when the live replicas
    /// with free space are not a majority.
    pub(crate) fn needs_reserve(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };

        let has_space = |node: &NodeId| {
            if *node == self.context.node_id() {
                !self.context.is_disk_full()
            } else {
                self.peer_lacks_flag(*node, DISK_IS_FULL)
            }
        };
        let nodes = || topic.counted_nodes(partition.index());
        !is_majority(nodes().filter(has_space).count(), nodes().count())
    }

    /// Whether so many of a partition's replicas have a full disk that the others are not a majority.
    pub(crate) fn lacks_space(&self, topic: Uuid, index: i32) -> bool {
        let is_own_disk_full = self.context.is_disk_full();
        if !is_own_disk_full && !self.has_full_peers() {
            return false;
        }

        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&topic) else { return false };
        let is_full = |node: &NodeId| {
            if *node == self.context.node_id() {
                is_own_disk_full
            } else {
                self.peer_has_flag(*node, DISK_IS_FULL)
            }
        };
        let replicas = topic.counted_nodes(index).count();
        let full = topic.counted_nodes(index).filter(is_full).count();
        !is_majority(replicas - full, replicas)
    }

    /// Whether the leader must reject new records because of full disks on its followers. That is the case if the
    /// records cannot commit without a follower whose disk is full.
    pub(crate) fn followers_are_full(&self, partition: &Partition) -> bool {
        if partition.is_internal() || !self.has_full_peers() {
            return false;
        }

        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };
        let has_full_follower =
            topic.counted_nodes(partition.index()).any(|node| self.peer_has_flag(node, DISK_IS_FULL));
        has_full_follower && self.needs_reserve(partition)
    }

    /// Whether `node` is a live peer that reports no slow disk.
    fn has_working_disk(&self, node: NodeId) -> bool {
        self.peer_lacks_flag(node, DISK_IS_SLOW)
    }

    fn has_full_peers(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.has_full_peers.load(Ordering::Relaxed))
    }
}
