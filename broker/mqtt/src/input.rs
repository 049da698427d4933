//! Reads a connection's packets, within the memory budget. An idle connection keeps only a small buffer.

use std::{future::ready, ops::Range, time::Duration};

use alluvium_service::{
    access::port::Stream,
    memory::{Budget, Share, Transfer},
};
use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, ReadHalf},
    time::{Instant, sleep},
};

use crate::{
    packet,
    reason::{Code, Reason},
    wire,
};

pub(crate) const MAX_PACKET_BYTES: usize = 1 << 20;
/// How often a connection that waits for memory tries again.
pub(crate) const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The size of an idle connection's buffer, which is exempt from the budget.
const IDLE_BUFFER_BYTES: usize = 512;
/// While reads fill the buffer, it grows until it has at least this size.
const BUSY_BUFFER_BYTES: usize = 64 << 10;
const BUSY_GROWTH_FACTOR: usize = 4;
/// Only a single large packet makes a buffer grow beyond this size. Such a buffer is not kept.
const MAX_KEPT_BUFFER_BYTES: usize = BUSY_GROWTH_FACTOR * BUSY_BUFFER_BYTES;

/// A packet that has been read, but not decoded.
pub(crate) struct RawPacket {
    pub(crate) first_byte: u8,
    pub(crate) body: Bytes,
}

/// The reading half of a connection, with a buffer whose size follows the traffic:
///
/// 1. It begins at 512 bytes.
/// 2. While memory is plentiful, each read that fills it makes it four times as large, until it has 64 KiB or more.
/// 3. If a single packet does not fit, the memory for all of it is reserved, and the buffer grows as the packet arrives.
/// 4. Once empty, it returns to 512 bytes if no data is ready, if memory is scarce, or if it exceeds 256 KiB.
pub(crate) struct Input {
    socket: ReadHalf<Box<dyn Stream>>,
    buffer: Vec<u8>,
    /// How many bytes at the start of the buffer `next_packet` has returned.
    consumed: usize,
    budget: Budget,
    /// The charge for the buffer, or for the whole packet that is being read into it.
    memory: Share,
    /// When the first bytes of the incomplete packet in the buffer were seen.
    pub(crate) packet_start: Option<Instant>,
}

impl Input {
    pub(crate) fn new(socket: ReadHalf<Box<dyn Stream>>, budget: &Budget) -> Self {
        Self {
            socket,
            buffer: Vec::new(),
            consumed: 0,
            budget: budget.clone(),
            memory: budget.charge(0),
            packet_start: None,
        }
    }

    /// Charges the buffer to the user who has authenticated.
    pub(crate) fn set_budget(&mut self, budget: &Budget) {
        self.budget = budget.clone();
        self.memory = budget.charge(self.memory.bytes());
    }

    /// Returns the next packet if it has been read completely.
    pub(crate) fn next_packet(&mut self, max_bytes: usize) -> Result<Option<RawPacket>, Reason> {
        let unread = &self.buffer[self.consumed..];

        let Some(body) = complete_body_range(unread, max_bytes)? else {
            if unread.is_empty() {
                self.packet_start = None;
            } else {
                self.packet_start.get_or_insert_with(Instant::now);
            }
            return Ok(None);
        };

        self.consumed += body.end;
        self.packet_start = None;
        Ok(Some(RawPacket { first_byte: unread[0], body: Bytes::copy_from_slice(&unread[body]) }))
    }

    /// Charges the memory of a packet while it is handled. One that fits the buffer of an idle connection is exempt.
    pub(crate) fn charge_decoded(&self, body: &[u8]) -> Option<Share> {
        if body.len() <= IDLE_BUFFER_BYTES {
            return None;
        }
        Some(self.budget.charge(packet::memory_of(body.len())))
    }

    /// Reads from the socket once, and returns false at the end of the stream. Cancel-safe.
    ///
    /// Call it after `next_packet` has returned `None`.
    pub(crate) async fn fill(&mut self) -> bool {
        while !self.make_room() {
            sleep(MEMORY_RETRY_INTERVAL).await;
        }

        // If no bytes are ready, shrink a large buffer before waiting for them.
        if self.buffer.is_empty() && self.buffer.capacity() > IDLE_BUFFER_BYTES {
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

    /// Prepares the buffer for the next read, and returns false if that has to wait for memory.
    ///
    /// Call it after `next_packet` has returned `None`.
    pub(crate) fn make_room(&mut self) -> bool {
        if self.consumed > 0 {
            self.remove_consumed();
        }
        self.buffer.len() < self.buffer.capacity() || self.grow_for_packet()
    }

    /// Returns if the stream ends without a further byte. Otherwise, it never returns.
    pub(crate) async fn abandoned(&mut self) {
        if self.consumed < self.buffer.len() || self.fill().await {
            std::future::pending::<()>().await;
        }
    }

    /// Reads and drops everything until the client closes its end of the socket.
    pub(crate) async fn discard_rest(&mut self) {
        _ = tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await;
    }

    /// Removes the consumed bytes, and adapts the buffer's size to how fast the client sends.
    fn remove_consumed(&mut self) {
        let capacity = self.buffer.capacity();
        let was_full = self.buffer.len() == capacity;
        self.buffer.drain(..self.consumed);
        self.consumed = 0;

        // A busy connection gets a large buffer only while memory is plentiful, or packets would have to wait for it.
        let has_plenty = self.budget.for_records() >= self.budget.total() / 8;
        if was_full && capacity < BUSY_BUFFER_BYTES && has_plenty {
            // A read that has filled the buffer is likely to be followed by more.
            let new_capacity = BUSY_GROWTH_FACTOR * capacity;
            self.memory = self.budget.charge(new_capacity);
            self.buffer.reserve_exact(new_capacity - self.buffer.len());
        } else if self.buffer.is_empty() && (capacity > MAX_KEPT_BUFFER_BYTES || !has_plenty) {
            // A single large packet has left the buffer oversized, or its memory is needed elsewhere.
            self.shrink();
        }
    }

    /// Enlarges a buffer that an incomplete packet has filled. Returns false if there is no memory for that packet.
    fn grow_for_packet(&mut self) -> bool {
        let packet_bytes = body_range(&self.buffer).ok().flatten().map_or(0, |body| body.end);
        let needed = packet_bytes.max(IDLE_BUFFER_BYTES);

        // The memory for the whole packet is reserved at once. Connections that each held a part could wait for one
        // another.
        if needed > self.memory.bytes().max(IDLE_BUFFER_BYTES) {
            let transfer =
                if needed > BUSY_BUFFER_BYTES { Transfer::LargePacket } else { Transfer::SmallPacket };
            if !self.budget.has_room_for(transfer) {
                return false;
            }
            self.memory = self.budget.charge(needed);
        }

        // The allocation only grows as the bytes arrive.
        let new_capacity = (2 * self.buffer.len()).max(BUSY_BUFFER_BYTES).min(needed);
        self.buffer.reserve_exact(new_capacity - self.buffer.len());
        true
    }

    /// Replaces the buffer, which is empty, with that of an idle connection.
    fn shrink(&mut self) {
        self.buffer = Vec::with_capacity(IDLE_BUFFER_BYTES);
        self.memory.release();
    }
}

/// Where the body of the first packet is, if `input` has that whole packet. Fails as soon as its size is known to
/// exceed `max_bytes`.
pub(crate) fn complete_body_range(input: &[u8], max_bytes: usize) -> Result<Option<Range<usize>>, Reason> {
    let Some(body) = body_range(input)? else { return Ok(None) };

    let packet_bytes = body.end;
    if packet_bytes > max_bytes {
        let text = format!("the packet has {packet_bytes} bytes, and the limit is {max_bytes}");
        return Err(Code::TooLarge.because(text));
    }
    Ok((packet_bytes <= input.len()).then_some(body))
}

/// Where the body of the first packet is, if `input` has its length. The range may end beyond the input.
fn body_range(input: &[u8]) -> Result<Option<Range<usize>>, Reason> {
    let Some((_first_byte, mut rest)) = input.split_first() else { return Ok(None) };
    if !wire::has_varint(rest) {
        return Ok(None);
    }

    let length = wire::varint(&mut rest)? as usize;
    let start = input.len() - rest.len();
    Ok(Some(start..start + length))
}
