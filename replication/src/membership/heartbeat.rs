//! Node heartbeats: which nodes are alive, which nodes each can reach, and which partitions each leads.
//!
//! ```text
//!  heartbeat   i32 node | u64 version of its list of leaders | i64 system time, ms | { i32 reachable node } | { i32 flag }
//! ```
//! `polling` requests the peers' heartbeats and keeps a [`PeerStatus`] for each. `peer_state` and `leader_lookup` answer
//! questions from those.

use std::{
    collections::HashMap,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::time::Instant;

pub use self::leader_lookup::Leader;
pub(crate) use self::polling::poll_heartbeats;
use super::{ClusterView, Membership, leaders::LedPartitions};
use crate::NodeFault;

/// How often a node requests a heartbeat from each other node.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A node counts as down after this long without a heartbeat.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_millis(700);

// Heartbeat flags are encoded as negative IDs in the list of reachable nodes, where older versions ignore them.
/// Heartbeat flag: the node declines leadership because its disk is full, it is shutting down, or it stalled recently.
const DECLINES_LEADERSHIP: i32 = -1;
const DISK_IS_FULL: i32 = -2;
/// Heartbeat flag: a WAL write or a thread of the node is slow, so peers must not count on the node to take over.
const DISK_IS_SLOW: i32 = -3;
/// Heartbeat flag: the node's only reason to decline leadership is a recent stall of its disk or of a partition that it
/// leads.
const ONLY_ON_PROBATION: i32 = -4;
/// Heartbeat flag: another node's clock agrees with this node's.
const CLOCK_IS_CONFIRMED: i32 = -11;
/// Heartbeat flag: the node knows that a restored cluster has taken the archive over.
const IS_SUPERSEDED: i32 = -13;
/// The node faults that fail the cluster's health check, each with the flag that reports it in heartbeats.
const FAULTS: [(NodeFault, i32); 11] = [
    (NodeFault::FullDisk, DISK_IS_FULL),
    (NodeFault::StalledDisk, -5),
    (NodeFault::OfflineReplicas, -6),
    (NodeFault::UnclaimedFiles, -7),
    (NodeFault::MetadataLags, -8),
    (NodeFault::CutOff, -9),
    (NodeFault::RecoveredApart, -10),
    (NodeFault::Bucket, -12),
    (NodeFault::DiskTarget, -14),
    (NodeFault::Unsecured, -15),
    (NodeFault::LostDataDirectory, -16),
];

/// The state that another node last reported.
pub(super) struct PeerStatus {
    /// Time of the last heartbeat; `None` if the node's process is not running.
    heard_at: Option<Instant>,
    /// Time of the last heartbeat before the node began refusing connections.
    ended_at: Option<Instant>,
    address: Arc<str>,
    /// The IDs of the nodes that the peer can reach, followed by its heartbeat flags.
    nodes_and_flags: Vec<i32>,
    /// How far the peer's clock is ahead of the local monotonic clock.
    pub(super) ahead_ms: i64,
    pub(super) is_clock_confirmed: bool,
    /// The peer's leadership change counter when `leads` was fetched.
    leads_version: u64,
    leads: LedPartitions,
}

impl PeerStatus {
    fn is_alive(&self) -> bool {
        self.is_alive_at(Instant::now())
    }

    fn is_alive_at(&self, now: Instant) -> bool {
        self.heard_at.is_some_and(|heard_at| now - heard_at < LIVENESS_TIMEOUT)
    }

    fn reaches(&self, node: i32) -> bool {
        self.nodes_and_flags.contains(&node)
    }

    fn reaches_any_node(&self) -> bool {
        self.nodes_and_flags.iter().any(|id| *id >= 0)
    }

    fn has_flag(&self, flag: i32) -> bool {
        self.nodes_and_flags.contains(&flag)
    }
}

impl ClusterView {
    /// Locks the peers' status. The lock is deliberately a mutex: locking it recursively by accident then deadlocks in
    /// every test. An `RwLock` would deadlock only if a writer happened to be waiting.
    pub(super) fn peer_status(&self) -> MutexGuard<'_, HashMap<i32, PeerStatus>> {
        crate::lock(&self.peer_status)
    }

    fn is_alive(&self, node: i32) -> bool {
        self.peer_status().get(&node).is_some_and(PeerStatus::is_alive)
    }

    /// Whether a heartbeat has been received from the node since startup.
    pub(super) fn has_seen_node(&self, node: i32) -> bool {
        self.peer_status().contains_key(&node)
    }

    /// Returns the addresses of the peers that could relay connections to `address`. This node must reach such a peer
    /// directly, and the peer must reach the node at `address`.
    pub(super) fn relays_to(&self, address: &str) -> Vec<Arc<str>> {
        let Some(target) = self.peer_transport.registry.node_at(address) else { return Vec::new() };

        let mut relays: Vec<_> = self
            .peer_status()
            .iter()
            .filter(|(node, peer)| **node != target && peer.is_alive() && peer.reaches(target))
            .map(|(_, peer)| Arc::clone(&peer.address))
            .collect();
        relays.retain(|relay| self.peer_transport.relay_of(relay).is_none());
        relays
    }
}

/// A peer's decoded heartbeat.
struct Heartbeat {
    node: i32,
    /// The peer's leadership change counter.
    leads_version: u64,
    /// How far the peer's clock is ahead of the local monotonic clock.
    ahead_ms: i64,
    received_at: Instant,
    /// Lacks `CLOCK_IS_CONFIRMED`, which has a field of its own.
    nodes_and_flags: Vec<i32>,
    is_clock_confirmed: bool,
}

impl Membership {
    /// Encodes this node's heartbeat. While the node has withdrawn, the heartbeat is empty, like that of a node that is
    /// still starting. Peers ignore empty heartbeats.
    pub(crate) fn node_heartbeat(&self) -> Bytes {
        if self.has_withdrawn() {
            return Bytes::new();
        }

        let mut out = BytesMut::with_capacity(32);
        out.put_i32(self.context.node_id());
        out.put_u64(self.context.replicas.changes().version());
        out.put_i64((self.context.options.system_now)());

        let progress = self.context.replicas.progress();
        let is_full = self.context.space.admit().is_err();
        let cannot_lead = is_full || self.is_leaving();
        let is_on_probation = progress.is_on_probation();
        let flags = [
            (DECLINES_LEADERSHIP, cannot_lead || is_on_probation),
            (ONLY_ON_PROBATION, is_on_probation && !cannot_lead),
            (DISK_IS_FULL, is_full),
            (CLOCK_IS_CONFIRMED, self.is_clock_confirmed()),
            (IS_SUPERSEDED, self.context.is_superseded()),
            (DISK_IS_SLOW, progress.is_disk_slow() || progress.has_slow_thread()),
        ];
        let fault_flags = FAULTS.map(|(fault, flag)| (flag, self.is_reporting_fault(fault)));

        for node in self.live_peers() {
            out.put_i32(node);
        }
        for (flag, is_set) in flags.into_iter().chain(fault_flags) {
            if is_set {
                out.put_i32(flag);
            }
        }
        out.freeze()
    }

    /// Decodes a heartbeat that has just arrived. `None` if it is empty.
    fn decode_heartbeat(&self, mut bytes: Bytes) -> Option<Heartbeat> {
        let node = bytes.try_get_i32().ok()?;
        let leads_version = bytes.try_get_u64().ok()?;
        let system_time_ms = bytes.try_get_i64().unwrap_or(0);
        let mut heartbeat = Heartbeat {
            node,
            leads_version,
            ahead_ms: system_time_ms.saturating_sub(self.monotonic_ms()),
            received_at: Instant::now(),
            nodes_and_flags: Vec::with_capacity(bytes.len() / size_of::<i32>()),
            is_clock_confirmed: false,
        };

        while let Ok(id) = bytes.try_get_i32() {
            if id == CLOCK_IS_CONFIRMED {
                heartbeat.is_clock_confirmed = true;
            } else {
                heartbeat.nodes_and_flags.push(id);
            }
        }
        Some(heartbeat)
    }
}

mod leader_lookup {
    //! Finds a partition's leader and ISR, from the local replica and from what the peers report.

    use std::{
        sync::{Arc, atomic::Ordering},
        time::Duration,
    };

    use log_store::ReplicaId;
    use tokio::time::Instant;

    use crate::{
        Partition,
        membership::{ClusterView, Membership, is_majority},
        metadata::TopicInfo,
    };

    /// How often `Membership::led` checks a partition.
    const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

    /// A partition's leader.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Leader {
        pub node: i32,
        pub epoch: i32,
        /// The node IDs of the ISR, including the leader.
        pub in_sync: Vec<i32>,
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
                |node: &i32| *node == leader || (self.is_alive(*node) && !assignment.is_joining(*node));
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
            let own_epoch = partition.offsets().map_or(i32::MAX, |offsets| offsets.epoch);
            let own = self.context.node_id();
            let now = Instant::now();
            let peers = cluster.peer_status();

            let is_alive =
                |node: i32| node == own || peers.get(&node).is_some_and(|peer| peer.is_alive_at(now));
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
        pub(crate) fn is_reported_leader(&self, node: i32, replica: ReplicaId, epoch: i32) -> bool {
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
        pub(crate) fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(i32, u64)> {
            if partition.is_alone() || partition.offsets().is_err() {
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
        pub(crate) async fn led(&self, topics: &[Arc<TopicInfo>], timeout: Duration) {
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
        nodes: &'a [i32],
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
        fn in_sync_nodes(&self, leader: i32, bitmask: u32) -> Vec<i32> {
            let mut in_sync = Vec::new();
            for (position, &node) in self.nodes.iter().enumerate() {
                let is_set = (bitmask >> position) & 1 == 1;
                if is_set && (node == leader || !self.is_joining(node)) {
                    in_sync.push(node);
                }
            }
            in_sync
        }

        fn is_joining(&self, node: i32) -> bool {
            let topic = self.topic;
            !topic.is_settled()
                && topic
                    .replica(self.partition, node)
                    .is_some_and(|replica| topic.moves.joining.contains(&replica))
        }
    }
}

mod peer_state {
    //! What the heartbeats say about the nodes: which are reachable, which may lead, and whose disks work.

    use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

    use uuid::Uuid;

    use super::{
        DECLINES_LEADERSHIP, DISK_IS_FULL, DISK_IS_SLOW, FAULTS, IS_SUPERSEDED, ONLY_ON_PROBATION, PeerStatus,
    };
    use crate::{
        NodeFault, Partition,
        membership::{Membership, is_majority},
    };

    /// Liveness and connectivity.
    impl Membership {
        /// Whether a node sends heartbeats. Always true for the local node.
        pub(crate) fn is_alive(&self, node: i32) -> bool {
            node == self.context.node_id()
                || self.cluster.as_ref().is_some_and(|cluster| cluster.is_alive(node))
        }

        /// The IDs of the other live nodes, sorted.
        pub(crate) fn live_peers(&self) -> Vec<i32> {
            let Some(cluster) = &self.cluster else { return Vec::new() };
            let peers = cluster.peer_status();
            let mut live: Vec<_> =
                peers.iter().filter(|(_, peer)| peer.is_alive()).map(|(node, _)| *node).collect();
            live.sort_unstable();
            live
        }

        /// Time since a node's last heartbeat. `None` if none has arrived since this node started.
        pub(crate) fn last_heard_ago(&self, node: i32) -> Option<Duration> {
            let peers = self.cluster.as_ref()?.peer_status();
            let peer = peers.get(&node)?;
            Some(peer.heard_at.or(peer.ended_at)?.elapsed())
        }

        /// Time since a node's process exited. `None` if it is running or its host is unreachable.
        pub(crate) fn ended_ago(&self, node: i32) -> Option<Duration> {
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
        pub(crate) fn is_isolated(&self, node: i32, nodes: &[i32]) -> bool {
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
            live_peers.len() >= 2
                && live_peers.iter().all(|node| self.peer_reports(*node, reaches_only_others))
        }

        /// Whether `node` is another node that at most half of `nodes` can reach. A peer's report that it reaches `node`
        /// counts only while that peer is alive.
        pub(crate) fn is_gone(&self, node: i32, nodes: &[i32]) -> bool {
            let Some(cluster) = &self.cluster else { return false };
            let own = self.context.node_id();
            if node == own {
                return false;
            }

            let peers = cluster.peer_status();
            let reaches_node = |observer: i32| {
                observer == node
                    || (observer == own && peers.get(&node).is_some_and(PeerStatus::is_alive))
                    || peers.get(&observer).is_some_and(|peer| peer.is_alive() && peer.reaches(node))
            };
            let observers = nodes.iter().filter(|observer| reaches_node(**observer)).count();
            !is_majority(observers, nodes.len())
        }

        /// Maps each live peer to the nodes that the peer can reach, followed by its heartbeat flags. The results of
        /// `Self::is_gone` cannot change unless this map changes.
        pub(crate) fn views(&self) -> BTreeMap<i32, Vec<i32>> {
            let Some(cluster) = &self.cluster else { return BTreeMap::new() };
            let peers = cluster.peer_status();
            let live = peers.iter().filter(|(_, peer)| peer.is_alive());
            live.map(|(node, peer)| (*node, peer.nodes_and_flags.clone())).collect()
        }

        fn is_congested(&self, node: i32) -> bool {
            self.cluster.as_ref().is_some_and(|cluster| cluster.peer_transport.is_congested(node))
        }

        /// Whether `node` is a live peer whose last heartbeat satisfies `holds`, which runs under the peers' lock.
        fn peer_reports(&self, node: i32, holds: impl FnOnce(&PeerStatus) -> bool) -> bool {
            let Some(cluster) = &self.cluster else { return false };
            cluster.peer_status().get(&node).is_some_and(|peer| peer.is_alive() && holds(peer))
        }

        /// Whether `node` is a live peer whose last heartbeat has `flag`.
        fn peer_has_flag(&self, node: i32, flag: i32) -> bool {
            self.peer_reports(node, |peer| peer.has_flag(flag))
        }

        /// Whether `node` is a live peer whose last heartbeat lacks `flag`.
        fn peer_lacks_flag(&self, node: i32, flag: i32) -> bool {
            self.peer_reports(node, |peer| !peer.has_flag(flag))
        }
    }

    /// Fitness to lead, and faults.
    impl Membership {
        /// Whether leadership may be transferred to a node: it is alive, can connect to this node, and does not decline
        /// leadership.
        pub(crate) fn accepts_leadership(&self, node: i32) -> bool {
            let own = self.context.node_id();
            self.is_willing_to_lead(node) && self.peer_reports(node, |peer| peer.reaches(own))
        }

        /// Whether another node is alive and does not decline leadership.
        pub(crate) fn is_willing_to_lead(&self, node: i32) -> bool {
            self.peer_lacks_flag(node, DECLINES_LEADERSHIP)
        }

        /// Whether a peer would accept leadership from this node, except that it stalled recently.
        pub(crate) fn is_only_on_probation(&self, node: i32) -> bool {
            self.peer_reports(node, |peer| {
                peer.has_flag(ONLY_ON_PROBATION) && peer.reaches(self.context.node_id())
            })
        }

        /// Whether another node reports that a restored cluster has taken the archive over.
        pub(crate) fn reports_take_over(&self, node: i32) -> bool {
            self.peer_has_flag(node, IS_SUPERSEDED)
        }

        /// The faults that another node reports.
        pub(crate) fn faults_of(&self, node: i32) -> Vec<NodeFault> {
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

            let has_space = |node: &i32| {
                if *node == self.context.node_id() {
                    self.context.space.admit().is_ok()
                } else {
                    self.peer_lacks_flag(*node, DISK_IS_FULL)
                }
            };
            let nodes = || topic.counted_nodes(partition.index());
            !is_majority(nodes().filter(has_space).count(), nodes().count())
        }

        /// Whether so many of a partition's replicas have a full disk that the others are not a majority.
        pub(crate) fn lacks_space(&self, topic: Uuid, index: i32) -> bool {
            let is_own_disk_full = self.context.space.admit().is_err();
            if !is_own_disk_full && !self.has_full_peers() {
                return false;
            }

            let image = self.context.metadata();
            let Some(topic) = image.topics_by_id.get(&topic) else { return false };
            let is_full = |node: &i32| {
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
        fn has_working_disk(&self, node: i32) -> bool {
            self.peer_lacks_flag(node, DISK_IS_SLOW)
        }

        fn has_full_peers(&self) -> bool {
            self.cluster.as_ref().is_some_and(|cluster| cluster.has_full_peers.load(Ordering::Relaxed))
        }
    }
}

mod polling {
    //! Requests every peer's heartbeat, and the changes to the list of partitions that the peer leads.

    use std::{
        collections::HashMap,
        sync::{Arc, Weak, atomic::Ordering},
        time::Duration,
    };

    use bytes::Bytes;
    use futures_util::FutureExt;
    use tokio::time::Instant;

    use super::{DISK_IS_FULL, HEARTBEAT_INTERVAL, Heartbeat, LIVENESS_TIMEOUT, PeerStatus};
    use crate::{
        membership::{ClusterView, Membership, leaders::Report, routing::Router},
        partition::{replicas::CHANGES_PER_START_MS, storage::background::Job},
        peers::{Failure, NodeRequest, TIMEOUT, unreachable},
        supervise, tasks,
    };

    /// How often the set of polled addresses is updated, and the state of the lost-write detector is saved.
    const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
    /// The `leads_version` of a peer whose list of leaders has not been fetched.
    const NO_VERSION: u64 = u64::MAX;

    /// Runs one heartbeat polling task per peer until this node is dropped.
    pub(crate) async fn poll_heartbeats(weak: Weak<Membership>) {
        let mut pollers: HashMap<Arc<str>, tasks::AbortOnDrop> = HashMap::new();
        while let Some(membership) = weak.upgrade() {
            let Some(cluster) = &membership.cluster else { return };
            membership.save_lost_write_detector(cluster);
            let addresses = cluster.peer_transport.registry.others();
            let runtime = membership.context.options.heartbeat_runtime.clone();
            drop(membership);

            pollers.retain(|address, _| addresses.contains(address));
            for address in addresses {
                pollers.entry(Arc::clone(&address)).or_insert_with(|| {
                    let weak = Weak::clone(&weak);
                    let poll = move || poll_heartbeats_of(Weak::clone(&weak), Arc::clone(&address));
                    tasks::AbortOnDrop(runtime.spawn(tasks::boxed(supervise("heartbeats of a node", poll))))
                });
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn poll_heartbeats_of(membership: Weak<Membership>, address: Arc<str>) {
        let mut router = Router::new(Arc::clone(&address));
        while let Some(membership) = membership.upgrade() {
            if let Some(cluster) = &membership.cluster {
                let result = membership.poll_heartbeat(cluster, &address).boxed().await;
                let has_responded = matches!(result, Ok(()) | Err(Failure::Rejected(_)));
                router.update(cluster, has_responded);
            }

            drop(membership);
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    impl Membership {
        /// Saves on the background worker, so that a stalled disk does not block this thread.
        fn save_lost_write_detector(&self, cluster: &ClusterView) {
            let registry = Arc::clone(&cluster.peer_transport.registry);
            let data_dir = self.context.options.data_dir.clone();
            let replicas = &self.context.replicas;
            let commits = if replicas.take_has_committed() { Some(replicas.last_commits()) } else { None };

            let save = Job::Run(Box::new(move |disk| registry.lost_writes.save(disk, &data_dir, commits)));
            self.context.flusher.files().add(save);
        }

        /// Requests a node's heartbeat. Also fetches the changes to the list of partitions that the node leads, if any.
        async fn poll_heartbeat(&self, cluster: &ClusterView, address: &Arc<str>) -> Result<(), Failure> {
            let transport = &cluster.peer_transport;
            let requested_at = Instant::now();
            let request = transport.durable_position(&self.context.replicas);
            let response =
                transport.send_request(address, NodeRequest::NodeHeartbeat, request, LIVENESS_TIMEOUT).await;
            if response == Err(Failure::Down) {
                cluster.record_process_end(address);
            }
            let response = response?;

            if requested_at.elapsed() > LIVENESS_TIMEOUT {
                // The request would normally have timed out by now, so this process must have been paused. The response is
                // stale; discard it.
                return Ok(());
            }
            // A node that is starting or has withdrawn sends an empty heartbeat.
            let Some(heartbeat) = self.decode_heartbeat(response) else { return Ok(()) };

            // A returning node may have taken over partitions that this node led. So it is marked alive only once the list
            // of partitions that it leads is up to date.
            let may_mark_alive = cluster
                .peer_status()
                .get(&heartbeat.node)
                .is_some_and(|peer| peer.is_alive() || peer.leads_version == heartbeat.leads_version);
            if may_mark_alive {
                let known_version = cluster.record_heartbeat(address, &heartbeat, None);
                if known_version == heartbeat.leads_version {
                    return Ok(());
                }
            }

            let known_version = cluster.peer_status().get(&heartbeat.node).map(|peer| peer.leads_version);
            let request = match known_version {
                Some(version) => Bytes::copy_from_slice(&version.to_be_bytes()),
                None => Bytes::new(),
            };
            let response = transport.send_request(address, NodeRequest::Leaders, request, TIMEOUT).await?;
            let report = Report::decode(response).map_err(unreachable)?;

            crate::lock(&cluster.reported_epochs).record(report.epochs(), &self.context.metadata());
            cluster.record_heartbeat(address, &heartbeat, Some(report));
            Ok(())
        }
    }

    impl ClusterView {
        /// Records that `address` refuses connections, which means that the node's process is not running.
        fn record_process_end(&self, address: &Arc<str>) {
            for peer in self.peer_status().values_mut() {
                if peer.address == *address
                    && let Some(heard_at) = peer.heard_at.take()
                {
                    peer.ended_at = Some(heard_at);
                }
            }
        }

        /// Marks a peer as alive, and stores what it has reported. Returns the version of its list of leaders that this node
        /// now has.
        fn record_heartbeat(
            &self,
            address: &Arc<str>,
            heartbeat: &Heartbeat,
            leaders: Option<Report>,
        ) -> u64 {
            let mut peers = self.peer_status();
            let peer = peers.entry(heartbeat.node).or_insert_with(|| PeerStatus {
                heard_at: None,
                ended_at: None,
                address: Arc::clone(address),
                nodes_and_flags: Vec::new(),
                is_clock_confirmed: false,
                ahead_ms: 0,
                leads_version: NO_VERSION,
                leads: HashMap::new(),
            });
            let was_full = peer.has_flag(DISK_IS_FULL);

            peer.heard_at = Some(heartbeat.received_at);
            peer.ahead_ms = heartbeat.ahead_ms;
            peer.is_clock_confirmed = heartbeat.is_clock_confirmed;
            // The node may have restarted at another address.
            peer.address = Arc::clone(address);
            peer.nodes_and_flags.clone_from(&heartbeat.nodes_and_flags);

            if let Some(report) = leaders {
                // A node derives its first version from its start time, so a large jump means that it has restarted.
                if report.version.abs_diff(peer.leads_version) >= CHANGES_PER_START_MS {
                    self.starts.fetch_add(1, Ordering::Relaxed);
                }
                peer.leads_version = report.version;
                report.apply(&mut peer.leads, &self.reported);
            }
            let leads_version = peer.leads_version;

            if was_full != peer.has_flag(DISK_IS_FULL) {
                let is_any_full = peers.values().any(|peer| peer.has_flag(DISK_IS_FULL));
                self.has_full_peers.store(is_any_full, Ordering::Relaxed);
            }
            leads_version
        }
    }
}
