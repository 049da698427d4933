//! A TCP stream that follows its task to another runtime, even from inside a TLS stream. Otherwise the runtime that
//! accepted the connection would keep polling for its events, and wake the other runtime for each of them.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    runtime::{self, Handle},
};

pub(super) struct Movable {
    /// `None` after a failed move.
    stream: Option<TcpStream>,
    /// The runtime with which the stream is registered.
    runtime: runtime::Id,
}

impl Movable {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream: Some(stream), runtime: Handle::current().id() }
    }

    /// The stream, registered with the current runtime.
    fn stream(self: Pin<&mut Self>) -> io::Result<Pin<&mut TcpStream>> {
        let this = self.get_mut();

        let current = Handle::current().id();
        if this.runtime != current {
            this.runtime = current;
            if let Some(stream) = this.stream.take() {
                let unregistered = stream.into_std()?;
                this.stream = Some(TcpStream::from_std(unregistered)?);
            }
        }

        this.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for Movable {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Movable {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(context)
    }
}
