//! Reads request frames from the socket, within the memory budget.

use std::{
    pin::pin,
    task::{Context, Poll},
};

use alluvium_security::socket::Socket;
use alluvium_service::memory::Share;
use bytes::{Buf, BytesMut};
use tokio::{io::AsyncReadExt, time::Instant};

use super::{
    Close, Connection, Frame, PREFIX_BYTES, PROGRESS_INTERVAL, PartialFrame, deadlines::Progress,
    other_protocol, read_size,
};

impl Connection {
    /// Reads the available bytes. Returns true if they filled the buffer, so more may be waiting.
    pub(super) fn read(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Result<bool, Close> {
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
    pub(super) fn missing_bytes(&self) -> usize {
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
    pub(super) fn next_frame(&mut self, context: &mut Context<'_>) -> Result<Option<Frame>, Close> {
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
        Ok(Some(Frame { body, share: frame.share, arrived: self.last_active, was_postponed: false }))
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
        let limit = self.broker.config().request_max_bytes.min(self.broker.budget.largest());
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
}
