//! The connections between the nodes of a cluster.
//!
//! ```text
//!  Raft groups ── Transport ──┬─ priority: votes, heartbeats, node requests ──> TCP ──> handlers ── Replicas, Node
//!                             └─ bulk: entries and snapshots                ──> TCP ──>
//! ```
//! Each node opens two connections to every other node, so that a large append cannot delay a heartbeat. All Raft groups share
//! them. `codec` defines the messages, `frame` the handshake and framing, `link` the client side, and `relay` the routing around
//! a broken link.
//!
//! During the handshake, two nodes verify that they belong to the same cluster (`PeerRegistry::check`). After that they trust
//! each other: without TLS, any program that can connect to the peer port can change the cluster's data.
//!
//! Submodules: `registry` tracks the peers and admits their connections. `lost_writes` detects peers that lost
//! acknowledged writes, and `known_loss` records such a loss on this node. `net` and `resolver` open connections;
//! `probe` identifies the node at an address.

mod codec;
pub(crate) mod frame;
pub(crate) mod fuzz;
pub(crate) mod known_loss;
mod link;
pub(crate) mod lost_writes;
pub(crate) mod net;
pub(crate) mod probe;
mod registry;
mod relay;
mod resolver;

use std::{
    collections::HashMap,
    fmt, io,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, future::BoxFuture};
use log_store::ReplicaId;
use openraft::{
    AnyError,
    errors::Unreachable,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::{
    io::AsyncWriteExt,
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
    time::timeout,
};

pub(crate) use self::registry::{PeerRegistry, cannot_return, id_in_use};
use self::{
    codec::Chunks,
    frame::{
        APPEND, Hello, Messages, Outgoing, Request, read_hello, response_head, write_hello, write_rejection,
    },
    link::{Dialer, Link},
    lost_writes::LostWriteDetector,
    net::{Net, Stream},
};
use crate::{
    Partition, lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    partition::replicas::Replicas,
    raft::{
        entry::TypeConfig,
        snapshot::SnapshotContents,
        transport::{RpcFuture, Target, Transport},
    },
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of pending handshakes. Beyond it, the oldest connection is closed.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// How long a handshake probes for another process with the same node ID.
const DUPLICATE_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Retry interval for a replica whose node is unknown.
const UNKNOWN_REPLICA_BACKOFF: Duration = Duration::from_millis(200);
/// Timeout for votes, heartbeats and other small requests.
const CONTROL_TIMEOUT: Duration = Duration::from_millis(1000);
/// Timeout for appending entries.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for installing a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for requests to the controller.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// Raft request kinds other than `APPEND`.
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
const SNAPSHOT: u8 = 4;
const TRANSFER_LEADER: u8 = 5;

/// A request addressed to a node rather than to one of its replicas.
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
}

impl NodeRequest {
    const ALL: [Self; 14] = [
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
    ];

    fn kind(self) -> u8 {
        16 + self as u8
    }

    fn of(kind: u8) -> Option<Self> {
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
    fn of(status: u8) -> Self {
        match status {
            0 => Self::Done,
            2 => Self::Rejected,
            _ => Self::Failed,
        }
    }
}

/// Both connections to one node.
#[derive(Debug)]
struct Links {
    priority: Link,
    bulk: Link,
    /// The address of the node that relays both connections. `None` if the connections are direct.
    relay: watch::Sender<Option<Arc<str>>>,
}

pub(crate) fn unreachable(error: impl fmt::Display) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// Callbacks from the peer transport into higher layers, which this module must not import.
pub(crate) trait RequestHandler: Send + Sync {
    /// Handles a request that is not addressed to a Raft group.
    fn handle(&self, node_request: NodeRequest, body: Bytes) -> BoxFuture<'_, Result<Bytes, Failure>>;

    fn is_alive(&self, node: i32) -> bool;

    /// Whether this follower must use its reserved disk space, because the partition could not commit otherwise.
    fn needs_reserve(&self, partition: &Partition) -> bool;
}

/// The transport over TCP.
pub(crate) struct PeerTransport {
    pub(crate) registry: Arc<PeerRegistry>,
    /// The run ID, which identifies this process incarnation and changes on every restart.
    run: u64,
    net: Arc<dyn Net>,
    links: Mutex<HashMap<Arc<str>, Arc<Links>>>,
    runtime: tokio::runtime::Handle,
    replicas: OnceLock<Weak<Replicas>>,
    node: OnceLock<Weak<dyn RequestHandler>>,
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
        runtime: tokio::runtime::Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            run: own.run.map_or(0, |run| run.id),
            registry: Arc::new(PeerRegistry::new(own, pinned_cluster, lost_writes)),
            net,
            links: Mutex::default(),
            runtime,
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
            self.registry.expect(replica, &address);
        }
    }

    /// Starts accepting peer connections.
    pub(crate) fn listen(self: &Arc<Self>, replicas: &Arc<Replicas>) {
        let _ = self.replicas.set(Arc::downgrade(replicas));
        let listening = self.runtime.spawn(Arc::clone(self).accept()).abort_handle();
        *lock(&self.listening) = Some(listening);
    }

    /// Starts handling node-level requests in addition to Raft requests.
    pub(crate) fn attach_node(&self, node: Weak<dyn RequestHandler>) {
        let _ = self.node.set(node);
    }

    /// Handles a request that this node addresses to itself, without a connection.
    pub(crate) async fn handle_locally(
        &self,
        node_request: NodeRequest,
        body: Bytes,
    ) -> Result<Bytes, Failure> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Failure::Down)?;
        node.handle(node_request, body).await
    }

    /// Closes all connections and prevents new ones.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        if let Some(listening) = lock(&self.listening).take() {
            listening.abort();
        }
        self.net.close();
        lock(&self.links).clear();
    }

    /// Updates this node's handshake message and reconnects, so that peers validate it again.
    pub(crate) fn update_hello_and_reconnect(&self, change: impl FnOnce(&mut Hello)) {
        self.registry.reset_hello(change);
        lock(&self.links).clear();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    async fn accept(self: Arc<Self>) {
        // When this task is dropped, the `JoinSet` is dropped too, which closes all connections.
        let mut connections = JoinSet::new();
        // Connections with pending handshakes, oldest first.
        let mut handshake = std::collections::VecDeque::<(tokio::task::AbortHandle, Weak<()>)>::new();
        loop {
            tokio::select! {
                accepted = self.net.accept() => match accepted {
                    Ok(stream) => {
                        handshake.retain(|(_, handshake_guard)| handshake_guard.strong_count() > 0);
                        if handshake.len() >= MAX_PENDING_HANDSHAKES && let Some((oldest, _)) = handshake.pop_front() {
                            oldest.abort();
                            tokio::task::yield_now().await;
                        }
                        let (peer_transport, handshake_guard) = (Arc::clone(&self), Arc::new(()));
                        let watched = Arc::downgrade(&handshake_guard);
                        let connection = connections.spawn(async move {
                            if let Err(error) = peer_transport.serve(stream, handshake_guard).await {
                                tracing::info!("peer connection closed: {error}");
                            }
                        });
                        handshake.push_back((connection, watched));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a peer connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Serves one peer connection. Drops `handshake_guard` when the handshake is complete.
    async fn serve(self: Arc<Self>, mut stream: Box<dyn Stream>, handshake_guard: Arc<()>) -> io::Result<()> {
        if let Some(encryption) = self.net.encryption() {
            stream = timeout(HANDSHAKE_TIMEOUT, encryption.respond(stream)).await??;
        }
        let handshake = async {
            let other = read_hello(&mut stream).await?;
            if other.node == probe::PROBE_NODE_ID {
                write_hello(&mut stream, &self.registry.own()).await?;
                return Err(io::Error::other("the connection was only an identity probe"));
            }
            let loss = self.registry.loss(&other).filter(|_| other.is_suspect != Some(true));
            let is_gone = self.registry.is_gone(&other) && !self.registry.is_foreign(&other);
            let identity_error = match self.registry.check(&other) {
                Ok(()) => self.check_duplicate_id(&other).await,
                Err(rejection) => Some(rejection),
            };
            let lost = u64::from(loss.is_some() && identity_error.is_none());
            let relay_to = other.relay_to.clone().filter(|to| self.registry.node_at(to).is_some());
            write_hello(
                &mut stream,
                &Hello { lost, is_gone, relay_to: relay_to.clone(), ..self.registry.own() },
            )
            .await?;
            let rejection = identity_error.or(loss).unwrap_or_default();
            write_rejection(&mut stream, &rejection).await?;
            match rejection.is_empty() {
                true => Ok(Hello { relay_to, ..other }),
                false => Err(io::Error::other(rejection)),
            }
        };
        let other = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        drop(handshake_guard);
        if let Some(address) = &other.relay_to {
            return self.relay(stream, address).await;
        }
        let (is_suspect, is_claimant) = (other.is_suspect == Some(true), self.registry.is_claimant(&other));
        if !is_suspect && !is_claimant {
            self.registry.met(other.clone());
        }
        let is_allowed = move |kind| match NodeRequest::of(kind) {
            Some(NodeRequest::Rejoin) => true,
            Some(NodeRequest::NodeHeartbeat | NodeRequest::Register) => !is_suspect,
            _ => !is_suspect && !is_claimant,
        };
        let (mut from, mut to) = tokio::io::split(stream);
        let (responded, mut responses) = mpsc::unbounded_channel::<(u64, Result<Chunks, Failure>)>();
        let receive = async {
            let mut messages = Messages::default();
            while let Some(message) = messages.next(&mut from).await? {
                // Close the connection, so that the peer reconnects and is validated again.
                if self.registry.is_gone(&other) || self.registry.is_claimant(&other) != is_claimant {
                    return Err(io::Error::other(format!(
                        "the registration of node {} has changed",
                        other.node
                    )));
                }
                let request = Request::decode(message)?;
                let (peer_transport, responded) = (Arc::clone(&self), responded.clone());
                // Spawn, so that the request completes even if the connection closes.
                tokio::spawn(async move {
                    let number = request.number;
                    let response = match is_allowed(request.kind) {
                        true => peer_transport.respond(request).await,
                        false => Err(Failure::Unreachable(
                            "the controller has not admitted this node yet".to_owned(),
                        )),
                    };
                    let _ = responded.send((number, response));
                });
            }
            Ok(())
        };
        let send = async {
            let mut batch = Vec::new();
            while responses.recv_many(&mut batch, 64).await > 0 {
                let mut outgoing = Outgoing::default();
                for (number, response) in batch.drain(..) {
                    let (status, body) = match response {
                        Ok(body) => (Status::Done, body),
                        Err(Failure::Rejected(reason)) => (Status::Rejected, vec![reason.into()]),
                        Err(failure) => (Status::Failed, vec![failure.to_string().into()]),
                    };
                    outgoing.push(response_head(status as u8, number, &body)?);
                    outgoing.extend(body);
                }
                to.write_all_buf(&mut outgoing).await?;
                to.flush().await?;
            }
            Ok(())
        };
        tokio::select! {
            received = receive => received,
            sent = send => sent,
        }
    }

    /// Returns a rejection message if another live process has the connecting node's ID.
    async fn check_duplicate_id(&self, other: &Hello) -> Option<String> {
        let is_alive = self.node.get()?.upgrade()?.is_alive(other.node);
        let address = self
            .registry
            .address_of_node(other.node)
            .filter(|_| is_alive && !self.registry.lost_writes.is_last_run(other))?;
        let heartbeat = self
            .send_request(&address, NodeRequest::NodeHeartbeat, Bytes::new(), DUPLICATE_PROBE_TIMEOUT)
            .await
            .ok()?;
        // If the peer has simply restarted, the heartbeat above reaches the same process that is now connecting. In
        // that case no second process uses the node ID.
        let is_duplicate =
            other.run.is_some() && !heartbeat.is_empty() && !self.registry.lost_writes.is_last_run(other);
        is_duplicate.then(|| id_in_use(other.node, &address))
    }

    /// Handles a peer request. The futures for rare request types are boxed. Otherwise they would enlarge this
    /// function's future, and with it the task for every append.
    async fn respond(&self, request: Request) -> Result<Chunks, Failure> {
        let Request { kind, replica, body, .. } = request;
        let malformed = |error: io::Error| Failure::Unreachable(format!("a malformed request: {error}"));
        if let Some(node_request) = NodeRequest::of(kind) {
            if node_request == NodeRequest::NodeHeartbeat {
                self.record_durable_position(&mut body.clone());
            }
            return match self.node.get().and_then(Weak::upgrade) {
                Some(node) => node.handle(node_request, body).await.map(|response| vec![response]),
                // A starting node responds with an empty heartbeat.
                None if node_request == NodeRequest::NodeHeartbeat => Ok(Vec::new()),
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            };
        }
        let replicas = self.replicas.get().and_then(Weak::upgrade);
        let replicas = replicas.ok_or_else(|| Failure::Unreachable("this node is stopping".to_owned()))?;
        let unreachable = |error: Unreachable<TypeConfig>| Failure::Unreachable(error.to_string());
        let check_sender = |vote: &VoteOf<TypeConfig>| {
            let sender = ReplicaId(vote.leader_id.voted_for);
            match replicas.by_replica(replica).is_some_and(|own| self.registry.is_former_member(&own, sender))
            {
                true => Err(Failure::Unreachable(format!("replica {sender} is no longer assigned"))),
                false => Ok(()),
            }
        };
        let mut response = match kind {
            APPEND => {
                let request = codec::get_append(body).map_err(malformed)?;
                check_sender(&request.vote)?;
                test_hook! {
                    if self.rejects_entries_of.load(Ordering::Relaxed) == replica.0 {
                        return Err(Failure::Unreachable("planted".to_owned()));
                    }
                }
                replicas
                    .append(replica, request, |partition| {
                        self.node
                            .get()
                            .and_then(Weak::upgrade)
                            .is_some_and(|node| node.needs_reserve(partition))
                    })
                    .await
                    .map(|it| codec::put_appended(&it))
                    .map_err(unreachable)
            }
            VOTE | PRE_VOTE => {
                let request = codec::get_vote_request(body).map_err(malformed)?;
                // Do not check the sender of a pre-vote. A pre-vote carries the last leader's ID rather than the
                // sender's, and it changes no state.
                if kind == VOTE {
                    check_sender(&request.vote)?;
                }
                let voted = Box::pin(replicas.vote(replica, request, kind == PRE_VOTE)).await;
                voted.map(|it| codec::put_voted(&it)).map_err(unreachable)
            }
            TRANSFER_LEADER => {
                let request = codec::get_transfer_leader(body).map_err(malformed)?;
                check_sender(request.from_leader())?;
                Box::pin(replicas.transfer_leadership(replica, request))
                    .await
                    .map(|()| Vec::new())
                    .map_err(unreachable)
            }
            SNAPSHOT => {
                let (vote, snapshot) = codec::get_snapshot(body).map_err(malformed)?;
                check_sender(&vote)?;
                let installed = Box::pin(replicas.install(replica, vote, snapshot)).await;
                installed.map(|it| codec::put_installed(&it)).map_err(unreachable)
            }
            kind => Err(Failure::Unreachable(format!("unsupported request kind {kind}"))),
        }?;
        // Attach the number of the last durable group commit. Everything that this response acknowledges was written in
        // or before that group commit.
        response.push(self.durable_position(&replicas));
        Ok(response)
    }

    /// Encodes this node's process incarnation ID (`run`) and the number of its last durable group commit, which peers
    /// use to detect lost writes.
    pub(crate) fn durable_position(&self, replicas: &Replicas) -> Bytes {
        let mut durable_position = BytesMut::with_capacity(16);
        durable_position.put_u64(self.run);
        durable_position.put_u64(replicas.durable_round());
        durable_position.freeze()
    }

    fn record_durable_position(&self, bytes: &mut Bytes) {
        // Older versions omit these fields.
        if let (Ok(run), Ok(round)) = (bytes.try_get_u64(), bytes.try_get_u64()) {
            self.registry.lost_writes.record_durable_round(run, round);
        }
    }

    fn links(&self, address: &Arc<str>) -> Result<Arc<Links>, Failure> {
        let links = &mut *lock(&self.links);
        if self.is_stopped() {
            return Err(Failure::Unreachable("this node is stopping".to_owned()));
        }
        if self.registry.is_address_blocked(address) {
            return Err(Failure::Unreachable(
                "the address predates the cluster's move to new addresses".to_owned(),
            ));
        }
        // Recreate the links if one of their tasks has panicked.
        if let Some(links) = links.get(address).filter(|it| it.priority.is_running() && it.bulk.is_running())
        {
            return Ok(Arc::clone(links));
        }
        let (relay, silenced) = (watch::Sender::default(), Arc::default());
        let new = || Link::new(self.dialer(address), relay.subscribe(), Arc::clone(&silenced), &self.runtime);
        let new = Arc::new(Links { priority: new(), bulk: new(), relay });
        links.insert(Arc::clone(address), Arc::clone(&new));
        Ok(new)
    }

    /// The addresses to which the last connection attempt failed, sorted.
    pub(crate) fn unreachable_addresses(&self) -> Vec<String> {
        let others = self.registry.others();
        let links = lock(&self.links);
        let is_down = |address: &&Arc<str>| links.get(*address).is_some_and(|it| it.priority.is_down());
        others.iter().filter(is_down).map(ToString::to_string).collect()
    }

    /// Whether replication to a node is limited by bandwidth.
    pub(crate) fn is_congested(&self, node: i32) -> bool {
        let Some(address) = self.registry.address_of_node(node) else { return false };
        lock(&self.links).get(&address).is_some_and(|links| links.bulk.is_congested())
    }

    fn dialer(&self, address: &Arc<str>) -> Dialer {
        Dialer {
            address: Arc::clone(address),
            registry: Arc::clone(&self.registry),
            net: Arc::clone(&self.net),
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
        let links = self.links(address)?;
        let link = if node_request == NodeRequest::Client { &links.bulk } else { &links.priority };
        link.send_request(node_request.kind(), ReplicaId(0), vec![body], timeout).await
    }

    /// Sends a Raft request to a replica and decodes the response.
    async fn request_replica<T>(
        &self,
        target: Target,
        kind: u8,
        body: io::Result<Chunks>,
        timeout: Duration,
        read: fn(&mut Bytes) -> io::Result<T>,
    ) -> Result<T, Unreachable<TypeConfig>> {
        let unreachable = |error: String| Unreachable::new(&AnyError::error(error));
        let body = body.map_err(|error| unreachable(error.to_string()))?;
        let address = self.registry.address_of(target);
        let address = address
            .ok_or_else(|| unreachable(format!("the address of replica {} is unknown", target.replica)))?;
        let links = self.links(&address).map_err(|failure| unreachable(failure.to_string()))?;
        let link = if timeout == CONTROL_TIMEOUT { &links.priority } else { &links.bulk };
        let response = link.send_request(kind, target.replica, body, timeout).await;
        let mut response = response.map_err(|failure| unreachable(format!("{address}: {failure}")))?;
        let read = read(&mut response).map_err(|error| unreachable(format!("{address}: {error}")))?;
        self.record_durable_position(&mut response);
        Ok(read)
    }
}

impl Transport for PeerTransport {
    fn learn(&self, image: &Arc<MetadataImage>) {
        self.registry.learn(image);
    }

    fn absence(&self, peer: Target) -> Option<BoxFuture<'static, ()>> {
        match self.registry.address_of(peer).and_then(|address| self.links(&address).ok()) {
            Some(links) => links.priority.is_down().then(|| links.priority.reached().boxed()),
            None => Some(tokio::time::sleep(UNKNOWN_REPLICA_BACKOFF).boxed()),
        }
    }

    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcFuture<'_, AppendEntriesResponse<TypeConfig>> {
        let timeout = if request.entries.is_empty() { CONTROL_TIMEOUT } else { APPEND_TIMEOUT };
        let body = codec::put_append(request);
        self.request_replica(peer, APPEND, body, timeout, codec::get_appended).boxed()
    }

    fn vote(
        &self,
        peer: Target,
        mut request: VoteRequest<TypeConfig>,
        before: bool,
    ) -> RpcFuture<'_, VoteResponse<TypeConfig>> {
        // A data partition starts an election only after node heartbeats have shown that it has no leader. Its vote
        // requests therefore set `leadership_transfer`, which bypasses the leader lease.
        request.leadership_transfer |= peer.topic != METADATA_TOPIC_ID;
        let kind = if before { PRE_VOTE } else { VOTE };
        let body = codec::put_vote_request(&request);
        async move {
            test_hook! {
                if self.delays_votes.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(120)).await;
                }
            }
            self.request_replica(peer, kind, Ok(body), CONTROL_TIMEOUT, codec::get_voted).await
        }
        .boxed()
    }

    fn transfer_leadership(
        &self,
        peer: Target,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> RpcFuture<'_, ()> {
        let body = codec::put_transfer_leader(&request);
        self.request_replica(peer, TRANSFER_LEADER, Ok(body), CONTROL_TIMEOUT, |_| Ok(())).boxed()
    }

    fn snapshot(
        &self,
        peer: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> RpcFuture<'_, SnapshotResponse<TypeConfig>> {
        let body = codec::put_snapshot(&vote, snapshot);
        self.request_replica(peer, SNAPSHOT, Ok(body), SNAPSHOT_TIMEOUT, codec::get_installed).boxed()
    }
}
