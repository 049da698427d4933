//! Serves one connection: reads its frames, and hands them to the tasks of its channels.
//!
//! The socket is not read while the client is over its quota or its memory, or while a channel is behind. That time does
//! not count as missed heartbeats.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_service::{
    access::{idle::Charge, listener::Authenticator, port::Stream},
    caller::Caller,
    lock,
    memory::Budget,
    operations::{
        amqp::{AmqpError, ReplyCode::*},
        append::wait_for_quota,
        clients::CLOSE_REASON,
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    channel::{self, Command},
    content::{self, Content, MEMORY_TIMEOUT, Step},
    frame::{End, Fault, Frame, Payload},
    handshake::{self, Client},
    input::Frames,
    method::{CONNECTION, Method, MethodId, PUBLISH},
    outbox::Outbox,
    reply::Reply,
};

const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\0\0\x09\x01";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the server waits for its channels before it closes a connection, and then for the client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The published messages of one connection that are not committed yet take at most this much memory.
const MAX_UNCONFIRMED_BYTES: usize = 8 << 20;
const COMMANDS_PER_CHANNEL: usize = 256;
/// An idle channel without its readers. `tests/bench/idle-clients` measures it.
const CHANNEL_BYTES: usize = 8 << 10;

pub(crate) async fn serve(
    stream: Box<dyn Stream>,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    let (mut reading, mut writing) = tokio::io::split(stream);
    let mut header = [0; 8];
    let Ok(Ok(_)) = timeout(HANDSHAKE_TIMEOUT, reading.read_exact(&mut header)).await else { return };
    if header != *PROTOCOL_HEADER {
        // The specification's answer to an unsupported protocol or version.
        let _ = timeout(CLOSE_TIMEOUT, async {
            writing.write_all(PROTOCOL_HEADER).await.and(writing.shutdown().await)
        })
        .await;
        return;
    }
    let (outbox, stall_timeout) =
        (Arc::new(Outbox::new(caller.budget())), caller.broker.config().connections_max_idle);
    let mut frames = Frames::new(reading, HANDSHAKE_TIMEOUT);
    let (lost, is_lost) = tokio::sync::oneshot::channel();
    let mut writer = pin!(async {
        outbox.write_to(writing, stall_timeout).await;
        let _ = lost.send(());
    });
    let mut reader = pin!(async {
        let opened =
            timeout(HANDSHAKE_TIMEOUT, handshake::open(&mut frames, &outbox, caller, authenticator)).await;
        let end = match opened.unwrap_or(Err(End::Lost)) {
            Ok(client) => run(Arc::new(client), &mut frames, async { _ = is_lost.await }).await,
            Err(end) => end,
        };
        let is_lost = matches!(end, End::Lost);
        say_goodbye(end, &mut frames, &outbox).await;
        outbox.close();
        if !is_lost {
            // Closing a socket that has unread bytes resets the connection, and the client could miss the last frame.
            let _ = timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut frames.socket, &mut tokio::io::sink())).await;
        }
    });
    tokio::select! {
        () = &mut writer => reader.await,
        () = &mut reader => drop(timeout(CLOSE_TIMEOUT, writer).await),
    }
}

async fn say_goodbye(end: End, frames: &mut Frames, outbox: &Outbox) {
    let close_ok = || outbox.send(0, &Reply::Ok((CONNECTION, 50)));
    let fault = match end {
        End::Closed => return close_ok(),
        End::Lost => return,
        End::Fault(fault) => fault,
    };
    tracing::debug!(code = fault.error.code.name(), reason = ?fault.error.reason, "closing an AMQP connection");
    outbox.send(0, &Reply::Close(&fault));
    let answered = async {
        while let Ok(Frame { payload, .. }) = frames.next().await {
            match payload {
                Payload::Method(_, Method::Close) => return close_ok(),
                Payload::Method(_, Method::CloseOk) => return,
                _ => {}
            }
        }
    };
    let _ = timeout(CLOSE_TIMEOUT, answered).await;
}

/// Serves an open connection, and closes its channels and its session.
async fn run(client: Arc<Client>, frames: &mut Frames, lost: impl Future<Output = ()>) -> End {
    let ((faults, mut first_fault), oldest_content) = (mpsc::channel(1), Mutex::new(None));
    let (broker, budget) = (Arc::clone(&client.session.caller.broker), client.session.caller.budget());
    let mut connection = Connection {
        client: Arc::clone(&client),
        budget,
        channels: BTreeMap::new(),
        contents: BTreeMap::new(),
        oldest_content: &oldest_content,
        unconfirmed: Arc::new(Semaphore::new(MAX_UNCONFIRMED_BYTES)),
        tasks: JoinSet::new(),
        faults,
    };
    let end = tokio::select! {
        Err(end) = connection.read(frames) => end,
        Err(end) = supervise(&client, &oldest_content) => end,
        Some(fault) = first_fault.recv() => End::Fault(fault),
        () = broker.stopping.wait() => ConnectionForced.because("broker forced connection closure with reason 'shutdown'").into(),
        () = client.session.caller.context.connection.closed() => ConnectionForced.because(CLOSE_REASON).into(),
        () = lost => End::Lost,
    };
    let _ = client.has_ended.set(());
    let (mut tasks, closing) = (connection.into_tasks(), Arc::clone(&client));
    if matches!(end, End::Lost) {
        client.outbox.close();
    }
    // The channels still handle the commands that they have received, even if nobody waits for that.
    let closed = tokio::spawn(async move {
        while tasks.join_next().await.is_some() {}
        let _ = closing.session.close().await;
    });
    if !matches!(end, End::Closed) {
        client.session.abandon();
        let _ = timeout(CLOSE_TIMEOUT, closed).await;
        return end;
    }
    let _ = closed.await;
    // `close-ok` promises that the acknowledgements are stored.
    first_fault.try_recv().map_or(end, End::Fault)
}

async fn supervise(client: &Client, oldest_content: &Mutex<Option<Instant>>) -> Result<Infallible, End> {
    loop {
        sleep(Duration::from_secs(1)).await;
        client.session.check()?;
        if lock(oldest_content).is_some_and(|it| it.elapsed() > 2 * MEMORY_TIMEOUT) {
            return Err(ResourceError.because("a message was not sent completely within two minutes").into());
        }
    }
}

struct Connection<'a> {
    client: Arc<Client>,
    budget: Budget,
    channels: BTreeMap<u16, mpsc::Sender<Command>>,
    /// The messages that are being received, by channel, and when each began.
    contents: BTreeMap<u16, (Content, Instant)>,
    /// When the oldest of them began, as of the last read.
    oldest_content: &'a Mutex<Option<Instant>>,
    unconfirmed: Arc<Semaphore>,
    tasks: JoinSet<()>,
    faults: mpsc::Sender<Fault>,
}

impl Connection<'_> {
    /// Ends the input of all channels.
    fn into_tasks(self) -> JoinSet<()> {
        self.tasks
    }

    async fn read(&mut self, frames: &mut Frames) -> Result<Infallible, End> {
        loop {
            *lock(self.oldest_content) = None;
            while let Some(frame) = frames.buffered()? {
                self.handle(frame).await?;
            }
            let paused = Instant::now();
            wait_for_quota(&self.client.session.caller).await;
            for (_, begun) in self.contents.values_mut() {
                *begun += paused.elapsed();
            }
            *lock(self.oldest_content) = self.contents.values().map(|(_, begun)| *begun).min();
            let reserved = self.contents.values().map(|(content, _)| content.reserved_bytes()).max();
            frames.fill(reserved.unwrap_or(0)).await?;
        }
    }

    async fn handle(&mut self, frame: Frame) -> Result<(), End> {
        let channel = frame.channel;
        if let Some((content, begun)) = self.contents.remove(&channel) {
            let step =
                content.add(frame, &self.budget).await.map_err(|error| Fault { error, method: PUBLISH })?;
            self.advance(channel, step, begun).await;
            return Ok(());
        }
        match frame.payload {
            Payload::Heartbeat => Ok(()),
            Payload::Method(_, Method::Close) if channel == 0 => Err(End::Closed),
            Payload::Method(id, method) => Ok(self
                .handle_method(channel, (id, method), frame.bytes)
                .await
                .map_err(|error| Fault { error, method: id })?),
            _ => Err(UnexpectedFrame
                .because(format!("expected a method on channel {channel}, not content"))
                .into()),
        }
    }

    async fn advance(&mut self, channel: u16, step: Step, begun: Instant) {
        let command = match step {
            Step::Skipped => return,
            Step::Open(content) => return drop(self.contents.insert(channel, (content, begun))),
            Step::TooLarge(error, content) => {
                self.contents.insert(channel, (content, begun));
                Command::Fail(Fault { error, method: PUBLISH })
            }
            Step::Complete(publish) => {
                let bytes = publish.memory.bytes().min(MAX_UNCONFIRMED_BYTES) as u32;
                Command::Publish(publish, Arc::clone(&self.unconfirmed).acquire_many_owned(bytes).await.ok())
            }
        };
        self.forward(channel, command).await;
    }

    async fn forward(&mut self, channel: u16, command: Command) {
        if let Some(commands) = self.channels.get(&channel) {
            // A channel whose task has ended has reported a fault.
            let _ = commands.send(command).await;
        }
    }

    async fn handle_method(
        &mut self,
        channel: u16,
        (id, method): (MethodId, Method),
        bytes: usize,
    ) -> Result<(), AmqpError> {
        let is_open = self.channels.contains_key(&channel);
        match method {
            // It renews a token. A password does not expire, so there is nothing to do.
            Method::UpdateSecret if channel == 0 => {
                self.client.outbox.wait_until(Outbox::has_room_for_replies).await;
                self.client.outbox.send(0, &Reply::Ok(id));
            }
            _ if channel == 0 || id.0 == CONNECTION => {
                return Err(
                    CommandInvalid.because(format!("the method is not valid on channel {channel} now"))
                );
            }
            Method::OpenChannel if is_open => return Err(ChannelError.because("second 'channel.open' seen")),
            Method::OpenChannel => self.open_channel(channel).await?,
            // Both sides have closed the channel at the same time.
            Method::CloseChannelOk if !is_open => {}
            _ if !is_open => return Err(ChannelError.because("expected 'channel.open'")),
            Method::Publish { is_immediate: true, .. } => {
                return Err(NotImplemented.because("immediate=true"));
            }
            Method::Publish { exchange, routing_key, is_mandatory, .. } => {
                self.contents.insert(
                    channel,
                    (Content::Begun { exchange, routing_key, is_mandatory }, Instant::now()),
                );
            }
            // Acknowledgements free memory, so they never wait for it.
            Method::Settle { tag, is_multiple, disposition } => {
                self.forward(channel, Command::Settle { id, tag, is_multiple, disposition }).await
            }
            Method::Request { request, no_wait } => {
                let memory = content::reserve(&self.budget, bytes, 0).await?;
                self.forward(channel, Command::Request { id, request, no_wait, _memory: memory }).await;
            }
            _ => {
                self.forward(channel, Command::Close { is_answer: matches!(method, Method::CloseChannelOk) })
                    .await;
                self.channels.remove(&channel);
            }
        }
        Ok(())
    }

    async fn open_channel(&mut self, number: u16) -> Result<(), AmqpError> {
        if number > self.client.max_channel {
            return Err(NotAllowed
                .because(format!("channel {number} is above channel_max {}", self.client.max_channel)));
        }
        let memory = Charge::for_channel(&self.client.session.caller, CHANNEL_BYTES)
            .map_err(|error| ResourceError.because(error.reason))?;
        self.client.outbox.wait_until(Outbox::has_room_for_replies).await;
        while self.tasks.try_join_next().is_some() {}
        let (sender, commands) = mpsc::channel(COMMANDS_PER_CHANNEL);
        let (client, faults) = (Arc::clone(&self.client), self.faults.clone());
        self.tasks.spawn(async move {
            let _memory = memory;
            if let Err(fault) = channel::run(client, number, commands).await {
                // Only the first fault is reported.
                let _ = faults.try_send(fault);
            }
        });
        self.channels.insert(number, sender);
        Ok(())
    }
}
