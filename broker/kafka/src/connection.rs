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
mod read_size;
mod setup;

use std::{
    collections::VecDeque,
    future::Future,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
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
use bytes::{Buf, Bytes, BytesMut};
use replication::{AppendResult, CompletionQueue};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{Instant, Sleep, timeout},
};

pub use self::close::Close;
use self::{
    authentication::{Authentication, Session},
    read_size::ReadSize,
    setup::Admitted,
};
use crate::{
    KafkaBroker, api,
    api::{HandlerResult, Started, produce::PendingProduce},
    output::Output,
};

/// The size of the length prefix that precedes every frame.
const PREFIX_BYTES: usize = 4;
/// Maximum number of in-flight requests per connection.
const MAX_PIPELINED: usize = 256;
/// Maximum total size of a connection's in-flight requests. A single request may exceed it.
const MAX_PIPELINED_BYTES: usize = 32 << 20;
/// A request that decoding enlarges by at most this much is served even if the memory budget is overdrawn.
const SMALL_GROWTH: usize = 16 << 10;
/// This much of a client ID counts as part of its connection.
const EXEMPT_CLIENT_ID_BYTES: usize = 8 << 10;
/// How often a request that was postponed because the memory budget is overdrawn checks whether it may start.
const OVERDRAFT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// No new request starts while at least this many response bytes are unsent.
const MAX_UNSENT: usize = 4 << 20;
/// How often to check that a partially received frame is still arriving fast enough.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Under memory pressure, a client is disconnected if its unread responses hold at least this much memory.
const UNREAD_BYTES: usize = 16 << 10;
/// A timer that fires this late indicates that the process was paused.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum rate at which a frame must arrive, in bytes per second.
const FRAME_RATE: u64 = 1 << 10;
/// Minimum rate for a large frame, which ties up much of the memory budget until it is complete.
const LARGE_FRAME_RATE: u64 = 64 << 10;
/// `LARGE_FRAME_RATE` applies to frames of at least this size.
const LARGE_FRAME: usize = 1 << 20;
/// Backpressure threshold: reads from clients pause while more than this many bytes are waiting to be flushed.
const MAX_NOT_DURABLE: u64 = 64 << 20;
/// How often a connection that is paused by backpressure checks whether it may resume. Polling is needed only if the
/// connection has no pending produce request to wake it.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout for shutting down a TLS connection cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long in-flight requests get to finish after the shutdown signal.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// A broker that is cut off from its cluster keeps answering a connection's Metadata and FindCoordinator requests for
/// this long. Then it closes the connection.
const STALE_LOOKUPS: Duration = Duration::from_millis(500);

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

    let sasl = authenticator.as_ref().and_then(|authenticator| authenticator.sasl.as_ref());
    let close = match admitted {
        Ok(admitted) => serve_requests(&broker, admitted, thread, sasl).await,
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
    /// Whether decoding is known to add more than `SMALL_GROWTH`.
    grows: bool,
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

/// The baseline for measuring a frame's receive rate.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// When reading started or last resumed.
    since: Instant,
    /// The value of `Connection::received` at `since`.
    received: u64,
}

impl Progress {
    /// Whether a frame of `length` bytes is arriving below the minimum rate.
    fn is_slow(self, length: usize, now: Instant, received: u64) -> bool {
        let waited = now - self.since;
        let rate = if length >= LARGE_FRAME { LARGE_FRAME_RATE } else { FRAME_RATE };
        waited >= PROGRESS_INTERVAL && received - self.received < waited.as_secs() * rate
    }
}

impl Connection {
    fn new(broker: Arc<KafkaBroker>, context: RequestContext) -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now + broker.config.connections_max_idle));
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

        self.check_stop();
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
        self.check_timer(context)?;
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

    /// Makes the timer fire no later than `deadline`.
    fn wake_by(&mut self, deadline: Instant) {
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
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
            self.broker.metrics.throttle(self.context.api, delay);
            self.pause(delay, context);
        }
    }

    /// Reads nothing and starts no request for `duration`.
    fn pause(&mut self, duration: Duration, context: &Context<'_>) {
        self.delayed = Some(Box::pin(tokio::time::sleep(duration)));
        // Poll again, so that the new timer registers its waker.
        context.waker().wake_by_ref();
    }

    /// Reads the available bytes. Returns true if they filled the buffer, so more may be waiting.
    fn read(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
        // TLS returns one record per read, and librdkafka sends a record per message. So update these once.
        let before = self.received;
        let is_full = self.fill_buffer(stream, context);
        if self.received > before {
            self.last_active = Instant::now();
            self.broker.metrics.bytes_received.inc_by(self.received - before);
            self.context.connection.count_received(self.received - before);
        }
        is_full
    }

    fn fill_buffer(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
        let buffered = self.incoming.len();
        loop {
            self.reserve_frame_capacity();
            let spare = self.incoming.capacity() - self.incoming.len();
            let read = match pin!(stream.read_buf(&mut self.incoming)).poll(context) {
                Poll::Pending => {
                    self.read_size.drained(buffered, self.incoming.len() - buffered);
                    return Ok(false);
                }
                Poll::Ready(read) => read?,
            };

            if read == 0 {
                self.ended = true;
                // The client disconnected, so cancel the running request.
                self.running = None;
                return Ok(false);
            }

            self.received += read as u64;
            if read == spare {
                self.read_size.filled();
                return Ok(true);
            }
            // Read until the socket is drained, which also registers for read readiness.
        }
    }

    /// How much of the current frame has yet to be read. It is 0 while the frame's length is unknown.
    fn missing_bytes(&self) -> usize {
        self.frame
            .as_ref()
            .map_or(0, |frame| (PREFIX_BYTES + frame.length).saturating_sub(self.incoming.len()))
    }

    /// Reserves buffer capacity for the rest of the current frame. The OS commits the memory only as bytes arrive.
    fn reserve_frame_capacity(&mut self) {
        let spare = self.incoming.capacity() - self.incoming.len();
        let needed = self.frame.as_ref().map_or(PREFIX_BYTES, |frame| PREFIX_BYTES + frame.length);
        let rest = needed.saturating_sub(self.incoming.len());
        if spare == 0 || spare < rest {
            self.incoming.reserve(rest.max(self.read_size.bytes()));
        }
    }

    /// Returns the next frame if it has been fully received.
    fn next_frame(&mut self, context: &mut Context<'_>) -> Result<Option<Frame>, Close> {
        if self.frame.is_none() {
            let Some(length) = self.next_length()? else { return Ok(None) };
            let Some(share) = self.take_budget(length, context) else { return Ok(None) };
            let now = self.last_active;
            let progress = Progress { since: now, received: self.received };
            self.frame = Some(PartialFrame { length, share, progress });
            if self.incoming.len() < PREFIX_BYTES + length {
                self.wake_by(now + PROGRESS_INTERVAL);
            }
        }

        let buffered = self.incoming.len();
        let Some(frame) = self.frame.take_if(|frame| buffered >= PREFIX_BYTES + frame.length) else {
            return Ok(None);
        };

        self.incoming.advance(PREFIX_BYTES);
        let body = self.incoming.split_to(frame.length).freeze();
        if frame.length > read_size::MAX_BYTES {
            // The old buffer shares its allocation with this large frame. Reusing the buffer would keep that allocation
            // alive after the frame's memory reservation is released. So copy the remaining bytes to a new buffer.
            self.incoming = BytesMut::from(&self.incoming[..]);
        }
        Ok(Some(Frame { body, share: frame.share, arrived: self.last_active, grows: false }))
    }

    /// Returns the length of the next frame once its prefix has arrived, without consuming the prefix.
    fn next_length(&mut self) -> Result<Option<usize>, Close> {
        let Some(prefix) = self.incoming.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        if !self.protocol_checked {
            if let Some(protocol) = other_protocol(prefix) {
                return Err(Close::OtherProtocol(protocol));
            }
            self.protocol_checked = true;
        }

        let length = i32::from_be_bytes(*prefix);
        let limit = self.broker.config.request_max_bytes.min(self.broker.budget.largest());
        match usize::try_from(length) {
            Ok(bytes) if bytes > 0 && bytes <= limit => Ok(Some(bytes)),
            _ => Err(Close::FrameLength { length, limit }),
        }
    }

    /// Reserves memory for a frame. Returns `None` while the connection has to wait for it.
    fn take_budget(&mut self, bytes: usize, context: &mut Context<'_>) -> Option<Share> {
        if let Some(waiting) = &mut self.waiting_for_budget {
            let Poll::Ready(share) = waiting.as_mut().poll(context) else { return None };
            self.waiting_for_budget = None;
            return Some(share);
        }
        if let Some(share) = self.budget.try_take(bytes) {
            return Some(share);
        }

        let budget = self.budget.clone();
        self.waiting_for_budget = Some(Box::pin(async move { budget.take(bytes).await }));
        self.take_budget(bytes, context)
    }

    /// Dispatches buffered requests in arrival order, until one has to wait.
    fn start_requests(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        if self.closing.is_some() {
            return Ok(());
        }

        while self.may_take_more() && self.running.is_none() {
            let frame = match self.held.take() {
                Some(frame) => frame,
                None if self.stop_deadline.is_some() => return Ok(()),
                None => match self.next_frame(context)? {
                    Some(frame) => frame,
                    None => return Ok(()),
                },
            };
            if !api::is_produce(&frame.body) && !self.produces.is_empty() {
                self.held = Some(frame);
                return Ok(());
            }
            self.start(frame, context)?;
        }

        if self.held.is_none() && self.may_take_more() && self.stop_deadline.is_none() {
            // While a request is being handled, keep reading the socket until one more frame is complete. This lets the
            // broker notice if the client disconnects.
            self.held = self.next_frame(context)?;
        }
        Ok(())
    }

    /// Whether the request in `held` can start now.
    fn may_start_held(&self) -> bool {
        self.held.is_some() && !self.has_requests_in_flight() && self.may_take_more()
    }

    /// Starts the request in `frame`, unless it begins a re-authentication or has to wait for memory.
    fn start(&mut self, mut frame: Frame, context: &mut Context<'_>) -> Result<(), Close> {
        if let Some(session) = &self.session {
            if session.is_renewed_by(&frame.body) {
                self.renewal = Some(frame.body);
                return Ok(());
            }
            session.check()?;
            self.check_user()?;
        }
        if api::is_lookup(&frame.body) {
            self.check_stale_lookups()?;
        }
        if frame.grows && self.budget.is_overdrawn() {
            self.postpone(frame, context);
            return Ok(());
        }

        let number = self.first_produce + self.produces.len() as u64;
        let (started, decoded) =
            api::start(&self.broker, &mut self.context, frame.body.clone(), number, &self.completions)?;
        self.charge_client_id();

        // Frames are admitted by their length, so many could grow at once. A task has no effect until it is polled.
        frame.grows = decoded > SMALL_GROWTH && matches!(started, Started::Task { .. });
        if frame.grows && self.budget.is_overdrawn() {
            self.postpone(frame, context);
            return Ok(());
        }

        drop(frame.body);
        frame.share.charge(decoded);
        match started {
            Started::Produce(produce) => self.queue_produce(produce, frame.share, frame.arrived, context),
            Started::Task { api, future } => {
                let started = Instant::now();
                self.broker.metrics.phases(api).queue.observe((started - frame.arrived).as_secs_f64());
                self.running = Some(Running { future, api, started, waits_since: None, share: frame.share });
                self.poll_running(context)
            }
        }
    }

    /// Charges the memory of a client ID that is longer than any before it.
    fn charge_client_id(&mut self) {
        // This needs no check, because it is less than the frame was granted.
        let charged = EXEMPT_CLIENT_ID_BYTES + self.client_id_memory.bytes();
        if self.context.client_id.len() > charged {
            self.client_id_memory.charge(self.context.client_id.len() - charged);
        }
    }

    /// Adds a submitted produce request to the pipeline.
    fn queue_produce(
        &mut self,
        mut produce: PendingProduce,
        share: Share,
        arrived: Instant,
        context: &mut Context<'_>,
    ) -> Result<(), Close> {
        let now = Instant::now();
        self.produce_bytes += share.bytes();
        self.broker.metrics.phases(produce.api).queue.observe((now - arrived).as_secs_f64());

        produce.started = now;
        produce.schedule_next_check(now);
        produce.share = Some(share);
        self.wake_by(produce.deadline);
        // Register to be woken when batch validation finishes.
        produce.poll_checks(context);

        let throttle_time = Duration::from_millis(produce.response.throttle_time_ms.unsigned_abs().into());
        self.throttle(throttle_time, context);

        self.produces.push_back(produce);
        self.respond_to_produces()
    }

    /// Keeps a request encoded until there may be memory for it.
    fn postpone(&mut self, frame: Frame, context: &Context<'_>) {
        self.held = Some(frame);
        self.pause(OVERDRAFT_POLL_INTERVAL, context);
    }

    /// librdkafka tries no other broker while it is connected to this one. So if this broker's metadata may be stale
    /// and the client keeps sending Metadata or FindCoordinator requests, this closes the connection. The first such
    /// requests are still served, because this may be the only broker left.
    fn check_stale_lookups(&mut self) -> Result<(), Close> {
        if !status::has_stale_view(&self.broker) {
            self.stale_lookups_since = None;
            return Ok(());
        }

        let since = self.stale_lookups_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= STALE_LOOKUPS {
            return Err(Close::Isolated);
        }
        Ok(())
    }

    /// Fails if the client's user was deleted.
    fn check_user(&self) -> Result<(), Close> {
        if self.broker.has_deleted(&self.context) {
            let user = self.context.principal.name();
            return Err(Close::Authentication(format!("the user {user:?} was deleted")));
        }
        Ok(())
    }

    /// Polls the handler of the running request, and queues its response once it completes.
    fn poll_running(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let Poll::Ready(handled) = running.future.as_mut().poll(context) else {
            running.waits_since.get_or_insert_with(Instant::now);
            if self.ended && api::may_wait(running.api) {
                // The client disconnected, so there is no point in waiting to respond.
                self.running = None;
            } else if api::releases_frame_early(running.api) {
                running.share.release();
            }
            return Ok(());
        };

        if let Some(Running { api, started, waits_since, mut share, .. }) = self.running.take() {
            let response = handled?;
            let now = Instant::now();
            if api::may_wait(api) {
                // The user may have been deleted while the request waited.
                self.check_user()?;
            }
            self.throttle(response.delay, context);

            let phases = self.broker.metrics.phases(api);
            phases.local.observe((now - started).as_secs_f64());
            if let Some(remote) = &phases.remote {
                remote.observe((now - waits_since.unwrap_or(now)).as_secs_f64());
            }

            share.charge(response.memory());
            self.output.push(response, share, now, &phases.send);
            self.last_active = now;
        }
        Ok(())
    }

    /// Collects the results of finished appends and queues the completed responses in request order.
    fn finish_produces(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        // No request starts while another is being validated, so only the newest can have validations pending.
        let rejected = match self.produces.back_mut() {
            Some(newest) => newest.poll_checks(context),
            None => false,
        };
        if self.completions.poll_finished(context).is_pending() {
            return if rejected { self.respond_to_produces() } else { Ok(()) };
        }

        let mut finished = std::mem::take(&mut self.finished);
        self.completions.drain(&mut finished);
        for (token, result) in finished.drain(..) {
            let (number, slot) = PendingProduce::split(token);
            // A request that timed out is no longer queued: its sequence number is below `first_produce`.
            let index = number.checked_sub(self.first_produce).and_then(|index| usize::try_from(index).ok());
            if let Some(produce) = index.and_then(|index| self.produces.get_mut(index)) {
                produce.finish(slot, result);
            }
        }
        self.finished = finished;

        self.respond_to_produces()
    }

    /// Queues the responses of the finished requests at the front of the pipeline.
    fn respond_to_produces(&mut self) -> Result<(), Close> {
        let mut now = None;
        while self.produces.front().is_some_and(PendingProduce::is_finished) {
            let Some(mut produce) = self.produces.pop_front() else { break };
            self.first_produce += 1;
            let now = *now.get_or_insert_with(Instant::now);
            self.last_active = now;

            let phases = self.broker.metrics.phases(produce.api);
            // `produce.started` was recorded after the batches were submitted, so all time since then was spent waiting
            // for the appends.
            let waited = (now - produce.started).as_secs_f64();
            phases.local.observe(waited);
            if let Some(remote) = &phases.remote {
                remote.observe(waited);
            }

            let Some(share) = produce.share.take() else { continue };
            self.produce_bytes -= share.bytes();
            if let Some(response) = produce.into_response(&self.broker)? {
                self.output.push(response, share, now, &phases.send);
            }
        }
        Ok(())
    }

    fn write(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<(), Close> {
        if self.output.is_empty() {
            return Ok(());
        }

        let mut written = 0;
        let rounds = status::flusher_stats(&self.broker).rounds;
        let result = self.output.poll_write(stream, context, rounds, &mut written);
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

    /// Begins the grace period if the server is shutting down.
    fn check_stop(&mut self) {
        if self.stop_deadline.is_none() && self.broker.stopping.is_set() {
            let deadline = Instant::now() + STOP_GRACE;
            self.stop_deadline = Some(deadline);
            self.held = None;
            self.timer.as_mut().reset(deadline);
        }
    }

    /// The connection uses a single timer for all its deadlines. If the timer has fired, checks every deadline and
    /// resets the timer to the earliest remaining one.
    fn check_timer(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            if now - self.timer.deadline() > STALL_THRESHOLD {
                // The process was paused, so do not count that time against the client.
                self.restart_progress();
            }
            if self.stop_deadline.is_some_and(|deadline| now >= deadline) {
                return Err(Close::Stopping);
            }

            self.check_progress(now)?;
            self.check_unread(now)?;
            self.check_produce_deadlines(now)?;

            let active_at = if self.has_requests_in_flight() { now } else { self.last_active };
            let idle_at = active_at + self.broker.config.connections_max_idle;
            if now >= idle_at {
                return Err(Close::Idle);
            }

            let next = self.next_deadline(now, idle_at);
            self.timer.as_mut().reset(next);
        }
        Ok(())
    }

    /// The earliest of `idle_at` and the connection's other deadlines.
    fn next_deadline(&self, now: Instant, idle_at: Instant) -> Instant {
        // Ignore the deadlines of finished produce requests. Those requests are only waiting for earlier responses to
        // be sent.
        let waiting = self.produces.iter().filter(|produce| !produce.is_finished());
        let produce_at = waiting.map(|produce| produce.deadline).min();

        let is_transferring = self.frame.is_some() || !self.output.is_empty();
        let progress_at = is_transferring.then(|| now + PROGRESS_INTERVAL);

        [produce_at, progress_at, self.stop_deadline].into_iter().flatten().fold(idle_at, Instant::min)
    }

    /// Fails if the client has stopped reading responses whose memory other clients need.
    fn check_unread(&self, now: Instant) -> Result<(), Close> {
        let is_unread = !self.output.is_empty() && now - self.last_active >= PROGRESS_INTERVAL;
        if is_unread && self.output.memory() >= UNREAD_BYTES && self.budget.is_under_pressure() {
            return Err(Close::Unread);
        }
        Ok(())
    }

    /// Fails if the current frame is arriving below the minimum rate. Time during which the broker paused reading is
    /// excluded.
    fn check_progress(&self, now: Instant) -> Result<(), Close> {
        if self.reading
            && let Some(frame) = &self.frame
            && frame.progress.is_slow(frame.length, now, self.received)
        {
            return Err(Close::Slow);
        }
        Ok(())
    }

    /// Restarts the receive rate measurement, so that the client is not penalized for time when the broker was not
    /// reading.
    fn restart_progress(&mut self) {
        if let Some(frame) = &mut self.frame {
            frame.progress = Progress { since: Instant::now(), received: self.received };
        }
    }

    fn check_produce_deadlines(&mut self, now: Instant) -> Result<(), Close> {
        for produce in &mut self.produces {
            if !produce.is_finished() && produce.deadline <= now {
                produce.fail_expired(now);
            }
        }
        self.respond_to_produces()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_rate_excludes_paused_reads() {
        let begun = Instant::now();
        let after = |seconds| begun + Duration::from_secs(seconds);
        let large = 8 << 20;
        let progress = Progress { since: begun, received: 1_000 };
        assert!(!progress.is_slow(large, after(9), 1_000), "it is early");
        assert!(progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE - 1));
        assert!(!progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE));
        assert!(progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE - 1));
        assert!(!progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE));
        // After a one-minute pause in reading, the measurement starts over.
        let resumed = Progress { since: after(60), received: 5_000 };
        assert!(!resumed.is_slow(large, after(69), 5_000));
        assert!(!resumed.is_slow(large, after(70), 5_000 + 10 * LARGE_FRAME_RATE));
    }
}
