//! The client side of a peer connection.
//!
//! The connection is opened on demand. After a connection failure, requests fail immediately until `RECONNECT_BACKOFF`
//! has passed. Then connecting is tried again. If a response is pending and the peer sends nothing for `READ_TIMEOUT`,
//! the connection is closed and all pending requests fail. For a heartbeat, that limit is `HEARTBEAT_READ_TIMEOUT`.
//! Idle connections are pinged to detect dead ones early.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use log_store::ReplicaId;
use tokio::{
    io::{AsyncWriteExt, ReadHalf, WriteHalf},
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::{Instant, timeout, timeout_at},
};

use super::{
    CANCEL, Failure, NO_TARGET_REPLICA, NodeRequest, PeerRegistry, Status,
    codec::Chunks,
    frame::{Hello, Messages, Outgoing, Response, read_hello, read_rejection, request_head, write_hello},
    unreachable,
};
use crate::{
    Worker, lock,
    net::{Net, Stream},
    raft::transport::Channel,
    tasks,
};

/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// How long a peer may send nothing while a response is pending.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The read timeout for heartbeats. A peer answers heartbeats without blocking, so this timeout is shorter than
/// `READ_TIMEOUT`. If the connection has stalled, reconnecting may fix it.
const HEARTBEAT_READ_TIMEOUT: Duration = Duration::from_millis(1500);
/// A connection is pinged after receiving nothing for this long.
const PING_AFTER: Duration = Duration::from_millis(500);
/// If the requests ahead of a ping total less than this, the ping uses the shorter
/// `HEARTBEAT_READ_TIMEOUT`.
const SMALL_BACKLOG_KIB: usize = 64;
/// How often a silent connection is checked.
const SILENCE_CHECK: Duration = Duration::from_millis(250);
/// An incomplete response counts as making progress if at least this many bytes arrive between two checks. A smaller
/// amount proves nothing: after a corrupt length prefix, later small responses would be buffered as if they were one
/// large response.
const RECEIVING_BYTES: usize = 16 << 10;
/// Maximum KiB of in-flight requests. A single request may exceed it.
const MAX_IN_FLIGHT_KIB: usize = 64 << 10;
/// A link is congested if at least this many KiB are in flight and a response arrived within `RECENT_RESPONSE`.
const CONGESTED_KIB: usize = 256;
const RECENT_RESPONSE: Duration = Duration::from_secs(2);
/// Maximum number of requests per write.
const MAX_REQUESTS_PER_WRITE: usize = 1024;

type LinkResult = Result<Bytes, Failure>;

/// A handle to one outbound peer connection.
#[derive(Debug)]
pub(super) struct Link {
    queue: mpsc::UnboundedSender<QueuedRequest>,
    /// IDs are not reused after a reconnect, so a late `CANCEL` matches no other request.
    next_correlation_id: Arc<AtomicU64>,
    /// One permit for each KiB that may be in flight.
    permits: Arc<Semaphore>,
    /// Whether the last connection attempt failed.
    down: watch::Receiver<bool>,
    /// When the last successful response arrived, other than to a ping.
    last_response: Arc<Mutex<Option<Instant>>>,
}

#[derive(Debug)]
struct QueuedRequest {
    kind: u8,
    correlation_id: u64,
    replica: ReplicaId,
    body: Chunks,
    /// `None` for a `CANCEL`, which has no response of its own.
    pending: Option<PendingResponse>,
}

impl QueuedRequest {
    /// Creates a keepalive ping: a heartbeat request whose response is discarded. It queues behind `in_flight`.
    fn ping(correlation_id: u64, in_flight: &InFlight) -> Self {
        let backlog_kib: usize = in_flight.values().map(PendingResponse::request_kib).sum();
        let read_timeout =
            if backlog_kib < SMALL_BACKLOG_KIB { HEARTBEAT_READ_TIMEOUT } else { READ_TIMEOUT };

        let (caller, _) = oneshot::channel();
        let pending = PendingResponse {
            caller,
            read_timeout: Some(read_timeout),
            queued_at: Instant::now(),
            permits: None,
        };
        Self::without_body(NodeRequest::NodeHeartbeat.kind(), correlation_id, Some(pending))
    }

    fn without_body(kind: u8, correlation_id: u64, pending: Option<PendingResponse>) -> Self {
        Self { kind, correlation_id, replica: NO_TARGET_REPLICA, body: Vec::new(), pending }
    }

    fn fail(self, failure: &Failure) {
        if let Some(pending) = self.pending {
            pending.fail(failure);
        }
    }
}

/// Cancels a forwarded client request if it is dropped before the response has arrived.
struct CancelOnDrop<'a> {
    link: &'a Link,
    /// `None` if there is nothing to cancel.
    correlation_id: Option<u64>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(correlation_id) = self.correlation_id {
            let _ = self.link.queue.send(QueuedRequest::without_body(CANCEL, correlation_id, None));
        }
    }
}

/// An in-flight request and its share of `MAX_IN_FLIGHT_KIB`.
#[derive(Debug)]
struct PendingResponse {
    caller: oneshot::Sender<LinkResult>,
    /// How long the peer may be silent while this request is pending; `None` for forwarded client requests.
    read_timeout: Option<Duration>,
    queued_at: Instant,
    /// `None` for a ping.
    permits: Option<OwnedSemaphorePermit>,
}

/// The requests that wait for a response, by correlation ID.
type InFlight = HashMap<u64, PendingResponse>;

impl PendingResponse {
    fn request_kib(&self) -> usize {
        self.permits.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn is_ping(&self) -> bool {
        self.permits.is_none()
    }

    /// Whether this request is a node heartbeat. A keepalive ping may be stuck behind an undeliverable request while
    /// heartbeats still get through, so pings do not count as heartbeats.
    fn is_heartbeat(&self) -> bool {
        self.read_timeout == Some(HEARTBEAT_READ_TIMEOUT) && !self.is_ping()
    }

    /// Whether the peer's silence exceeds the read timeout. Silence from before the request does not count.
    fn is_overdue(&self, silence: Duration) -> bool {
        self.read_timeout.is_some_and(|read_timeout| silence.min(self.queued_at.elapsed()) >= read_timeout)
    }

    /// Whether this is a forwarded client request whose caller has given up. No read timeout would ever remove it.
    fn is_abandoned(&self) -> bool {
        self.read_timeout.is_none() && self.caller.is_closed()
    }

    fn fail(self, failure: &Failure) {
        // The caller may have given up.
        let _ = self.caller.send(Err(failure.clone()));
    }
}

impl Link {
    /// Creates a link. If `relay` holds an address, the link connects through that address. When a heartbeat times out
    /// on one link, all links with the same `heartbeat_timed_out` notifier reconnect.
    pub(super) fn new(
        dialer: Dialer,
        relay: watch::Receiver<Option<Arc<str>>>,
        heartbeat_timed_out: Arc<Notify>,
        worker: &Worker,
    ) -> Self {
        let (queue, requests) = mpsc::unbounded_channel();
        let (down_sender, down) = watch::channel(false);
        let last_response = Arc::default();
        let next_correlation_id = Arc::default();

        let connection = Connection {
            dialer,
            relay,
            requests,
            down: down_sender,
            shared: Shared {
                heartbeat_timed_out,
                next_correlation_id: Arc::clone(&next_correlation_id),
                in_flight: Mutex::default(),
                last_response: Arc::clone(&last_response),
            },
        };
        worker.spawn(tasks::boxed(connection.run()));

        let permits = Arc::new(Semaphore::new(MAX_IN_FLIGHT_KIB));
        Self { queue, next_correlation_id, permits, down, last_response }
    }

    /// Whether the link's task is alive. It need not be connected.
    pub(super) fn is_running(&self) -> bool {
        !self.queue.is_closed()
    }

    pub(super) fn is_down(&self) -> bool {
        *self.down.borrow()
    }

    /// Whether the link works but is too slow for its load. That is the case when responses still arrive while requests
    /// pile up.
    pub(super) fn is_congested(&self) -> bool {
        let in_flight_kib = MAX_IN_FLIGHT_KIB - self.permits.available_permits();
        in_flight_kib >= CONGESTED_KIB
            && lock(&self.last_response).is_some_and(|arrived_at| arrived_at.elapsed() < RECENT_RESPONSE)
    }

    /// Waits until the peer is connected or the link's task ends.
    pub(super) fn wait_until_up(&self) -> impl Future<Output = ()> + use<> {
        let mut down = self.down.clone();
        async move {
            let _ = down.wait_for(|is_down| !is_down).await;
        }
    }

    /// Sends a request and waits for the response. `max_wait` includes the wait for room on the link.
    pub(super) async fn send_request(
        &self,
        kind: u8,
        replica: ReplicaId,
        body: Chunks,
        max_wait: Duration,
    ) -> LinkResult {
        // Every request takes at least one permit, and none takes more than exist.
        let body_bytes: usize = body.iter().map(Bytes::len).sum();
        let kib = (body_bytes / 1024 + 1).min(MAX_IN_FLIGHT_KIB) as u32;

        let exchange = async {
            let permits = Arc::clone(&self.permits).acquire_many_owned(kib).await.map_err(|_| stopping())?;

            let (caller, receiver) = oneshot::channel();
            let pending = PendingResponse {
                caller,
                read_timeout: read_timeout_for(kind),
                queued_at: Instant::now(),
                permits: Some(permits),
            };
            let correlation_id = self.next_correlation_id.fetch_add(1, Ordering::Relaxed);
            self.queue
                .send(QueuedRequest { kind, correlation_id, replica, body, pending: Some(pending) })
                .map_err(|_| stopping())?;

            let is_cancellable = kind == NodeRequest::Client.kind();
            let mut cancel =
                CancelOnDrop { link: self, correlation_id: is_cancellable.then_some(correlation_id) };
            let response = receiver.await;
            cancel.correlation_id = None;

            response.unwrap_or_else(|_| Err(stopping()))
        };

        timeout(max_wait, exchange).await.unwrap_or_else(|_| {
            Err(Failure::Unreachable(format!("no response within {} ms", max_wait.as_millis())))
        })
    }
}

fn read_timeout_for(kind: u8) -> Option<Duration> {
    match NodeRequest::from_kind(kind) {
        Some(NodeRequest::Client) => None,
        Some(NodeRequest::NodeHeartbeat) => Some(HEARTBEAT_READ_TIMEOUT),
        _ => Some(READ_TIMEOUT),
    }
}

fn stopping() -> Failure {
    Failure::Unreachable("this node is stopping".to_owned())
}

/// Makes connections to one node.
pub(super) struct Dialer {
    pub(super) address: Arc<str>,
    pub(super) registry: Arc<PeerRegistry>,
    pub(super) net: Arc<dyn Net>,
    pub(super) channel: Channel,
}

impl Dialer {
    /// Connects, directly or through a relay, and performs the handshake.
    pub(super) async fn connect(&self, relay: Option<&str>) -> Result<Box<dyn Stream>, Failure> {
        let connect = async {
            let mut stream = match relay {
                Some(relay) => self.open_tunnel(relay).await.map_err(unreachable)?,
                None => self.net.connect(&self.address).await.map_err(|error| match error.kind() {
                    io::ErrorKind::ConnectionRefused => Failure::Down,
                    _ => unreachable(error),
                })?,
            };
            self.handshake(&mut stream).await?;
            Ok(stream)
        };

        timeout(CONNECT_TIMEOUT, connect)
            .await
            .unwrap_or_else(|_| Err(Failure::Unreachable("the connection timed out".to_owned())))
    }

    fn hello(&self) -> Hello {
        Hello { channel: Some(self.channel), ..self.registry.own() }
    }

    /// Asks the node at `relay` for a connection to the peer. The handshake with the peer itself is still to be done.
    async fn open_tunnel(&self, relay: &str) -> io::Result<Box<dyn Stream>> {
        let mut stream = self.net.connect(relay).await?;
        let own = Hello { relay_to: Some(self.address.to_string()), ..self.hello() };
        write_hello(&mut stream, &own).await?;
        let other = read_hello(&mut stream).await?;
        let rejection = read_rejection(&mut stream).await?;

        // A node relays only to addresses that it knows, and then echoes `relay_to`.
        if !rejection.is_empty() || other.relay_to != own.relay_to {
            return Err(io::Error::other(format!("{relay} does not relay to it")));
        }
        Ok(stream)
    }

    /// Exchanges `Hello` messages. Succeeds if each node accepts the other.
    async fn handshake(&self, stream: &mut Box<dyn Stream>) -> Result<(), Failure> {
        let own = self.hello();
        write_hello(stream, &own).await.map_err(unreachable)?;
        let other = read_hello(stream).await.map_err(unreachable)?;
        let rejection = read_rejection(stream).await.map_err(unreachable)?;

        if !rejection.is_empty() {
            return Err(self.handle_rejection(&own, &other, rejection));
        }
        self.admit_peer(other)
    }

    /// Decides whether a peer's rejection is authoritative. If so, records what it says about this node.
    fn handle_rejection(&self, own: &Hello, other: &Hello, rejection: String) -> Failure {
        if other.address != *self.address && self.registry.has_moved(other) {
            // The peer may be running from a restored backup, so its rejection is not authoritative.
            return Failure::Unreachable(format!(
                "the address leads to node {} at {}",
                other.node, other.address
            ));
        }

        if self.registry.is_foreign(other) {
            // The peer belongs to another cluster. If the peer used to be a member of this node's cluster, its
            // rejection does not mean that this node's seed addresses are wrong. In that case, report the peer as
            // merely unreachable.
            if self.registry.is_registered(other) {
                return Failure::Unreachable(rejection);
            }
            return Failure::Rejected(rejection);
        }

        let reports_loss = other.lost > 0;
        if (other.is_gone || reports_loss) && self.registry.has_dropped(other) {
            // Split brain: each node has fenced the other, so neither rejection is authoritative.
            return Failure::Rejected(self.registry.note_split(other));
        }

        if other.is_gone {
            // The peer reports that this node has left the cluster. Accept that: a node that was decommissioned
            // while offline has no other way to find out.
            self.registry.mark_decommissioned();
        }
        if reports_loss {
            self.registry.record_reported_loss(own, &rejection);
        }
        Failure::Rejected(rejection)
    }

    /// Checks a peer that has accepted this node, and records it in the registry.
    fn admit_peer(&self, other: Hello) -> Result<(), Failure> {
        self.registry.check_pin(&other).map_err(Failure::Rejected)?;

        // If one of the following checks fails, the problem is with the peer, so it is treated as unreachable.
        self.registry.check(&other).map_err(Failure::Unreachable)?;
        self.registry.check_address(&self.address, &other).map_err(Failure::Unreachable)?;
        if other.is_suspect || self.registry.is_claimant(&other) {
            return Err(Failure::Unreachable("it is waiting to rejoin".to_owned()));
        }
        if let Some(loss) = self.registry.describe_lost_writes(&other) {
            return Err(Failure::Unreachable(loss));
        }

        self.registry.record_handshake(other).map_err(Failure::Unreachable)
    }
}

/// The background task that drives a `Link`.
struct Connection {
    dialer: Dialer,
    relay: watch::Receiver<Option<Arc<str>>>,
    requests: mpsc::UnboundedReceiver<QueuedRequest>,
    shared: Shared,
    down: watch::Sender<bool>,
}

/// Why a connection ended, or could not be opened.
enum Ending {
    /// The link fails its requests for this reason, and connects again later.
    Failed(Failure),
    LinkDropped,
}

/// What the writing and the reading half of a connection share.
struct Shared {
    heartbeat_timed_out: Arc<Notify>,
    next_correlation_id: Arc<AtomicU64>,
    in_flight: Mutex<InFlight>,
    last_response: Arc<Mutex<Option<Instant>>>,
}

impl Connection {
    /// Connects whenever there is a request and no connection. Ends when the `Link` is dropped.
    async fn run(mut self) {
        while let Some(first) = self.requests.recv().await {
            let failure = match self.connect_and_drive(first).await {
                Ending::Failed(failure) => failure,
                Ending::LinkDropped => return,
            };

            for (_, pending) in lock(&self.shared.in_flight).drain() {
                pending.fail(&failure);
            }

            // Until the backoff ends, new requests fail for the same reason.
            let reconnect_at = Instant::now() + RECONNECT_BACKOFF;
            while let Ok(request) = timeout_at(reconnect_at, self.requests.recv()).await {
                let Some(request) = request else { return };
                request.fail(&failure);
            }
        }
    }

    /// Opens one connection and uses it until it fails, the route changes or the `Link` is dropped.
    async fn connect_and_drive(&mut self, first: QueuedRequest) -> Ending {
        let mut route = self.relay.clone();
        let relay = route.borrow_and_update().clone();
        let rerouted = || Failure::Unreachable("the route to it has changed".to_owned());

        let connected = tokio::select! {
            biased;
            connected = self.dialer.connect(relay.as_deref()) => connected,
            Ok(()) = route.changed() => Err(rerouted()),
        };

        let is_down = connected.is_err();
        self.down.send_if_modified(|down| {
            let was_down = std::mem::replace(down, is_down);
            was_down != is_down
        });

        let stream = match connected {
            Ok(stream) => stream,
            Err(failure) => {
                first.fail(&failure);
                return Ending::Failed(failure);
            }
        };
        tokio::select! {
            biased;
            ended = self.drive(stream, first) => match ended {
                Ok(()) => Ending::LinkDropped,
                Err(error) => Ending::Failed(unreachable(error)),
            },
            Ok(()) = route.changed() => Ending::Failed(rerouted()),
        }
    }

    /// Writes requests and reads responses. Returns `Ok` when the `Link` is dropped.
    async fn drive(&mut self, stream: Box<dyn Stream>, first: QueuedRequest) -> io::Result<()> {
        let ping_due = Notify::new();
        let (mut reader, mut writer) = tokio::io::split(stream);

        let send = self.shared.send_requests(&mut writer, first, &mut self.requests, &ping_due);
        let receive = self.shared.receive_responses(&mut reader, &ping_due);
        tokio::select! {
            sent = send => sent,
            received = receive => received,
            () = self.shared.heartbeat_timed_out.notified() => Err(read_timed_out()),
        }
    }
}

impl Shared {
    /// Writes `first`, then the queued requests and the pings that are due. Returns `Ok` when the queue closes.
    async fn send_requests(
        &self,
        writer: &mut WriteHalf<Box<dyn Stream>>,
        first: QueuedRequest,
        requests: &mut mpsc::UnboundedReceiver<QueuedRequest>,
        ping_due: &Notify,
    ) -> io::Result<()> {
        let mut batch = vec![first];
        loop {
            let mut outgoing = Outgoing::default();
            for QueuedRequest { kind, correlation_id, replica, body, pending } in batch.drain(..) {
                if let Some(pending) = pending {
                    lock(&self.in_flight).insert(correlation_id, pending);
                }
                outgoing.push(request_head(kind, correlation_id, replica, &body)?);
                outgoing.extend(body);
            }

            writer.write_all_buf(&mut outgoing).await?;
            writer.flush().await?;

            tokio::select! {
                biased;
                () = ping_due.notified() => {
                    let correlation_id = self.next_correlation_id.fetch_add(1, Ordering::Relaxed);
                    batch.push(QueuedRequest::ping(correlation_id, &lock(&self.in_flight)));
                }
                received = requests.recv_many(&mut batch, MAX_REQUESTS_PER_WRITE) => {
                    if received == 0 {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Passes responses to their callers, until the connection fails or the peer is silent for too long.
    async fn receive_responses(
        &self,
        reader: &mut ReadHalf<Box<dyn Stream>>,
        ping_due: &Notify,
    ) -> io::Result<()> {
        let mut messages = Messages::default();
        // The peer's silence is measured by counting timeouts instead of reading the clock. Otherwise a pause of this
        // process would count as silence from the peer.
        let mut silence = Duration::ZERO;

        loop {
            let buffered_before = messages.buffered();
            let Ok(message) = timeout(SILENCE_CHECK, messages.next(reader)).await else {
                let is_receiving = messages.buffered() >= buffered_before + RECEIVING_BYTES;
                silence = if is_receiving { Duration::ZERO } else { silence + SILENCE_CHECK };
                if silence == PING_AFTER {
                    ping_due.notify_one();
                }
                self.expire_requests(silence)?;
                continue;
            };

            silence = Duration::ZERO;
            let Some(message) = message? else {
                return Err(io::Error::other("it closed the connection"));
            };
            self.deliver(Response::decode(message)?);
        }
    }

    /// Fails if a request is overdue after `silence`. Otherwise forgets the abandoned requests.
    fn expire_requests(&self, silence: Duration) -> io::Result<()> {
        let mut in_flight = lock(&self.in_flight);

        let mut overdue = in_flight.values().filter(|pending| pending.is_overdue(silence)).peekable();
        if overdue.peek().is_some() {
            if overdue.any(PendingResponse::is_heartbeat) {
                self.heartbeat_timed_out.notify_waiters();
            }
            return Err(read_timed_out());
        }

        in_flight.retain(|_, pending| !pending.is_abandoned());
        Ok(())
    }

    /// Completes the request that `response` answers, unless it was abandoned.
    fn deliver(&self, response: Response) {
        let Response { status, correlation_id, body } = response;
        let result = match Status::from_code(status) {
            Status::Done => Ok(body),
            Status::Rejected => Err(Failure::Rejected(String::from_utf8_lossy(&body).into_owned())),
            Status::Failed => Err(Failure::Unreachable(String::from_utf8_lossy(&body).into_owned())),
        };

        if let Some(pending) = lock(&self.in_flight).remove(&correlation_id) {
            // Pings prove nothing about congestion, but responses to requests that have timed out do.
            if result.is_ok() && !pending.is_ping() {
                *lock(&self.last_response) = Some(Instant::now());
            }
            // The caller may have given up.
            let _ = pending.caller.send(result);
        }
    }
}

fn read_timed_out() -> io::Error {
    io::Error::other("timed out waiting for a response")
}
