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
    io::AsyncWriteExt,
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::{Instant, timeout, timeout_at},
};

use super::{
    CANCEL, Failure, NodeRequest, PeerRegistry, Status,
    codec::Chunks,
    frame::{
        Hello, Messages, Outgoing, decode_response, read_hello, read_rejection, request_head, write_hello,
    },
};
use crate::{
    lock,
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
/// A size in KiB. If the requests ahead of a ping total less than this, the ping uses the shorter
/// `HEARTBEAT_READ_TIMEOUT`.
const SMALL_BACKLOG: usize = 64;
/// How often a silent connection is checked.
const SILENCE_CHECK: Duration = Duration::from_millis(250);
/// An incomplete response counts as making progress if at least this many bytes arrive between two checks. A smaller
/// amount proves nothing: after a corrupt length prefix, later small responses would be buffered as if they were one
/// large response.
const RECEIVING_BYTES: usize = 16 << 10;
/// Maximum KiB of in-flight requests. A single request may exceed it.
const MAX_IN_FLIGHT_KIB: usize = 64 << 10;
/// A link is congested if at least this many KiB are in flight and a response arrived within `RECENT_RESPONSE`.
const BACKLOG: usize = 256;
const RECENT_RESPONSE: Duration = Duration::from_secs(2);
/// Maximum number of requests per write.
const MAX_REQUESTS_PER_WRITE: usize = 1024;

type LinkResult = Result<Bytes, Failure>;

/// A handle to one outbound peer connection.
#[derive(Debug)]
pub(super) struct Link {
    queue: mpsc::UnboundedSender<QueuedRequest>,
    /// The next correlation ID. IDs are not reused after a reconnect, so a late `CANCEL` matches no other request.
    next: Arc<AtomicU64>,
    permits: Arc<Semaphore>,
    /// Whether the last connection attempt failed.
    down: watch::Receiver<bool>,
    last_response: Arc<Mutex<Option<Instant>>>,
}

#[derive(Debug)]
struct QueuedRequest {
    kind: u8,
    number: u64,
    replica: ReplicaId,
    body: Chunks,
    /// `None` for a `CANCEL`.
    waiting: Option<PendingResponse>,
}

impl QueuedRequest {
    /// Creates a keepalive ping: a heartbeat request whose response is discarded. `before` lists the in-flight requests
    /// ahead of it.
    fn ping<'a>(number: u64, before: impl Iterator<Item = &'a PendingResponse>) -> Self {
        let kib: usize = before.flat_map(|it| &it.permits).map(OwnedSemaphorePermit::num_permits).sum();
        let silence = Some(if kib < SMALL_BACKLOG { HEARTBEAT_READ_TIMEOUT } else { READ_TIMEOUT });
        let waiting = PendingResponse {
            response: oneshot::channel().0,
            silence,
            requested: Instant::now(),
            permits: None,
        };
        Self::empty(NodeRequest::NodeHeartbeat.kind(), number, Some(waiting))
    }

    fn empty(kind: u8, number: u64, waiting: Option<PendingResponse>) -> Self {
        Self { kind, number, replica: ReplicaId(0), body: Vec::new(), waiting }
    }

    fn fail(self, failure: &Failure) {
        self.waiting.into_iter().for_each(|it| it.fail(failure));
    }
}

/// Cancels a forwarded client request if it is dropped before the response has arrived.
struct CancelOnDrop<'a> {
    link: &'a Link,
    number: Option<u64>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            let _ = self.link.queue.send(QueuedRequest::empty(CANCEL, number, None));
        }
    }
}

/// An in-flight request and its share of `MAX_IN_FLIGHT_KIB`.
#[derive(Debug)]
struct PendingResponse {
    response: oneshot::Sender<LinkResult>,
    /// The read timeout while this request is pending; `None` for forwarded client requests.
    silence: Option<Duration>,
    requested: Instant,
    permits: Option<OwnedSemaphorePermit>,
}

impl PendingResponse {
    /// Whether this request is a node heartbeat. A keepalive ping may be stuck behind an undeliverable request while
    /// heartbeats still get through, so pings do not count as heartbeats.
    fn is_heartbeat(&self) -> bool {
        self.silence == Some(HEARTBEAT_READ_TIMEOUT) && self.permits.is_some()
    }

    fn is_overdue(&self, silent: Duration) -> bool {
        self.silence.is_some_and(|limit| silent.min(self.requested.elapsed()) >= limit)
    }

    fn fail(self, failure: &Failure) {
        // the caller may have given up
        let _ = self.response.send(Err(failure.clone()));
    }
}

impl Link {
    /// Creates a link. If `relay` holds an address, the link connects through that address. When a heartbeat times out
    /// on one link, all links with the same `silenced` notifier reconnect.
    pub(super) fn new(
        dialer: Dialer,
        relay: watch::Receiver<Option<Arc<str>>>,
        silenced: Arc<Notify>,
        runtime: &crate::Worker,
    ) -> Self {
        let (queue, requested) = mpsc::unbounded_channel();
        let (is_down, down) = watch::channel(false);
        let (last_response, next) = (Arc::default(), Arc::default());
        let connection = Connection {
            last_response: Arc::clone(&last_response),
            dialer,
            relay,
            silenced,
            requested,
            next: Arc::clone(&next),
            waiting: Mutex::default(),
            down: is_down,
        };
        runtime.spawn(tasks::boxed(connection.run()));
        Self { queue, next, permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT_KIB)), down, last_response }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.queue.is_closed()
    }

    pub(super) fn is_down(&self) -> bool {
        *self.down.borrow()
    }

    /// Whether the link works but is too slow for its load. That is the case when responses still arrive while requests
    /// pile up.
    pub(super) fn is_congested(&self) -> bool {
        MAX_IN_FLIGHT_KIB - self.permits.available_permits() >= BACKLOG
            && lock(&self.last_response).is_some_and(|at| at.elapsed() < RECENT_RESPONSE)
    }

    /// Waits until the peer is connected or this node stops.
    pub(super) fn reached(&self) -> impl Future<Output = ()> + use<> {
        let mut down = self.down.clone();
        async move { _ = down.wait_for(|is_down| !is_down).await }
    }

    /// Sends a request and waits for the response, up to the timeout.
    pub(super) async fn send_request(
        &self,
        kind: u8,
        replica: ReplicaId,
        body: Chunks,
        max_wait: Duration,
    ) -> LinkResult {
        let bytes: usize = body.iter().map(Bytes::len).sum();
        let kib = (bytes >> 10).min(MAX_IN_FLIGHT_KIB - 1) as u32 + 1;
        let requested = async {
            let ended = || Failure::Unreachable("this node is stopping".to_owned());
            let permits = Arc::clone(&self.permits).acquire_many_owned(kib).await.map_err(|_| ended())?;
            let (reply, receiver) = oneshot::channel();
            let silence = match NodeRequest::of(kind) {
                Some(NodeRequest::Client) => None,
                Some(NodeRequest::NodeHeartbeat) => Some(HEARTBEAT_READ_TIMEOUT),
                _ => Some(READ_TIMEOUT),
            };
            let waiting = PendingResponse {
                response: reply,
                silence,
                requested: Instant::now(),
                permits: Some(permits),
            };
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            self.queue
                .send(QueuedRequest { kind, number, replica, body, waiting: Some(waiting) })
                .map_err(|_| ended())?;
            let mut cancel =
                CancelOnDrop { link: self, number: (kind == NodeRequest::Client.kind()).then_some(number) };
            let response = receiver.await;
            cancel.number = None;
            response.unwrap_or_else(|_| Err(ended()))
        };
        timeout(max_wait, requested).await.unwrap_or_else(|_| {
            Err(Failure::Unreachable(format!("no response within {} ms", max_wait.as_millis())))
        })
    }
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

    async fn open_tunnel(&self, relay: &str) -> io::Result<Box<dyn Stream>> {
        let mut stream = self.net.connect(relay).await?;
        let own = Hello { relay_to: Some(self.address.to_string()), ..self.hello() };
        write_hello(&mut stream, &own).await?;
        let other = read_hello(&mut stream).await?;
        // Check that the reply echoes `relay_to`, because older versions ignore relay requests.
        match read_rejection(&mut stream).await?.is_empty() && other.relay_to == own.relay_to {
            true => Ok(stream),
            false => Err(io::Error::other(format!("{relay} does not relay to it"))),
        }
    }

    async fn handshake(&self, stream: &mut Box<dyn Stream>) -> Result<(), Failure> {
        let own = self.hello();
        write_hello(stream, &own).await.map_err(unreachable)?;
        let other = read_hello(stream).await.map_err(unreachable)?;
        let rejection = read_rejection(stream).await.map_err(unreachable)?;
        if !rejection.is_empty() {
            if other.address != *self.address && self.registry.has_moved(&other) {
                // The peer may be running from a restored backup, so its rejection is not authoritative.
                return Err(Failure::Unreachable(format!(
                    "the address leads to node {} at {}",
                    other.node, other.address
                )));
            }
            if self.registry.is_foreign(&other) {
                // The peer belongs to another cluster. If the peer used to be a member of this node's cluster, its
                // rejection does not mean that this node's seed addresses are wrong. In that case, report the peer as
                // merely unreachable.
                return Err(match self.registry.is_registered(&other) {
                    true => Failure::Unreachable(rejection),
                    false => Failure::Rejected(rejection),
                });
            }
            if (other.is_gone || other.lost > 0) && self.registry.has_dropped(&other) {
                // Split brain: each node has fenced the other, so neither rejection is authoritative.
                return Err(Failure::Rejected(self.registry.note_split(&other)));
            }
            if other.is_gone {
                // The peer reports that this node has left the cluster. Accept that: a node that was decommissioned
                // while offline has no other way to find out.
                self.registry.leaves();
            }
            if other.lost > 0 {
                self.registry.record_reported_loss(&own, &rejection, &other);
            }
            return Err(Failure::Rejected(rejection));
        }
        self.registry.check_pin(&other).map_err(Failure::Rejected)?;
        // The peer has accepted this node. So if one of the following checks fails, the problem is with the peer, and
        // the peer is treated as unreachable.
        self.registry.check(&other).map_err(Failure::Unreachable)?;
        self.registry.check_address(&self.address, &other).map_err(Failure::Unreachable)?;
        let rejoins = (other.is_suspect == Some(true) || self.registry.is_claimant(&other))
            .then(|| "it is waiting to rejoin".to_owned());
        if let Some(loss) = rejoins.or_else(|| self.registry.loss(&other)) {
            return Err(Failure::Unreachable(loss));
        }
        self.registry.met(other).map_err(Failure::Unreachable)
    }
}

fn unreachable(error: io::Error) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// The background task that drives a `Link`.
struct Connection {
    dialer: Dialer,
    relay: watch::Receiver<Option<Arc<str>>>,
    silenced: Arc<Notify>,
    requested: mpsc::UnboundedReceiver<QueuedRequest>,
    next: Arc<AtomicU64>,
    waiting: Mutex<HashMap<u64, PendingResponse>>,
    down: watch::Sender<bool>,
    last_response: Arc<Mutex<Option<Instant>>>,
}

impl Connection {
    async fn run(mut self) {
        while let Some(first) = self.requested.recv().await {
            let mut route = self.relay.clone();
            let relay = route.borrow_and_update().clone();
            let rerouted = || Failure::Unreachable("the route to it has changed".to_owned());
            let connected = tokio::select! {
                biased;
                connected = self.dialer.connect(relay.as_deref()) => connected,
                Ok(()) = route.changed() => Err(rerouted()),
            };
            self.down.send_if_modified(|is_down| std::mem::replace(is_down, connected.is_err()) != *is_down);
            let failure = match connected {
                Ok(stream) => tokio::select! {
                    biased;
                    carried = self.drive(stream, first) => match carried {
                        Ok(()) => return,
                        Err(error) => unreachable(error),
                    },
                    Ok(()) = route.changed() => rerouted(),
                },
                Err(failure) => {
                    first.fail(&failure);
                    failure
                }
            };
            for (_, waiting) in lock(&self.waiting).drain() {
                waiting.fail(&failure);
            }
            let until = Instant::now() + RECONNECT_BACKOFF;
            while let Ok(requested) = timeout_at(until, self.requested.recv()).await {
                let Some(requested) = requested else { return };
                requested.fail(&failure);
            }
        }
    }

    /// Writes requests and reads responses. Returns `Ok` when this node stops.
    async fn drive(&mut self, stream: Box<dyn Stream>, first: QueuedRequest) -> io::Result<()> {
        let Self { requested, next, waiting, silenced, last_response, .. } = self;
        let (is_quiet, silence) = (Notify::new(), || io::Error::other("timed out waiting for a response"));
        let (mut from, mut to) = tokio::io::split(stream);
        let send = async {
            let mut batch = vec![first];
            loop {
                let mut outgoing = Outgoing::default();
                for QueuedRequest { kind, number, replica, body, waiting: one } in batch.drain(..) {
                    lock(waiting).extend(one.map(|it| (number, it)));
                    outgoing.push(request_head(kind, number, replica, &body)?);
                    outgoing.extend(body);
                }
                to.write_all_buf(&mut outgoing).await?;
                to.flush().await?;
                tokio::select! {
                    biased;
                    () = is_quiet.notified() => {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        batch.push(QueuedRequest::ping(number, lock(waiting).values()));
                    }
                    count = requested.recv_many(&mut batch, MAX_REQUESTS_PER_WRITE) => if count == 0 {
                        return Ok(());
                    },
                }
            }
        };
        let receive = async {
            let mut messages = Messages::default();
            let mut silent = Duration::ZERO;
            loop {
                let buffered = messages.buffered();
                let Ok(message) = timeout(SILENCE_CHECK, messages.next(&mut from)).await else {
                    // Measure the peer's silence by counting timeouts instead of reading the clock. Otherwise a pause
                    // of this process would count as silence from the peer.
                    let is_receiving = messages.buffered() >= buffered + RECEIVING_BYTES;
                    silent = if is_receiving { Duration::ZERO } else { silent + SILENCE_CHECK };
                    if silent == PING_AFTER {
                        is_quiet.notify_one();
                    }
                    let mut waiting = lock(waiting);
                    let mut overdue = waiting.values().filter(|it| it.is_overdue(silent)).peekable();
                    if overdue.peek().is_some() {
                        if overdue.any(PendingResponse::is_heartbeat) {
                            silenced.notify_waiters();
                        }
                        return Err(silence());
                    }
                    waiting.retain(|_, it| it.silence.is_some() || !it.response.is_closed());
                    continue;
                };
                silent = Duration::ZERO;
                let Some(message) = message? else {
                    return Err(io::Error::other("it closed the connection"));
                };
                let (status, number, body) = decode_response(message)?;
                let response = match Status::of(status) {
                    Status::Done => Ok(body),
                    Status::Rejected => Err(Failure::Rejected(String::from_utf8_lossy(&body).into_owned())),
                    Status::Failed => Err(Failure::Unreachable(String::from_utf8_lossy(&body).into_owned())),
                };
                if let Some(waiting) = lock(waiting).remove(&number) {
                    // Pings prove nothing about congestion, but responses to requests that have timed out do.
                    if response.is_ok() && waiting.permits.is_some() {
                        *lock(last_response) = Some(Instant::now());
                    }
                    // the caller may have given up
                    let _ = waiting.response.send(response);
                }
            }
        };
        tokio::select! {
            sent = send => sent,
            received = receive => received,
            () = silenced.notified() => Err(silence()),
        }
    }
}
