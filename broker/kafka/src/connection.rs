//! One connection of a client: frames in, answers out, in the same order.
//!
//! ```text
//! one turn:   socket --one greedy read--> incoming --frames, in place--> requests --submit--> produces (pipelined)
//!                                                                            \--> running (one other request)
//!             socket <--one vectored write-- output <--answers in request order--/
//! ```
//! Produces are submitted as they arrive and answered as they complete. Any other request starts once all requests before
//! it are answered, and no request behind it starts until it is answered itself (Kafka mutes the channel in the same way).
//! So answers leave in request order by construction.
//!
//! Invariants:
//! - while another thread checks the batches of a produce, no request behind it starts;
//! - no more than `MAX_PIPELINED` requests and `MAX_PIPELINED_BYTES` of them are in flight;
//! - while answers of more than `MAX_UNSENT` bytes wait for the client, nothing new starts and nothing is read;
//! - the rest of a frame is read only after its length was taken from the node's byte budget;
//! - no request starts before the client has passed `entrance.rs`, after its session has ended, or while a quota delays it;
//! - no error on one connection is seen by another.

mod close;
mod entrance;
mod sign_in;

use std::{
    collections::VecDeque,
    future::Future,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use alluvium_security::{log_limit::LineLimit, sasl::Sasl, socket::Socket};
use alluvium_service::{
    access::{listener::Entrance, quotas},
    broker::Context as RequestContext,
    budget::{Budget, Share},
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
    entrance::Admitted,
    sign_in::{Session, SignIn},
};
use crate::{
    KafkaBroker, api,
    api::{Handled, Started, produce::PendingProduce},
    output::Output,
};

/// Most requests in flight on one connection.
const MAX_PIPELINED: usize = 256;
/// Most bytes of requests in flight on one connection (one request may be larger).
const MAX_PIPELINED_BYTES: usize = 32 << 20;
/// From this many unsent bytes of answers on, nothing new starts.
const MAX_UNSENT: usize = 4 << 20;
/// Smallest and largest amount of one read.
const READ_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=1 << 20;
/// How often a connection checks that a frame still comes in fast enough.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A client that leaves so many bytes of the budget in unread responses is disconnected when memory is short.
const UNREAD_BYTES: usize = 16 << 10;
/// A timer that fires this much too late shows that the process stood still.
const LATE: Duration = Duration::from_secs(1);
/// Least bytes a second at which a frame has to come in.
const FRAME_RATE: u64 = 1 << 10;
/// The same for a large frame, which takes much of the byte budget until it is complete.
const LARGE_FRAME_RATE: u64 = 64 << 10;
/// A frame of at least this many bytes is large.
const LARGE_FRAME: usize = 1 << 20;
/// While more bytes than this wait to become durable, nothing is read from clients.
const MAX_NOT_DURABLE: u64 = 64 << 20;
/// How soon a connection that stopped reading for that reason looks again, if no produce of its own will wake it.
const BRAKE_INTERVAL: Duration = Duration::from_millis(2);
/// How long a client in TLS may take to hear that its connection ends.
const END: Duration = Duration::from_secs(1);
/// How long a connection may take after the stop signal to finish its running requests.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// How long a broker that is cut off responds to the lookups of one connection.
const STALE_LOOKUPS: Duration = Duration::from_millis(500);

/// Serves one client until it leaves, is closed for what it sent, or the server stops.
pub async fn serve(
    broker: Arc<KafkaBroker>,
    stream: TcpStream,
    peer: SocketAddr,
    listener: usize,
    entrance: Option<Arc<Entrance>>,
) {
    let context = RequestContext::new(peer, listener);
    let admitted = match &entrance {
        _ if !quotas::admit(&broker, peer.ip()).await => Err(Close::Rate),
        Some(entrance) => entrance::admit(entrance, &broker, stream, context).await,
        None => Ok(Admitted::new(Socket::Plain(stream), context)),
    };
    let close = match admitted {
        Ok(admitted) => {
            serve_requests(&broker, admitted, entrance.as_ref().and_then(|it| it.sasl.as_ref())).await
        }
        Err(close) => close,
    };
    let (kind, worth_a_line) = close.kind();
    broker.metrics.connections_closed.with_label_values(&[kind]).inc();
    if worth_a_line && let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        tracing::warn!(%peer, listener = %broker.endpoints[listener].listener, suppressed, "connection closed: {close}");
    }
}

async fn serve_requests(broker: &Arc<KafkaBroker>, admitted: Admitted, sasl: Option<&Sasl>) -> Close {
    let Admitted { mut socket, context, incoming, session } = admitted;
    let _place = match alluvium_service::access::connections::UserPlace::take(broker, &context.principal) {
        Ok(place) => place,
        Err(limit) => return Close::Limit(limit),
    };
    let mut connection = Connection { incoming, session, ..Connection::new(Arc::clone(broker), context) };
    let stopping = broker.stopping.register();
    let close = loop {
        let paused = std::future::poll_fn(|context| {
            stopping.register(context.waker());
            connection.poll(&mut socket, context)
        });
        let handshake = match paused.await {
            Ok(handshake) => handshake,
            Err(close) => break close,
        };
        let Connection { context, incoming, session, .. } = &mut connection;
        let sasl = sasl.expect("only a listener with SASL has sessions");
        let sign_in = SignIn { broker, sasl, socket: &mut socket, context, incoming };
        match Box::pin(sign_in.again(handshake, session.as_ref())).await {
            Ok(renewed) => *session = Some(renewed),
            Err(close) => break close,
        }
    };
    quotas::charge_time(broker, &mut connection.context);
    broker.queues.disconnected(broker, &connection.context);
    drop(connection);
    _ = timeout(END, socket.end()).await;
    close
}

/// Limits the log lines about clients' mistakes to a few a second, whatever the clients do.
static LINES: LineLimit = LineLimit::new(5);

/// A request other than Produce, started and not finished.
struct Running {
    future: Pin<Box<dyn Future<Output = Handled> + Send>>,
    api: usize,
    started: Instant,
    /// When the handler first had to wait.
    waits_since: Option<Instant>,
    share: Share,
}

/// A whole frame that waits for its turn.
struct Frame {
    body: Bytes,
    share: Share,
    arrived: Instant,
}

struct Connection {
    broker: Arc<KafkaBroker>,
    context: RequestContext,
    budget: Budget,
    session: Option<Session>,
    /// The frame with which the client signs in again, once all answers before it are sent.
    renewal: Option<Bytes>,
    /// Until when a quota delays the client.
    delayed: Option<Pin<Box<Sleep>>>,
    incoming: BytesMut,
    read_bytes: usize,
    /// The frame whose bytes are coming in, once its length is known and taken from the budget.
    frame: Option<Beginning>,
    waiting_for_budget: Option<Pin<Box<dyn Future<Output = Share> + Send>>>,
    /// A frame that was read, but may not start yet.
    held: Option<Frame>,
    /// Whether the last turn read from the socket.
    reading: bool,
    produces: VecDeque<PendingProduce>,
    produce_bytes: usize,
    /// Number of the first produce in `produces`.
    first_produce: u64,
    running: Option<Running>,
    completions: Arc<CompletionQueue>,
    finished: Vec<(u64, AppendResult)>,
    output: Output,
    greeted: bool,
    /// When the client first asked for leaders or coordinators since this broker was cut off.
    misled_since: Option<Instant>,
    ended: bool,
    /// Why the connection will be closed, once the requests before are answered.
    closing: Option<Close>,
    last_active: Instant,
    received: u64,
    stop_deadline: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

/// A frame whose length is known.
struct Beginning {
    length: usize,
    share: Share,
    progress: Progress,
}

/// How fast a frame comes in, while it is read.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// When reading began, or went on after a pause.
    since: Instant,
    /// [`Connection::received`] at that time.
    received: u64,
}

impl Progress {
    /// Whether `length` bytes come in slower than from any honest client.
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
        Self {
            budget: broker.budget.of(&context),
            broker,
            context,
            session: None,
            renewal: None,
            delayed: None,
            incoming: BytesMut::new(),
            read_bytes: *READ_BYTES.start(),
            frame: None,
            waiting_for_budget: None,
            held: None,
            reading: false,
            produces: VecDeque::new(),
            produce_bytes: 0,
            first_produce: 0,
            running: None,
            completions: Arc::default(),
            finished: Vec::new(),
            output: Output::default(),
            greeted: false,
            misled_since: None,
            ended: false,
            closing: None,
            last_active: now,
            received: 0,
            stop_deadline: None,
            timer,
        }
    }

    /// Takes one turn; pending until there is reason for another. Ready with a frame where the client signs in again.
    fn poll(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Poll<Result<Bytes, Close>> {
        let begun = self.context.worked.map(|_| Instant::now());
        let turned = self.turn(stream, context);
        if let (Some(worked), Some(begun)) = (&mut self.context.worked, begun) {
            *worked += begun.elapsed();
        }
        match turned {
            Ok(_)
                if self.output.is_empty()
                    && let Some(handshake) = self.renewal.take() =>
            {
                Poll::Ready(Ok(handshake))
            }
            Ok(true) => {
                // Let other connections run first: one that always has something to read must not starve them.
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Ok(false) => Poll::Pending,
            Err(close) => Poll::Ready(Err(close)),
        }
    }

    /// Does what can be done now. True: there may be more to do at once.
    fn turn(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
        self.delayed.take_if(|delay| delay.as_mut().poll(context).is_ready());
        let mut more = false;
        let could_read = self.may_read();
        if could_read {
            if !self.reading {
                self.restart_progress();
            }
            more = self.read(stream, context)?;
        }
        self.reading = could_read;
        self.check_stop();
        let step = self
            .finish_produces(context)
            .and_then(|()| self.poll_running(context))
            .and_then(|()| self.start_requests(context));
        if let Err(close) = step {
            self.close_behind_answers(close);
        }
        let was_full = !self.may_take_more();
        self.write(stream, context)?;
        if !could_read && self.produces.is_empty() && self.running.is_none() && self.is_braked() {
            // No event of this connection reports that the flusher's queue has room again: look again soon.
            self.timer.as_mut().reset(Instant::now() + BRAKE_INTERVAL);
        }
        let unsent = self.output.bytes();
        self.check_timer(context)?;
        if self.output.bytes() > unsent {
            // Send the answers to produces that have just timed out now, not when something else wakes this connection.
            self.write(stream, context)?;
        }
        if self.is_over() {
            let stopped = if self.stop_deadline.is_some() { Close::Stopping } else { Close::Client };
            return Err(self.closing.take().unwrap_or(stopped));
        }
        if self.incoming.is_empty() && !more {
            // An idle connection owns no buffer.
            self.incoming = BytesMut::new();
        }
        // Answers that were sent, or a waiting frame that started, may have made room again.
        let has_room_again = was_full && self.may_take_more();
        Ok(more || (self.may_read() && !could_read) || has_room_again || self.may_start_held())
    }

    /// Takes no more requests. Those that came before are still answered, because the client counts on it.
    fn close_behind_answers(&mut self, close: Close) {
        self.closing.get_or_insert(close);
        self.held = None;
        self.frame = None;
        self.waiting_for_budget = None;
        self.incoming = BytesMut::new();
        // `answer_produces` stops at a failed produce with `acks=0`; the produces behind it still need their answers.
        while self.answer_produces().is_err() {}
    }

    fn may_read(&self) -> bool {
        !self.ended
            && self.closing.is_none()
            && self.stop_deadline.is_none()
            && self.held.is_none()
            && self.waiting_for_budget.is_none()
            && self.may_take_more()
            && !self.is_braked()
    }

    /// Whether the flusher's queue is full. Then requests stay in the clients' sockets, unless the node has withdrawn: it rejects
    /// every produce then, which sends clients to the new leaders.
    fn is_braked(&self) -> bool {
        self.broker.node.flusher_stats().queued_bytes > MAX_NOT_DURABLE && !self.broker.node.has_withdrawn()
    }

    fn may_take_more(&self) -> bool {
        self.delayed.is_none()
            && self.renewal.is_none()
            && self.produces.len() < MAX_PIPELINED
            && self.produce_bytes < MAX_PIPELINED_BYTES
            && self.output.bytes() < MAX_UNSENT
            && !self.produces.back().is_some_and(PendingProduce::is_checking)
    }

    /// Takes no request for this time, because the client is over a quota (KIP-219).
    fn delay(&mut self, delay: Duration, context: &Context<'_>) {
        if !delay.is_zero() {
            self.broker.metrics.throttle(self.context.api, delay);
            self.delayed = Some(Box::pin(tokio::time::sleep(delay)));
            // The next turn registers the timer.
            context.waker().wake_by_ref();
        }
    }

    /// Reads what has arrived, up to a full buffer. True: the buffer was filled, and there may be more.
    fn read(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
        loop {
            self.make_room();
            let room = self.incoming.capacity() - self.incoming.len();
            let read = match pin!(stream.read_buf(&mut self.incoming)).poll(context) {
                Poll::Pending => return Ok(false),
                Poll::Ready(read) => read?,
            };
            if read == 0 {
                self.ended = true;
                // The client has left, so the running request needs no answer.
                self.running = None;
                return Ok(false);
            }
            self.received += read as u64;
            self.last_active = Instant::now();
            self.broker.metrics.bytes_received.inc_by(read as u64);
            if read == room {
                self.read_bytes = (self.read_bytes * 2).min(*READ_BYTES.end());
                return Ok(true);
            }
            if read < self.read_bytes / 8 {
                self.read_bytes = (self.read_bytes / 2).max(*READ_BYTES.start());
            }
            // A read that did not fill the buffer emptied the socket: the next one only registers for new bytes.
        }
    }

    /// Reserves room for the rest of the frame that is coming in. Its pages are touched as bytes arrive, not before.
    fn make_room(&mut self) {
        let room = self.incoming.capacity() - self.incoming.len();
        let rest =
            self.frame.as_ref().map_or(4, |frame| 4 + frame.length).saturating_sub(self.incoming.len());
        if room == 0 || room < rest {
            self.incoming.reserve(rest.max(self.read_bytes));
        }
    }

    /// The next whole frame, if it is there.
    fn next_frame(&mut self, context: &mut Context<'_>) -> Result<Option<Frame>, Close> {
        if self.frame.is_none() {
            let Some(length) = self.next_length()? else { return Ok(None) };
            let Some(share) = self.take_budget(length, context) else { return Ok(None) };
            let now = self.last_active;
            let progress = Progress { since: now, received: self.received };
            self.frame = Some(Beginning { length, share, progress });
            if self.incoming.len() < 4 + length && self.timer.deadline() > now + PROGRESS_INTERVAL {
                self.timer.as_mut().reset(now + PROGRESS_INTERVAL);
            }
        }
        match self.frame.take() {
            Some(frame) if self.incoming.len() >= 4 + frame.length => {
                self.incoming.advance(4);
                let body = self.incoming.split_to(frame.length).freeze();
                if frame.length > *READ_BYTES.end() {
                    // Else the next read would go on in this frame's allocation, and keep it after its share of the budget is returned.
                    self.incoming = BytesMut::from(&self.incoming[..]);
                }
                Ok(Some(Frame { body, share: frame.share, arrived: self.last_active }))
            }
            unfinished => {
                self.frame = unfinished;
                Ok(None)
            }
        }
    }

    fn next_length(&mut self) -> Result<Option<usize>, Close> {
        let Some(prefix) = self.incoming.first_chunk::<4>() else { return Ok(None) };
        if !self.greeted {
            if let Some(protocol) = other_protocol(prefix) {
                return Err(Close::OtherProtocol(protocol));
            }
            self.greeted = true;
        }
        let length = i32::from_be_bytes(*prefix);
        let limit = self.broker.config.request_max_bytes.min(self.broker.budget.largest());
        match usize::try_from(length) {
            Ok(bytes) if bytes > 0 && bytes <= limit => Ok(Some(bytes)),
            _ => Err(Close::FrameLength { length, limit }),
        }
    }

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

    /// Starts the requests that may start, in order of arrival.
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
            // While a request runs, read one more whole frame and then stop. Until one has come, reads go on, so that a client that
            // closes the connection is noticed.
            self.held = self.next_frame(context)?;
        }
        Ok(())
    }

    /// Whether the frame that [`Connection::start_requests`] put aside may start now.
    fn may_start_held(&self) -> bool {
        self.running.is_none() && self.may_take_more() && self.held.is_some() && self.produces.is_empty()
    }

    fn start(&mut self, frame: Frame, context: &mut Context<'_>) -> Result<(), Close> {
        if let Some(session) = &self.session {
            if session.is_renewed_by(&frame.body) {
                self.renewal = Some(frame.body);
                return Ok(());
            }
            session.check()?;
            self.check_user()?;
        }
        if api::is_lookup(&frame.body) {
            self.check_in_touch()?;
        }
        let number = self.first_produce + self.produces.len() as u64;
        let started = api::start(&self.broker, &mut self.context, frame.body, number, &self.completions)?;
        match started {
            Started::Produce(mut produce) => {
                let now = Instant::now();
                self.produce_bytes += frame.share.bytes();
                self.broker.metrics.phases(produce.api).queue.observe((now - frame.arrived).as_secs_f64());
                produce.started = now;
                produce.wait_on(now);
                produce.share = Some(frame.share);
                if produce.deadline < self.timer.deadline() {
                    self.timer.as_mut().reset(produce.deadline);
                }
                // Registers this connection to be woken when the check of the batches ends.
                produce.poll_checks(context);
                self.delay(
                    Duration::from_millis(produce.response.throttle_time_ms.unsigned_abs().into()),
                    context,
                );
                self.produces.push_back(produce);
                self.answer_produces()
            }
            Started::Task { api, future } => {
                let started = Instant::now();
                self.broker.metrics.phases(api).queue.observe((started - frame.arrived).as_secs_f64());
                self.running = Some(Running { future, api, started, waits_since: None, share: frame.share });
                self.poll_running(context)
            }
        }
    }

    /// Fails if the client keeps asking a broker whose metadata may be stale. librdkafka asks no other broker while it has a connection.
    /// The first requests are served, because no other broker may be left.
    fn check_in_touch(&mut self) -> Result<(), Close> {
        self.misled_since =
            self.broker.node.is_out_of_touch().then(|| self.misled_since.unwrap_or_else(Instant::now));
        match self.misled_since {
            Some(since) if since.elapsed() >= STALE_LOOKUPS => Err(Close::CutOff),
            _ => Ok(()),
        }
    }

    /// Fails if the client's user was deleted.
    fn check_user(&self) -> Result<(), Close> {
        match self.context.is_deleted(&self.broker) {
            true => Err(Close::SignIn(format!("the user {:?} was deleted", self.context.principal.name()))),
            false => Ok(()),
        }
    }

    fn poll_running(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let Poll::Ready(handled) = running.future.as_mut().poll(context) else {
            running.waits_since.get_or_insert_with(Instant::now);
            if self.ended && api::may_wait(running.api) {
                // The client has closed the connection: nobody would read the answer, whatever the request waits for.
                self.running = None;
                return Ok(());
            }
            if api::lets_go_of_frame(running.api) {
                running.share.give_back();
            }
            return Ok(());
        };
        if let Some(Running { api, started, waits_since, mut share, .. }) = self.running.take() {
            let (answer, now) = (handled?, Instant::now());
            if api::may_wait(api) {
                self.check_user()?;
            }
            self.delay(answer.delay, context);
            let phases = self.broker.metrics.phases(api);
            phases.local.observe((now - started).as_secs_f64());
            if let Some(remote) = &phases.remote {
                remote.observe((now - waits_since.unwrap_or(now)).as_secs_f64());
            }
            share.charge(answer.memory(api::sends_from_files(api)));
            self.output.push(answer, share, now, &phases.send);
            self.last_active = now;
        }
        Ok(())
    }

    /// Takes the results of finished appends, and queues the answers that are complete and next in order.
    fn finish_produces(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        let refused = self.produces.back_mut().is_some_and(|produce| produce.poll_checks(context));
        if self.completions.poll_finished(context).is_pending() {
            return if refused { self.answer_produces() } else { Ok(()) };
        }
        let mut finished = std::mem::take(&mut self.finished);
        self.completions.drain(&mut finished);
        for (token, result) in finished.drain(..) {
            let (number, slot) = PendingProduce::split(token);
            // A produce that timed out has left the queue: its number is below `first_produce`.
            let place = number.checked_sub(self.first_produce).and_then(|place| usize::try_from(place).ok());
            if let Some(produce) = place.and_then(|place| self.produces.get_mut(place)) {
                produce.finish(slot, result);
            }
        }
        self.finished = finished;
        self.answer_produces()
    }

    fn answer_produces(&mut self) -> Result<(), Close> {
        let mut now = None;
        while self.produces.front().is_some_and(PendingProduce::is_finished) {
            let Some(mut produce) = self.produces.pop_front() else { break };
            self.first_produce += 1;
            let now = *now.get_or_insert_with(Instant::now);
            self.last_active = now;
            let phases = self.broker.metrics.phases(produce.api);
            // Its batches were submitted before `started`, so all of this time is a wait.
            let waited = (now - produce.started).as_secs_f64();
            [&phases.local].into_iter().chain(&phases.remote).for_each(|phase| phase.observe(waited));
            let Some(share) = produce.share.take() else { continue };
            self.produce_bytes -= share.bytes();
            if let Some(answer) = produce.into_answer(&self.broker)? {
                self.output.push(answer, share, now, &phases.send);
            }
        }
        Ok(())
    }

    fn write(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<(), Close> {
        if self.output.is_empty() {
            return Ok(());
        }
        let mut written = 0;
        let rounds = self.broker.node.flusher_stats().rounds;
        let result = self.output.poll_write(stream, context, rounds, &mut written);
        self.broker.metrics.bytes_sent.inc_by(written);
        if written > 0 {
            self.last_active = Instant::now();
        }
        match result {
            Poll::Ready(Err(error)) if is_of_a_segment(&error) => Err(Close::CutSegment(error)),
            Poll::Ready(result) => Ok(result?),
            Poll::Pending => {
                let next_check = Instant::now() + PROGRESS_INTERVAL;
                if self.timer.deadline() > next_check {
                    self.timer.as_mut().reset(next_check);
                }
                Ok(())
            }
        }
    }

    /// Whether nothing is left to do on this connection.
    fn is_over(&self) -> bool {
        // A client with `acks=0` may have left while a quota delays its last batches.
        let has_left =
            self.ended && (self.delayed.is_none() || (self.incoming.is_empty() && self.held.is_none()));
        (has_left || self.closing.is_some() || self.stop_deadline.is_some())
            && self.produces.is_empty()
            && self.running.is_none()
            && (self.held.is_none() || !self.may_take_more())
            && self.output.is_empty()
    }

    fn check_stop(&mut self) {
        if self.stop_deadline.is_none() && self.broker.stopping.is_set() {
            let deadline = Instant::now() + STOP_GRACE;
            self.stop_deadline = Some(deadline);
            self.held = None;
            self.timer.as_mut().reset(deadline);
        }
    }

    /// When the connection's one timer fires, checks all deadlines and sets the timer to the next of them.
    fn check_timer(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            if now - self.timer.deadline() > LATE {
                // The process stood still, and read nothing in that time.
                self.restart_progress();
            }
            if self.stop_deadline.is_some_and(|deadline| now >= deadline) {
                return Err(Close::Stopping);
            }
            self.check_progress(now)?;
            let is_unread = !self.output.is_empty() && now - self.last_active >= PROGRESS_INTERVAL;
            if is_unread && self.output.memory() >= UNREAD_BYTES && self.budget.is_tight() {
                return Err(Close::Unread);
            }
            self.look_at_produces(now)?;
            let busy = self.running.is_some() || !self.produces.is_empty();
            let idle_at = if busy { now } else { self.last_active } + self.broker.config.connections_max_idle;
            if now >= idle_at {
                return Err(Close::Idle);
            }
            // A finished produce only waits for the answers before it, so its deadline no longer counts.
            let waiting = self.produces.iter().filter(|produce| !produce.is_finished());
            let produce_at = waiting.map(|produce| produce.deadline).min();
            let slow_at = (self.frame.is_some() || !self.output.is_empty()).then(|| now + PROGRESS_INTERVAL);
            let next =
                [produce_at, slow_at, self.stop_deadline].into_iter().flatten().fold(idle_at, Instant::min);
            self.timer.as_mut().reset(next);
        }
        Ok(())
    }

    /// Fails if a frame comes in slower than from any honest client. Only the time in which we read counts.
    fn check_progress(&self, now: Instant) -> Result<(), Close> {
        match &self.frame {
            Some(frame) if self.reading && frame.progress.is_slow(frame.length, now, self.received) => {
                Err(Close::Slow)
            }
            _ => Ok(()),
        }
    }

    /// Starts a new measurement: the client is not to blame for what it could not send while we did not read.
    fn restart_progress(&mut self) {
        if let Some(frame) = &mut self.frame {
            frame.progress = Progress { since: Instant::now(), received: self.received };
        }
    }

    fn look_at_produces(&mut self, now: Instant) -> Result<(), Close> {
        for produce in self.produces.iter_mut().filter(|produce| !produce.is_finished()) {
            if produce.deadline <= now {
                produce.look(now);
            }
        }
        self.answer_produces()
    }
}

/// Whether a write failed because of a segment's bytes, and not because of the socket: the file ended too early, or the system found no
/// bytes behind a map of it (EFAULT).
fn is_of_a_segment(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof
        || error.raw_os_error() == Some(rustix::io::Errno::FAULT.raw_os_error())
}

/// The protocol that the first four bytes of a connection belong to, if they are known not to be a frame's length.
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

    /// Proves: fault I01 (honest clients are not closed for it).
    #[test]
    fn a_frame_is_slow_only_by_the_time_in_which_it_was_read() {
        let begun = Instant::now();
        let after = |seconds| begun + Duration::from_secs(seconds);
        let large = 8 << 20;
        let progress = Progress { since: begun, received: 1_000 };
        assert!(!progress.is_slow(large, after(9), 1_000), "it is early");
        assert!(progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE - 1));
        assert!(!progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE));
        assert!(progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE - 1));
        assert!(!progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE));
        // Nothing was read for a minute: only what comes afterwards is measured.
        let resumed = Progress { since: after(60), received: 5_000 };
        assert!(!resumed.is_slow(large, after(69), 5_000));
        assert!(!resumed.is_slow(large, after(70), 5_000 + 10 * LARGE_FRAME_RATE));
    }
}
