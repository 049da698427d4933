//! The simulated network. Messages are delayed, duplicated, and dropped if a link is lossy or cut or a node is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use log_store::ReplicaId;
use openraft::{
    AnyError,
    errors::Unreachable,
    raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse},
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::time::Instant;
use uuid::Uuid;

use super::{SeededRng, wires::IncomingConnections};
use crate::{
    NodeId, Partition, lock,
    raft::{
        entry::{Payload, RaftEntry, TypeConfig},
        snapshot::SnapshotContents,
        transport::{AppendReply, Channel, RpcFuture, Target, Transport},
    },
    replicas::Replicas,
    tasks,
};

/// How long a sender waits before a lost request times out.
const RPC_TIMEOUT: Duration = Duration::from_millis(300);

/// One in `DUPLICATE_ONE_IN` requests is delivered a second time, up to `LATE_MS` later.
const DUPLICATE_ONE_IN: u64 = 40;
const LATE_MS: u64 = 20_000;

/// All links between the nodes.
pub(super) struct Network {
    chance: Mutex<SeededRng>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The replicas of each running node, by node ID.
    nodes: BTreeMap<NodeId, Arc<Replicas>>,
    /// The node that hosts each replica.
    places: BTreeMap<ReplicaId, NodeId>,
    /// Links that are cut: from, to.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// (client, server) node pairs whose connections drop all traffic.
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// Connections last used before this time silently drop all traffic.
    silenced: Option<Instant>,
    /// A node whose large frames never arrive.
    small_frames_only: Option<NodeId>,
    /// Stale DNS entries: an entry `(a, b)` makes node `a`'s host name resolve to node `b`.
    names: BTreeMap<NodeId, NodeId>,
    /// A node whose name does not resolve yet.
    unresolved: Option<NodeId>,
    /// A slow node, and the delay added to its responses.
    slow: Option<(NodeId, Duration)>,
    /// Percentage of messages dropped.
    lost: u64,
    /// Bytes per second of each connection.
    bandwidth: Option<u32>,
    /// Extra latency added to each transfer.
    delay: Duration,
    /// Whether frame corruption is disabled.
    is_clean: bool,
    /// How many requests arrived.
    requests: u64,
    /// How many bytes were written to connections.
    carried_bytes: usize,
    /// The listener of each running node.
    ports: BTreeMap<NodeId, IncomingConnections>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self { chance: Mutex::new(SeededRng::new(seed)), state: Mutex::default() })
    }

    pub(super) fn place(&self, replica: ReplicaId, node: NodeId) {
        lock(&self.state).places.insert(replica, node);
    }

    pub(super) fn join(&self, node: NodeId, replicas: &Arc<Replicas>) {
        lock(&self.state).nodes.insert(node, Arc::clone(replicas));
    }

    pub(super) fn leave(&self, node: NodeId) {
        let mut state = lock(&self.state);
        state.nodes.remove(&node);
        state.ports.remove(&node);
    }

    pub(super) fn open_port(&self, node: NodeId, port: IncomingConnections) {
        lock(&self.state).ports.insert(node, port);
    }

    pub(super) fn port(&self, node: NodeId) -> Option<IncomingConnections> {
        lock(&self.state).ports.get(&node).cloned()
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        lock(&self.state).cut.contains(&(from, to))
    }

    /// Cuts or restores one direction of a link.
    pub(super) fn cut(&self, from: NodeId, to: NodeId, cut: bool) {
        let mut state = lock(&self.state);
        if cut {
            state.cut.insert((from, to))
        } else {
            state.cut.remove(&(from, to))
        };
    }

    /// Cuts both directions of a link.
    pub(super) fn sever(&self, a: NodeId, b: NodeId) {
        lock(&self.state).cut.extend([(a, b), (b, a)]);
    }

    /// Blocks the connections that one node opens to another, as a firewall does.
    pub(super) fn block_calls(&self, caller: NodeId, called: NodeId) {
        lock(&self.state).blocked.insert((caller, called));
    }

    pub(super) fn is_blocked(&self, call: (NodeId, NodeId)) -> bool {
        lock(&self.state).blocked.contains(&call)
    }

    /// Drops all further traffic on the connections that have been idle for `idle`. This simulates a firewall that
    /// forgets idle connections. New connections work.
    pub(super) fn silence_connections(&self, idle: Duration) {
        lock(&self.state).silenced = Some(Instant::now() - idle);
    }

    pub(super) fn is_silenced(&self, last_used: Instant) -> bool {
        lock(&self.state).silenced.is_some_and(|at| last_used <= at)
    }

    pub(super) fn drop_large_frames(&self, from: NodeId) {
        lock(&self.state).small_frames_only = Some(from);
    }

    pub(super) fn drops_large_frames(&self, from: NodeId) -> bool {
        lock(&self.state).small_frames_only == Some(from)
    }

    /// Makes the host name of node `name` resolve to node `to`.
    pub(super) fn misdirect(&self, name: NodeId, to: NodeId) {
        lock(&self.state).names.insert(name, to);
    }

    /// Blocks DNS lookups for a node; `None` unblocks them.
    pub(super) fn delay_lookups(&self, name: Option<NodeId>) {
        lock(&self.state).unresolved = name;
    }

    pub(super) async fn resolve(&self, name: NodeId) -> NodeId {
        while lock(&self.state).unresolved == Some(name) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        lock(&self.state).names.get(&name).copied().unwrap_or(name)
    }

    /// Delays every response from `node` by `time`.
    pub(super) fn slow(&self, node: NodeId, time: Duration) {
        lock(&self.state).slow = Some((node, time));
    }

    /// Drops this percentage of messages.
    pub(super) fn lose(&self, percent: u64) {
        lock(&self.state).lost = percent;
    }

    /// Whether the next message gets lost.
    pub(super) fn loses(&self) -> bool {
        let lost = lock(&self.state).lost;
        lost > 0 && lock(&self.chance).below(100) < lost
    }

    /// Returns `true` with probability 1/`times`.
    pub(super) fn one_in(&self, times: u64) -> bool {
        lock(&self.chance).one_in(times)
    }

    /// Disables frame corruption. A corrupt frame length stalls a connection until it times out, which would be a
    /// second fault in a single-fault test.
    pub(super) fn corrupt_no_frames(&self) {
        lock(&self.state).is_clean = true;
    }

    pub(super) fn limit_bandwidth(&self, bytes_per_second: u32) {
        lock(&self.state).bandwidth = Some(bytes_per_second);
    }

    pub(super) fn delay_transfers(&self, delay: Duration) {
        lock(&self.state).delay = delay;
    }

    pub(super) fn transfer_time(&self, bytes: usize) -> Duration {
        let state = lock(&self.state);
        state.delay + state.bandwidth.map_or(Duration::ZERO, |rate| Duration::from_secs(bytes as u64) / rate)
    }

    pub(super) fn may_corrupt_frames(&self) -> bool {
        !lock(&self.state).is_clean
    }

    pub(super) fn heal_all(&self) {
        let mut state = lock(&self.state);
        state.cut.clear();
        state.blocked.clear();
        state.names.clear();
        state.unresolved = None;
        state.small_frames_only = None;
        state.slow = None;
        state.bandwidth = None;
        state.lost = 0;
    }

    /// The replica of a topic's only partition on each running node.
    pub(super) fn replicas(&self, topic: Uuid) -> Vec<Arc<Partition>> {
        lock(&self.state).nodes.values().filter_map(|replicas| replicas.partition(topic, 0)).collect()
    }

    /// Returns the serving leader with the highest epoch. A leader cannot know the commit index until it has applied an
    /// entry from its own epoch, so this asserts that every serving leader has done so.
    pub(super) fn leader(&self, topic: Uuid) -> Option<Arc<Partition>> {
        let replicas = self.replicas(topic).into_iter();
        let serving = replicas.filter_map(|it| {
            let epoch = it.offsets().ok()?.epoch;
            let applied = it.applied().last.map_or(0, |applied| applied.term);
            assert!(applied >= epoch.term(), "{it:?} serves in epoch {epoch} too early");
            Some((epoch, it))
        });
        serving.max_by_key(|(epoch, _)| *epoch).map(|(_, partition)| partition)
    }

    pub(super) fn requests(&self) -> u64 {
        lock(&self.state).requests
    }

    pub(super) fn count_carried(&self, bytes: usize) {
        lock(&self.state).carried_bytes += bytes;
    }

    pub(super) fn carried_bytes(&self) -> usize {
        lock(&self.state).carried_bytes
    }

    /// The time that a message takes: usually a fraction of a millisecond, sometimes much more.
    pub(super) fn latency(&self) -> Duration {
        let mut chance = lock(&self.chance);
        let longest = if chance.one_in(50) { 80_000 } else { 400 };
        Duration::from_micros(100 + chance.below(longest))
    }

    fn connects(&self, from: NodeId, to: NodeId) -> Option<Arc<Replicas>> {
        let state = lock(&self.state);
        state.nodes.get(&to).filter(|_| !state.cut.contains(&(from, to))).cloned()
    }
}

/// One node incarnation's Raft transport over the simulated network.
pub(super) struct SimulatedTransport {
    pub(super) node: NodeId,
    pub(super) network: Arc<Network>,
}

impl fmt::Debug for SimulatedTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedTransport").field("node", &self.node).finish_non_exhaustive()
    }
}

impl SimulatedTransport {
    /// Occasionally delivers a duplicate of a request much later.
    fn repeat<F>(&self, peer: ReplicaId, rpc: impl FnOnce(Arc<Replicas>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if !self.network.one_in(DUPLICATE_ONE_IN) {
            return;
        }
        let (from, network) = (self.node, Arc::clone(&self.network));
        let late = Duration::from_millis(lock(&network.chance).below(LATE_MS));
        tasks::spawn(async move {
            tokio::time::sleep(late).await;
            let to = lock(&network.state).places.get(&peer).copied();
            if let Some(replicas) = to.and_then(|to| network.connects(from, to)) {
                rpc(replicas).await;
            }
        });
    }

    /// Simulates an RPC: runs `rpc` on the peer's node and returns the result.
    fn rpc<T, F>(
        &self,
        peer: ReplicaId,
        rpc: impl FnOnce(Arc<Replicas>) -> F + Send + 'static,
    ) -> RpcFuture<'_, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Unreachable<TypeConfig>>> + Send + 'static,
    {
        let (from, network) = (self.node, Arc::clone(&self.network));
        async move {
            let to = lock(&network.state).places.get(&peer).copied();
            let to = to.unwrap_or_else(|| panic!("replica {peer} is nowhere"));
            tokio::time::sleep(network.latency()).await;
            if let Some(replicas) = network.connects(from, to).filter(|_| !network.loses()) {
                lock(&network.state).requests += 1;
                // Handle the request in a separate task, so that the peer finishes it even if the sending node dies.
                let response = tasks::spawn(rpc(replicas)).await;
                let slow = lock(&network.state).slow;
                if let Some((_, time)) = slow.filter(|(node, _)| *node == to) {
                    tokio::time::sleep(time).await;
                }
                tokio::time::sleep(network.latency()).await;
                if network.connects(to, from).is_some()
                    && network.connects(to, to).is_some()
                    && !network.loses()
                {
                    return response.unwrap_or_else(|error| Err(Unreachable::new(&AnyError::error(error))));
                }
            }
            tokio::time::sleep(RPC_TIMEOUT).await;
            Err(Unreachable::new(&AnyError::error(format!("no response from node {to}"))))
        }
        .boxed()
    }
}

/// Copies a request for duplicate delivery.
fn again(request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendEntriesRequest<TypeConfig>> {
    let entries = request.entries.iter().map(|RaftEntry { log_id, payload }| {
        let payload = match payload {
            Payload::Blank => Payload::Blank,
            Payload::Membership(membership) => Payload::Membership(membership.clone()),
            Payload::Release { local_start } => Payload::Release { local_start: *local_start },
            Payload::Trim { log_start } => Payload::Trim { log_start: *log_start },
            Payload::Copy { batch, appended_ms } => {
                Payload::Copy { batch: batch.clone(), appended_ms: *appended_ms }
            }
            Payload::ResetProducers => Payload::ResetProducers,
            Payload::Batch { .. } | Payload::Head(_) | Payload::Mirrored(_) | Payload::Skipped => {
                return None;
            }
        };
        Some(RaftEntry { log_id: *log_id, payload })
    });
    let entries = entries.collect::<Option<_>>()?;
    let AppendEntriesRequest { vote, prev_log_id, leader_commit, .. } = *request;
    Some(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

impl Transport for SimulatedTransport {
    fn append(
        &self,
        Target { replica: peer, .. }: Target,
        request: AppendEntriesRequest<TypeConfig>,
        _channel: Channel,
    ) -> RpcFuture<'_, AppendReply> {
        if let Some(again) = again(&request) {
            self.repeat(peer, async move |node| drop(node.append(peer, again, |_| false).await));
        }
        self.rpc(peer, async move |node| {
            Ok(AppendReply { response: node.append(peer, request, |_| false).await?, has_readers: true })
        })
    }

    fn vote(
        &self,
        Target { replica: peer, .. }: Target,
        request: VoteRequest<TypeConfig>,
        before: bool,
    ) -> RpcFuture<'_, VoteResponse<TypeConfig>> {
        let again = request.clone();
        self.repeat(peer, async move |node| drop(node.vote(peer, again, before).await));
        self.rpc(peer, async move |node| node.vote(peer, request, before).await)
    }

    fn snapshot(
        &self,
        Target { replica: peer, .. }: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> RpcFuture<'_, SnapshotResponse<TypeConfig>> {
        self.rpc(peer, async move |node| node.install(peer, vote, snapshot).await)
    }
}
