//! Serves one HTTP connection, on the admin port or `http.listen`, and enforces its timeouts.

use std::{
    convert::Infallible,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

pub use alluvium_service::access::port::Stream;
use alluvium_service::{lock, memory::Share};
use axum::response::Response;
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Sleep, sleep},
};

/// Timeouts for receiving the headers of a connection's first request and of each later request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection is closed if writing a response makes no progress for this long.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request line and headers.
const HEAD_BYTES: usize = 128 << 10;
/// This much of each connection's read buffer is exempt from the memory budget.
const FREE_BYTES: usize = 16 << 10;

/// Charges a connection's read buffer to the memory budget. The buffer never shrinks, so its peak size is charged.
pub struct Buffered(Mutex<ReadBuffer>);

struct ReadBuffer {
    /// The bytes that have been read from the socket, but not yet consumed.
    pending_bytes: usize,
    memory: Share,
}

impl Buffered {
    pub fn new(memory: Share) -> Arc<Self> {
        Arc::new(Self(Mutex::new(ReadBuffer { pending_bytes: 0, memory })))
    }

    /// Resets the buffered byte count after request headers, a body chunk or a WebSocket message have been consumed.
    pub fn consumed(&self) {
        lock(&self.0).pending_bytes = 0;
    }

    /// Subtracts the size of a consumed WebSocket control frame from the buffered byte count. The count is not reset to
    /// zero, because fragments of an incomplete message may still be buffered.
    pub fn consumed_control_frame(&self, payload: usize) {
        const HEADER_AND_MASK: usize = 6;

        let mut buffer = lock(&self.0);
        buffer.pending_bytes = buffer.pending_bytes.saturating_sub(HEADER_AND_MASK + payload);
    }

    /// Charges a buffer of at least `bytes`.
    pub(crate) fn reserve(&self, bytes: usize) -> io::Result<()> {
        let mut buffer = lock(&self.0);
        let missing = bytes.saturating_sub(FREE_BYTES + buffer.memory.bytes());
        if missing > 0 && !buffer.memory.try_grow(missing) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(())
    }

    /// Counts and charges bytes that were just read.
    fn add(&self, bytes: usize) -> io::Result<()> {
        let pending_bytes = {
            let mut buffer = lock(&self.0);
            buffer.pending_bytes += bytes;
            buffer.pending_bytes
        };
        self.reserve(pending_bytes)
    }
}

/// A socket whose writes time out, and whose reads are charged to `buffered`.
///
/// The admin port has no `buffered`, because it is outside the memory budget.
pub struct Timed {
    stream: Box<dyn Stream>,
    write_timeout: Duration,
    /// Runs while a write is pending.
    stall_timer: Option<Pin<Box<Sleep>>>,
    buffered: Option<Arc<Buffered>>,
}

impl Timed {
    pub fn new(stream: Box<dyn Stream>, write_timeout: Duration, buffered: Option<Arc<Buffered>>) -> Self {
        Self { stream, write_timeout, stall_timer: None, buffered }
    }

    /// Passes on the result of a write, or fails if writes have been pending for too long.
    fn with_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stall_timer = None;
            return polled;
        }

        let timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(self.write_timeout)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Timed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;

        if let Some(buffered) = &self.buffered {
            buffered.add(into.filled().len() - before)?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Timed {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.with_write_timeout(context, polled)
    }

    /// Without vectored writes, hyper would copy each response into its own buffer, outside the memory budget.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_flush(context) {
            Poll::Pending => self.with_write_timeout(context, Poll::Pending),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(context);
        self.with_write_timeout(context, polled)
    }
}

/// Whether the client begins with the preface of HTTP/2. The bytes stay in the socket.
///
/// Returns `None` if the client sends none in time, or before `stop`.
pub async fn has_http2_preface(stream: &TcpStream, stop: impl Future<Output = ()>) -> Option<bool> {
    let mut start = [0; 3];
    tokio::select! {
        biased;
        peeked = stream.peek(&mut start) => peeked.ok().map(|_| start == *b"PRI"),
        () = sleep(FIRST_REQUEST_TIMEOUT) => None,
        () = stop => None,
    }
}

/// Serves requests until the client disconnects or times out. When `stop` resolves, finishes the current request and
/// closes.
pub async fn serve<F>(stream: Timed, respond: impl Fn(Request<Incoming>) -> F, stop: impl Future<Output = ()>)
where
    F: Future<Output = Result<Response, Infallible>>,
{
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request| {
        has_request.store(true, Ordering::Relaxed);
        respond(request)
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection.with_upgrades());

    let first_request_timeout = async {
        sleep(FIRST_REQUEST_TIMEOUT).await;
        if has_request.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        _ = &mut connection => {}
        () = first_request_timeout => {}
        () = stop => {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }
}
