//! Reads a connection's frames, within the memory budget. An idle connection keeps only a small buffer.

use std::time::Duration;

use alluvium_service::memory::{Budget, Share, Transfer};
use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, sleep, timeout},
};

use crate::{
    fault::{End, Fault},
    frame::{Frame, MAX_FRAME_BYTES, OVERHEAD},
    memory::{self, MEMORY_TIMEOUT},
};

/// The largest frame that is accepted before the connection is tuned.
const HANDSHAKE_FRAME_BYTES: usize = 16 << 10;
/// The size of an idle connection's buffer, which is exempt from the budget.
const IDLE_BUFFER_BYTES: usize = HANDSHAKE_FRAME_BYTES + OVERHEAD;
/// The size of a busy connection's buffer.
const BUSY_BUFFER_BYTES: usize = 2 * MAX_FRAME_BYTES;
/// A read of at least this many bytes makes the connection busy.
const BUSY_READ_BYTES: usize = IDLE_BUFFER_BYTES / 2;
/// A busy connection becomes idle after this much silence.
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a connection that waits for memory tries again.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct FrameReader {
    socket: Box<dyn AsyncRead + Send + Unpin>,
    buffer: BytesMut,
    /// The charge for a buffer that is larger than `IDLE_BUFFER_BYTES`.
    buffer_memory: Option<Share>,
    /// Whether the client sends faster than the broker reads.
    is_busy: bool,
    /// `None` until the client has authenticated.
    budget: Option<Budget>,
    max_frame_bytes: usize,
    /// How long the client may stay silent.
    max_silence: Duration,
}

impl FrameReader {
    pub(crate) fn new(socket: impl AsyncRead + Send + Unpin + 'static, max_silence: Duration) -> Self {
        Self {
            socket: Box::new(socket),
            buffer: BytesMut::new(),
            buffer_memory: None,
            is_busy: false,
            budget: None,
            max_frame_bytes: HANDSHAKE_FRAME_BYTES,
            max_silence,
        }
    }

    /// Applies the result of the handshake.
    pub(crate) fn tune(&mut self, budget: Budget, max_frame_bytes: usize, max_silence: Duration) {
        self.budget = Some(budget);
        self.max_frame_bytes = max_frame_bytes;
        self.max_silence = max_silence;
    }

    pub(crate) async fn next(&mut self) -> Result<Frame, End> {
        loop {
            match self.next_buffered()? {
                Some(frame) => return Ok(frame),
                None => self.fill(0).await?,
            }
        }
    }

    /// Returns the next frame if it has been read already.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Frame>, Fault> {
        Frame::split(&mut self.buffer, self.max_frame_bytes)
    }

    /// Reads from the socket once. Call it after `next_buffered` has returned `None`. Cancel-safe.
    ///
    /// A frame with a payload of up to `reserved_bytes` does not wait for memory. Otherwise, incomplete messages that
    /// hold their memory could wait for one another.
    pub(crate) async fn fill(&mut self, reserved_bytes: usize) -> Result<(), End> {
        let mut waiting_since = None;
        while !self.make_room(reserved_bytes) {
            if waiting_since.get_or_insert_with(Instant::now).elapsed() > MEMORY_TIMEOUT {
                let error = self.budget.as_ref().map_or_else(memory::exhausted, memory::timed_out);
                return Err(error.into());
            }
            sleep(MEMORY_RETRY_INTERVAL).await;
        }

        let read_timeout = if self.is_busy { BUSY_TIMEOUT } else { self.max_silence };
        match timeout(read_timeout, self.socket.read_buf(&mut self.buffer)).await {
            Ok(Ok(bytes_read @ 1..)) => self.is_busy = bytes_read >= BUSY_READ_BYTES,
            Err(_elapsed) if self.is_busy => self.is_busy = false,
            _ => return Err(End::Lost),
        }
        Ok(())
    }

    /// Reads and drops everything until the client closes its end of the socket.
    pub(crate) async fn discard_rest(&mut self) {
        _ = tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await;
    }

    /// Prepares the buffer for the next read. Returns false if that read has to wait for memory.
    fn make_room(&mut self, reserved_bytes: usize) -> bool {
        let frame_bytes = Frame::announced_bytes(&self.buffer) + OVERHEAD;
        let wanted_size = self.buffer_size_for(frame_bytes);
        let current_size = self.buffer_memory.as_ref().map_or(IDLE_BUFFER_BYTES, Share::bytes);

        let needs_memory = frame_bytes > current_size.max(reserved_bytes + OVERHEAD);
        if needs_memory && !self.has_budget_for_large_frame() {
            return false;
        }

        // The buffer is reused if the frame fits, and if it can still hold three quarters of `wanted_size`.
        let spare_bytes = frame_bytes.max(wanted_size * 3 / 4) - self.buffer.len();
        if wanted_size != current_size || !self.buffer.try_reclaim(spare_bytes) {
            self.replace_buffer(wanted_size);
        }
        true
    }

    fn buffer_size_for(&self, frame_bytes: usize) -> usize {
        // A busy connection gets a large buffer only while memory is plentiful, or frames would have to wait for it.
        let has_plenty = |budget: &Budget| budget.for_records() >= budget.total() / 8;

        if self.is_busy && self.budget.as_ref().is_some_and(has_plenty) {
            BUSY_BUFFER_BYTES
        } else {
            frame_bytes.max(IDLE_BUFFER_BYTES)
        }
    }

    fn has_budget_for_large_frame(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.has_room_for(Transfer::LargePacket))
    }

    fn replace_buffer(&mut self, size: usize) {
        self.buffer_memory = match &self.budget {
            Some(budget) if size > IDLE_BUFFER_BYTES => Some(budget.charge(size)),
            _ => None,
        };

        let partial_frame = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(size));
        self.buffer.extend_from_slice(&partial_frame);
    }
}
