//! One HTTP connection, of the admin port or of `http.listen`, with its deadlines.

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

use alluvium_service::{budget::Share, queues::lock};
use axum::response::Response;
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

/// A connection ends if the head of its first request has not come after this time, or that of a later one after that.
const FIRST_REQUEST: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(60);
/// A connection ends if its client reads nothing of a response for so long.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Most bytes of a request's line and headers.
const HEAD_BYTES: usize = 128 << 10;
/// So much of a connection's read buffer is not counted.
const FREE_BYTES: usize = 16 << 10;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Counts a connection's read buffer against the memory budget. The buffer does not shrink, so its largest size counts.
pub struct Buffered(Mutex<(usize, Share)>);

impl Buffered {
    pub fn new(share: Share) -> Arc<Self> {
        Arc::new(Self(Mutex::new((0, share))))
    }

    /// A head, a piece of a body or a WebSocket message has left the buffer.
    pub fn consumed(&self) {
        lock(&self.0).0 = 0;
    }

    /// A WebSocket control frame has left the buffer. The fragments of a message around it have not.
    pub fn consumed_control_frame(&self, payload: usize) {
        const HEADER_AND_MASK: usize = 6;
        let buffered = &mut lock(&self.0).0;
        *buffered = buffered.saturating_sub(HEADER_AND_MASK + payload);
    }

    fn add(&self, bytes: usize) -> io::Result<()> {
        let (buffered, share) = &mut *lock(&self.0);
        *buffered += bytes;
        let more = buffered.saturating_sub(FREE_BYTES + share.bytes());
        if more == 0 || share.try_grow(more) { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
    }
}

/// A socket whose writes time out.
pub struct Timed {
    stream: Box<dyn Stream>,
    write_timeout: Duration,
    stalled: Option<Pin<Box<Sleep>>>,
    buffered: Option<Arc<Buffered>>,
}

impl Timed {
    pub fn new(stream: Box<dyn Stream>, write_timeout: Duration, buffered: Option<Arc<Buffered>>) -> Self {
        Self { stream, write_timeout, stalled: None, buffered }
    }

    fn in_time<T>(&mut self, context: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stalled = None;
            return polled;
        }
        ready!(
            self.stalled.get_or_insert_with(|| Box::pin(sleep(self.write_timeout))).as_mut().poll(context)
        );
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
        Poll::Ready(self.buffered.as_ref().map_or(Ok(()), |it| it.add(into.filled().len() - before)))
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
        self.in_time(context, polled)
    }

    /// Otherwise hyper copies each response into a buffer of its own, which the budget does not count.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_flush(context) {
            Poll::Pending => self.in_time(context, Poll::Pending),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(context);
        self.in_time(context, polled)
    }
}

/// Serves requests until the client leaves or is too slow. After `stop` the running request is the last.
pub async fn serve<F>(stream: Timed, respond: impl Fn(Request<Incoming>) -> F, stop: impl Future<Output = ()>)
where
    F: Future<Output = Result<Response, Infallible>>,
{
    let has_asked = AtomicBool::new(false);
    let service = service_fn(|request| {
        has_asked.store(true, Ordering::Relaxed);
        respond(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .max_buf_size(HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection.with_upgrades());
    let silence = async {
        sleep(FIRST_REQUEST).await;
        if has_asked.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        _ = &mut connection => {}
        () = silence => {}
        () = stop => {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }
}
