//! Node heartbeats: which nodes are alive, which nodes each can reach, and which partitions each leads.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{
    ClusterView, Membership,
    leaders::{LedPartitions, Report},
    routing::Router,
};
use crate::{
    NodeFault, Partition,
    metadata::TopicInfo,
    partition::{replicas::CHANGES_PER_START_MS, storage::background::Job},
    peers::{Failure, NodeRequest, TIMEOUT, unreachable},
    supervise, tasks,
};

/// How often a node requests a heartbeat from each other node.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A node counts as down after this long without a heartbeat.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_millis(700);
// Heartbeat flags are encoded as negative IDs in the list of reachable nodes, where older versions ignore them.
/// Heartbeat flag: the node declines leadership because its disk is full, it is shutting down, or it stalled recently.
const DECLINES_LEADERSHIP: i32 = -1;
const DISK_IS_FULL: i32 = -2;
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

/// A partition's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: i32,
    pub epoch: i32,
    /// The node IDs of the ISR, including the leader.
    pub in_sync: Vec<i32>,
}

/// The state that another node last reported.
pub(super) struct PeerStatus {
    /// Time of the last heartbeat; `None` if the node's process is not running.
    at: Option<Instant>,
    /// Time of the last heartbeat before the node began refusing connections.
    ended: Option<Instant>,
    address: Arc<str>,
    /// The IDs of the nodes that the peer can reach, followed by its heartbeat flags.
    reaches: Vec<i32>,
    /// How far the peer's clock is ahead of the local monotonic clock.
    pub(super) ahead_ms: i64,
    pub(super) is_clock_confirmed: bool,
    /// The peer's leadership change counter when `leads` was fetched.
    version: u64,
    leads: LedPartitions,
}

impl PeerStatus {
    pub(crate) fn is_alive(&self) -> bool {
        self.is_alive_at(Instant::now())
    }

    fn is_alive_at(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now - at < LIVENESS_TIMEOUT)
    }
}

impl ClusterView {
    /// Locks the peers' status. The lock is deliberately a mutex: locking it recursively by accident then deadlocks in
    /// every test. An `RwLock` would deadlock only if a writer happened to be waiting.
    pub(super) fn peer_status(&self) -> std::sync::MutexGuard<'_, HashMap<i32, PeerStatus>> {
        crate::lock(&self.peer_status)
    }

    pub(crate) fn is_alive(&self, node: i32) -> bool {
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
        let peer_status = self.peer_status();
        let relays = peer_status
            .iter()
            .filter(|(node, it)| **node != target && it.is_alive() && it.reaches.contains(&target));
        let mut relays: Vec<_> = relays.map(|(_, it)| Arc::clone(&it.address)).collect();
        drop(peer_status);
        relays.retain(|relay| self.peer_transport.relay_of(relay).is_none());
        relays
    }
}

impl Membership {
    /// Encodes this node's heartbeat. While a disk stall has suspended heartbeats, the heartbeat is empty, like that of
    /// a node that is still starting. Peers ignore empty heartbeats.
    pub(crate) fn node_heartbeat(&self) -> Bytes {
        if self.has_withdrawn() {
            return Bytes::new();
        }
        let mut out = BytesMut::with_capacity(32);
        out.put_i32(self.context.node_id());
        out.put_u64(self.context.replicas.changes().version());
        out.put_i64((self.context.options.system_now)());
        let (is_full, progress) = (self.context.space.admit().is_err(), self.context.replicas.progress());
        let (cannot_lead, is_on_probation) = (is_full || self.is_leaving(), progress.is_on_probation());
        let flags = [
            (cannot_lead || is_on_probation).then_some(DECLINES_LEADERSHIP),
            (is_on_probation && !cannot_lead).then_some(ONLY_ON_PROBATION),
            is_full.then_some(DISK_IS_FULL),
            self.is_clock_confirmed().then_some(CLOCK_IS_CONFIRMED),
            self.context.is_superseded().then_some(IS_SUPERSEDED),
            // A slow thread has the same consequence: peers must not count on this node to take over.
            (progress.is_disk_slow() || progress.has_slow_thread()).then_some(DISK_IS_SLOW),
        ];
        let has = |fault| self.cluster.as_ref().is_some_and(|it| it.liveness.has_fault(fault));
        let flags = flags.into_iter().chain(FAULTS.map(|(fault, flag)| has(fault).then_some(flag)));
        self.live_peers().into_iter().chain(flags.flatten()).for_each(|node| out.put_i32(node));
        out.freeze()
    }

    /// Requests a node's heartbeat. Also fetches the changes to the list of partitions that the node leads, if any.
    async fn poll_heartbeat(&self, cluster: &ClusterView, address: &Arc<str>) -> Result<(), Failure> {
        let requested = Instant::now();
        let response = cluster
            .peer_transport
            .send_request(
                address,
                NodeRequest::NodeHeartbeat,
                cluster.peer_transport.durable_position(&self.context.replicas),
                LIVENESS_TIMEOUT,
            )
            .await;
        if response == Err(Failure::Down) {
            let mut peer_status = cluster.peer_status();
            peer_status
                .values_mut()
                .filter(|peer_status| peer_status.address == *address)
                .for_each(|peer_status| peer_status.ended = peer_status.at.take().or(peer_status.ended));
        }
        let mut node_heartbeat = response?;
        if requested.elapsed() > LIVENESS_TIMEOUT {
            // The request would normally have timed out by now, so this process must have been paused. The response is
            // stale; discard it.
            return Ok(());
        }
        // A starting node sends an empty heartbeat.
        let (Ok(node), Ok(version)) = (node_heartbeat.try_get_i32(), node_heartbeat.try_get_u64()) else {
            return Ok(());
        };
        let ahead_ms = node_heartbeat.try_get_i64().unwrap_or(0).saturating_sub(self.monotonic_ms());
        let at = Some(Instant::now());
        let mut reaches = Vec::with_capacity(node_heartbeat.len() / 4);
        while let Ok(node) = node_heartbeat.try_get_i32() {
            reaches.push(node);
        }
        let is_clock_confirmed = reaches.extract_if(.., |it| *it == CLOCK_IS_CONFIRMED).count() > 0;
        let peer_status = |cluster: &ClusterView, reported: Option<Report>| {
            let mut peer_status = cluster.peer_status();
            let last = peer_status.entry(node).or_insert_with(|| PeerStatus {
                at,
                ended: None,
                address: Arc::clone(address),
                reaches: Vec::new(),
                is_clock_confirmed,
                ahead_ms,
                version: u64::MAX,
                leads: HashMap::new(),
            });
            (last.at, last.ahead_ms) = (at, ahead_ms);
            last.is_clock_confirmed = is_clock_confirmed;
            // The node may have restarted at another address.
            last.address = Arc::clone(address);
            let was_full = last.reaches.contains(&DISK_IS_FULL);
            last.reaches.clone_from(&reaches);
            if let Some(report) = reported {
                if report.version.abs_diff(last.version) >= CHANGES_PER_START_MS {
                    cluster.starts.fetch_add(1, Ordering::Relaxed);
                }
                last.version = report.version;
                report.apply(&mut last.leads, &cluster.reported);
            }
            let version = last.version;
            if was_full != reaches.contains(&DISK_IS_FULL) {
                let is_any_full = peer_status.values().any(|it| it.reaches.contains(&DISK_IS_FULL));
                cluster.has_full_peers.store(is_any_full, Ordering::Relaxed);
            }
            version
        };
        // A returning node may have taken over partitions that this node led. So fetch the list of partitions that the
        // returning node leads before marking it alive.
        let is_known =
            cluster.peer_status().get(&node).is_some_and(|it| it.is_alive() || it.version == version);
        if is_known && peer_status(cluster, None) == version {
            return Ok(());
        }
        let known = cluster.peer_status().get(&node).map(|it| it.version.to_be_bytes());
        let known = known.map(|version| Bytes::copy_from_slice(&version)).unwrap_or_default();
        let reported =
            cluster.peer_transport.send_request(address, NodeRequest::Leaders, known, TIMEOUT).await?;
        let report = Report::decode(reported).map_err(unreachable)?;
        crate::lock(&cluster.reported_epochs).record(report.epochs(), &self.context.metadata());
        peer_status(cluster, Some(report));
        Ok(())
    }

    /// Whether a node sends heartbeats. Always true for the local node.
    pub(crate) fn is_alive(&self, node: i32) -> bool {
        node == self.context.node_id() || self.cluster.as_ref().is_some_and(|cluster| cluster.is_alive(node))
    }

    /// Time since a node's last heartbeat. `None` if none has arrived since this node started.
    pub(crate) fn last_heard_ago(&self, node: i32) -> Option<Duration> {
        self.cluster
            .as_ref()?
            .peer_status()
            .get(&node)
            .and_then(|it| it.at.or(it.ended))
            .map(|at| at.elapsed())
    }

    /// Time since a node's process exited. `None` if it is running or its host is unreachable.
    pub(crate) fn ended_ago(&self, node: i32) -> Option<Duration> {
        Some(self.cluster.as_ref()?.peer_status().get(&node).filter(|it| it.at.is_none())?.ended?.elapsed())
    }

    /// Whether this node is isolated: it can reach neither a majority of all nodes nor a majority of the metadata
    /// voters. If so, the rest of the cluster may be making progress without this node.
    pub(crate) fn is_cut_off(&self) -> bool {
        let image = self.context.metadata();
        let (peer_status, all) = self.count_alive(image.brokers.keys().copied());
        let reaches_quorum = || {
            let voters = self.context.metadata.voters();
            let nodes = voters
                .iter()
                .filter_map(|voter| self.context.node_of_replica(&self.context.metadata, ReplicaId(*voter)));
            2 * self.count_alive(nodes).0 > voters.len()
        };
        self.cluster.is_some() && 2 * peer_status <= all && !reaches_quorum()
    }

    /// Whether this node may have been deposed as the partition's leader. Returns true if a majority of the Raft group
    /// is unreachable, if another node reports that it leads in a later epoch, or if this node has suspended its
    /// heartbeats.
    pub(crate) fn may_be_replaced(&self, partition: &Partition) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|_| !partition.is_alone()) else { return false };
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        topic.is_some_and(|topic| {
            let epoch = partition.offsets().map_or(i32::MAX, |offsets| offsets.epoch);
            let (own, now, peers) = (self.context.node_id(), Instant::now(), cluster.peer_status());
            let is_alive = |node: &i32| *node == own || peers.get(node).is_some_and(|it| it.is_alive_at(now));
            let nodes = || topic.counted_nodes(partition.index());
            let placed = topic.partitions.get(partition.index() as usize).into_iter().flatten();
            let mut led = placed
                .zip(topic.replicas_of(partition.index()))
                .filter_map(|(node, it)| peers.get(node)?.leads.get(it));
            2 * nodes().filter(is_alive).count() < nodes().count()
                || self.has_withdrawn()
                || led.any(|(led, _)| *led > epoch)
        })
    }

    /// Returns (live, total) counts for `nodes`. The local node counts as live.
    fn count_alive(&self, nodes: impl Iterator<Item = i32>) -> (usize, usize) {
        nodes.fold((0, 0), |(peer_status, all), node| {
            (peer_status + usize::from(self.is_alive(node)), all + 1)
        })
    }

    /// Whether leadership may be transferred to a node: it is alive, can connect to this node, and does not decline
    /// leadership.
    pub(crate) fn accepts_leadership(&self, node: i32) -> bool {
        let own = self.context.node_id();
        self.is_willing_to_lead(node) && self.peer_reports(node, |reaches| reaches.contains(&own))
    }

    /// Whether another node is alive and does not decline leadership.
    pub(crate) fn is_willing_to_lead(&self, node: i32) -> bool {
        self.peer_reports(node, |reaches| !reaches.contains(&DECLINES_LEADERSHIP))
    }

    /// Whether a peer declines leadership, and its only reason is that it stalled recently.
    pub(crate) fn is_only_on_probation(&self, node: i32) -> bool {
        self.peer_reports(node, |reaches| {
            reaches.contains(&ONLY_ON_PROBATION) && reaches.contains(&self.context.node_id())
        })
    }

    /// Whether another node reports that a restored cluster has taken the archive over.
    pub(crate) fn reports_take_over(&self, node: i32) -> bool {
        self.peer_reports(node, |reaches| reaches.contains(&IS_SUPERSEDED))
    }

    /// The faults that another node reports.
    pub(crate) fn faults_of(&self, node: i32) -> Vec<NodeFault> {
        let reported =
            FAULTS.iter().filter(|(_, flag)| self.peer_reports(node, |reaches| reaches.contains(flag)));
        reported.map(|(fault, _)| *fault).collect()
    }

    /// Whether the peer `node` is alive and its last heartbeat satisfies `holds`. The predicate receives the IDs of the
    /// nodes that the peer reaches, followed by the peer's heartbeat flags.
    fn peer_reports(&self, node: i32, holds: impl FnOnce(&[i32]) -> bool) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.peer_status().get(&node).is_some_and(|it| it.is_alive() && holds(&it.reaches))
    }

    /// Whether this node reaches a majority of a partition's nodes over uncongested links. The node counts itself.
    /// Congested links are excluded because congestion must not cause a leader change. A new leader would have no more
    /// bandwidth, and would truncate records acknowledged with `acks=1`.
    pub(crate) fn reaches_majority(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let is_congested =
            |node| self.cluster.as_ref().is_some_and(|it| it.peer_transport.is_congested(node));
        image.topics_by_id.get(&partition.topic_id()).is_some_and(|topic| {
            let nodes = || topic.counted_nodes(partition.index());
            2 * nodes().filter(|node| self.is_alive(*node) && !is_congested(*node)).count() > nodes().count()
        })
    }

    /// Whether the other metadata voters could commit without this node. That requires a majority of all voters to be
    /// live peers with healthy disks and uncongested links.
    pub(crate) fn other_voters_work(&self) -> bool {
        let (Some(cluster), voters) = (&self.cluster, self.context.metadata.voters()) else { return false };
        let nodes = voters
            .iter()
            .filter_map(|voter| self.context.node_of_replica(&self.context.metadata, ReplicaId(*voter)));
        let works = |node: &i32| {
            self.peer_reports(*node, |reaches| !reaches.contains(&DISK_IS_SLOW))
                && !cluster.peer_transport.is_congested(*node)
        };
        2 * nodes.filter(works).count() > voters.len()
    }

    /// Whether `node` reports that it cannot reach a majority of `nodes`. Only outbound connectivity matters, because a
    /// leader replicates over connections that it opens.
    pub(crate) fn is_isolated(&self, node: i32, nodes: &[i32]) -> bool {
        self.peer_reports(node, |reaches| {
            2 * nodes.iter().filter(|it| **it == node || reaches.contains(it)).count() <= nodes.len()
        })
    }

    /// Whether the peers cannot reach this node, although this node reaches at least two of them. Each live peer must
    /// report that it reaches some other node but not this node. A peer that reaches no node at all may just be
    /// starting, so its report proves nothing.
    pub(crate) fn is_unreachable(&self) -> bool {
        let (own, others) = (self.context.node_id(), self.live_peers());
        let reaches_only_others =
            |reaches: &[i32]| !reaches.contains(&own) && reaches.iter().any(|node| *node >= 0);
        others.len() >= 2 && others.iter().all(|it| self.peer_reports(*it, reaches_only_others))
    }

    /// Whether more than half of the live peers report healthy disks. At least two peers must do so.
    pub(crate) fn other_disks_work(&self) -> bool {
        let others = self.live_peers();
        let working = others
            .iter()
            .filter(|it| self.peer_reports(**it, |reaches| !reaches.contains(&DISK_IS_SLOW)))
            .count();
        working >= 2 && 2 * working > others.len()
    }

    /// Whether a partition must use the reserved disk space in order to commit. That is the case when the live replicas
    /// with free space are not a majority.
    pub(crate) fn needs_reserve(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };
        let has_space = |node: &i32| match *node == self.context.node_id() {
            true => self.context.space.admit().is_ok(),
            false => self.peer_reports(*node, |reaches| !reaches.contains(&DISK_IS_FULL)),
        };
        let nodes = || topic.counted_nodes(partition.index());
        2 * nodes().filter(has_space).count() <= nodes().count()
    }

    /// Whether so many of a partition's replicas have a full disk that the others are not a majority.
    pub(crate) fn lacks_space(&self, topic: uuid::Uuid, index: i32) -> bool {
        let is_full = self.context.space.admit().is_err();
        if !is_full && !self.cluster.as_ref().is_some_and(|it| it.has_full_peers.load(Ordering::Relaxed)) {
            return false;
        }
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&topic) else { return false };
        let is_full = |node: &i32| match *node == self.context.node_id() {
            true => is_full,
            false => self.peer_reports(*node, |reaches| reaches.contains(&DISK_IS_FULL)),
        };
        2 * topic.counted_nodes(index).filter(is_full).count() >= topic.counted_nodes(index).count()
    }

    /// Whether the leader must reject new records because of full disks on its followers. That is the case if the
    /// records cannot commit without a follower whose disk is full.
    pub(crate) fn followers_are_full(&self, partition: &Partition) -> bool {
        if partition.is_internal()
            || !self.cluster.as_ref().is_some_and(|it| it.has_full_peers.load(Ordering::Relaxed))
        {
            return false;
        }
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        let mut nodes = topic.into_iter().flat_map(|topic| topic.counted_nodes(partition.index()));
        nodes.any(|node| self.peer_reports(node, |reaches| reaches.contains(&DISK_IS_FULL)))
            && self.needs_reserve(partition)
    }

    /// The IDs of the other live nodes, sorted.
    pub(crate) fn live_peers(&self) -> Vec<i32> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let peer_status = cluster.peer_status();
        let mut live: Vec<_> =
            peer_status.iter().filter(|(_, it)| it.is_alive()).map(|(node, _)| *node).collect();
        live.sort_unstable();
        live
    }

    /// Maps each live peer to the nodes that the peer can reach. The results of `Self::is_gone` cannot change unless
    /// this map changes.
    pub(crate) fn views(&self) -> BTreeMap<i32, Vec<i32>> {
        let Some(cluster) = &self.cluster else { return BTreeMap::new() };
        let peer_status = cluster.peer_status();
        let live = peer_status.iter().filter(|(_, it)| it.is_alive());
        live.map(|(node, it)| (*node, it.reaches.clone())).collect()
    }

    /// Whether at most half of `nodes` can reach `node`. A peer's report that it reaches `node` counts only while that
    /// peer is alive.
    pub(crate) fn is_gone(&self, node: i32, nodes: &[i32]) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let own = self.context.node_id();
        let peer_status = cluster.peer_status();
        let reaches = |by: &&i32| {
            let by = **by;
            by == node
                || by == own && peer_status.get(&node).is_some_and(PeerStatus::is_alive)
                || peer_status.get(&by).is_some_and(|it| it.is_alive() && it.reaches.contains(&node))
        };
        node != own && 2 * nodes.iter().filter(reaches).count() <= nodes.len()
    }

    /// Whether `node` has reported that `replica` is leader in `epoch` or later.
    pub(crate) fn is_reported_leader(&self, node: i32, replica: ReplicaId, epoch: i32) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let peer_status = cluster.peer_status();
        let lead = peer_status.get(&node).and_then(|peer_status| peer_status.leads.get(&replica));
        lead.is_some_and(|(led, _)| *led >= epoch)
    }

    /// A counter that changes whenever any partition's leader or ISR may have changed.
    pub(crate) fn leaders_version(&self) -> u64 {
        let reported = self.cluster.as_ref().map_or(0, |cluster| {
            cluster.reported.version().wrapping_add(cluster.view_updates.load(Ordering::Acquire))
        });
        self.context.replicas.changes().version().wrapping_add(reported)
    }

    /// Returns the leader of a partition. After a leader fails, this still returns that leader for the time that an
    /// election takes, so that clients retry.
    pub(crate) fn leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let leader = self.last_leader(topic, partition)?;
        let down = self.down_nodes();
        let nodes = || topic.counted_nodes(partition);
        let has_quorum = || 2 * nodes().filter(|node| !down.contains(node)).count() > nodes().count();
        (down.is_empty() || !down.contains(&leader.node) && has_quorum()).then_some(leader)
    }

    fn last_leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let here = self.context.replicas.partition(topic.id, partition);
        let nodes = topic.partitions.get(usize::try_from(partition).ok()?)?;
        // A joining replica may have been added after the leader last checked the ISR, so do not report it as in sync.
        let votes = |node: i32| {
            topic.is_settled()
                || topic.replica(partition, node).is_none_or(|it| !topic.moves.joining.contains(&it))
        };
        let among = |leader: i32, in_sync: u32| {
            let bits = nodes.iter().enumerate().filter(|(place, _)| in_sync >> place & 1 == 1);
            bits.map(|(_, node)| *node).filter(|node| *node == leader || votes(*node)).collect()
        };
        if let Some(here) = &here
            && let Ok(offsets) = here.offsets()
            && !self.may_be_replaced(here)
            && !here.is_stuck()
        {
            let in_sync = among(self.context.node_id(), here.in_sync());
            return Some(Leader { node: self.context.node_id(), epoch: offsets.epoch, in_sync });
        }
        let cluster = self.cluster.as_ref()?;
        let peer_status = cluster.peer_status();
        let reported = nodes.iter().filter_map(|node| {
            let (epoch, in_sync) = peer_status.get(node)?.leads.get(&topic.replica(partition, *node)?)?;
            Some(Leader { node: *node, epoch: *epoch, in_sync: among(*node, *in_sync) })
        });
        let reported = reported.max_by_key(|leader| leader.epoch);
        drop(peer_status);
        // The local replica may learn of a new leader through Raft before heartbeats report it.
        let seen =
            here.filter(|here| here.is_online()).and_then(|here| Some((here.replica(), here.leader()?)));
        match seen {
            Some((own, (replica, epoch)))
                if reported.as_ref().is_none_or(|reported| reported.epoch < epoch) =>
            {
                if cluster.liveness.is_leaderless(own) {
                    return None;
                }
                let node =
                    topic.node_of(partition, replica).filter(|node| *node != self.context.node_id())?;
                let in_sync = nodes
                    .iter()
                    .copied()
                    .filter(|it| *it == node || self.is_alive(*it) && votes(*it))
                    .collect();
                Some(Leader { node, epoch, in_sync })
            }
            _ => reported,
        }
    }

    /// The approximate lag in bytes of each follower, by node ID. Empty unless this node is the leader.
    pub(crate) fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(i32, u64)> {
        if partition.is_alone() || partition.offsets().is_err() {
            return Vec::new();
        }
        let behind = partition.bytes_behind().into_iter();
        behind
            .filter_map(|(replica, bytes)| Some((topic.node_of(partition.index(), replica)?, bytes)))
            .collect()
    }

    /// Waits until every partition of `topics` has a leader that is ready to serve, or until `timeout` expires. Deleted
    /// topics are skipped.
    pub(crate) async fn led(&self, topics: &[Arc<TopicInfo>], timeout: Duration) {
        let all = async {
            for topic in topics {
                for partition in 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX) {
                    // A new leader can serve only after it has committed its first entry, but the local follower learns
                    // of that leader earlier. So wait until the leader's own node reports the leadership.
                    let serves = |Leader { node, epoch, .. }| {
                        node == self.context.node_id()
                            || topic
                                .replica(partition, node)
                                .is_some_and(|it| self.is_reported_leader(node, it, epoch))
                    };
                    while !self.leader(topic, partition).is_some_and(serves)
                        && self.context.metadata().topics_by_id.contains_key(&topic.id)
                    {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
            }
        };
        if tokio::time::timeout(timeout, all).await.is_err() {
            tracing::warn!("partitions of new topics have no leader yet");
        }
    }
}

/// Runs one heartbeat polling task per peer until this node is dropped.
pub(crate) async fn poll_heartbeats(membership: Weak<Membership>) {
    let mut requested: HashMap<Arc<str>, tasks::AbortOnDrop> = HashMap::new();
    loop {
        let (others, runtime) = match membership.upgrade() {
            Some(membership) => {
                let Some(cluster) = &membership.cluster else { return };
                // Save on the background worker, so that a stalled disk does not block this thread.
                let (registry, data) = (
                    Arc::clone(&cluster.peer_transport.registry),
                    membership.context.options.data_dir.clone(),
                );
                let replicas = &membership.context.replicas;
                let commits = replicas.take_has_committed().then(|| replicas.last_commits());
                membership
                    .context
                    .flusher
                    .files()
                    .add(Job::Run(Box::new(move |disk| registry.lost_writes.save(disk, &data, commits))));
                (
                    cluster.peer_transport.registry.others(),
                    membership.context.options.heartbeat_runtime.clone(),
                )
            }
            None => return,
        };
        requested.retain(|address, _| others.contains(address));
        for address in others {
            requested.entry(Arc::clone(&address)).or_insert_with(|| {
                let membership = Weak::clone(&membership);
                let run = move || poll_heartbeats_of(Weak::clone(&membership), Arc::clone(&address));
                tasks::AbortOnDrop(runtime.spawn(tasks::boxed(supervise("heartbeats of a node", run))))
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn poll_heartbeats_of(membership: Weak<Membership>, address: Arc<str>) {
    let mut router = Router::new(Arc::clone(&address));
    while let Some(membership) = membership.upgrade() {
        if let Some(cluster) = &membership.cluster {
            let result = membership.poll_heartbeat(cluster, &address).boxed().await;
            router.update(cluster, matches!(result, Ok(()) | Err(Failure::Rejected(_))));
        }
        drop(membership);
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}
