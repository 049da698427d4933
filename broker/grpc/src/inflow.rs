//! Charges the memory budget for what a connection has received and no call has taken yet.
//!
//! HTTP/2 does not tell how much that is. An upper bound is what was read and not taken since the last moment at which every call
//! was waiting for data, and so is the flow control window. While the budget does not grant that much, the socket is not read.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use alluvium_service::{
    lock,
    memory::{Budget, Share},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Duration, Sleep, sleep},
};

use crate::header_blocks::HeaderBlocks;

pub(crate) const CONNECTION_WINDOW: u32 = 2 << 20;
const FREE_BYTES: usize = 64 << 10;
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct Inflow(Mutex<State>);

struct State {
    /// The calls that may have data which they have not taken.
    busy: usize,
    bytes: usize,
    memory: Share,
    budget: Budget,
}

/// Marks a call as one that may have data.
pub(crate) struct Busy(Arc<Inflow>);

impl Inflow {
    pub(crate) fn new(budget: Budget) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { busy: 0, bytes: 0, memory: budget.charge(0), budget })))
    }

    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        lock(&self.0).busy += 1;
        Busy(Arc::clone(self))
    }

    pub(crate) fn taken(&self, bytes: usize) {
        let mut state = lock(&self.0);
        state.bytes = state.bytes.saturating_sub(bytes);
    }

    /// Forgets the bytes that were not for a call. The calls must have had the time to notice their data.
    pub(crate) fn reset_if_idle(&self) {
        let mut state = lock(&self.0);
        if state.busy == 0 {
            state.bytes = 0;
            state.memory.release();
        }
    }

    fn add(&self, bytes: usize) {
        let mut state = lock(&self.0);
        state.bytes = (state.bytes + bytes).min(CONNECTION_WINDOW as usize);
    }

    fn has_room(&self) -> bool {
        let mut state = lock(&self.0);
        let more = state.bytes.saturating_sub(FREE_BYTES + state.memory.bytes());
        // The calls need memory too, to take the bytes.
        more == 0
            || more + state.budget.total() / 8 <= state.budget.for_records() && state.memory.try_grow(more)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        lock(&self.0.0).busy -= 1;
        self.0.reset_if_idle();
    }
}

/// A socket whose reads count as inflow.
pub(crate) struct Metered<S> {
    socket: S,
    inflow: Arc<Inflow>,
    blocks: HeaderBlocks,
    pause: Option<Pin<Box<Sleep>>>,
}

impl<S> Metered<S> {
    pub(crate) fn new(socket: S, inflow: Arc<Inflow>) -> Self {
        let blocks = HeaderBlocks::new(lock(&inflow.0).budget.charge(0));
        Self { socket, inflow, blocks, pause: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.inflow.has_room() {
            ready!(self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE))).as_mut().poll(context));
            self.pause = None;
            self.inflow.reset_if_idle();
        }
        self.pause = None;
        let before = into.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, into))?;
        self.inflow.add(into.filled().len() - before);
        Poll::Ready(self.blocks.charge(&into.filled()[before..]))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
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
