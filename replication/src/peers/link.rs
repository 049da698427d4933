//! The connection over which this node asks another one.
//!
//! It is made when it is needed. A node that cannot be reached is tried again after [`PAUSE`]; requests until then fail at
//! once. If a node owes a response and sends nothing for [`SILENCE`], or [`HEARTBEAT_SILENCE`], the connection ends, and
//! with it everything that waits. A quiet connection is pinged, so that a dead one is found before it is needed.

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
    Book, Failure, Question, Status,
    codec::Pieces,
    frame::{Hello, Messages, Outgoing, decode_answer, hear_hello, hear_refusal, request_head, say_hello},
    net::{Net, Stream},
};
use crate::lock;

/// How long a connection may take to be made.
const CONNECT: Duration = Duration::from_secs(1);
/// How soon a node that could not be reached is tried again.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a node may owe an answer and say nothing.
const SILENCE: Duration = Duration::from_secs(5);
/// The same for the response to a heartbeat, which waits for nothing. A new connection may work where one has stopped carrying bytes.
const HEARTBEAT_SILENCE: Duration = Duration::from_millis(1500);
/// A connection is pinged after so much silence.
const PING_AFTER: Duration = Duration::from_millis(500);
/// A ping behind fewer KiB of requests has the limit of a heartbeat.
const SMALL_BACKLOG: usize = 64;
/// How often a silent connection is checked.
const SILENCE_CHECK: Duration = Duration::from_millis(250);
/// So many new bytes between two checks are a large response on its way. Fewer may be small ones behind a corrupt length.
const RECEIVING_BYTES: usize = 16 << 10;
/// Most KiB of requests that wait for an answer. One request may be larger.
const ROOM: usize = 64 << 10;
/// A link is congested while so many KiB have no response, and the last response is no older than [`FLOWING`].
const BACKLOG: usize = 256;
const FLOWING: Duration = Duration::from_secs(2);
/// Most requests that are written together.
const TOGETHER: usize = 64;

type Answer = Result<Bytes, Failure>;

/// See the module.
#[derive(Debug)]
pub(super) struct Link {
    queue: mpsc::UnboundedSender<Asked>,
    room: Arc<Semaphore>,
    /// The last try to reach the node failed.
    down: watch::Receiver<bool>,
    last_response: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct Asked {
    kind: u8,
    replica: ReplicaId,
    body: Pieces,
    waiting: Waiting,
}

impl Asked {
    /// A heartbeat request whose response nobody reads, behind these requests.
    fn ping<'a>(before: impl Iterator<Item = &'a Waiting>) -> Self {
        let kib: usize = before.flat_map(|it| &it.room).map(OwnedSemaphorePermit::num_permits).sum();
        let silence = Some(if kib < SMALL_BACKLOG { HEARTBEAT_SILENCE } else { SILENCE });
        let waiting = Waiting { answer: oneshot::channel().0, silence, asked: Instant::now(), room: None };
        Self { kind: Question::Pulse.kind(), replica: ReplicaId(0), body: Vec::new(), waiting }
    }
}

/// A request without an answer, and its part of [`ROOM`].
#[derive(Debug)]
struct Waiting {
    answer: oneshot::Sender<Answer>,
    /// For how long the node may be silent after it was asked. No limit if a client wants a change of the cluster.
    silence: Option<Duration>,
    asked: Instant,
    room: Option<OwnedSemaphorePermit>,
}

impl Waiting {
    /// A ping is none: it may wait behind a request that never arrives, while heartbeats pass.
    fn is_heartbeat(&self) -> bool {
        self.silence == Some(HEARTBEAT_SILENCE) && self.room.is_some()
    }

    fn is_overdue(&self, silent: Duration) -> bool {
        self.silence.is_some_and(|limit| silent.min(self.asked.elapsed()) >= limit)
    }

    fn fail(self, failure: &Failure) {
        // the caller may have given up
        let _ = self.answer.send(Err(failure.clone()));
    }
}

impl Link {
    /// A link that connects through the node that `relay` names, if any. The links that share `silenced` all reconnect if a heartbeat is overdue.
    pub(super) fn new(
        dialer: Dialer,
        relay: watch::Receiver<Option<Arc<str>>>,
        silenced: Arc<Notify>,
        runtime: &tokio::runtime::Handle,
    ) -> Self {
        let (queue, asked) = mpsc::unbounded_channel();
        let (is_down, down) = watch::channel(false);
        let connection = Connection {
            dialer,
            relay,
            silenced,
            asked,
            next: AtomicU64::new(0),
            waiting: Mutex::default(),
            down: is_down,
        };
        runtime.spawn(connection.run());
        Self { queue, room: Arc::new(Semaphore::new(ROOM)), down, last_response: Mutex::default() }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.queue.is_closed()
    }

    pub(super) fn is_down(&self) -> bool {
        *self.down.borrow()
    }

    /// Whether requests queue up although responses arrive: the link works, and is too slow for its load.
    pub(super) fn is_congested(&self) -> bool {
        ROOM - self.room.available_permits() >= BACKLOG
            && lock(&self.last_response).is_some_and(|at| at.elapsed() < FLOWING)
    }

    /// Waits until the node was reached, or this one stops.
    pub(super) fn reached(&self) -> impl Future<Output = ()> + use<> {
        let mut down = self.down.clone();
        async move { _ = down.wait_for(|is_down| !is_down).await }
    }

    /// Asks the node, and waits no longer than `patience`.
    pub(super) async fn ask(&self, kind: u8, replica: ReplicaId, body: Pieces, patience: Duration) -> Answer {
        let bytes: usize = body.iter().map(Bytes::len).sum();
        let kib = (bytes >> 10).min(ROOM - 1) as u32 + 1;
        let asked = async {
            let ended = || Failure::Unreachable("this node is stopping".to_owned());
            let room = Arc::clone(&self.room).acquire_many_owned(kib).await.map_err(|_| ended())?;
            let (answer, answered) = oneshot::channel();
            let silence = match Question::of(kind) {
                Some(Question::Client) => None,
                Some(Question::Pulse) => Some(HEARTBEAT_SILENCE),
                _ => Some(SILENCE),
            };
            let waiting = Waiting { answer, silence, asked: Instant::now(), room: Some(room) };
            self.queue.send(Asked { kind, replica, body, waiting }).map_err(|_| ended())?;
            let response = answered.await.unwrap_or_else(|_| Err(ended()))?;
            *lock(&self.last_response) = Some(Instant::now());
            Ok(response)
        };
        timeout(patience, asked).await.unwrap_or_else(|_| {
            Err(Failure::Unreachable(format!("no answer within {} ms", patience.as_millis())))
        })
    }
}

/// Makes connections to one node.
pub(super) struct Dialer {
    pub(super) address: Arc<str>,
    pub(super) book: Arc<Book>,
    pub(super) net: Arc<dyn Net>,
}

impl Dialer {
    /// Connects, directly or through a relay, and exchanges greetings.
    pub(super) async fn connect(&self, relay: Option<&str>) -> Result<Box<dyn Stream>, Failure> {
        let connect = async {
            let mut stream = match relay {
                Some(relay) => self.open_tunnel(relay).await.map_err(unreachable)?,
                None => self.net.connect(&self.address).await.map_err(|error| match error.kind() {
                    io::ErrorKind::ConnectionRefused => Failure::Down,
                    _ => unreachable(error),
                })?,
            };
            self.greet(&mut stream).await?;
            Ok(stream)
        };
        timeout(CONNECT, connect)
            .await
            .unwrap_or_else(|_| Err(Failure::Unreachable("it does not answer".to_owned())))
    }

    async fn open_tunnel(&self, relay: &str) -> io::Result<Box<dyn Stream>> {
        let mut stream = self.net.connect(relay).await?;
        let own = Hello { relay_to: Some(self.address.to_string()), ..self.book.own() };
        say_hello(&mut stream, &own).await?;
        let other = hear_hello(&mut stream).await?;
        // an older version ignores the request
        match hear_refusal(&mut stream).await?.is_empty() && other.relay_to == own.relay_to {
            true => Ok(stream),
            false => Err(io::Error::other(format!("{relay} does not relay to it"))),
        }
    }

    async fn greet(&self, stream: &mut Box<dyn Stream>) -> Result<(), Failure> {
        let own = self.book.own();
        say_hello(stream, &own).await.map_err(unreachable)?;
        let other = hear_hello(stream).await.map_err(unreachable)?;
        let refusal = hear_refusal(stream).await.map_err(unreachable)?;
        if !refusal.is_empty() {
            if other.address != *self.address && self.book.has_moved(&other) {
                // a restored backup has no say about this node
                return Err(Failure::Unreachable(format!(
                    "the address leads to node {} at {}",
                    other.node, other.address
                )));
            }
            if self.book.is_foreign(&other) {
                // a member that has become a cluster of its own does not show that this node's seeds are wrong
                return Err(match self.book.is_registered(&other) {
                    true => Failure::Unreachable(refusal),
                    false => Failure::Refused(refusal),
                });
            }
            if (other.is_gone || other.lost > 0) && self.book.has_dropped(&other) {
                // neither has a say about the other
                return Err(Failure::Refused(self.book.note_split(&other)));
            }
            if other.is_gone {
                // it may have been away when that was decided, and now nobody else tells it
                self.book.leaves();
            }
            if other.lost > 0 {
                self.book.disown(&own, &refusal, &other);
            }
            return Err(Failure::Refused(refusal));
        }
        self.book.check_pin(&other).map_err(Failure::Refused)?;
        // the other node accepts this one, so it is the one that does not belong here
        self.book.check(&other).map_err(Failure::Unreachable)?;
        self.book.check_address(&self.address, &other).map_err(Failure::Unreachable)?;
        let rejoins = (other.is_suspect == Some(true) || self.book.is_claimant(&other))
            .then(|| "it waits to rejoin".to_owned());
        if let Some(loss) = rejoins.or_else(|| self.book.loss(&other)) {
            return Err(Failure::Unreachable(loss));
        }
        self.book.met(other);
        Ok(())
    }
}

fn unreachable(error: io::Error) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// The task of a link.
struct Connection {
    dialer: Dialer,
    relay: watch::Receiver<Option<Arc<str>>>,
    silenced: Arc<Notify>,
    asked: mpsc::UnboundedReceiver<Asked>,
    next: AtomicU64,
    waiting: Mutex<HashMap<u64, Waiting>>,
    down: watch::Sender<bool>,
}

impl Connection {
    async fn run(mut self) {
        while let Some(first) = self.asked.recv().await {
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
                    carried = self.carry(stream, first) => match carried {
                        Ok(()) => return,
                        Err(error) => unreachable(error),
                    },
                    Ok(()) = route.changed() => rerouted(),
                },
                Err(failure) => {
                    first.waiting.fail(&failure);
                    failure
                }
            };
            for (_, waiting) in lock(&self.waiting).drain() {
                waiting.fail(&failure);
            }
            let until = Instant::now() + PAUSE;
            while let Ok(asked) = timeout_at(until, self.asked.recv()).await {
                let Some(asked) = asked else { return };
                asked.waiting.fail(&failure);
            }
        }
    }

    /// Sends requests and takes in answers. Ends without an error when this node stops.
    async fn carry(&mut self, stream: Box<dyn Stream>, first: Asked) -> io::Result<()> {
        let Self { asked, next, waiting, silenced, .. } = self;
        let (is_quiet, silence) = (Notify::new(), || io::Error::other("it owes an answer and says nothing"));
        let (mut from, mut to) = tokio::io::split(stream);
        let send = async {
            let mut batch = vec![first];
            loop {
                let mut outgoing = Outgoing::default();
                for Asked { kind, replica, body, waiting: one } in batch.drain(..) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    lock(waiting).insert(number, one);
                    outgoing.push(request_head(kind, number, replica, &body)?);
                    outgoing.extend(body);
                }
                to.write_all_buf(&mut outgoing).await?;
                to.flush().await?;
                tokio::select! {
                    biased;
                    () = is_quiet.notified() => batch.push(Asked::ping(lock(waiting).values())),
                    count = asked.recv_many(&mut batch, TOGETHER) => if count == 0 {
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
                    // counted in checks, so that a process that was paused does not blame the other node
                    let is_receiving = messages.buffered() >= buffered + RECEIVING_BYTES;
                    silent = if is_receiving { Duration::ZERO } else { silent + SILENCE_CHECK };
                    if silent == PING_AFTER {
                        is_quiet.notify_one();
                    }
                    let mut waiting = lock(waiting);
                    let mut overdue = waiting.values().filter(|it| it.is_overdue(silent)).peekable();
                    if overdue.peek().is_some() {
                        if overdue.any(Waiting::is_heartbeat) {
                            silenced.notify_waiters();
                        }
                        return Err(silence());
                    }
                    waiting.retain(|_, it| it.silence.is_some() || !it.answer.is_closed());
                    continue;
                };
                silent = Duration::ZERO;
                let Some(message) = message? else {
                    return Err(io::Error::other("it closed the connection"));
                };
                let (status, number, body) = decode_answer(message)?;
                let answer = match Status::of(status) {
                    Status::Done => Ok(body),
                    Status::Refused => Err(Failure::Refused(String::from_utf8_lossy(&body).into_owned())),
                    Status::Failed => Err(Failure::Unreachable(String::from_utf8_lossy(&body).into_owned())),
                };
                if let Some(waiting) = lock(waiting).remove(&number) {
                    // the caller may have given up
                    let _ = waiting.answer.send(answer);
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
