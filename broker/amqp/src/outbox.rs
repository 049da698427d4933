//! Buffers the frames that wait to be written to a connection, and writes them. They count against the memory budget.
//!
//! Consumers pause while deliveries pile up, and channels pause while other replies do. The two are counted separately
//! so that a client that publishes without reading its deliveries does not block.

use std::{mem, sync::Mutex, time::Duration};

use alluvium_formats::amqp::message::Message;
use alluvium_service::{
    lock,
    memory::{Budget, Share},
};
use bytes::BufMut;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::timeout,
};

use crate::{
    frame::{BODY, CONNECTION_CHANNEL, HEADER, HEARTBEAT, MAX_FRAME_BYTES, METHOD, OVERHEAD, put_frame},
    ids,
    reply::Reply,
};

/// Senders pause while this many bytes wait.
const MAX_WAITING_BYTES: usize = 512 << 10;
/// The client must read this much within the stall timeout.
const WRITE_CHUNK_BYTES: usize = 256 << 10;

pub(crate) struct Outbox {
    state: Mutex<State>,
    /// Wakes the writer.
    filled: Notify,
    /// Wakes the senders that wait for room.
    drained: Notify,
}

struct State {
    /// The encoded frames that the writer has not taken yet.
    waiting: Vec<u8>,
    /// The charge for `waiting`.
    memory: Share,
    /// How many bytes of `waiting` are not deliveries.
    reply_bytes: usize,
    is_closed: bool,
    max_frame_bytes: usize,
    heartbeat_interval: Duration,
    budget: Budget,
}

/// The frames that the writer has taken.
struct Outgoing {
    frames: Vec<u8>,
    _memory: Share,
    is_last: bool,
}

impl Outbox {
    pub(crate) fn new(budget: Budget) -> Self {
        let state = State {
            waiting: Vec::new(),
            memory: budget.charge(0),
            reply_bytes: 0,
            is_closed: false,
            max_frame_bytes: MAX_FRAME_BYTES,
            heartbeat_interval: Duration::MAX,
            budget,
        };
        Self { state: Mutex::new(state), filled: Notify::new(), drained: Notify::new() }
    }

    /// Applies the result of the handshake.
    pub(crate) fn tune(&self, budget: Budget, max_frame_bytes: usize, heartbeat_interval: Duration) {
        let mut state = lock(&self.state);
        state.budget = budget;
        state.max_frame_bytes = max_frame_bytes;
        state.heartbeat_interval = heartbeat_interval;
        self.filled.notify_one();
    }

    /// Queues the frames of `reply`, even if there is no room. Does nothing once the outbox is closed.
    pub(crate) fn send(&self, channel: u16, reply: &Reply<'_>) {
        let state = &mut *lock(&self.state);
        if state.is_closed {
            return;
        }

        let start = state.waiting.len();
        put_frame(&mut state.waiting, METHOD, channel, |out| reply.encode(out, channel));
        if let Some(message) = reply.content() {
            put_content(&mut state.waiting, channel, message, state.max_frame_bytes);
        }

        let added_bytes = state.waiting.len() - start;
        state.memory.charge(added_bytes);
        if !matches!(reply, Reply::Deliver { .. }) {
            state.reply_bytes += added_bytes;
        }
        self.filled.notify_one();
    }

    /// Allocates space for the deliveries that follow, so that the buffer does not grow in steps.
    pub(crate) fn reserve(&self, bytes: usize) {
        lock(&self.state).waiting.reserve(bytes);
    }

    /// Drops all later frames. The writer ends once it has written the earlier ones.
    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.filled.notify_one();
        self.drained.notify_waiters();
    }

    pub(crate) fn has_room_for_deliveries(&self) -> bool {
        let state = lock(&self.state);
        state.waiting.len() < MAX_WAITING_BYTES && !state.is_closed
    }

    pub(crate) fn has_room_for_replies(&self) -> bool {
        let state = lock(&self.state);
        state.reply_bytes < MAX_WAITING_BYTES || state.is_closed
    }

    pub(crate) async fn wait_until(&self, has_room: fn(&Self) -> bool) {
        loop {
            let drained = self.drained.notified();
            if has_room(self) {
                return;
            }
            drained.await;
        }
    }

    /// Writes frames and heartbeats, until the outbox is closed or the client has stopped reading for `stall_timeout`.
    pub(crate) async fn write_to(&self, mut socket: impl AsyncWrite + Unpin, stall_timeout: Duration) {
        loop {
            let heartbeat_interval = lock(&self.state).heartbeat_interval;
            let is_idle = timeout(heartbeat_interval, self.filled.notified()).await.is_err();

            let mut outgoing = self.take_waiting();
            self.drained.notify_waiters();
            if is_idle {
                put_frame(&mut outgoing.frames, HEARTBEAT, CONNECTION_CHANNEL, |_| {});
            }

            if !write_in_chunks(&mut socket, &outgoing.frames, stall_timeout).await {
                break;
            }
            if outgoing.is_last {
                _ = timeout(stall_timeout, socket.shutdown()).await;
                break;
            }
        }

        self.close();
    }

    fn take_waiting(&self) -> Outgoing {
        let state = &mut *lock(&self.state);
        state.reply_bytes = 0;
        let memory = mem::replace(&mut state.memory, state.budget.charge(0));
        Outgoing { frames: mem::take(&mut state.waiting), _memory: memory, is_last: state.is_closed }
    }
}

/// Appends the header frame and the body frames of `message`.
fn put_content(out: &mut Vec<u8>, channel: u16, message: &Message, max_frame_bytes: usize) {
    put_frame(out, HEADER, channel, |out| {
        // AMQP does not use this field.
        let weight = 0;
        out.put_u16(ids::BASIC);
        out.put_u16(weight);
        out.put_u64(message.body.len() as u64);
        message.properties.encode(out);
    });

    for part in message.body.chunks(max_frame_bytes - OVERHEAD) {
        put_frame(out, BODY, channel, |out| out.put_slice(part));
    }
}

/// Writes and flushes `bytes`. Returns false if the socket fails, or if a chunk takes longer than `stall_timeout`.
async fn write_in_chunks(
    socket: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    stall_timeout: Duration,
) -> bool {
    for chunk in bytes.chunks(WRITE_CHUNK_BYTES) {
        let write = async {
            let written = socket.write_all(chunk).await;
            let flushed = socket.flush().await;
            written.and(flushed)
        };
        let Ok(Ok(())) = timeout(stall_timeout, write).await else { return false };
    }
    true
}
