//! Reads a connection's frames, within the memory budget. An idle connection keeps only a small buffer.

use std::time::Duration;

use alluvium_service::memory::{Budget, Share, Transfer};
use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, sleep, timeout},
};

use crate::{
    content::{MEMORY_TIMEOUT, exhausted, reject},
    frame::{End, Fault, Frame, MAX_FRAME_BYTES, OVERHEAD},
};

const HANDSHAKE_FRAME_BYTES: usize = 16 << 10;
/// A buffer of this size is exempt from the budget.
const IDLE_BYTES: usize = HANDSHAKE_FRAME_BYTES + OVERHEAD;
/// The size of the buffer while the client sends faster than it is read, and the silence that ends that.
const BUSY_BYTES: usize = 2 * MAX_FRAME_BYTES;
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a connection that waits for memory tries again.
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Frames {
    pub(crate) socket: Box<dyn AsyncRead + Send + Unpin>,
    buffer: BytesMut,
    /// Covers a buffer that is larger than `IDLE_BYTES`.
    memory: Option<Share>,
    is_busy: bool,
    /// `None` until the client has authenticated.
    pub(crate) budget: Option<Budget>,
    pub(crate) max_bytes: usize,
    /// How long the client may stay silent.
    pub(crate) timeout: Duration,
}

impl Frames {
    pub(crate) fn new(socket: impl AsyncRead + Send + Unpin + 'static, timeout: Duration) -> Self {
        Self {
            socket: Box::new(socket),
            buffer: BytesMut::new(),
            memory: None,
            is_busy: false,
            budget: None,
            max_bytes: HANDSHAKE_FRAME_BYTES,
            timeout,
        }
    }

    /// The next frame, if it has been read already.
    pub(crate) fn buffered(&mut self) -> Result<Option<Frame>, Fault> {
        Frame::split(&mut self.buffer, self.max_bytes)
    }

    /// Reads more. Call it after `buffered` has returned `None`. A frame with a payload of up to `reserved` bytes does not
    /// wait for memory, or messages that hold theirs could wait for one another. Cancel-safe.
    pub(crate) async fn fill(&mut self, reserved: usize) -> Result<(), End> {
        let mut since = None;
        while !self.make_room(reserved) {
            if since.get_or_insert_with(Instant::now).elapsed() > MEMORY_TIMEOUT {
                return Err(self.budget.as_ref().map_or_else(exhausted, reject).into());
            }
            sleep(MEMORY_INTERVAL).await;
        }
        let silence = if self.is_busy { BUSY_TIMEOUT } else { self.timeout };
        self.is_busy = match timeout(silence, self.socket.read_buf(&mut self.buffer)).await {
            Ok(Ok(bytes @ 1..)) => bytes >= IDLE_BYTES / 2,
            Err(_) if self.is_busy => false,
            _ => return Err(End::Lost),
        };
        Ok(())
    }

    /// Returns false if the next read has to wait for memory.
    fn make_room(&mut self, reserved: usize) -> bool {
        let frame = Frame::announced_bytes(&self.buffer) + OVERHEAD;
        // Buffers that are larger than their frames must not cause the pressure that makes frames wait.
        let has_plenty = |budget: &Budget| budget.for_records() >= budget.total() / 8;
        let is_generous = self.is_busy && self.budget.as_ref().is_some_and(has_plenty);
        let size = if is_generous { BUSY_BYTES } else { frame.max(IDLE_BYTES) };
        let current = self.memory.as_ref().map_or(IDLE_BYTES, Share::bytes);
        let has_room = || self.budget.as_ref().is_some_and(|it| it.has_room_for(Transfer::LargePacket));
        if frame > current.max(reserved + OVERHEAD) && !has_room() {
            return false;
        }
        let spare = frame.max(size * 3 / 4) - self.buffer.len();
        if size != current || !self.buffer.try_reclaim(spare) {
            self.memory = match &self.budget {
                Some(budget) if size > IDLE_BYTES => Some(budget.charge(size)),
                _ => None,
            };
            let begun = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(size));
            self.buffer.extend_from_slice(&begun);
        }
        true
    }

    pub(crate) async fn next(&mut self) -> Result<Frame, End> {
        loop {
            match self.buffered()? {
                Some(frame) => return Ok(frame),
                None => self.fill(0).await?,
            }
        }
    }
}
