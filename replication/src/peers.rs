//! The connections between the nodes of a cluster.
//!
//! ```text
//!  Raft groups ── Transport ──┬─ priority: votes, heartbeats, node requests ──> TCP ──> handlers ── Replicas, Node
//!                             └─ bulk, one per worker: entries, snapshots   ──> TCP ──>
//! ```
//! The priority connection has a thread of its own, so that records cannot delay a heartbeat. Each worker opens a bulk connection
//! when it first needs one, and all its Raft groups share it. `codec` defines the messages, `frame` the handshake and framing,
//! `link` the client side, `server` the server side, and `relay` the routing around a broken link.
//!
//! During the handshake, two nodes verify that they belong to the same cluster (`PeerRegistry::check`). After that they trust
//! each other: without TLS, any program that can connect to the peer port can change the cluster's data.
//!
//! Submodules: `registry` tracks the peers and admits their connections. `lost_writes` detects peers that lost
//! acknowledged writes, and `known_loss` records such a loss on this node. `crate::net` opens connections;
//! `probe` identifies the node at an address. `bootstrap_fence` keeps a new cluster apart from an existing one.
//! `cancellation` ends forwarded client requests that nobody waits for. `traffic` counts bytes.

mod bootstrap_fence;
pub(crate) mod cancellation;
pub(crate) mod codec;
pub(crate) mod frame;
pub(crate) mod known_loss;
mod link;
pub(crate) mod lost_writes;
pub(crate) mod probe;
pub(crate) mod registry;
mod relay;
mod server;
pub(crate) mod traffic;

use std::{
    collections::HashMap,
    fmt, io,
    sync::{
        Arc, Mutex, OnceLock, RwLock, Weak,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use log_store::ReplicaId;
use openraft::{
    AnyError,
    errors::Unreachable,
    raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse},
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::AbortHandle,
};

pub(crate) use self::registry::{PeerRegistry, cannot_return, id_in_use};
use self::{
    cancellation::Cancellation,
    codec::Chunks,
    frame::{APPEND, Hello},
    link::{Dialer, Link},
    lost_writes::LostWriteDetector,
};
use crate::{
    NodeId, NodeOptions, Partition, Worker, lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    net::Net,
    raft::{
        entry::TypeConfig,
        snapshot::SnapshotContents,
        transport::{AppendReply, Channel, RpcFuture, Target, Transport},
    },
    read,
    replicas::Replicas,
    tasks, write,
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry interval for a replica whose node is unknown.
const UNKNOWN_REPLICA_BACKOFF: Duration = Duration::from_millis(200);
/// Timeout for votes, heartbeats and other small requests.
const CONTROL_TIMEOUT: Duration = Duration::from_millis(1000);
const CONTROL: Delivery = Delivery { channel: Channel::Priority, timeout: CONTROL_TIMEOUT };
/// Timeout for appending entries.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for installing a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for requests to the controller.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a failed request to another node is repeated.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// Maximum number of bulk connections to one node. Further workers share them.
const MAX_BULK_LINKS: usize = 8;

/// Raft request kinds other than `APPEND`.
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
const SNAPSHOT: u8 = 4;
const TRANSFER_LEADER: u8 = 5;
/// Cancels the forwarded client request with the same correlation ID.
const CANCEL: u8 = 15;
/// The request kind of the first `NodeRequest`.
const FIRST_NODE_REQUEST: u8 = 16;

/// Fills the replica field of a request that is addressed to a node.
const NO_TARGET_REPLICA: ReplicaId = ReplicaId(0);

/// The connection that carries a Raft request, and how long its response may take.
#[derive(Clone, Copy)]
struct Delivery {
    channel: Channel,
    timeout: Duration,
}

/// A replica's response to a Raft request.
struct ReplicaResponse<T> {
    decoded: T,
    /// The fields that follow the durable position.
    trailer: Bytes,
}

/// A request addressed to a node rather than to one of its replicas.
///
/// A variant's position determines its request kind on the wire, so new variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeRequest {
    /// Requests a heartbeat, which includes the leadership change counter.
    NodeHeartbeat,
    /// Lists the node's leader replicas.
    Leaders,
    /// To the controller: registers a starting node.
    Register,
    /// To the controller: allocates a block of producer IDs.
    ProducerIds,
    /// A forwarded client request.
    Client,
    /// Asks a replica to start an election after a leadership transfer timed out.
    TakeOver,
    /// To the controller: reports completed reassignments.
    Settled,
    /// To a partition leader: transfers leadership to another node.
    MoveLeader,
    /// To the controller: requests replacement of corrupt replicas.
    Renew,
    /// Requests disk usage and replica statistics.
    Survey,
    /// To the controller: requests new replicas for a node that lost acknowledged writes.
    Rejoin,
    /// Asks the controller for the committed metadata offset, confirmed by a quorum.
    ReadIndex,
    /// Requests the log ends and voter sets of the given replicas.
    LogEnds,
    /// The controller tells a node that the given replicas have won unclean elections.
    LeadAlone,
    /// From the controller: a step towards a checkpoint of the offsets in the bucket.
    Checkpoint,
    /// To the controller: reports the progress of erasures.
    Erasure,
}

impl NodeRequest {
    const ALL: [Self; 16] = [
        Self::NodeHeartbeat,
        Self::Leaders,
        Self::Register,
        Self::ProducerIds,
        Self::Client,
        Self::TakeOver,
        Self::Settled,
        Self::MoveLeader,
        Self::Renew,
        Self::Survey,
        Self::Rejoin,
        Self::ReadIndex,
        Self::LogEnds,
        Self::LeadAlone,
        Self::Checkpoint,
        Self::Erasure,
    ];

    fn kind(self) -> u8 {
        FIRST_NODE_REQUEST + self as u8
    }

    fn from_kind(kind: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|node_request| node_request.kind() == kind)
    }
}

/// Why a peer request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The peer is unreachable or temporarily unable to respond.
    #[error("{0}")]
    Unreachable(String),
    /// The connection was refused, so the peer's process is not running.
    #[error("it is not running")]
    Down,
    /// The peer rejected the request permanently.
    #[error("{0}")]
    Rejected(String),
}

/// A response's status code.
#[derive(Clone, Copy)]
enum Status {
    Done = 0,
    Failed = 1,
    Rejected = 2,
}

impl Status {
    /// An unknown code counts as a temporary failure.
    fn from_code(code: u8) -> Self {
        match code {
            0 => Self::Done,
            2 => Self::Rejected,
            _ => Self::Failed,
        }
    }
}

/// The connections to one node.
#[derive(Debug)]
struct Links {
    priority: Link,
    bulk: Vec<Link>,
    /// The address of the node that relays all connections. `None` if the connections are direct.
    relay: watch::Sender<Option<Arc<str>>>,
    counters: Arc<traffic::Counters>,
}

impl Links {
    fn get(&self, channel: Channel) -> &Link {
        match channel {
            Channel::Priority => &self.priority,
            Channel::Bulk(worker) => &self.bulk[usize::from(worker) % self.bulk.len()],
        }
    }

    fn are_running(&self) -> bool {
        self.priority.is_running() && self.bulk.iter().all(Link::is_running)
    }
}

/// The runtimes that peer connections use.
pub(crate) struct PeerRuntimes {
    heartbeat: Worker,
    control: Worker,
    workers: Vec<Worker>,
}

impl PeerRuntimes {
    /// Call this on the runtime that starts the node.
    pub(crate) fn of(options: &NodeOptions, workers: Vec<Worker>) -> Self {
        Self {
            heartbeat: Worker::on(&options.heartbeat_runtime),
            control: Worker::on(&Handle::current()),
            workers,
        }
    }

    /// The worker that runs bulk connection `index` of a peer.
    ///
    /// If there are more workers than connections, the workers form groups of `MAX_BULK_LINKS`. `peer` chooses the
    /// group, and may be any number that differs between peers.
    fn bulk_worker(&self, index: u16, peer: usize) -> &Worker {
        let groups = self.workers.len().div_ceil(MAX_BULK_LINKS);
        let first_of_group = (peer % groups) * MAX_BULK_LINKS;
        &self.workers[(first_of_group + usize::from(index)) % self.workers.len()]
    }
}

pub(crate) fn unreachable(error: impl fmt::Display) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// Callbacks from the peer transport into higher layers, which this module must not import.
pub(crate) trait RequestHandler: Send + Sync {
    /// Handles a request that is not addressed to a Raft group.
    fn handle(&self, node_request: NodeRequest, body: Bytes) -> BoxFuture<'_, Result<Bytes, Failure>>;

    /// Handles a `NodeRequest::Client` that its sender can cancel. Thousands may wait at a time, so its future is small.
    fn handle_client(&self, body: Bytes, cancellation: Cancellation)
    -> BoxFuture<'_, Result<Bytes, Failure>>;

    fn is_alive(&self, node: NodeId) -> bool;

    /// Whether this follower must use its reserved disk space, because the partition could not commit otherwise.
    fn needs_reserve(&self, partition: &Partition) -> bool;
}

/// The transport over TCP.
pub(crate) struct PeerTransport {
    pub(crate) registry: Arc<PeerRegistry>,
    /// The run ID, which identifies this process incarnation and changes on every restart.
    run: u64,
    net: Arc<dyn Net>,
    /// The outbound connections, by peer address.
    links: RwLock<HashMap<Arc<str>, Arc<Links>>>,
    counters: Mutex<HashMap<Arc<str>, Arc<traffic::Counters>>>,
    runtimes: PeerRuntimes,
    /// Counts forwarded client requests, to spread them over the bulk connections.
    forwarded: AtomicU16,
    replicas: OnceLock<Weak<Replicas>>,
    node: OnceLock<Weak<dyn RequestHandler>>,
    /// The task that accepts connections.
    listening: Mutex<Option<AbortHandle>>,
    stopped: AtomicBool,
    /// A simulated fault: the replica with this ID rejects every append.
    #[cfg(test)]
    pub(crate) rejects_entries_of: std::sync::atomic::AtomicU64,
    /// A simulated fault: requests for votes are sent late.
    #[cfg(test)]
    pub(crate) delays_votes: AtomicBool,
}

impl fmt::Debug for PeerTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTransport").field("registry", &self.registry).finish_non_exhaustive()
    }
}

impl PeerTransport {
    /// Creates the transport. `own` is this node's handshake message.
    pub(crate) fn new(
        own: Hello,
        pinned_cluster: Option<String>,
        lost_writes: LostWriteDetector,
        net: Arc<dyn Net>,
        runtimes: PeerRuntimes,
    ) -> Arc<Self> {
        Arc::new(Self {
            run: own.run.id,
            registry: Arc::new(PeerRegistry::new(own, pinned_cluster, lost_writes)),
            net,
            links: RwLock::default(),
            counters: Mutex::default(),
            runtimes,
            forwarded: AtomicU16::new(0),
            replicas: OnceLock::new(),
            node: OnceLock::new(),
            listening: Mutex::default(),
            stopped: AtomicBool::new(false),
            #[cfg(test)]
            rejects_entries_of: 0.into(),
            #[cfg(test)]
            delays_votes: false.into(),
        })
    }

    /// Records the initial voters' addresses. Their metadata replica IDs follow the order of the list.
    pub(crate) fn register_initial_voters(&self) {
        for (replica, address) in (1..).map(ReplicaId).zip(self.registry.own().initial_voters) {
            self.registry.set_default_address(replica, &address);
        }
    }

    /// Starts accepting peer connections.
    pub(crate) fn listen(self: &Arc<Self>, replicas: &Arc<Replicas>) {
        let _ = self.replicas.set(Arc::downgrade(replicas));

        let accepting = self.runtimes.heartbeat.spawn(tasks::boxed(Arc::clone(self).accept()));
        *lock(&self.listening) = Some(accepting.abort_handle());
    }

    /// Starts handling node-level requests in addition to Raft requests.
    pub(crate) fn attach_node(&self, node: Weak<dyn RequestHandler>) {
        let _ = self.node.set(node);
    }

    /// The handler of node-level requests. `None` until it is attached, and after the node is dropped.
    fn request_handler(&self) -> Option<Arc<dyn RequestHandler>> {
        self.node.get()?.upgrade()
    }

    /// Handles a request that this node addresses to itself, without a connection.
    pub(crate) async fn handle_locally(
        &self,
        node_request: NodeRequest,
        body: Bytes,
    ) -> Result<Bytes, Failure> {
        let node = self.request_handler().ok_or(Failure::Down)?;
        node.handle(node_request, body).await
    }

    /// Closes all connections and prevents new ones.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);

        if let Some(listening) = lock(&self.listening).take() {
            listening.abort();
        }
        self.net.close();
        write(&self.links).clear();
    }

    /// Updates this node's handshake message and reconnects, so that peers validate it again.
    pub(crate) fn update_hello_and_reconnect(&self, change: impl FnOnce(&mut Hello)) {
        self.registry.reset_hello(change);
        write(&self.links).clear();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Encodes this node's process incarnation ID (`run`) and the number of its last durable group commit, which peers
    /// use to detect lost writes.
    pub(crate) fn durable_position(&self, replicas: &Replicas) -> Bytes {
        let mut durable_position = BytesMut::with_capacity(16);
        durable_position.put_u64(self.run);
        durable_position.put_u64(replicas.durable_round());
        durable_position.freeze()
    }

    /// Consumes and records a peer's [`Self::durable_position`].
    fn record_durable_position(&self, bytes: &mut Bytes) {
        let run = bytes.try_get_u64();
        let round = bytes.try_get_u64();

        // A starting node's heartbeat request is empty.
        if let (Ok(run), Ok(round)) = (run, round) {
            self.registry.lost_writes.record_durable_round(run, round);
        }
    }

    /// The links to `address`. Creates them on first use, and again if one of their tasks has panicked.
    fn links(&self, address: &Arc<str>) -> Result<Arc<Links>, Failure> {
        if let Some(links) = read(&self.links).get(address)
            && links.are_running()
        {
            return Ok(Arc::clone(links));
        }

        // `stop` sets its flag before it takes this lock, so no link outlives it.
        let mut links_by_address = write(&self.links);
        if self.is_stopped() {
            return Err(Failure::Unreachable("this node is stopping".to_owned()));
        }
        if self.registry.is_address_blocked(address) {
            return Err(Failure::Unreachable(
                "the address predates the cluster's move to new addresses".to_owned(),
            ));
        }

        // Another thread may have created the links while no lock was held.
        if let Some(links) = links_by_address.get(address)
            && links.are_running()
        {
            return Ok(Arc::clone(links));
        }

        let links = Arc::new(self.spawn_links(address, links_by_address.len()));
        links_by_address.insert(Arc::clone(address), Arc::clone(&links));
        Ok(links)
    }

    /// Starts the tasks of all links to `address`. `peer` spreads them, see [`PeerRuntimes::bulk_worker`].
    fn spawn_links(&self, address: &Arc<str>, peer: usize) -> Links {
        let relay = watch::Sender::default();
        let heartbeat_timed_out = Arc::new(Notify::new());
        let spawn_link = |channel, worker| {
            let dialer = self.dialer(address, channel);
            Link::new(dialer, relay.subscribe(), Arc::clone(&heartbeat_timed_out), worker)
        };

        let bulk_links = self.runtimes.workers.len().min(MAX_BULK_LINKS) as u16;
        let bulk = (0..bulk_links)
            .map(|index| spawn_link(Channel::Bulk(index), self.runtimes.bulk_worker(index, peer)))
            .collect();
        let priority = spawn_link(Channel::Priority, &self.runtimes.heartbeat);
        Links { priority, bulk, relay, counters: self.counters_of(address) }
    }

    /// The addresses to which the last connection attempt failed, sorted.
    pub(crate) fn unreachable_addresses(&self) -> Vec<String> {
        let others = self.registry.others();
        let links_by_address = read(&self.links);

        others
            .iter()
            .filter(|address| links_by_address.get(*address).is_some_and(|links| links.priority.is_down()))
            .map(ToString::to_string)
            .collect()
    }

    /// Whether replication to a node is limited by bandwidth.
    pub(crate) fn is_congested(&self, node: NodeId) -> bool {
        let Some(address) = self.registry.address_of_node(node) else { return false };
        read(&self.links).get(&address).is_some_and(|links| links.bulk.iter().any(Link::is_congested))
    }

    fn dialer(&self, address: &Arc<str>, channel: Channel) -> Dialer {
        Dialer {
            address: Arc::clone(address),
            registry: Arc::clone(&self.registry),
            net: Arc::clone(&self.net),
            channel,
        }
    }

    /// Sends a request to the node at `address`.
    pub(crate) async fn send_request(
        &self,
        address: &Arc<str>,
        node_request: NodeRequest,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let channel = match node_request {
            NodeRequest::Client => Channel::Bulk(self.forwarded.fetch_add(1, Ordering::Relaxed)),
            _ => Channel::Priority,
        };

        let links = self.links(address)?;
        let sent = body.len();
        let response = links
            .get(channel)
            .send_request(node_request.kind(), NO_TARGET_REPLICA, vec![body], timeout)
            .await?;
        if node_request == NodeRequest::Client {
            links.counters.forwarded.fetch_add((sent + response.len()) as u64, Ordering::Relaxed);
        }
        Ok(response)
    }

    /// Sends a Raft request to a replica, decodes the response, and records the durable position that follows it.
    async fn request_replica<T>(
        &self,
        target: Target,
        kind: u8,
        body: io::Result<Chunks>,
        delivery: Delivery,
        decode: fn(&mut Bytes) -> io::Result<T>,
    ) -> Result<ReplicaResponse<T>, Unreachable<TypeConfig>> {
        let body = body.map_err(|error| raft_unreachable(error.to_string()))?;
        let Some(address) = self.registry.address_of(target) else {
            return Err(raft_unreachable(format!("the address of replica {} is unknown", target.replica)));
        };
        let links = self.links(&address).map_err(|failure| raft_unreachable(failure.to_string()))?;

        let sent: usize = body.iter().map(Bytes::len).sum();
        let mut response = links
            .get(delivery.channel)
            .send_request(kind, target.replica, body, delivery.timeout)
            .await
            .map_err(|failure| raft_unreachable(format!("{address}: {failure}")))?;

        links.counters.replication.fetch_add(sent as u64, Ordering::Relaxed);

        let decoded =
            decode(&mut response).map_err(|error| raft_unreachable(format!("{address}: {error}")))?;
        self.record_durable_position(&mut response);
        Ok(ReplicaResponse { decoded, trailer: response })
    }
}

/// The error that makes openraft back off and retry.
fn raft_unreachable(reason: String) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::error(reason))
}

impl Transport for PeerTransport {
    fn learn(&self, image: &Arc<MetadataImage>) {
        self.registry.learn(image);
    }

    fn absence(&self, peer: Target) -> Option<BoxFuture<'static, ()>> {
        let links = self.registry.address_of(peer).and_then(|address| self.links(&address).ok());
        match links {
            Some(links) if links.priority.is_down() => Some(links.priority.wait_until_up().boxed()),
            Some(_) => None,
            None => Some(tokio::time::sleep(UNKNOWN_REPLICA_BACKOFF).boxed()),
        }
    }

    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
        channel: Channel,
    ) -> RpcFuture<'_, AppendReply> {
        let timeout = if channel == Channel::Priority { CONTROL_TIMEOUT } else { APPEND_TIMEOUT };
        let body = codec::put_append(request);
        self.request_replica(peer, APPEND, body, Delivery { channel, timeout }, codec::get_appended)
            .map_ok(|response| {
                let has_readers = response.trailer.first().is_some_and(|flag| *flag != 0);
                AppendReply { response: response.decoded, has_readers }
            })
            .boxed()
    }

    fn node_of(&self, peer: Target) -> Option<NodeId> {
        self.registry.node_of(peer)
    }

    fn vote(
        &self,
        peer: Target,
        mut request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> RpcFuture<'_, VoteResponse<TypeConfig>> {
        // A data partition starts an election only after node heartbeats have shown that it has no leader. Its vote
        // requests therefore set `leadership_transfer`, which bypasses the leader lease.
        if peer.topic != METADATA_TOPIC_ID {
            request.leadership_transfer = true;
        }

        let kind = if is_pre_vote { PRE_VOTE } else { VOTE };
        let body = codec::put_vote_request(&request);
        async move {
            test_hook! {
                if self.delays_votes.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(120)).await;
                }
            }
            let response = self.request_replica(peer, kind, Ok(body), CONTROL, codec::get_voted).await?;
            Ok(response.decoded)
        }
        .boxed()
    }

    fn transfer_leadership(
        &self,
        peer: Target,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> RpcFuture<'_, ()> {
        let body = codec::put_transfer_leader(&request);
        self.request_replica(peer, TRANSFER_LEADER, Ok(body), CONTROL, |_| Ok(())).map_ok(drop).boxed()
    }

    fn snapshot(
        &self,
        peer: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> RpcFuture<'_, SnapshotResponse<TypeConfig>> {
        let body = codec::put_snapshot(&vote, snapshot);
        let delivery = Delivery { channel: Channel::Bulk(0), timeout: SNAPSHOT_TIMEOUT };
        self.request_replica(peer, SNAPSHOT, Ok(body), delivery, codec::get_installed)
            .map_ok(|response| response.decoded)
            .boxed()
    }
}
