//! Finds a partition's leader and ISR, from the local replica and from what the peers report.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use log_store::{LeaderEpoch, ReplicaId};
use tokio::time::Instant;

use crate::{
    NodeId, Partition,
    membership::{ClusterView, Membership, is_majority},
    metadata::TopicInfo,
};

/// How often `Membership::wait_for_leaders` checks a partition.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A partition's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub epoch: LeaderEpoch,
    /// The node IDs of the ISR, including the leader.
    pub in_sync: Vec<NodeId>,
}

impl Membership {
    /// Returns the leader of a partition. After a leader fails, this still returns that leader for the time that an
    /// election takes, so that clients retry.
    pub(crate) fn leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let leader = self.last_leader(topic, partition)?;
        let down = self.down_nodes();
        if down.is_empty() {
            return Some(leader);
        }
        if down.contains(&leader.node) {
            return None;
        }

        let nodes = || topic.counted_nodes(partition);
        let up = nodes().filter(|node| !down.contains(node)).count();
        is_majority(up, nodes().count()).then_some(leader)
    }

    /// The latest leader that this node knows of, even if that leader is down.
    fn last_leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let own = self.context.node_id();
        let local = self.context.replicas.partition(topic.id, partition);
        let nodes = topic.partitions.get(usize::try_from(partition).ok()?)?;
        let assignment = Assignment { topic, partition, nodes };

        if let Some(local) = &local
            && let Ok(offsets) = local.offsets()
            && !self.may_be_replaced(local)
            && !local.is_stuck()
        {
            let in_sync = assignment.in_sync_nodes(own, local.in_sync());
            return Some(Leader { node: own, epoch: offsets.epoch, in_sync });
        }

        let cluster = self.cluster.as_ref()?;
        let reported = assignment.reported_leader(cluster);

        // The local replica may learn of a new leader through Raft before heartbeats report it.
        let Some(local) = local.filter(|local| local.is_online()) else { return reported };
        let Some((followed, epoch)) = local.leader() else { return reported };
        if reported.as_ref().is_some_and(|reported| reported.epoch >= epoch) {
            return reported;
        }
        if cluster.liveness.is_leaderless(local.replica()) {
            return None;
        }

        // If this node were fit to lead, it would have been returned above.
        let leader = topic.node_of(partition, followed).filter(|node| *node != own)?;
        // The new leader has not reported its ISR yet, so assume that the live replicas are in sync.
        let is_in_sync =
            |node: &NodeId| *node == leader || (self.is_alive(*node) && !assignment.is_joining(*node));
        Some(Leader { node: leader, epoch, in_sync: nodes.iter().copied().filter(is_in_sync).collect() })
    }

    /// Whether this node may have been deposed as the partition's leader. Returns true if a majority of the Raft group
    /// is unreachable, if another node reports that it leads in a later epoch, or if this node has suspended its
    /// heartbeats.
    pub(crate) fn may_be_replaced(&self, partition: &Partition) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        if partition.is_alone() {
            return false;
        }
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };

        let index = partition.index();
        // If this node does not lead, no reported epoch counts as later.
        let own_epoch = partition.offsets().map_or(LeaderEpoch::MAX, |offsets| offsets.epoch);
        let own = self.context.node_id();
        let now = Instant::now();
        let peers = cluster.peer_status();

        let is_alive =
            |node: NodeId| node == own || peers.get(&node).is_some_and(|peer| peer.is_alive_at(now));
        let unreachable = topic.counted_nodes(index).filter(|node| !is_alive(*node)).count();
        if is_majority(unreachable, topic.counted_nodes(index).count()) || self.has_withdrawn() {
            return true;
        }

        let Some(nodes) = topic.partitions.get(index as usize) else { return false };
        nodes
            .iter()
            .zip(topic.replicas_of(index))
            .filter_map(|(node, replica)| peers.get(node)?.leads.get(replica))
            .any(|lead| lead.epoch > own_epoch)
    }

    /// Whether `node` has reported that `replica` is leader in `epoch` or later.
    pub(crate) fn is_reported_leader(&self, node: NodeId, replica: ReplicaId, epoch: LeaderEpoch) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let peers = cluster.peer_status();
        let lead = peers.get(&node).and_then(|peer| peer.leads.get(&replica));
        lead.is_some_and(|lead| lead.epoch >= epoch)
    }

    /// A counter that changes whenever any partition's leader or ISR may have changed.
    pub(crate) fn leaders_version(&self) -> u64 {
        let reported = self.cluster.as_ref().map_or(0, |cluster| {
            cluster.reported.version().wrapping_add(cluster.view_updates.load(Ordering::Acquire))
        });
        self.context.replicas.changes().version().wrapping_add(reported)
    }

    /// The approximate lag in bytes of each follower, by node ID. Empty unless this node is the leader.
    pub(crate) fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(NodeId, u64)> {
        if partition.is_alone() || !partition.is_leader() {
            return Vec::new();
        }

        partition
            .bytes_behind()
            .into_iter()
            .filter_map(|(replica, bytes)| Some((topic.node_of(partition.index(), replica)?, bytes)))
            .collect()
    }

    /// Waits until every partition of `topics` has a leader that is ready to serve, or until `timeout` expires. Deleted
    /// topics are skipped.
    pub(crate) async fn wait_for_leaders(&self, topics: &[Arc<TopicInfo>], timeout: Duration) {
        let all_led = async {
            for topic in topics {
                for partition in 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX) {
                    while !self.has_serving_leader(topic, partition)
                        && self.context.metadata().topics_by_id.contains_key(&topic.id)
                    {
                        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                    }
                }
            }
        };

        if tokio::time::timeout(timeout, all_led).await.is_err() {
            tracing::warn!("partitions of new topics have no leader yet");
        }
    }

    /// A new leader can serve only after it has committed its first entry, but the local follower learns of that leader
    /// earlier. So a remote leader counts only once its own node reports the leadership.
    fn has_serving_leader(&self, topic: &TopicInfo, partition: i32) -> bool {
        let Some(Leader { node, epoch, .. }) = self.leader(topic, partition) else { return false };
        node == self.context.node_id()
            || topic
                .replica(partition, node)
                .is_some_and(|replica| self.is_reported_leader(node, replica, epoch))
    }
}

/// The nodes that hold the replicas of one partition.
struct Assignment<'a> {
    topic: &'a TopicInfo,
    partition: i32,
    nodes: &'a [NodeId],
}

impl Assignment<'_> {
    /// The leader with the latest epoch among those that the peers report.
    fn reported_leader(&self, cluster: &ClusterView) -> Option<Leader> {
        let peers = cluster.peer_status();
        let leaders = self.nodes.iter().filter_map(|&node| {
            let peer = peers.get(&node)?;
            let lead = peer.leads.get(&self.topic.replica(self.partition, node)?)?;
            Some(Leader { node, epoch: lead.epoch, in_sync: self.in_sync_nodes(node, lead.in_sync) })
        });
        leaders.max_by_key(|leader| leader.epoch)
    }

    /// Decodes an ISR bitmask, in which bit N stands for `nodes[N]`. A joining replica may have been added after the
    /// leader last checked the ISR, so it is not reported as in sync.
    fn in_sync_nodes(&self, leader: NodeId, bitmask: u32) -> Vec<NodeId> {
        let mut in_sync = Vec::new();
        for (position, &node) in self.nodes.iter().enumerate() {
            let is_set = (bitmask >> position) & 1 == 1;
            if is_set && (node == leader || !self.is_joining(node)) {
                in_sync.push(node);
            }
        }
        in_sync
    }

    fn is_joining(&self, node: NodeId) -> bool {
        let topic = self.topic;
        !topic.is_settled()
            && topic
                .replica(self.partition, node)
                .is_some_and(|replica| topic.moves.joining.contains(&replica))
    }
}
