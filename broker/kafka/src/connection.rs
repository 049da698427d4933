//! Serves one Kafka client connection: reads requests and writes responses in the same order.
//!
//! ```text
//! each poll:  socket --one greedy read--> incoming --frames, in place--> requests --submit--> produces (pipelined)
//!                                                                            \--> running (one other request)
//!             socket <--one vectored write-- output <--responses, in order-------/
//! ```
//! Produce requests are pipelined: they are submitted as they arrive. Any other request starts only after all
//! earlier requests have completed, and blocks later ones until it completes (Kafka mutes the channel in the
//! same way). Responses are therefore always sent in request order.
//!
//! Invariants:
//! - while another thread validates a produce request's batches, no later request starts;
//! - at most `MAX_PIPELINED` requests, totalling `MAX_PIPELINED_BYTES`, are in flight;
//! - while more than `MAX_UNSENT` response bytes are unsent, nothing is read and no request starts;
//! - the rest of a frame is read only after its length has been reserved from the memory budget;
//! - no request starts before TLS and SASL complete, after the SASL session expires, or during throttling;
//! - an error on one connection never affects another.

mod authentication;
mod close;
mod deadlines;
mod frames;
mod read_size;
mod requests;
mod setup;

use std::{
    collections::VecDeque,
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    thread::ThreadId,
    time::Duration,
};

use alluvium_security::{log_limit::LineLimit, sasl::Sasl, socket::Socket};
use alluvium_service::{
    access::{connections::UserConnectionSlot, listener::Authenticator, quotas, registry::Registration},
    broker::Context as RequestContext,
    memory::{Budget, Share},
    operations::{cluster::status, queues},
};
use bytes::{Bytes, BytesMut};
use replication::{AppendResult, CompletionQueue};
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, timeout},
};

pub use self::close::Close;
use self::{
    authentication::{Authentication, Session},
    deadlines::Progress,
    read_size::ReadSize,
    setup::Admitted,
};
use crate::{
    KafkaBroker, api,
    api::{HandlerResult, produce::PendingProduce},
    output::Output,
};

/// The size of the length prefix that precedes every frame.
const PREFIX_BYTES: usize = 4;
/// Maximum number of in-flight requests per connection.
const MAX_PIPELINED: usize = 256;
/// Maximum total size of a connection's in-flight requests. A single request may exceed it.
const MAX_PIPELINED_BYTES: usize = 32 << 20;
/// This much of a client ID counts as part of its connection.
const EXEMPT_CLIENT_ID_BYTES: usize = 8 << 10;
/// No new request starts while at least this many response bytes are unsent.
const MAX_UNSENT: usize = 4 << 20;
/// How often to check that a partially received frame is still arriving fast enough.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Backpressure threshold: reads from clients pause while more than this many bytes are waiting to be flushed.
const MAX_NOT_DURABLE: u64 = 64 << 20;
/// How often a connection that is paused by backpressure checks whether it may resume. Polling is needed only if the
/// connection has no pending produce request to wake it.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout for shutting down a TLS connection cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Rate-limits log lines about client errors, so that clients cannot flood the log.
static CLOSE_LOG_LIMIT: LineLimit = LineLimit::new(5);

/// Serves a client until it disconnects, an error closes the connection, or the server shuts down.
pub async fn serve(
    broker: Arc<KafkaBroker>,
    stream: TcpStream,
    peer: SocketAddr,
    listener: usize,
    authenticator: Option<Arc<Authenticator>>,
) {
    let thread = std::thread::current().id();
    let context = RequestContext::new(peer, listener);
    let admitted = if !quotas::admit(&broker, peer.ip()).await {
        Err(Close::Rate)
    } else if let Some(authenticator) = &authenticator {
        setup::admit(authenticator, &broker, stream, context).await
    } else {
        Ok(Admitted::new(Socket::Plain(stream), context))
    };

    let sasl = authenticator.as_ref().and_then(|authenticator| authenticator.current_sasl());
    let close = match admitted {
        Ok(admitted) => serve_requests(&broker, admitted, thread, sasl.as_deref()).await,
        Err(close) => close,
    };

    broker.metrics.connections_closed.with_label_values(&[close.metric_label()]).inc();
    if close.should_log()
        && let Some(suppressed) = CLOSE_LOG_LIMIT.allow(broker.clock.now_ms())
    {
        tracing::warn!(target: "alluvium::connection", %peer, listener = %broker.endpoints[listener].listener, suppressed, "connection closed: {close}");
    }
}

/// `thread` is the one whose runtime polls for the socket's events.
async fn serve_requests(
    broker: &Arc<KafkaBroker>,
    admitted: Admitted,
    mut thread: ThreadId,
    sasl: Option<&Sasl>,
) -> Close {
    let Admitted { mut socket, mut context, incoming, session } = admitted;
    let _user_slot = match UserConnectionSlot::take(broker, &context.principal) {
        Ok(slot) => slot,
        Err(limit) => return Close::Limit(limit),
    };

    let stopping = broker.stopping.register();
    let _registration = Registration::new(broker, &mut context);
    context.connection.wake_on_close(&stopping);
    api::describe_connection(&context);

    let mut connection = Connection { incoming, session, ..Connection::new(Arc::clone(broker), context) };
    let close = loop {
        let paused = std::future::poll_fn(|context| {
            stopping.register(context.waker());
            if connection.context.connection.is_closed() {
                return Poll::Ready(Err(Close::Operator));
            }

            let current_thread = std::thread::current().id();
            if current_thread != thread {
                thread = current_thread;
                // The worker has moved. A socket that cannot follow only costs wakeups.
                _ = socket.register_here();
            }
            connection.poll(&mut socket, context)
        });
        let handshake = match paused.await {
            Ok(handshake) => handshake,
            Err(close) => break close,
        };

        // The connection pauses only to let the client re-authenticate.
        let Connection { context, incoming, session, .. } = &mut connection;
        let sasl = sasl.expect("only a listener with SASL has sessions");
        let authentication = Authentication {
            broker,
            sasl,
            socket: &mut socket,
            context,
            incoming,
            memory: Default::default(),
        };
        match Box::pin(authentication.reauthenticate(handshake, session.as_ref())).await {
            Ok(renewed) => *session = Some(renewed),
            Err(close) => break close,
        }
    };

    quotas::charge_time(broker, &mut connection.context);
    queues::disconnected(broker, &connection.context);
    drop(connection);
    _ = timeout(CLOSE_TIMEOUT, socket.end()).await;
    close
}

/// An in-flight request other than Produce.
struct Running {
    future: Pin<Box<dyn Future<Output = HandlerResult> + Send>>,
    /// Index into `api::names`.
    api: usize,
    started: Instant,
    /// When the handler first returned `Pending`.
    waits_since: Option<Instant>,
    share: Share,
}

/// A fully received request that has not started yet.
struct Frame {
    body: Bytes,
    share: Share,
    arrived: Instant,
    /// Whether the request has had to wait because decoding it takes much memory, and the budget was overdrawn.
    was_postponed: bool,
}

struct Connection {
    broker: Arc<KafkaBroker>,
    context: RequestContext,
    budget: Budget,
    client_id_memory: Share,
    session: Option<Session>,
    /// A SaslHandshake frame for re-authentication. It is handled once all earlier responses are sent.
    renewal: Option<Bytes>,
    /// Fires when the client's throttle time ends, or when `held` checks the memory budget again.
    delayed: Option<Pin<Box<Sleep>>>,
    incoming: BytesMut,
    read_size: ReadSize,
    /// The partially received frame, once its length is known and its memory is reserved.
    frame: Option<PartialFrame>,
    waiting_for_budget: Option<Pin<Box<dyn Future<Output = Share> + Send>>>,
    /// A request frame that has been read but cannot be dispatched yet.
    held: Option<Frame>,
    /// Whether reading from the socket was enabled during the last poll.
    reading: bool,
    /// The result of `Connection::has_backpressure` at the start of the current poll.
    backpressure: bool,
    produces: VecDeque<PendingProduce>,
    produce_bytes: usize,
    /// The sequence number of the first request in `produces`.
    first_produce: u64,
    running: Option<Running>,
    completions: Arc<CompletionQueue>,
    /// A reusable buffer for the results that are taken from `completions`.
    finished: Vec<(u64, AppendResult)>,
    output: Output,
    protocol_checked: bool,
    /// The time of the client's first Metadata or FindCoordinator request since this broker became isolated from its
    /// cluster.
    stale_lookups_since: Option<Instant>,
    /// Whether the client has closed its end of the socket.
    ended: bool,
    /// If set, the connection closes for this reason once the pending responses are sent.
    closing: Option<Close>,
    last_active: Instant,
    /// The total number of bytes read from the socket.
    received: u64,
    /// Set once the server is shutting down: when to give up on the requests in flight.
    stop_deadline: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

/// A partially received frame whose length is known.
struct PartialFrame {
    length: usize,
    share: Share,
    progress: Progress,
}

impl Connection {
    fn new(broker: Arc<KafkaBroker>, context: RequestContext) -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now + broker.config().connections_max_idle));
        let budget = broker.budget.of(&context);
        Self {
            // The ID may be known from the login, which was charged more.
            client_id_memory: budget.charge(context.client_id.len().saturating_sub(EXEMPT_CLIENT_ID_BYTES)),
            budget,
            broker,
            context,
            session: None,
            renewal: None,
            delayed: None,
            incoming: BytesMut::new(),
            read_size: ReadSize::new(),
            frame: None,
            waiting_for_budget: None,
            held: None,
            reading: false,
            backpressure: false,
            produces: VecDeque::new(),
            produce_bytes: 0,
            first_produce: 0,
            running: None,
            completions: Arc::default(),
            finished: Vec::new(),
            output: Output::default(),
            protocol_checked: false,
            stale_lookups_since: None,
            ended: false,
            closing: None,
            last_active: now,
            received: 0,
            stop_deadline: None,
            timer,
        }
    }

    /// Drives the connection. Resolves to the SaslHandshake frame if the client re-authenticates, or to the reason for
    /// closing.
    fn poll(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Poll<Result<Bytes, Close>> {
        let begun = self.context.worked.map(|_| Instant::now());
        let turn = self.turn(stream, context);
        if let (Some(worked), Some(begun)) = (&mut self.context.worked, begun) {
            *worked += begun.elapsed();
        }
        let has_more_work = turn?;

        if self.output.is_empty()
            && let Some(handshake) = self.renewal.take()
        {
            return Poll::Ready(Ok(handshake));
        }
        if has_more_work {
            // Yield, so that a connection that always has data to read cannot starve the others.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Runs one read, dispatch and write pass without blocking. Returns true if more work may be ready.
    fn turn(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
        if let Some(delay) = &mut self.delayed
            && delay.as_mut().poll(context).is_ready()
        {
            self.delayed = None;
        }
        // Other threads change the flush queue meanwhile, so look only once. Otherwise the connection could wait for
        // neither its socket nor its timer.
        self.backpressure = self.has_backpressure();

        let could_read = self.may_read();
        let mut has_more_input = false;
        if could_read {
            if !self.reading {
                self.restart_progress();
            }
            has_more_input = self.read(stream, context)?;
        }
        self.reading = could_read;

        self.begin_grace_if_stopping();
        if let Err(close) = self.advance_requests(context) {
            self.close_after_responses(close);
        }

        let was_full = !self.may_take_more();
        self.write(stream, context)?;

        if !could_read && !self.has_requests_in_flight() && self.backpressure {
            // Nothing wakes this connection when the flush queue drains, so poll with the timer.
            self.timer.as_mut().reset(Instant::now() + BACKPRESSURE_POLL_INTERVAL);
        }
        let unsent = self.output.bytes();
        self.poll_timer(context)?;
        if self.output.bytes() > unsent {
            // Produce requests have just timed out. Send their responses now instead of at the next wakeup.
            self.write(stream, context)?;
        }

        if self.is_finished() {
            let stopped = if self.stop_deadline.is_some() { Close::Stopping } else { Close::Client };
            return Err(self.closing.take().unwrap_or(stopped));
        }

        if self.incoming.is_empty() && !has_more_input {
            // Free the read buffer while the connection is idle.
            self.incoming = BytesMut::new();
        }
        let is_drained = could_read && !has_more_input && self.may_read();
        let expected_bytes = if is_drained { self.missing_bytes() } else { 0 };
        stream.expect_bytes(expected_bytes, context);

        // Sending responses, or dispatching the request that was waiting in `self.held`, may have unblocked more work.
        let may_read_again = !could_read && self.may_read();
        let has_capacity_again = was_full && self.may_take_more();
        Ok(has_more_input || may_read_again || has_capacity_again || self.may_start_held())
    }

    /// Queues the responses of the requests that have completed, then starts the next requests.
    fn advance_requests(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        self.finish_produces(context)?;
        self.poll_running(context)?;
        self.start_requests(context)
    }

    fn has_requests_in_flight(&self) -> bool {
        self.running.is_some() || !self.produces.is_empty()
    }

    /// Stops accepting requests. Requests that have already started still get their responses before the connection
    /// closes.
    fn close_after_responses(&mut self, close: Close) {
        self.closing.get_or_insert(close);
        self.held = None;
        self.frame = None;
        self.waiting_for_budget = None;
        self.incoming = BytesMut::new();

        // `respond_to_produces` stops at a failed `acks=0` request. Later produce requests still need their responses,
        // so call it until it succeeds.
        while self.respond_to_produces().is_err() {}
    }

    fn may_read(&self) -> bool {
        !self.ended
            && self.closing.is_none()
            && self.stop_deadline.is_none()
            && self.held.is_none()
            && self.waiting_for_budget.is_none()
            && self.may_take_more()
            && !self.backpressure
            && !self.output.has_lent_socket()
    }

    /// Whether socket reads are paused because the flush queue is full. Reads are not paused if the node has given up
    /// all its partition leaderships (`has_withdrawn`). Such a node must read produce requests in order to reject them,
    /// which sends clients to the new leaders.
    fn has_backpressure(&self) -> bool {
        status::flusher_stats(&self.broker).queued_bytes > MAX_NOT_DURABLE
            && !status::has_withdrawn(&self.broker)
    }

    /// Whether another request may be accepted: the connection is not paused, and is within its limits.
    fn may_take_more(&self) -> bool {
        self.delayed.is_none()
            && self.renewal.is_none()
            && self.produces.len() < MAX_PIPELINED
            && self.produce_bytes < MAX_PIPELINED_BYTES
            && self.output.bytes() < MAX_UNSENT
            && !self.produces.back().is_some_and(PendingProduce::is_checking)
    }

    /// Throttles a client that exceeded a quota: no request starts for `delay` (KIP-219).
    fn throttle(&mut self, delay: Duration, context: &Context<'_>) {
        if !delay.is_zero() {
            self.broker.count_throttle(&self.context, delay);
            self.pause(delay, context);
        }
    }

    /// Reads nothing and starts no request for `duration`.
    fn pause(&mut self, duration: Duration, context: &Context<'_>) {
        self.delayed = Some(Box::pin(tokio::time::sleep(duration)));
        // Poll again, so that the new timer registers its waker.
        context.waker().wake_by_ref();
    }

    fn write(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<(), Close> {
        if self.output.is_empty() {
            return Ok(());
        }

        let mut written = 0;
        let result = self.output.poll_write(stream, context, status::pacer(&self.broker), &mut written);
        self.broker.metrics.bytes_sent.inc_by(written);
        if written > 0 {
            self.context.connection.count_sent(written);
            self.last_active = Instant::now();
        }

        match result {
            Poll::Ready(Err(error)) if is_segment_error(&error) => Err(Close::TruncatedSegment(error)),
            Poll::Ready(result) => Ok(result?),
            Poll::Pending => {
                self.wake_by(Instant::now() + PROGRESS_INTERVAL);
                Ok(())
            }
        }
    }

    /// Whether nothing is left to do on this connection.
    fn is_finished(&self) -> bool {
        // An `acks=0` client may disconnect while its last batches are throttled. The broker must still process those
        // batches.
        let has_left =
            self.ended && (self.delayed.is_none() || (self.incoming.is_empty() && self.held.is_none()));
        let is_ending = has_left || self.closing.is_some() || self.stop_deadline.is_some();

        is_ending
            && !self.has_requests_in_flight()
            && (self.held.is_none() || !self.may_take_more())
            && self.output.is_empty()
    }
}

/// Whether a write failed because of the segment file being sent rather than the socket: an unexpected end of file, or
/// EFAULT from a memory map of a truncated file.
fn is_segment_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof
        || error.raw_os_error() == Some(rustix::io::Errno::FAULT.raw_os_error())
}

/// Recognizes common non-Kafka protocols from the first four bytes of a connection.
fn other_protocol(prefix: &[u8; 4]) -> Option<&'static str> {
    match prefix {
        b"GET " | b"POST" | b"HEAD" | b"PUT " | b"OPTI" | b"DELE" | b"CONN" | b"PATC" | b"TRAC" => {
            Some("HTTP")
        }
        b"PRI " => Some("HTTP/2"),
        b"SSH-" => Some("SSH"),
        [0x16, 0x03, 0x00..=0x04, _] => Some("a TLS client hello"),
        _ => None,
    }
}
