//! Reads a connection's packets, within the memory budget. An idle connection keeps only a small buffer.

use std::{future::ready, ops::Range, time::Duration};

use alluvium_service::memory::{Budget, Share, Transfer};
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, sleep},
};

use crate::{
    packet,
    properties::varint,
    reason::{Code, Reason},
};

pub(crate) const MAX_PACKET_BYTES: usize = 1 << 20;
/// This much of the buffer is exempt from the budget.
const IDLE_BYTES: usize = 512;
const BURST_BYTES: usize = 64 << 10;
/// How often a connection that waits for memory tries again.
pub(crate) const MEMORY_INTERVAL: Duration = Duration::from_millis(20);

/// The place of the first packet's body, if the input has its length. It may end beyond the input.
fn body_of(input: &[u8]) -> Result<Option<Range<usize>>, Reason> {
    let Some(mut rest) = input.get(1..).filter(|it| it.len() >= 4 || it.iter().any(|it| *it < 0x80)) else {
        return Ok(None);
    };
    let length = varint(&mut rest)? as usize;
    let start = input.len() - rest.len();
    Ok(Some(start..start + length))
}

/// The place of the first packet's body, if the input has the whole packet.
pub(crate) fn frame(input: &[u8], max_bytes: usize) -> Result<Option<Range<usize>>, Reason> {
    match body_of(input)? {
        Some(Range { end, .. }) if end > max_bytes => {
            Err(Code::TooLarge.because(format!("the packet has {end} bytes, and the limit is {max_bytes}")))
        }
        body => Ok(body.filter(|it| it.end <= input.len())),
    }
}

pub(crate) struct Input<R> {
    socket: R,
    buffer: Vec<u8>,
    /// The bytes before this have been decoded.
    start: usize,
    budget: Budget,
    /// Covers the buffer, or the whole packet that is being read into it.
    memory: Share,
    /// When the first bytes of the next packet were read.
    pub(crate) begun: Option<Instant>,
}

impl<R: AsyncRead + Unpin> Input<R> {
    pub(crate) fn new(socket: R, budget: &Budget) -> Self {
        Self {
            socket,
            buffer: Vec::new(),
            start: 0,
            budget: budget.clone(),
            memory: budget.charge(0),
            begun: None,
        }
    }

    /// Charges the buffer to the user who has authenticated.
    pub(crate) fn set_budget(&mut self, budget: &Budget) {
        (self.budget, self.memory) = (budget.clone(), budget.charge(self.memory.bytes()));
    }

    /// The first byte and the body of the next packet that has been read.
    pub(crate) fn next(&mut self, max_bytes: usize) -> Result<Option<(u8, Bytes)>, Reason> {
        let input = &self.buffer[self.start..];
        let Some(body) = frame(input, max_bytes)? else {
            self.begun = (!input.is_empty()).then(|| self.begun.unwrap_or_else(Instant::now));
            return Ok(None);
        };
        (self.start, self.begun) = (self.start + body.end, None);
        Ok(Some((input[0], Bytes::copy_from_slice(&input[body]))))
    }

    /// Charges a packet while it is handled. One that fits the buffer of an idle connection is exempt too.
    pub(crate) fn charge_decoded(&self, body: &[u8]) -> Option<Share> {
        (body.len() > IDLE_BYTES).then(|| self.budget.charge(packet::memory_of(body.len())))
    }

    /// Prepares the next read, and returns false if that has to wait for memory. Call it after `next` has returned `None`.
    pub(crate) fn make_room(&mut self) -> bool {
        if self.start > 0 {
            let (capacity, was_full) = (self.buffer.capacity(), self.buffer.len() == self.buffer.capacity());
            self.buffer.drain(..std::mem::take(&mut self.start));
            // Buffers that are larger than their packets must not cause the pressure that makes packets wait.
            let has_plenty = self.budget.for_records() >= self.budget.total() / 8;
            if was_full && capacity < BURST_BYTES && has_plenty {
                // A read that has filled the buffer is likely to be followed by more.
                self.memory = self.budget.charge(4 * capacity);
                self.buffer.reserve_exact(4 * capacity - self.buffer.len());
            } else if self.buffer.is_empty() && (capacity > 4 * BURST_BYTES || !has_plenty) {
                self.shrink();
            }
        }
        if self.buffer.len() == self.buffer.capacity() {
            // A packet's memory is reserved at once. Connections that each held a part could wait for one another.
            let needed = body_of(&self.buffer).ok().flatten().map_or(0, |it| it.end).max(IDLE_BYTES);
            if needed > self.memory.bytes().max(IDLE_BYTES) {
                let transfer =
                    if needed > BURST_BYTES { Transfer::LargePacket } else { Transfer::SmallPacket };
                if !self.budget.has_room_for(transfer) {
                    return false;
                }
                self.memory = self.budget.charge(needed);
            }
            self.buffer
                .reserve_exact((2 * self.buffer.len()).max(BURST_BYTES).min(needed) - self.buffer.len());
        }
        true
    }

    /// Replaces the buffer, which is empty, with that of an idle connection.
    fn shrink(&mut self) {
        self.buffer = Vec::with_capacity(IDLE_BYTES);
        self.memory.release();
    }

    /// Reads more, and returns false at the end of the stream. Call it after `next` has returned `None`. Cancel-safe.
    pub(crate) async fn fill(&mut self) -> bool {
        while !self.make_room() {
            sleep(MEMORY_INTERVAL).await;
        }
        if self.buffer.is_empty() && self.buffer.capacity() > IDLE_BYTES {
            tokio::select! {
                biased;
                read = self.socket.read_buf(&mut self.buffer) => return read.is_ok_and(|count| count > 0),
                () = ready(()) => self.shrink(),
            }
        }
        self.socket.read_buf(&mut self.buffer).await.is_ok_and(|count| count > 0)
    }

    /// Like `fill`, but returns `None` instead of waiting.
    pub(crate) async fn try_fill(&mut self) -> Option<bool> {
        tokio::select! {
            biased;
            is_open = self.fill() => Some(is_open),
            () = ready(()) => None,
        }
    }

    /// Returns if the stream ends without a further byte.
    pub(crate) async fn abandoned(&mut self) {
        if self.start < self.buffer.len() || self.fill().await {
            std::future::pending::<()>().await;
        }
    }

    /// Reads to the end of the stream.
    pub(crate) async fn discard(&mut self) {
        let _ = tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await;
    }
}
