//! A socket that reports the progress of an upload to the request's deadline.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Weak,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::watch,
};

use crate::deadline::Deadline;

/// Linux otherwise buffers 4 MiB, and takes more only when a third of that has left. On a slow link that many uploads
/// share, that is longer than a deadline waits for progress.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 256 << 10;

pub(super) struct Socket {
    stream: TcpStream,
    deadline: watch::Receiver<Weak<Deadline>>,
    was_full: bool,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, deadline: watch::Receiver<Weak<Deadline>>) -> Self {
        // A kernel without the option still transfers the bytes.
        #[cfg(target_os = "linux")]
        drop(socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES));
        Self { stream, deadline, was_full: false }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        // The kernel also accepts bytes for a store that hangs. Only new room in a full buffer shows that some arrived.
        if self.was_full
            && matches!(written, Poll::Ready(Ok(_)))
            && let Some(deadline) = self.deadline.borrow().upgrade()
        {
            deadline.note_progress();
        }
        self.was_full = written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
