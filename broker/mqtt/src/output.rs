//! Writes encoded packets to a connection's socket. They count against the memory budget until they are flushed.

use std::mem;

use alluvium_service::{
    access::port::Stream,
    memory::{Budget, Share},
};
use tokio::{
    io::{AsyncWriteExt, WriteHalf},
    time::Instant,
};

pub(crate) struct Output {
    socket: WriteHalf<Box<dyn Stream>>,
    buffer: Vec<u8>,
    /// How many bytes at the start of the buffer the socket has taken.
    written: usize,
    /// When the socket last took something, or began to be waited for. `None` once everything is flushed.
    last_progress: Option<Instant>,
    memory: Share,
}

impl Output {
    pub(crate) fn new(socket: WriteHalf<Box<dyn Stream>>, budget: &Budget) -> Self {
        Self { socket, buffer: Vec::new(), written: 0, last_progress: None, memory: budget.charge(0) }
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.buffer.len() - self.written
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.last_progress.is_none()
    }

    pub(crate) fn last_progress(&self) -> Option<Instant> {
        self.last_progress
    }

    /// Queues `packets` for writing, and leaves that vector empty.
    pub(crate) fn take_from(&mut self, packets: &mut Vec<u8>, budget: &Budget) {
        if packets.is_empty() {
            return;
        }

        self.buffer.drain(..self.written);
        self.written = 0;
        if self.buffer.is_empty() {
            self.buffer = mem::take(packets);
        } else {
            self.buffer.extend(mem::take(packets));
        }

        self.memory = budget.charge(self.buffer.capacity());
        self.last_progress.get_or_insert_with(Instant::now);
    }

    /// Writes once, and flushes if nothing is left. Returns false if the socket has failed. Cancel-safe.
    pub(crate) async fn write(&mut self) -> bool {
        if self.unsent_bytes() > 0 {
            let Ok(count @ 1..) = self.socket.write(&self.buffer[self.written..]).await else { return false };
            self.written += count;
            self.last_progress = Some(Instant::now());
        }

        if self.unsent_bytes() == 0 {
            let Ok(()) = self.socket.flush().await else { return false };
            self.clear();
            self.memory.release();
        }
        true
    }

    /// Drops the bytes that are not sent.
    pub(crate) fn clear(&mut self) {
        self.buffer = Vec::new();
        self.written = 0;
        self.last_progress = None;
    }

    /// Writes all that is left, and shuts down the sending side of the socket.
    pub(crate) async fn finish(&mut self) {
        while !self.is_flushed() && self.write().await {}
        _ = self.socket.shutdown().await;
    }
}
