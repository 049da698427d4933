//! A connection's queue of unsent responses. Responses are kept as separate pieces to avoid copying.
//!
//! The in-memory pieces of all ready responses are sent in one vectored write. From the first file range on, a blocking
//! thread sends the pieces, using a duplicate of the socket's descriptor.

mod file;
mod tls;

use std::{
    collections::VecDeque,
    future::Future,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use alluvium_protocol::Piece;
use alluvium_security::socket::Socket;
use alluvium_service::memory::Share;
use bytes::{Buf, Bytes};
use log_store::LogSlice;
use prometheus::Histogram;
use replication::Pacer;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::{
    io::{AsyncWrite, Interest},
    net::TcpStream,
    task::JoinHandle,
    time::Instant,
};

/// A connection yields to other connections after writing this many bytes from memory. The limit is needed because
/// copying the bytes into the kernel occupies the worker.
const TURN_BYTES: usize = 512 << 10;
/// Maximum number of slices per vectored write (Linux allows 1,024).
const SLICES: usize = 128;

fn len(piece: &Piece) -> usize {
    match piece {
        Piece::Encoded(bytes) | Piece::Slice(LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes)) => bytes.len(),
        Piece::Slice(LogSlice::File { len, .. }) => *len,
    }
}

/// An encoded response, ready to be written.
#[derive(Debug, Default)]
pub struct EncodedResponse {
    /// The response bytes, starting with the length prefix.
    pub pieces: Vec<Piece>,
    /// The throttle time: how long the connection accepts no requests after this response.
    pub delay: Duration,
}

impl EncodedResponse {
    pub(crate) fn size(&self) -> usize {
        self.pieces.iter().map(len).sum()
    }

    /// The bytes to charge to the memory budget for this response. Records in the page cache are not counted.
    pub(crate) fn memory(&self) -> usize {
        self.pieces
            .iter()
            .filter(|piece| matches!(piece, Piece::Encoded(_) | Piece::Slice(LogSlice::Bytes(_))))
            .map(len)
            .sum()
    }
}

impl From<Vec<Piece>> for EncodedResponse {
    fn from(pieces: Vec<Piece>) -> Self {
        Self { pieces, delay: Duration::ZERO }
    }
}

/// Bookkeeping for a queued response. Once its last byte is written, its memory is released and its send time is
/// recorded.
#[derive(Debug)]
struct Receipt {
    /// The value that `Output::removed` reaches when this response is fully written.
    until: u64,
    ready: Instant,
    send: Histogram,
    share: Share,
}

/// The response queue of one connection.
#[derive(Debug, Default)]
pub struct Output {
    pieces: VecDeque<Piece>,
    bytes: usize,
    receipts: VecDeque<Receipt>,
    /// The number of pieces ever added to the queue.
    added: u64,
    /// The number of pieces ever removed from the queue.
    removed: u64,
    /// The blocking thread that is sending the first pieces.
    sending: Option<JoinHandle<io::Result<usize>>>,
    /// TLS only: plaintext copied from the front of the queue.
    collected: Bytes,
    /// TLS only: the file read in progress.
    reading: Option<JoinHandle<io::Result<Bytes>>>,
    /// TLS only: whether encrypted bytes are waiting for the socket.
    unflushed: bool,
}

impl Output {
    /// Bytes not yet written to the socket.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes of the memory budget held by unsent responses.
    pub(crate) fn memory(&self) -> usize {
        self.receipts.iter().map(|receipt| receipt.share.bytes()).sum()
    }

    /// Whether everything has been written to the socket.
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && !self.unflushed
    }

    /// Queues a response. Once it is written, its memory reservation (`share`) is released, and the time elapsed since
    /// `ready` is recorded in the `send` histogram.
    pub fn push(&mut self, response: EncodedResponse, share: Share, ready: Instant, send: &Histogram) {
        for piece in response.pieces {
            if len(&piece) > 0 {
                self.bytes += len(&piece);
                self.added += 1;
                self.pieces.push_back(piece);
            }
        }
        self.receipts.push_back(Receipt { until: self.added, ready, send: send.clone(), share });
    }

    /// Writes until the queue is empty (`Ready`) or the socket is full. Also yields after writing `TURN_BYTES` from
    /// memory. Always adds the number of bytes written to `written`.
    pub fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        pacer: &Arc<Pacer>,
        written: &mut u64,
    ) -> Poll<io::Result<()>> {
        let stream = match socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => return self.poll_write_tls(stream, context, pacer, written),
        };

        let mut turn = TURN_BYTES;
        loop {
            let sent = match self.pieces.front() {
                None => break,
                Some(Piece::Encoded(_) | Piece::Slice(LogSlice::Bytes(_) | LogSlice::Mapped(_))) => {
                    if turn == 0 {
                        context.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    let sent = ready!(self.poll_write_bytes(stream, context, turn))?;
                    turn -= sent;
                    sent
                }
                Some(Piece::Slice(LogSlice::File { .. })) => {
                    ready!(self.poll_send_file(stream, context, pacer))?
                }
            };
            *written += sent as u64;
            self.advance(sent);
        }
        self.observe_send_times();
        Poll::Ready(Ok(()))
    }

    /// Writes at most `limit` bytes.
    fn poll_write_bytes(
        &self,
        stream: &mut TcpStream,
        context: &mut Context<'_>,
        limit: usize,
    ) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let mut count = 0;
        let mut left = limit;
        for piece in self.pieces.iter().take(SLICES) {
            let (Piece::Encoded(bytes) | Piece::Slice(LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes))) =
                piece
            else {
                break;
            };
            if left == 0 {
                break;
            }
            slices[count] = IoSlice::new(&bytes[..bytes.len().min(left)]);
            left -= slices[count].len();
            count += 1;
        }

        let sent = if count == 1 {
            ready!(Pin::new(stream).poll_write(context, &slices[0]))?
        } else {
            ready!(Pin::new(stream).poll_write_vectored(context, &slices[..count]))?
        };
        if sent == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        Poll::Ready(Ok(sent))
    }

    /// Sends the file range at the front of the queue, and the pieces after it, from a blocking thread. Resolves to the number of bytes sent.
    fn poll_send_file(
        &mut self,
        stream: &TcpStream,
        context: &mut Context<'_>,
        pacer: &Arc<Pacer>,
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(sending) = &mut self.sending {
                let result = ready!(Pin::new(sending).poll(context));
                self.sending = None;
                match result.map_err(io::Error::other)? {
                    Ok(sent) => return Poll::Ready(Ok(sent)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => clear_write_readiness(stream),
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }

            ready!(stream.poll_write_ready(context))?;
            let socket = rustix::io::dup(stream)?;
            let pieces = self.pieces_for_thread();
            let pacer = Arc::clone(pacer);
            self.sending = Some(tokio::task::spawn_blocking(move || file::send(&socket, &pieces, &pacer)));
        }
    }

    /// The first pieces, up to a run of in-memory ones for which a vectored write is cheaper.
    fn pieces_for_thread(&self) -> Vec<Piece> {
        let is_file = |piece: &Piece| matches!(piece, Piece::Slice(LogSlice::File { .. }));
        let mut pieces = Vec::new();
        let mut in_memory = 0;
        for piece in self.pieces.iter().take(SLICES) {
            in_memory = if is_file(piece) { 0 } else { in_memory + 1 };
            if in_memory > 1 {
                break;
            }
            pieces.push(piece.clone());
        }
        pieces
    }

    /// Removes `sent` bytes from the front of the queue.
    fn advance(&mut self, mut sent: usize) {
        self.bytes -= sent;
        while sent > 0 {
            let Some(piece) = self.pieces.front_mut() else { break };
            let whole = len(piece);
            if sent >= whole {
                sent -= whole;
                self.removed += 1;
                self.pieces.pop_front();
                continue;
            }

            match piece {
                Piece::Encoded(bytes) | Piece::Slice(LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes)) => {
                    bytes.advance(sent)
                }
                Piece::Slice(LogSlice::File { position, len, .. }) => {
                    *position += sent as u64;
                    *len -= sent;
                }
            }
            sent = 0;
        }
        self.observe_send_times();
    }

    /// Records the send time of each response that is fully written, and releases its memory.
    fn observe_send_times(&mut self) {
        while self.receipts.front().is_some_and(|receipt| receipt.until <= self.removed) {
            if let Some(receipt) = self.receipts.pop_front() {
                receipt.send.observe(receipt.ready.elapsed().as_secs_f64());
            }
        }
    }
}

/// Clears Tokio's cached write readiness after another thread found the socket full. If the socket has since become
/// writable, Tokio may already have received that event and would not get another. In that case the readiness is left
/// set.
fn clear_write_readiness(stream: &TcpStream) {
    let probe = || {
        let mut socket = [PollFd::new(stream, PollFlags::OUT)];
        match poll(&mut socket, Some(&Timespec::default()))? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    };

    // Ignore errors: the next write will hit and report the same one.
    let _: io::Result<()> = stream.try_io(Interest::WRITABLE, probe);
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use log_store::disk::{Access, Disk, RealDisk};
    use tokio::{
        io::AsyncReadExt,
        net::TcpListener,
        time::{sleep, timeout},
    };

    use super::*;

    /// Returns three sockets: the client's end of a connection, the broker's end, and a duplicate of the broker's end.
    /// The sending thread uses such a duplicate.
    async fn connected() -> (TcpStream, TcpStream, OwnedFd) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
        let stream = server.expect("accepted").0;
        let socket = rustix::io::dup(&stream).expect("a descriptor");
        (client.expect("connected"), stream, socket)
    }

    /// The socket fills up many times, within file ranges and between them.
    #[tokio::test]
    async fn file_ranges_and_the_bytes_between_them_arrive_in_order() {
        let dir = tempfile::tempdir().expect("a directory");
        let content: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
        std::fs::write(dir.path().join("log"), &content).expect("a file");
        let file = RealDisk.open(&dir.path().join("log"), Access::Read).expect("an open file");

        let mut pieces = Vec::new();
        let mut expected = Vec::new();
        for position in 0..20 {
            let len = content.len() >> (position % 8 * 2 + 1);
            pieces.push(Piece::Slice(LogSlice::File {
                file: Arc::clone(&file),
                position: position as u64,
                len,
            }));
            expected.extend_from_slice(&content[position..][..len]);
            for _ in 0..position % 4 {
                pieces.push(Piece::Encoded(Bytes::from_static(b"between")));
                expected.extend_from_slice(b"between");
            }
        }

        let (mut client, stream, _) = connected().await;
        let mut socket = Socket::Plain(stream);
        let mut output = Output { bytes: expected.len(), pieces: pieces.into(), ..Output::default() };
        let pacer = Arc::default();
        let mut written = 0;
        let send =
            std::future::poll_fn(|context| output.poll_write(&mut socket, context, &pacer, &mut written));

        let mut received = vec![0; expected.len()];
        let receive = async {
            for chunk in received.chunks_mut(1 << 20) {
                sleep(Duration::from_millis(10)).await;
                client.read_exact(chunk).await.expect("the socket is open");
            }
        };
        tokio::join!(send, receive).0.expect("all is sent");
        assert!(received == expected && written == expected.len() as u64);
    }

    /// Tests a race. The `sendfile` thread finds the socket full. Before the connection task receives that result, the
    /// socket becomes writable again. The task must still see the socket as writable.
    #[tokio::test]
    async fn write_readiness_is_not_lost_in_a_race() {
        let (mut client, stream, socket) = connected().await;
        let mut buffer = vec![0; 1 << 20];
        for _ in 0..3 {
            stream.writable().await.expect("the socket is open");
            while rustix::io::write(&socket, &buffer).is_ok() {}
            while let Ok(read) = timeout(Duration::from_millis(20), client.read(&mut buffer)).await {
                read.expect("the socket is open");
            }
            sleep(Duration::from_millis(5)).await;
            clear_write_readiness(&stream);
            timeout(Duration::from_secs(20), stream.writable())
                .await
                .expect("there is room")
                .expect("the socket is open");
        }
    }

    #[tokio::test]
    async fn a_full_socket_is_waited_for() {
        let (mut client, stream, socket) = connected().await;
        let mut buffer = vec![0; 1 << 20];
        stream.writable().await.expect("the socket is open");
        // A full socket may have room again a moment later, as the client's end accepts more bytes. So fill the socket
        // several times.
        for _ in 0..5 {
            while rustix::io::write(&socket, &buffer).is_ok() {}
            sleep(Duration::from_millis(10)).await;
        }
        clear_write_readiness(&stream);
        assert!(timeout(Duration::from_millis(20), stream.writable()).await.is_err(), "there is no room");
        while timeout(Duration::from_millis(1), stream.writable()).await.is_err() {
            assert_ne!(client.read(&mut buffer).await.expect("the socket is open"), 0);
        }
    }
}
