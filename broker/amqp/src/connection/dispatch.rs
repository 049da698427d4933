//! Reads the frames of an open connection, and passes them to the tasks of their channels as commands.
//!
//! The socket is not read while the client is over its quota or its memory, or while a channel is behind. That time does
//! not count as missed heartbeats.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use alluvium_service::{
    access::idle::Charge,
    lock,
    memory::Budget,
    operations::{
        amqp::{AmqpError, ReplyCode::*},
        append::wait_for_quota,
    },
};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::Instant,
};

use crate::{
    channel::{self, Close, Command},
    client::Client,
    content::{PartialMessage, Progress},
    fault::{End, Fault},
    frame::{CONNECTION_CHANNEL, Frame, Payload},
    ids::{self, MethodId},
    input::FrameReader,
    memory,
    method::Method,
    outbox::Outbox,
    reply::Reply,
};

/// The published messages of one connection that are not committed yet take at most this much memory.
const MAX_UNCONFIRMED_BYTES: usize = 8 << 20;
/// How many commands may wait for a channel's task.
const MAX_QUEUED_COMMANDS: usize = 256;
/// The memory of an idle channel, without its readers. `tests/bench/idle-clients` measures it.
const CHANNEL_BYTES: usize = 8 << 10;

pub(super) struct Dispatcher<'a> {
    client: Arc<Client>,
    budget: Budget,
    /// The open channels, by number.
    channels: BTreeMap<u16, mpsc::Sender<Command>>,
    /// The messages that are being received, by channel.
    incoming: BTreeMap<u16, IncomingMessage>,
    /// When the oldest of those messages began. It is set only while the dispatcher waits for the socket.
    oldest_message_start: &'a Mutex<Option<Instant>>,
    /// Has a permit for each byte of `MAX_UNCONFIRMED_BYTES`.
    unconfirmed_bytes: Arc<Semaphore>,
    channel_tasks: JoinSet<()>,
    /// Takes the fault of a channel that must close the whole connection.
    report_fault: mpsc::Sender<Fault>,
}

struct IncomingMessage {
    partial: PartialMessage,
    start: Instant,
}

impl<'a> Dispatcher<'a> {
    pub(super) fn new(
        client: &Arc<Client>,
        oldest_message_start: &'a Mutex<Option<Instant>>,
        report_fault: mpsc::Sender<Fault>,
    ) -> Self {
        Self {
            client: Arc::clone(client),
            budget: client.session.caller.budget(),
            channels: BTreeMap::new(),
            incoming: BTreeMap::new(),
            oldest_message_start,
            unconfirmed_bytes: Arc::new(Semaphore::new(MAX_UNCONFIRMED_BYTES)),
            channel_tasks: JoinSet::new(),
            report_fault,
        }
    }

    /// Reads and dispatches frames until the connection ends.
    pub(super) async fn run(&mut self, frames: &mut FrameReader) -> Result<Infallible, End> {
        loop {
            *lock(self.oldest_message_start) = None;
            while let Some(frame) = frames.next_buffered()? {
                self.handle_frame(frame).await?;
            }

            // The time for which the client is throttled does not count against its incomplete messages.
            let throttled_since = Instant::now();
            wait_for_quota(&self.client.session.caller).await;
            for message in self.incoming.values_mut() {
                message.start += throttled_since.elapsed();
            }
            *lock(self.oldest_message_start) = self.incoming.values().map(|message| message.start).min();

            // A body frame whose memory is reserved already is read without waiting for more.
            let reserved_bytes = self.incoming.values().map(|message| message.partial.reserved_bytes()).max();
            frames.fill(reserved_bytes.unwrap_or(0)).await?;
        }
    }

    /// Ends the input of all channels. Their tasks end once they have handled the commands that they have.
    pub(super) fn into_channel_tasks(self) -> JoinSet<()> {
        self.channel_tasks
    }

    async fn handle_frame(&mut self, frame: Frame) -> Result<(), End> {
        let channel = frame.channel;

        if let Some(IncomingMessage { partial, start }) = self.incoming.remove(&channel) {
            let progress = partial.add(frame, &self.budget).await.map_err(publish_fault)?;
            self.handle_progress(channel, progress, start).await;
            return Ok(());
        }

        match frame.payload {
            Payload::Heartbeat => Ok(()),
            Payload::Method(_, Method::Close) if channel == CONNECTION_CHANNEL => Err(End::Closed),
            Payload::Method(id, method) => {
                let handled = self.handle_method(channel, id, method, frame.payload_bytes).await;
                handled.map_err(|error| End::Fault(Fault { error, method: id }))
            }
            Payload::Header { .. } | Payload::Body(_) => {
                let reason = format!("expected a method on channel {channel}, not content");
                Err(UnexpectedFrame.because(reason).into())
            }
        }
    }

    /// Keeps a message that is still incomplete, and passes a complete or rejected one to its channel.
    async fn handle_progress(&mut self, channel: u16, progress: Progress, start: Instant) {
        let command = match progress {
            Progress::Skipped => return,
            Progress::Incomplete(partial) => {
                self.incoming.insert(channel, IncomingMessage { partial, start });
                return;
            }
            Progress::TooLarge(error, partial) => {
                self.incoming.insert(channel, IncomingMessage { partial, start });
                Command::Fail(publish_fault(error))
            }
            Progress::Complete(publish) => {
                let bytes = publish.memory.bytes().min(MAX_UNCONFIRMED_BYTES) as u32;
                let permit = Arc::clone(&self.unconfirmed_bytes).acquire_many_owned(bytes).await.ok();
                Command::Publish(publish, permit)
            }
        };
        self.forward(channel, command).await;
    }

    async fn handle_method(
        &mut self,
        channel: u16,
        id: MethodId,
        method: Method,
        frame_bytes: usize,
    ) -> Result<(), AmqpError> {
        if channel == CONNECTION_CHANNEL && matches!(method, Method::UpdateSecret) {
            // This method renews a token. A password does not expire, so the answer is all that is needed.
            self.client.outbox.wait_until(Outbox::has_room_for_replies).await;
            self.client.outbox.send(CONNECTION_CHANNEL, &Reply::Ok(id));
            return Ok(());
        }
        if channel == CONNECTION_CHANNEL || id.class == ids::CONNECTION {
            return Err(CommandInvalid.because(format!("the method is not valid on channel {channel} now")));
        }

        if !self.channels.contains_key(&channel) {
            return match method {
                Method::OpenChannel => self.open_channel(channel).await,
                // Both sides have closed the channel at the same time.
                Method::CloseChannelOk => Ok(()),
                _ => Err(ChannelError.because("expected 'channel.open'")),
            };
        }

        match method {
            Method::OpenChannel => return Err(ChannelError.because("second 'channel.open' seen")),
            Method::Publish { is_immediate: true, .. } => {
                return Err(NotImplemented.because("immediate=true"));
            }
            Method::Publish { exchange, routing_key, is_mandatory, .. } => {
                let partial = PartialMessage::AwaitingHeader { exchange, routing_key, is_mandatory };
                self.incoming.insert(channel, IncomingMessage { partial, start: Instant::now() });
            }
            Method::Settle { tag, is_multiple, disposition } => {
                // Acknowledgements free memory, so they never wait for it.
                self.forward(channel, Command::Settle { id, tag, is_multiple, disposition }).await;
            }
            Method::Request { request, no_wait } => {
                let share = memory::reserve(&self.budget, frame_bytes, 0).await?;
                self.forward(channel, Command::Request { id, request, no_wait, _memory: share }).await;
            }
            Method::CloseChannelOk => self.close_channel(channel, Close::Answer).await,
            // Only `channel.close` is left, because the methods of the class `connection` were rejected above.
            _ => self.close_channel(channel, Close::Request).await,
        }
        Ok(())
    }

    async fn open_channel(&mut self, number: u16) -> Result<(), AmqpError> {
        let max_channel = self.client.max_channel;
        if number > max_channel {
            return Err(NotAllowed.because(format!("channel {number} is above channel_max {max_channel}")));
        }

        let charge = Charge::for_channel(&self.client.session.caller, CHANNEL_BYTES)
            .map_err(|error| ResourceError.because(error.reason))?;
        self.client.outbox.wait_until(Outbox::has_room_for_replies).await;

        // Forget the tasks of the channels that have closed.
        while self.channel_tasks.try_join_next().is_some() {}

        let (sender, commands) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let client = Arc::clone(&self.client);
        let report_fault = self.report_fault.clone();
        self.channel_tasks.spawn(async move {
            let _charge = charge;
            if let Err(fault) = channel::run(client, number, commands).await {
                // Only the first fault is reported.
                _ = report_fault.try_send(fault);
            }
        });
        self.channels.insert(number, sender);
        Ok(())
    }

    async fn close_channel(&mut self, channel: u16, close: Close) {
        self.forward(channel, Command::Close(close)).await;
        self.channels.remove(&channel);
    }

    async fn forward(&mut self, channel: u16, command: Command) {
        if let Some(commands) = self.channels.get(&channel) {
            // This fails only if the channel's task has ended, and then it has reported a fault.
            _ = commands.send(command).await;
        }
    }
}

fn publish_fault(error: AmqpError) -> Fault {
    Fault { error, method: ids::BASIC_PUBLISH }
}
