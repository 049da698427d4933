//! A connection's queue of unsent responses. Responses are kept as separate pieces to avoid copying.
//!
//! The in-memory pieces of all ready responses are sent in one vectored write. File ranges are sent with `sendfile`
//! from a blocking thread, using a duplicate of the socket's descriptor.

mod tls;

use std::{
    collections::VecDeque,
    future::Future,
    io::{self, IoSlice},
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use alluvium_protocol::Piece;
use alluvium_security::socket::Socket;
use alluvium_service::memory::Share;
use bytes::{Buf, Bytes};
use log_store::{
    LogSlice,
    disk::{Advice, DiskFile},
};
use prometheus::Histogram;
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
/// Maximum number of bytes per write for a file that cannot be sent with `sendfile`.
const COPY_BYTES: usize = 64 << 10;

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
    /// The node's count of WAL group commits, as of the last time this connection sent file data.
    wal_commits: Option<u64>,
    /// When this connection last saw `wal_commits` increase.
    last_commit_seen: Option<Instant>,
    /// Files for which kernel readahead is enabled.
    read_ahead: Vec<Weak<dyn DiskFile>>,
    pieces: VecDeque<Piece>,
    bytes: usize,
    receipts: VecDeque<Receipt>,
    /// The number of pieces ever added to the queue.
    added: u64,
    /// The number of pieces ever removed from the queue.
    removed: u64,
    /// The `sendfile` call in progress.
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
    /// memory. Always adds the number of bytes written to `written`. `wal_commits` is the node's count of WAL group
    /// commits. While that count is increasing, file reads are limited, so that commits get the disk first.
    pub fn poll_write(
        &mut self,
        socket: &mut Socket,
        context: &mut Context<'_>,
        wal_commits: u64,
        written: &mut u64,
    ) -> Poll<io::Result<()>> {
        let stream = match socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => return self.poll_write_tls(stream, context, wal_commits, written),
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
                    ready!(self.poll_send_file(stream, context, wal_commits))?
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

    /// Sends the file range at the front of the queue from a blocking thread. Resolves to the number of bytes sent.
    fn poll_send_file(
        &mut self,
        stream: &TcpStream,
        context: &mut Context<'_>,
        wal_commits: u64,
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(sending) = &mut self.sending {
                let result = ready!(Pin::new(sending).poll(context));
                self.sending = None;
                match result.map_err(io::Error::other)? {
                    Ok(0) => {
                        return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                    }
                    Ok(sent) => return Poll::Ready(Ok(sent)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => clear_write_readiness(stream),
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }

            ready!(stream.poll_write_ready(context))?;
            let Some(Piece::Slice(LogSlice::File { file, position, len })) = self.pieces.front() else {
                return Poll::Ready(Ok(0));
            };
            let socket = rustix::io::dup(stream)?;
            let file = Arc::clone(file);
            let position = *position;
            let len = *len;
            let ahead = self.choose_read_ahead(&file, wal_commits);
            self.sending =
                Some(tokio::task::spawn_blocking(move || send_file(&socket, &*file, position, len, ahead)));
        }
    }

    /// Chooses the readahead mode for `file`: readahead is off if the node's WAL group commit count (`wal_commits`) has
    /// increased recently. A connection's first call has no earlier count to compare with, so it allows readahead.
    fn choose_read_ahead(&mut self, file: &Arc<dyn DiskFile>, wal_commits: u64) -> ReadAhead {
        let previous_commits = self.wal_commits.replace(wal_commits);
        if previous_commits.is_some_and(|previous| previous != wal_commits) {
            self.last_commit_seen = Some(Instant::now());
        }
        let is_committing = self.last_commit_seen.is_some_and(|at| at.elapsed() < READ_AHEAD_COOLDOWN);

        let enabled_index =
            self.read_ahead.iter().position(|known| std::ptr::addr_eq(known.as_ptr(), Arc::as_ptr(file)));
        match (is_committing, enabled_index) {
            (false, Some(_)) => ReadAhead::System,
            (false, None) => {
                self.read_ahead.retain(|known| known.strong_count() > 0);
                self.read_ahead.push(Arc::downgrade(file));
                ReadAhead::System
            }
            (true, Some(index)) => {
                self.read_ahead.swap_remove(index);
                ReadAhead::Stopped
            }
            (true, None) => ReadAhead::Nothing,
        }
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

/// The size of each disk read while the WAL is being written. Kernel readahead is off during that time, because it
/// would queue megabytes of reads in front of the WAL's next `fdatasync`. With readahead, a single consumer raised p99
/// produce latency 60-fold. Even two concurrent reads of this size caused latency spikes. When the WAL is idle,
/// readahead is on, because it is faster and needs less CPU.
const PIECE_BYTES: u64 = 128 << 10;

/// Readahead stays disabled for this long after the last observed WAL commit.
const READ_AHEAD_COOLDOWN: Duration = Duration::from_secs(1);

/// How long the `sendfile` thread waits for a full socket to become writable. An active client drains 100 KiB in a
/// fraction of this time. Without this wait, control would return to the connection task whenever the socket filled up.
/// That would wake the worker, which also serves producers, a thousand times per second per consumer.
const SOCKET_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };

/// An upper bound on the kernel's readahead window.
const READ_AHEAD_BYTES: u64 = 16 << 20;

/// The readahead mode for sending a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadAhead {
    /// Normal kernel readahead.
    System,
    /// Readahead is being turned off. The kernel flags pages that it has read ahead, and accessing a flagged page
    /// triggers more readahead. Those pages are therefore evicted from the page cache first.
    Stopped,
    /// No readahead.
    Nothing,
}

/// Waits for the socket to become writable. Returns false on timeout.
fn wait_writable(socket: &OwnedFd, timeout: Timespec) -> io::Result<bool> {
    match poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&timeout)) {
        Ok(ready) => Ok(ready > 0),
        Err(rustix::io::Errno::INTR) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Applies the readahead mode to a file. Errors are ignored, since they only affect performance.
fn apply_read_ahead(file: &dyn DiskFile, range: Range<u64>, ahead: ReadAhead) {
    let position = range.start;
    let advice = if ahead == ReadAhead::System { Advice::Normal } else { Advice::Random };
    _ = file.advise(range, advice);
    if ahead == ReadAhead::Stopped {
        _ = file.advise(position..position + READ_AHEAD_BYTES, Advice::DontNeed);
    }
}

/// Sends a range of a file, stopping early if the socket is full. If readahead is off, reads `PIECE_BYTES` at a time.
fn send_file(
    socket: &OwnedFd,
    file: &dyn DiskFile,
    position: u64,
    len: usize,
    ahead: ReadAhead,
) -> io::Result<usize> {
    let Some(descriptor) = file.descriptor() else { return copy_file(socket, file, position, len) };
    let end = position + len as u64;
    apply_read_ahead(file, position..end, ahead);

    let mut offset = position;
    let mut advised_end = if ahead == ReadAhead::System { end } else { position };
    while offset < end {
        if offset == advised_end {
            advised_end = end.min(offset + PIECE_BYTES);
            // Without `WillNeed`, the kernel would read this range one page at a time.
            _ = file.advise(offset..advised_end, Advice::WillNeed);
        }

        let left = usize::try_from(advised_end - offset).unwrap_or(usize::MAX);
        match log_store::sys::send_file(socket.as_fd(), descriptor, &mut offset, left) {
            Ok(0) => break,
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::AGAIN) if wait_writable(socket, SOCKET_TIMEOUT)? => {}
            // The socket stays full. If nothing was sent, the next arm reports `WouldBlock`.
            Err(rustix::io::Errno::AGAIN) if offset > position => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(usize::try_from(offset - position).unwrap_or(usize::MAX))
}

/// Fallback for `send_file` when the file has no descriptor, as on simulated disks.
fn copy_file(socket: &OwnedFd, file: &dyn DiskFile, position: u64, len: usize) -> io::Result<usize> {
    let mut buffer = vec![0; len.min(COPY_BYTES)];
    let read = file.read_at(&mut buffer, position)?;
    Ok(rustix::io::write(socket, &buffer[..read])?)
}

#[cfg(test)]
mod tests {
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

    /// Readahead is enabled while there are no WAL commits. Once commits start, each file's prefetched data is evicted
    /// from the page cache.
    #[test]
    fn readahead_is_disabled_during_commits() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = |name| {
            let path = dir.path().join(name);
            std::fs::write(&path, b"records").expect("a file");
            RealDisk.open(&path, Access::Read).expect("an open file")
        };
        let (one, other) = (file("one"), file("other"));
        let mut output = Output::default();
        assert_eq!(output.choose_read_ahead(&one, 7), ReadAhead::System, "it cannot tell yet");
        assert_eq!(output.choose_read_ahead(&one, 7), ReadAhead::System);
        assert_eq!(output.choose_read_ahead(&other, 7), ReadAhead::System);
        assert_eq!(output.choose_read_ahead(&one, 8), ReadAhead::Stopped);
        assert_eq!(output.choose_read_ahead(&one, 8), ReadAhead::Nothing, "it was a moment ago");
        assert_eq!(output.choose_read_ahead(&other, 9), ReadAhead::Stopped, "each file once");
        assert_eq!(output.choose_read_ahead(&other, 9), ReadAhead::Nothing);
        output.last_commit_seen = output.last_commit_seen.and_then(|at| at.checked_sub(READ_AHEAD_COOLDOWN));
        assert_eq!(output.choose_read_ahead(&other, 9), ReadAhead::System, "it is quiet again");
        assert_eq!(output.choose_read_ahead(&other, 10), ReadAhead::Stopped);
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
