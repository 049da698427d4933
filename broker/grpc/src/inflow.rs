//! Charges the memory budget for the data that a connection has received, and that no call has taken from h2 yet.
//!
//! The `h2` crate does not tell how much of this *untaken* data it buffers, so an upper bound is charged: the bytes read from
//! the socket, minus those that calls have taken, and at most the flow control window. The count restarts at 0 whenever
//! every call is waiting for data. While the budget does not grant the charge, the socket is not read.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use alluvium_service::{
    lock,
    memory::{Budget, Share},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

use crate::header_blocks::HeaderBlocks;

/// The flow control window of a connection.
pub(crate) const CONNECTION_WINDOW: u32 = 2 << 20;
/// This much untaken data is not charged here, because it counts as part of its connection's memory.
const EXEMPT_BYTES: usize = 64 << 10;
/// How often a connection that waits for memory tries again.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The account of a connection's untaken data.
pub(crate) struct Inflow {
    state: Mutex<State>,
}

struct State {
    /// The number of calls that may have data which they have not taken.
    busy_calls: usize,
    /// An upper bound on that data.
    untaken_bytes: usize,
    memory: Share,
    budget: Budget,
}

/// Counts a call as one that may have untaken data, until it is dropped.
pub(crate) struct Busy {
    inflow: Arc<Inflow>,
}

impl Inflow {
    pub(crate) fn new(budget: Budget) -> Arc<Self> {
        let state = State { busy_calls: 0, untaken_bytes: 0, memory: budget.charge(0), budget };
        Arc::new(Self { state: Mutex::new(state) })
    }

    pub(crate) fn mark_busy(self: &Arc<Self>) -> Busy {
        lock(&self.state).busy_calls += 1;
        Busy { inflow: Arc::clone(self) }
    }

    pub(crate) fn note_taken(&self, bytes: usize) {
        let mut state = lock(&self.state);
        state.untaken_bytes = state.untaken_bytes.saturating_sub(bytes);
    }

    /// If no call is busy, forgets the bytes that are left, because they were headers and control frames, not data.
    ///
    /// Do not call this right after a read: a call becomes busy only once it has been polled and has seen its data.
    pub(crate) fn reset_if_idle(&self) {
        let mut state = lock(&self.state);
        if state.busy_calls == 0 {
            state.untaken_bytes = 0;
            state.memory.release();
        }
    }

    fn note_read(&self, bytes: usize) {
        let mut state = lock(&self.state);
        state.untaken_bytes = (state.untaken_bytes + bytes).min(CONNECTION_WINDOW as usize);
    }

    /// Charges the untaken bytes that are not charged yet. Returns false if the budget does not grant them.
    fn try_charge(&self) -> bool {
        let mut state = lock(&self.state);
        let uncharged = state.untaken_bytes.saturating_sub(EXEMPT_BYTES + state.memory.bytes());
        if uncharged == 0 {
            return true;
        }

        // `for_records` is the memory that this client may still use. The calls need some of it to take the bytes.
        let kept_for_calls = state.budget.total() / 8;
        uncharged + kept_for_calls <= state.budget.for_records() && state.memory.try_grow(uncharged)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        lock(&self.inflow.state).busy_calls -= 1;
        self.inflow.reset_if_idle();
    }
}

/// A socket whose reads are charged: data to an `Inflow`, and buffered headers to `HeaderBlocks`. Writes pass through.
pub(crate) struct MeteredSocket<S> {
    socket: S,
    inflow: Arc<Inflow>,
    header_blocks: HeaderBlocks,
    /// Set while the next read waits for memory.
    retry_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> MeteredSocket<S> {
    pub(crate) fn new(socket: S, inflow: Arc<Inflow>) -> Self {
        let header_blocks = HeaderBlocks::new(lock(&inflow.state).budget.charge(0));
        Self { socket, inflow, header_blocks, retry_timer: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.inflow.try_charge() {
            let timer = self.retry_timer.get_or_insert_with(|| Box::pin(sleep(MEMORY_RETRY_INTERVAL)));
            ready!(timer.as_mut().poll(context));
            self.retry_timer = None;
            self.inflow.reset_if_idle();
        }
        self.retry_timer = None;

        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;

        let read = &buffer.filled()[start..];
        self.inflow.note_read(read.len());
        Poll::Ready(self.header_blocks.charge(read))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
