//! Node heartbeats: which nodes are alive, which nodes each can reach, and which partitions each leads.
//!
//! ```text
//!  heartbeat   i32 node | u64 version of its list of leaders | i64 system time, ms | { i32 reachable node } | { i32 flag }
//! ```
//! `polling` requests the peers' heartbeats and keeps a [`PeerStatus`] for each. `peer_state` and `leader_lookup` answer
//! questions from those.

mod leader_lookup;
mod peer_state;
mod polling;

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
use crate::{NodeFault, NodeId};

/// How often a node requests a heartbeat from each other node.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A node counts as down after this long without a heartbeat.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_millis(700);

/// The list that ends a heartbeat: the IDs of the nodes that the sender can reach, followed by its flags.
///
/// A flag is a negative number. No node has such an ID, so a version that does not know the flag ignores it.
pub(crate) type NodesAndFlags = Vec<i32>;

/// Whether an entry of [`NodesAndFlags`] names a node, and is not a flag.
pub(crate) fn is_node_id(entry: i32) -> bool {
    entry >= 0
}

/// Heartbeat flag: the node declines leadership because its disk is full, it is unfit or shutting down, or it stalled
/// recently.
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
/// Heartbeat flag: the node must get no new replicas.
const IS_UNFIT: i32 = -19;
/// The node faults that fail the cluster's health check, each with the flag that reports it in heartbeats.
const FAULTS: [(NodeFault, i32); 19] = [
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
    (NodeFault::TooManyGroups, -17),
    (NodeFault::TooManyTransactions, -18),
    (NodeFault::Address, -20),
    (NodeFault::BucketAccess, -21),
    (NodeFault::Settings, -22),
    (NodeFault::Certificate, -23),
    (NodeFault::NewConnections, -24),
    (NodeFault::OpenListener, -25),
];

/// The state that another node last reported.
pub(super) struct PeerStatus {
    /// Time of the last heartbeat; `None` if the node's process is not running.
    heard_at: Option<Instant>,
    /// Time of the last heartbeat before the node began refusing connections.
    ended_at: Option<Instant>,
    address: Arc<str>,
    nodes_and_flags: NodesAndFlags,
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

    fn reaches(&self, node: NodeId) -> bool {
        self.nodes_and_flags.contains(&node.0)
    }

    fn reaches_any_node(&self) -> bool {
        self.nodes_and_flags.iter().any(|entry| is_node_id(*entry))
    }

    fn has_flag(&self, flag: i32) -> bool {
        self.nodes_and_flags.contains(&flag)
    }
}

impl ClusterView {
    /// Locks the peers' status. The lock is deliberately a mutex: locking it recursively by accident then deadlocks in
    /// every test. An `RwLock` would deadlock only if a writer happened to be waiting.
    pub(super) fn peer_status(&self) -> MutexGuard<'_, HashMap<NodeId, PeerStatus>> {
        crate::lock(&self.peer_status)
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.peer_status().get(&node).is_some_and(PeerStatus::is_alive)
    }

    /// Whether a heartbeat has been received from the node since startup.
    pub(super) fn has_seen_node(&self, node: NodeId) -> bool {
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
    node: NodeId,
    /// The peer's leadership change counter.
    leads_version: u64,
    /// How far the peer's clock is ahead of the local monotonic clock.
    ahead_ms: i64,
    received_at: Instant,
    /// Lacks `CLOCK_IS_CONFIRMED`, which has a field of its own.
    nodes_and_flags: NodesAndFlags,
    is_clock_confirmed: bool,
}

impl Membership {
    /// Encodes this node's heartbeat. While the node has withdrawn because its disk or a thread is stalled, the
    /// heartbeat is empty, like that of a node that is still starting. Peers ignore empty heartbeats, so they soon count
    /// the node as down and elect other leaders.
    pub(crate) fn node_heartbeat(&self) -> Bytes {
        if self.has_withdrawn() {
            return Bytes::new();
        }

        let mut out = BytesMut::with_capacity(32);
        out.put_i32(self.context.node_id().0);
        out.put_u64(self.context.replicas.changes().version());
        out.put_i64((self.context.options.system_now)());

        let progress = self.context.replicas.progress();
        let is_full = self.context.is_disk_full();
        let cannot_lead = is_full || self.is_leaving() || self.is_unfit();
        let is_on_probation = progress.is_on_probation();
        let flags = [
            (DECLINES_LEADERSHIP, cannot_lead || is_on_probation),
            (ONLY_ON_PROBATION, is_on_probation && !cannot_lead),
            (DISK_IS_FULL, is_full),
            (IS_UNFIT, self.is_unfit()),
            (CLOCK_IS_CONFIRMED, self.is_clock_confirmed()),
            (IS_SUPERSEDED, self.context.is_superseded()),
            (DISK_IS_SLOW, progress.is_disk_slow() || progress.has_slow_thread()),
        ];
        let fault_flags = FAULTS.map(|(fault, flag)| (flag, self.is_reporting_fault(fault)));

        for node in self.live_peers() {
            out.put_i32(node.0);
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
        let node = NodeId(bytes.try_get_i32().ok()?);
        let leads_version = bytes.try_get_u64().ok()?;
        let system_time_ms = bytes.try_get_i64().ok()?;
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
