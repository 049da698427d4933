//! A connection's queue of unsent responses. Responses are kept as separate pieces to avoid copying.
//!
//! The in-memory pieces of all ready responses are sent in one vectored write. From the first file range on, a blocking
//! thread borrows the socket and sends the pieces. Meanwhile, no request is read.

mod file;
mod tls;

use std::{
    collections::VecDeque,
    future::Future,
    io::{self, IoSlice},
    os::fd::AsFd,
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
use tokio::{io::AsyncWrite, net::TcpStream, task::JoinHandle, time::Instant};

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

/// What a blocking thread returns.
#[derive(Debug)]
struct Sent {
    stream: std::net::TcpStream,
    bytes: io::Result<usize>,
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
    sending: Option<JoinHandle<Sent>>,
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

    /// Whether a blocking thread has the socket.
    pub(crate) fn has_lent_socket(&self) -> bool {
        self.sending.is_some()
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
        let mut turn = TURN_BYTES;
        loop {
            let sent = match (&mut *socket, self.pieces.front()) {
                (Socket::Tls(stream), _) => return self.poll_write_tls(stream, context, pacer, written),
                (Socket::Lent, _) => ready!(self.poll_sending(socket, context))?,
                (Socket::Plain(_), None) => break,
                (Socket::Plain(stream), Some(Piece::Slice(LogSlice::File { .. }))) => {
                    ready!(stream.poll_write_ready(context))?;
                    self.start_sending(socket.lend()?, pacer);
                    continue;
                }
                (Socket::Plain(stream), Some(_)) => {
                    if turn == 0 {
                        context.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    let sent = ready!(self.poll_write_bytes(stream, context, turn))?;
                    turn -= sent;
                    sent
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

    /// Lets a blocking thread send the file range at the front of the queue, and the pieces after it.
    fn start_sending(&mut self, stream: std::net::TcpStream, pacer: &Arc<Pacer>) {
        let pieces = self.pieces_for_thread();
        let pacer = Arc::clone(pacer);
        self.sending = Some(tokio::task::spawn_blocking(move || {
            let bytes = file::send(stream.as_fd(), &pieces, &pacer);
            Sent { stream, bytes }
        }));
    }

    /// Waits for that thread, and takes the socket back. Resolves to the number of bytes sent, which is 0 if it was full.
    fn poll_sending(&mut self, socket: &mut Socket, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let sending = self.sending.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let joined = ready!(Pin::new(sending).poll(context));
        self.sending = None;

        let Sent { stream, bytes } = joined.map_err(io::Error::other)?;
        socket.take_back(stream)?;
        // The connection must read again, or the next request would not wake it.
        context.waker().wake_by_ref();
        match bytes {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Ready(Ok(0)),
            bytes => Poll::Ready(bytes),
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

#[cfg(test)]
mod tests {
    use log_store::disk::{Access, Disk, RealDisk};
    use tokio::{io::AsyncReadExt, net::TcpListener, time::sleep};

    use super::*;

    /// The client's end of a connection, and the broker's.
    async fn connected() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
        (client.expect("connected"), server.expect("accepted").0)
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

        let (mut client, stream) = connected().await;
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
}
