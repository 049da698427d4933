//! Moves bytes between a socket and its `Client`, and keeps the deadlines. A connection is one task.

use std::{sync::Arc, time::Duration};

use alluvium_service::{
    access::{listener::Authenticator, port::Stream},
    caller::Caller,
    memory::{Budget, Share},
    operations::{clients::CLOSE_REASON, mqtt::Eviction},
};
use tokio::{
    io::{AsyncWriteExt, ReadHalf, WriteHalf},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    client::Client,
    handshake,
    input::{Input, MAX_PACKET_BYTES, MEMORY_INTERVAL},
    packet,
    reason::{Code, Reason},
};

/// No message is delivered while this much waits for the socket.
const DELIVERY_BYTES: usize = 64 << 10;
/// A client whose responses pile up beyond this is not read.
const MAX_UNSENT_BYTES: usize = 2 << 20;
/// How long a packet may take to arrive, and how long a client may take nothing of what is sent to it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an idle connection checks its user and its position.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// How much more is read from a connection that the broker ends.
const MAX_REST_BYTES: usize = 8 << 20;
/// After handling packets for this long, a connection attends to its output.
const TURN: Duration = Duration::from_millis(10);
/// The pause of a connection that may have further packets.
const NEXT_TURN: Duration = Duration::from_nanos(1);
/// How long the last packets of a connection may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

struct Output {
    socket: WriteHalf<Box<dyn Stream>>,
    bytes: Vec<u8>,
    written: usize,
    /// When the socket last took something. `None` once everything is flushed.
    progressed: Option<Instant>,
    memory: Share,
}

impl Output {
    fn unsent(&self) -> usize {
        self.bytes.len() - self.written
    }

    fn add(&mut self, bytes: &mut Vec<u8>, budget: &Budget) {
        if !bytes.is_empty() {
            self.bytes.drain(..std::mem::take(&mut self.written));
            if self.bytes.is_empty() {
                self.bytes = std::mem::take(bytes)
            } else {
                self.bytes.extend(std::mem::take(bytes))
            }
            self.memory = budget.charge(self.bytes.capacity());
            self.progressed.get_or_insert_with(Instant::now);
        }
    }

    /// Makes some progress, and returns false if the socket has failed. Cancel-safe.
    async fn write(&mut self) -> bool {
        if self.unsent() > 0 {
            let Ok(count @ 1..) = self.socket.write(&self.bytes[self.written..]).await else { return false };
            (self.written, self.progressed) = (self.written + count, Some(Instant::now()));
        }
        if self.unsent() == 0 {
            let Ok(()) = self.socket.flush().await else { return false };
            (self.bytes, self.written, self.progressed) = (Vec::new(), 0, None);
            self.memory.release();
        }
        true
    }

    /// A socket that is closed with unread input resets the connection, and the client may then miss the last packets.
    async fn close(mut self, mut input: Input<ReadHalf<Box<dyn Stream>>>) {
        let finish = async {
            while self.progressed.is_some() && self.write().await {}
            let _ = self.socket.shutdown().await;
            input.discard().await;
        };
        let _ = timeout(CLOSE_TIMEOUT, finish).await;
    }
}

pub(crate) async fn serve(
    stream: Box<dyn Stream>,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    let ((reader, socket), broker, budget) =
        (tokio::io::split(stream), Arc::clone(&caller.broker), caller.budget());
    let mut output =
        Output { socket, bytes: Vec::new(), written: 0, progressed: None, memory: budget.charge(0) };
    let mut input = Input::new(reader, &budget);
    let opened = tokio::select! {
        opened = Box::pin(handshake::open(&mut input, caller, authenticator)) => opened,
        () = broker.stopping.wait() => return,
    };
    let mut client = match opened {
        Ok(client) => client,
        Err(mut refusal) => {
            output.add(&mut refusal, &budget);
            return Box::pin(output.close(input)).await;
        }
    };
    broker.metrics.mqtt_connections.inc();
    output.add(&mut client.replies.bytes, &client.caller.budget());
    let mut ended = run(&mut client, &mut input, &mut output).await;
    if ended.as_ref().is_err_and(|it| matches!(it.code, Code::TakenOver | Code::ShuttingDown))
        && !client.must_save
    {
        ended = Box::pin(read_rest(&mut client, &mut input)).await.and(if client.has_left {
            Ok(())
        } else {
            ended
        });
    }
    broker.metrics.mqtt_connections.dec();
    Box::pin(close(client, (input, output), ended.err())).await;
}

/// Handles what the client has already sent, whatever its quota. It may have published and disconnected, and then connected again.
async fn read_rest(client: &mut Client, input: &mut Input<ReadHalf<Box<dyn Stream>>>) -> Result<(), Reason> {
    let (begun, mut bytes) = (Instant::now(), 0);
    while !client.has_left && bytes < MAX_REST_BYTES && begun.elapsed() < CLOSE_TIMEOUT {
        client.confirm_publishes()?;
        match input.next(MAX_PACKET_BYTES)? {
            Some((first, body)) => {
                bytes += body.len() + 256;
                let _memory = input.charge_decoded(&body);
                let packet = packet::decode(client.replies.version, first, body)?;
                // Without a cluster to answer, this would delay a shutdown.
                let Ok(handled) = timeout(CLOSE_TIMEOUT, client.handle(packet)).await else { break };
                handled?;
            }
            None if timeout(Duration::from_millis(5), input.fill()).await == Ok(true) => {}
            None => break,
        }
    }
    Ok(())
}

async fn close(
    mut client: Box<Client>,
    (input, mut output): (Input<ReadHalf<Box<dyn Stream>>>, Output),
    reason: Option<Reason>,
) {
    // A client may publish with QoS 0 and leave at once. Its will follows its messages.
    let is_stopping = client.caller.broker.stopping.is_set();
    let _ = timeout(if is_stopping { CLOSE_TIMEOUT } else { STALL_TIMEOUT }, client.finish_publishes()).await;
    if client.must_save {
        client.replies.bytes.clear();
    }
    if let Some(reason) = &reason {
        client.replies.disconnect(reason);
    }
    output.add(&mut client.replies.bytes, &client.caller.budget());
    tokio::join!(output.close(input), client.close());
}

/// Returns without an error if the client has ended the connection.
async fn run(
    client: &mut Client,
    input: &mut Input<ReadHalf<Box<dyn Stream>>>,
    output: &mut Output,
) -> Result<(), Reason> {
    let (broker, budget, mut heard) =
        (Arc::clone(&client.caller.broker), client.caller.budget(), Instant::now());
    let mut stopping = Box::pin(broker.stopping.wait());
    let connection = client.caller.context.connection.clone();
    let mut closed = Box::pin(connection.closed());
    loop {
        let begun = Instant::now();
        client.check_user()?;
        client.confirm_publishes()?;
        let mut is_open = true;
        // `None` means until a write or a commit has ended.
        let mut pause = loop {
            let has_output_room = output.unsent() + client.replies.bytes.len() < MAX_UNSENT_BYTES;
            let pause = if has_output_room { client.delay() } else { None };
            if pause != Some(Duration::ZERO) {
                break pause;
            }

            let Some((first, body)) = input.next(MAX_PACKET_BYTES)? else {
                // The packets that have already arrived can share the commit that is due.
                if client.must_save
                    && let Some(has_read) = input.try_fill().await
                {
                    is_open = has_read;
                    if is_open {
                        continue;
                    }
                }
                break pause;
            };
            let _memory = input.charge_decoded(&body);
            client.handle(packet::decode(client.replies.version, first, body)?).await?;
            heard = begun;
            if client.has_left {
                return Ok(());
            }
            if begun.elapsed() >= TURN {
                break Some(NEXT_TURN);
            }
        };
        if client.has_held() {
            client.store_held().await?;
            pause = pause.or(Some(NEXT_TURN));
        }

        let lacks_memory = pause == Some(Duration::ZERO) && !input.make_room();
        let pause = if lacks_memory { Some(MEMORY_INTERVAL) } else { pause };
        let is_hungry = client.deliver(DELIVERY_BYTES.saturating_sub(output.unsent())).await?;
        let shed_at = (!is_hungry).then(|| client.feed.shed_if_due(begun));
        if client.must_save || client.save_at.is_some_and(|it| it <= begun) {
            let _unsent = budget.charge(client.replies.bytes.capacity());
            client.save().await?;
        }
        output.add(&mut client.replies.bytes, &budget);
        if !is_open {
            return Ok(());
        }

        // The time in which the broker does not read is not the client's silence.
        let (now, reads) = (Instant::now(), pause == Some(Duration::ZERO));
        heard = if reads { heard + (now - begun) } else { now };
        let silent_at = client.keep_alive.map(|it| heard + it);
        let input_begun = if reads || lacks_memory { input.begun } else { None };
        let stalled_at =
            [input_begun, output.progressed].into_iter().flatten().min().map(|since| since + STALL_TIMEOUT);
        if silent_at.is_some_and(|it| it <= now) {
            return Err(Code::KeepAliveTimeout
                .because("the client was silent for one and a half times its keep alive"));
        }
        if stalled_at.is_some_and(|it| it <= begun) {
            return Err(Code::Unspecified.because("the connection has made no progress for a minute"));
        }
        let resume_at = if reads { None } else { pause.map(|pause| now + pause) };
        let wake_at = [silent_at, stalled_at, resume_at, shed_at, client.save_at]
            .into_iter()
            .flatten()
            .fold(now + IDLE_INTERVAL, Instant::min);
        tokio::select! {
            is_open = input.fill(), if reads => if !is_open {
                return Ok(());
            },
            is_open = output.write(), if output.progressed.is_some() => if !is_open {
                // What the client has sent before it closed its socket still counts.
                (output.bytes, output.written, output.progressed) = (Vec::new(), 0, None);
            },
            () = client.publisher.wait() => {}
            waited = client.feed.wait(), if is_hungry => waited?,
            () = sleep_until(wake_at) => {}
            eviction = client.session.evicted() => return Err(match eviction {
                Eviction::TakenOver => Code::TakenOver.because("another connection has this client ID"),
                Eviction::Memory => Code::Busy.because("this node has no memory for the session's subscriptions"),
                Eviction::SessionLost => Code::Busy.because("this node has lost the session: connect again"),
            }),
            () = &mut closed => return Err(Code::AdministrativeAction.because(CLOSE_REASON)),
            () = &mut stopping => return Err(Code::ShuttingDown.because("the broker is stopping")),
        }
        if !reads {
            heard = Instant::now();
        }
    }
}
