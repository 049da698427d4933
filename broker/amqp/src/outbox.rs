//! The frames that wait to be written to a connection. They count against the memory budget.
//!
//! Consumers pause while deliveries pile up, and channels pause while other replies do. A client that publishes without
//! reading its deliveries therefore does not block.

use std::{sync::Mutex, time::Duration};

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
    frame::{BODY, HEADER, HEARTBEAT, MAX_FRAME_BYTES, METHOD, OVERHEAD, put_frame},
    method::BASIC,
    reply::Reply,
};

const HIGH_WATERMARK: usize = 512 << 10;

struct Waiting {
    bytes: Vec<u8>,
    memory: Share,
    /// The part of `bytes` that is not deliveries.
    reply_bytes: usize,
    is_closed: bool,
    max_frame_bytes: usize,
    heartbeat_interval: Duration,
    budget: Budget,
}

pub(crate) struct Outbox {
    waiting: Mutex<Waiting>,
    filled: Notify,
    drained: Notify,
}

impl Outbox {
    pub(crate) fn new(budget: Budget) -> Self {
        let waiting = Waiting {
            bytes: Vec::new(),
            memory: budget.charge(0),
            reply_bytes: 0,
            is_closed: false,
            max_frame_bytes: MAX_FRAME_BYTES,
            heartbeat_interval: Duration::MAX,
            budget,
        };
        Self { waiting: waiting.into(), filled: Notify::new(), drained: Notify::new() }
    }

    /// Applies the result of the handshake.
    pub(crate) fn tune(&self, budget: Budget, max_frame_bytes: usize, heartbeat_interval: Duration) {
        let waiting = &mut *lock(&self.waiting);
        (waiting.budget, waiting.max_frame_bytes, waiting.heartbeat_interval) =
            (budget, max_frame_bytes, heartbeat_interval);
        self.filled.notify_one();
    }

    pub(crate) fn send(&self, channel: u16, reply: &Reply<'_>) {
        let Waiting { bytes: out, memory, reply_bytes, is_closed: false, max_frame_bytes, .. } =
            &mut *lock(&self.waiting)
        else {
            return;
        };
        let before = out.len();
        put_frame(out, METHOD, channel, |out| reply.encode(out, channel));
        if let Some(message) = reply.content() {
            put_frame(out, HEADER, channel, |out| {
                out.put_u16(BASIC);
                out.put_u16(0);
                out.put_u64(message.body.len() as u64);
                message.properties.encode(out);
            });
            for part in message.body.chunks(*max_frame_bytes - OVERHEAD) {
                put_frame(out, BODY, channel, |out| out.put_slice(part));
            }
        }
        memory.charge(out.len() - before);
        *reply_bytes += if matches!(reply, Reply::Deliver { .. }) { 0 } else { out.len() - before };
        self.filled.notify_one();
    }

    /// Makes room for the deliveries that follow, so that the buffer does not grow in steps.
    pub(crate) fn reserve(&self, bytes: usize) {
        lock(&self.waiting).bytes.reserve(bytes);
    }

    /// Drops all later frames. The writer ends after the earlier ones.
    pub(crate) fn close(&self) {
        lock(&self.waiting).is_closed = true;
        self.filled.notify_one();
        self.drained.notify_waiters();
    }

    pub(crate) fn has_room_for_deliveries(&self) -> bool {
        let waiting = lock(&self.waiting);
        waiting.bytes.len() < HIGH_WATERMARK && !waiting.is_closed
    }

    pub(crate) fn has_room_for_replies(&self) -> bool {
        let waiting = lock(&self.waiting);
        waiting.reply_bytes < HIGH_WATERMARK || waiting.is_closed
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

    /// Writes frames and heartbeats, until the outbox is closed or the client takes nothing for `stall_timeout`.
    pub(crate) async fn write_to(&self, mut socket: impl AsyncWrite + Unpin, stall_timeout: Duration) {
        'frames: loop {
            let interval = lock(&self.waiting).heartbeat_interval;
            let is_idle = timeout(interval, self.filled.notified()).await.is_err();
            let (mut bytes, _memory, is_last) = {
                let waiting = &mut *lock(&self.waiting);
                waiting.reply_bytes = 0;
                let memory = std::mem::replace(&mut waiting.memory, waiting.budget.charge(0));
                (std::mem::take(&mut waiting.bytes), memory, waiting.is_closed)
            };
            self.drained.notify_waiters();
            if is_idle {
                put_frame(&mut bytes, HEARTBEAT, 0, |_| {});
            }
            for part in bytes.chunks(256 << 10) {
                let written = async { socket.write_all(part).await.and(socket.flush().await) };
                let Ok(Ok(())) = timeout(stall_timeout, written).await else { break 'frames };
            }
            if is_last {
                let _ = timeout(stall_timeout, socket.shutdown()).await;
                break;
            }
        }
        self.close();
    }
}
