//! The socket below a TLS session. Unlike `BufReader`, it has a buffer only while that holds unread bytes.
//!
//! librdkafka sends a TLS record for each message, and each could wake the reader. So while a frame is incomplete, the
//! socket gets a low-water mark (`SO_RCVLOWAT`) of no more than the bytes that must still arrive.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use log_store::sys;
use rustix::{buffer::spare_capacity, io::Errno};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep},
};

use super::records::{NO_LOW_WATER, Records};

/// More than the highest low-water mark, so that one read usually empties the socket.
const BUFFER_BYTES: usize = 64 << 10;

/// Bytes below the low-water mark are read after this long. The client may be waiting for that read before it sends
/// more: for an acknowledgement, with Nagle's algorithm, or for room in a small receive buffer.
const LOW_WATER_TIMEOUT: Duration = Duration::from_millis(1);

pub struct BufferedStream {
    pub(super) stream: TcpStream,
    buffer: Vec<u8>,
    position: usize,
    received: Arc<AtomicUsize>,
    records: Records,
    low_water: usize,
    /// Runs while a low-water mark is set.
    low_water_timer: Option<Pin<Box<Sleep>>>,
    /// Whether a mark may be set. After a timeout, only new bytes allow the next, so a silent client costs nothing.
    has_new_bytes: bool,
    /// Whether bytes may have arrived below a mark. Not every kernel reports them once the mark is removed.
    may_have_unreported_bytes: bool,
}

impl BufferedStream {
    /// Also returns a counter of the bytes that are received.
    pub fn counted(stream: TcpStream) -> (Self, Arc<AtomicUsize>) {
        let received = Arc::new(AtomicUsize::new(0));
        let buffered = Self {
            stream,
            buffer: Vec::new(),
            position: 0,
            received: Arc::clone(&received),
            records: Records::default(),
            low_water: NO_LOW_WATER,
            low_water_timer: None,
            has_new_bytes: false,
            may_have_unreported_bytes: false,
        };
        (buffered, received)
    }

    /// See `Socket::expect_bytes`.
    pub(super) fn expect_plaintext(&mut self, missing_bytes: usize, context: &mut Context<'_>) {
        let low_water = self.records.low_water(missing_bytes);
        if low_water == NO_LOW_WATER {
            return self.remove_low_water(context);
        }

        if std::mem::take(&mut self.has_new_bytes) && self.set_low_water(low_water) {
            let deadline = Instant::now() + LOW_WATER_TIMEOUT;
            match &mut self.low_water_timer {
                Some(timer) => timer.as_mut().reset(deadline),
                None => self.low_water_timer = Some(Box::pin(tokio::time::sleep_until(deadline))),
            }
        }

        if self.low_water_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_ready()) {
            self.remove_low_water(context);
        }
    }

    fn remove_low_water(&mut self, context: &Context<'_>) {
        if self.low_water_timer.take().is_some() {
            self.set_low_water(NO_LOW_WATER);
            self.may_have_unreported_bytes = true;
            context.waker().wake_by_ref();
        }
    }

    /// Returns whether the socket has this mark.
    fn set_low_water(&mut self, bytes: usize) -> bool {
        if bytes != self.low_water && sys::set_receive_low_water(self.stream.as_fd(), bytes).is_ok() {
            self.low_water = bytes;
        }

        self.low_water == bytes
    }

    /// Returns the bytes in the socket, which are none at its end.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        if std::mem::take(&mut self.may_have_unreported_bytes) {
            let mut buffer = Vec::<u8>::with_capacity(BUFFER_BYTES);
            match rustix::io::read(&self.stream, spare_capacity(&mut buffer)) {
                Ok(read) => {
                    self.may_have_unreported_bytes = read == BUFFER_BYTES;
                    return Poll::Ready(Ok(buffer));
                }
                Err(Errno::AGAIN) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }

        ready!(self.stream.poll_read_ready(context))?;
        let mut buffer = Vec::<u8>::with_capacity(BUFFER_BYTES);
        ready!(pin!(self.stream.read_buf(&mut buffer)).poll(context))?;
        Poll::Ready(Ok(buffer))
    }
}

impl AsyncRead for BufferedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffer.is_empty() {
            this.buffer = ready!(this.poll_receive(context))?;
            this.position = 0;
            this.received.fetch_add(this.buffer.len(), Ordering::Relaxed);
            this.records.advance(&this.buffer);
            this.has_new_bytes = true;
        }
        let end = this.buffer.len().min(this.position + into.remaining());
        into.put_slice(&this.buffer[this.position..end]);
        this.position = end;
        if end == this.buffer.len() {
            this.buffer = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BufferedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
