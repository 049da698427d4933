//! The socket below a TLS session. Unlike `BufReader`, it has a buffer only while that holds unread bytes.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::TcpStream,
};

const BUFFER_BYTES: usize = 32 << 10;

pub struct BufferedStream {
    pub(super) stream: TcpStream,
    buffer: Vec<u8>,
    position: usize,
    received: Arc<AtomicUsize>,
}

impl BufferedStream {
    /// Also returns a counter of the bytes that are received.
    pub fn counted(stream: TcpStream) -> (Self, Arc<AtomicUsize>) {
        let received = Arc::new(AtomicUsize::new(0));
        (Self { stream, buffer: Vec::new(), position: 0, received: Arc::clone(&received) }, received)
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
            ready!(this.stream.poll_read_ready(context))?;
            let mut buffer = Vec::<u8>::with_capacity(BUFFER_BYTES);
            let polled = pin!(this.stream.read_buf(&mut buffer)).poll(context);
            this.received.fetch_add(ready!(polled)?, Ordering::Relaxed);
            this.buffer = buffer;
            this.position = 0;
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
