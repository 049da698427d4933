//! Moves bytes between a socket and its `Client`, and enforces the timeouts. A connection is one task.
//!
//! The task works in *turns*. Each handles the packets that have arrived, adds deliveries, saves the session if that is
//! due, and only then hands the replies to the socket. Between turns, the task waits for the next event.
//!
//! The futures that an idle connection does not need are boxed, so that its task stays small.

use std::{sync::Arc, time::Duration};

use alluvium_service::{
    access::{listener::Authenticator, port::Stream},
    caller::Caller,
    memory::Budget,
    operations::{clients::CLOSE_REASON, mqtt::Eviction},
};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    client::Client,
    handshake,
    input::{Input, MAX_PACKET_BYTES, MEMORY_RETRY_INTERVAL, RawPacket},
    output::Output,
    packet,
    reason::{Code, Reason},
};

/// No message is delivered while this much waits for the socket.
const MAX_UNSENT_DELIVERY_BYTES: usize = 64 << 10;
/// A client whose replies pile up beyond this is not read.
const MAX_UNSENT_BYTES: usize = 2 << 20;
/// How long a packet may take to arrive, and how long a client may read nothing of what is sent to it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an idle connection runs a turn, which checks its credentials and may save its position in the log.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// After handling packets for this long, a connection attends to its output.
const MAX_TURN: Duration = Duration::from_millis(10);
/// The pause of a connection that may have further packets in its buffer.
const YIELD_PAUSE: Duration = Duration::from_nanos(1);
/// How long the last packets of a connection may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How much input `handle_rest` still handles once the broker has decided to end a connection.
const MAX_REST_BYTES: usize = 8 << 20;
/// What each packet counts against `MAX_REST_BYTES`, besides its body.
const REST_PACKET_BYTES: usize = 256;
/// How long `handle_rest` waits for further bytes.
const REST_READ_TIMEOUT: Duration = Duration::from_millis(5);

pub(crate) async fn serve(
    stream: Box<dyn Stream>,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    let broker = Arc::clone(&caller.broker);
    let address_budget = caller.budget();
    let (read_half, write_half) = tokio::io::split(stream);
    let mut output = Output::new(write_half, &address_budget);
    let mut input = Input::new(read_half, &address_budget);

    let opened = tokio::select! {
        opened = Box::pin(handshake::open(&mut input, caller, authenticator)) => opened,
        () = broker.stopping.wait() => return,
    };
    let mut client = match opened {
        Ok(client) => client,
        Err(mut refusal) => {
            output.take_from(&mut refusal, &address_budget);
            Box::pin(close_socket(input, output)).await;
            return;
        }
    };

    broker.metrics.mqtt_connections.inc();
    output.take_from(&mut client.replies.bytes, &client.caller.budget());
    let mut ended = Connection::new(&mut client, &mut input, &mut output).run().await;

    let is_interrupted =
        ended.as_ref().is_err_and(|reason| matches!(reason.code, Code::TakenOver | Code::ShuttingDown));
    // If `must_save` is still set, the last turn has failed to save the session, so no further packet is handled.
    if is_interrupted && !client.must_save {
        let rest = Box::pin(handle_rest(&mut client, &mut input)).await;
        if rest.is_err() || client.has_left {
            ended = rest;
        }
    }

    broker.metrics.mqtt_connections.dec();
    Box::pin(close(client, input, output, ended.err())).await;
}

/// A connection whose client has been accepted.
struct Connection<'a> {
    client: &'a mut Client,
    input: &'a mut Input,
    output: &'a mut Output,
    budget: Budget,
    /// The start of the client's silence, for the keep alive. Only time spent waiting for its bytes counts:
    ///
    /// - A packet restarts the silence, and so does a pause in reading.
    /// - The time that a turn takes is left out, by moving this forward.
    silent_since: Instant,
}

/// When a connection goes on reading packets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextRead {
    /// As soon as the socket has bytes.
    Now,
    /// After a pause: the client is throttled, or has used up its turn.
    After(Duration),
    /// Once there is memory for the incomplete packet in the buffer.
    AfterMemory,
    /// Once a write or a commit has ended.
    AfterWriteOrCommit,
}

/// Why a turn has stopped handling packets.
struct InputState {
    next_read: NextRead,
    /// False if the stream has ended.
    is_open: bool,
}

impl<'a> Connection<'a> {
    fn new(client: &'a mut Client, input: &'a mut Input, output: &'a mut Output) -> Self {
        let budget = client.caller.budget();
        Self { client, input, output, budget, silent_since: Instant::now() }
    }

    /// Runs turns until the connection ends. Returns `Ok` if the client has ended it.
    async fn run(&mut self) -> Result<(), Reason> {
        let broker = Arc::clone(&self.client.caller.broker);
        let mut stopping = Box::pin(broker.stopping.wait());
        let connection = self.client.caller.context.connection.clone();
        let mut closed_by_operator = Box::pin(connection.closed());

        loop {
            let turn_start = Instant::now();
            self.client.check_user()?;
            self.client.confirm_publishes()?;

            let InputState { mut next_read, is_open } = self.handle_packets(turn_start).await?;
            if self.client.has_left {
                return Ok(());
            }
            // The QoS 2 messages of a persistent session are *held* during a turn, so that they share their commits.
            if self.client.has_held() {
                self.client.store_held().await?;
                // If reading was waiting for these commits, no later event would resume it. So check again at once.
                if next_read == NextRead::AfterWriteOrCommit {
                    next_read = NextRead::After(YIELD_PAUSE);
                }
            }
            if next_read == NextRead::Now && !self.input.make_room() {
                next_read = NextRead::AfterMemory;
            }

            let delivery_room = MAX_UNSENT_DELIVERY_BYTES.saturating_sub(self.output.unsent_bytes());
            let wants_messages = self.client.deliver(delivery_room).await?;
            // Under memory pressure, the feed frees (sheds) the messages that it has loaded for a client that takes
            // none.
            let shed_at = if wants_messages { None } else { Some(self.client.feed.shed_if_due(turn_start)) };

            self.save_and_queue_replies(turn_start).await?;
            if !is_open {
                return Ok(());
            }

            let wake_at = self.check_timeouts(turn_start, next_read, shed_at)?;
            let is_reading = next_read == NextRead::Now;
            let is_writing = !self.output.is_flushed();
            tokio::select! {
                is_open = self.input.fill(), if is_reading => {
                    if !is_open {
                        return Ok(());
                    }
                }
                is_open = self.output.write(), if is_writing => {
                    if !is_open {
                        // The connection goes on, because what the client sent before it closed its socket still counts.
                        self.output.clear();
                    }
                }
                () = self.client.publisher.wait() => {}
                waited = self.client.feed.wait(), if wants_messages => waited?,
                () = sleep_until(wake_at) => {}
                eviction = self.client.session.evicted() => return Err(reason_for(eviction)),
                () = &mut closed_by_operator => return Err(Code::AdministrativeAction.because(CLOSE_REASON)),
                () = &mut stopping => return Err(Code::ShuttingDown.because("the broker is stopping")),
            }

            // Reading was paused during this wait, so the client may have sent packets meanwhile.
            if !is_reading {
                self.silent_since = Instant::now();
            }
        }
    }

    /// Handles the packets that have been read, until the client has to wait or leaves, or the turn is over.
    async fn handle_packets(&mut self, turn_start: Instant) -> Result<InputState, Reason> {
        loop {
            let next_read = self.next_read();
            if next_read != NextRead::Now {
                return Ok(InputState { next_read, is_open: true });
            }

            let Some(RawPacket { first_byte, body }) = self.input.next_packet(MAX_PACKET_BYTES)? else {
                // The packets that have already reached the socket can share the commit that is due.
                let filled = if self.client.must_save { self.input.try_fill().await } else { None };
                match filled {
                    Some(true) => continue,
                    Some(false) => return Ok(InputState { next_read, is_open: false }),
                    None => return Ok(InputState { next_read, is_open: true }),
                }
            };

            let _memory = self.input.charge_decoded(&body);
            let version = self.client.replies.version;
            self.client.handle(packet::decode(version, first_byte, body)?).await?;
            // `check_timeouts` adds the turn's duration, so the silence starts when the turn ends.
            self.silent_since = turn_start;

            if self.client.has_left || turn_start.elapsed() >= MAX_TURN {
                return Ok(InputState { next_read: NextRead::After(YIELD_PAUSE), is_open: true });
            }
        }
    }

    fn next_read(&self) -> NextRead {
        if self.output.unsent_bytes() + self.client.replies.bytes.len() >= MAX_UNSENT_BYTES {
            return NextRead::AfterWriteOrCommit;
        }

        match self.client.delay() {
            Some(delay) if delay.is_zero() => NextRead::Now,
            Some(delay) => NextRead::After(delay),
            // The client's uncommitted messages take too much memory, which only a commit frees.
            None => NextRead::AfterWriteOrCommit,
        }
    }

    /// Saves the session if that is due, and then hands the replies to the output.
    async fn save_and_queue_replies(&mut self, turn_start: Instant) -> Result<(), Reason> {
        if self.client.must_save || self.client.save_at.is_some_and(|save_at| save_at <= turn_start) {
            let _replies_memory = self.budget.charge(self.client.replies.bytes.capacity());
            self.client.save().await?;
        }

        self.output.take_from(&mut self.client.replies.bytes, &self.budget);
        Ok(())
    }

    /// Fails if the client is silent or stalled. Otherwise, returns when the next turn must start at the latest.
    fn check_timeouts(
        &mut self,
        turn_start: Instant,
        next_read: NextRead,
        shed_at: Option<Instant>,
    ) -> Result<Instant, Reason> {
        let now = Instant::now();

        // Leave this turn's duration out of the silence. If reading is paused, restart the silence instead.
        if next_read == NextRead::Now {
            self.silent_since += now - turn_start;
        } else {
            self.silent_since = now;
        }
        let silent_at = self.client.max_silence.map(|max_silence| self.silent_since + max_silence);
        if silent_at.is_some_and(|silent_at| silent_at <= now) {
            let text = "the client was silent for one and a half times its keep alive";
            return Err(Code::KeepAliveTimeout.because(text));
        }

        let stalled_at = self.waiting_since(next_read).map(|since| since + STALL_TIMEOUT);
        if stalled_at.is_some_and(|stalled_at| stalled_at <= turn_start) {
            return Err(Code::Unspecified.because("the connection has made no progress for a minute"));
        }

        let resume_at = match next_read {
            NextRead::After(pause) => Some(now + pause),
            NextRead::AfterMemory => Some(now + MEMORY_RETRY_INTERVAL),
            NextRead::Now | NextRead::AfterWriteOrCommit => None,
        };
        let deadlines = [silent_at, stalled_at, resume_at, shed_at, self.client.save_at];
        Ok(deadlines.into_iter().flatten().fold(now + IDLE_INTERVAL, Instant::min))
    }

    /// Since when the connection has waited for the rest of a packet, or for the socket to take its output.
    fn waiting_since(&self, next_read: NextRead) -> Option<Instant> {
        let packet_start = match next_read {
            NextRead::Now | NextRead::AfterMemory => self.input.packet_start,
            NextRead::After(_) | NextRead::AfterWriteOrCommit => None,
        };
        [packet_start, self.output.last_progress()].into_iter().flatten().min()
    }
}

fn reason_for(eviction: Eviction) -> Reason {
    match eviction {
        Eviction::TakenOver => Code::TakenOver.because("another connection has this client ID"),
        Eviction::Memory => Code::Busy.because("this node has no memory for the session's subscriptions"),
        Eviction::SessionLost => Code::Busy.because("this node has lost the session: connect again"),
    }
}

/// Handles the packets that the client has already sent, whatever its quota, after a takeover or at shutdown. A client
/// may publish, disconnect and connect again before its first connection has been read to the end.
async fn handle_rest(client: &mut Client, input: &mut Input) -> Result<(), Reason> {
    let start = Instant::now();
    let mut handled_bytes = 0;

    while !client.has_left && handled_bytes < MAX_REST_BYTES && start.elapsed() < CLOSE_TIMEOUT {
        client.confirm_publishes()?;

        let Some(RawPacket { first_byte, body }) = input.next_packet(MAX_PACKET_BYTES)? else {
            let has_read = timeout(REST_READ_TIMEOUT, input.fill()).await.unwrap_or(false);
            if has_read {
                continue;
            }
            break;
        };

        handled_bytes += body.len() + REST_PACKET_BYTES;
        let _memory = input.charge_decoded(&body);
        let packet = packet::decode(client.replies.version, first_byte, body)?;
        // Without the timeout, a cluster that does not answer would delay a shutdown.
        let Ok(handled) = timeout(CLOSE_TIMEOUT, client.handle(packet)).await else { break };
        handled?;
    }
    Ok(())
}

/// Stores the client's last messages, tells it the `reason` if the broker ends the connection, and closes the session.
async fn close(mut client: Box<Client>, input: Input, mut output: Output, reason: Option<Reason>) {
    // A client may publish with QoS 0 and leave at once. Its will follows its messages.
    let is_stopping = client.caller.broker.stopping.is_set();
    let publish_timeout = if is_stopping { CLOSE_TIMEOUT } else { STALL_TIMEOUT };
    _ = timeout(publish_timeout, client.finish_publishes()).await;

    if client.must_save {
        // These replies promise a state that is not durable.
        client.replies.bytes.clear();
    }
    if let Some(reason) = &reason {
        client.replies.disconnect(reason);
    }

    output.take_from(&mut client.replies.bytes, &client.caller.budget());
    tokio::join!(close_socket(input, output), client.close());
}

/// Writes the last packets, and reads until the client closes its end.
///
/// A socket that is closed with unread input resets the connection, and the client may then miss those packets.
async fn close_socket(mut input: Input, mut output: Output) {
    let finish = async {
        output.finish().await;
        input.discard_rest().await;
    };
    _ = timeout(CLOSE_TIMEOUT, finish).await;
}
