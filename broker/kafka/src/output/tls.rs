//! Writes responses to TLS clients. All data is copied through memory, because it must be encrypted.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use alluvium_protocol::Piece;
use alluvium_security::socket::BufferedStream;
use bytes::{Buf, Bytes};
use log_store::{
    LogSlice,
    disk::{Advice, DiskFile},
    sys::copy_mapped,
};
use tokio::io::AsyncWrite;
use tokio_rustls::server::TlsStream;

use super::{Output, PIECE_BYTES, ReadAhead, TURN_BYTES, apply_read_ahead};

/// How many in-memory bytes are gathered before encryption: four TLS records.
const COLLECTED_BYTES: usize = 64 << 10;

impl Output {
    /// The TLS counterpart of `Output::poll_write`.
    pub(super) fn poll_write_tls(
        &mut self,
        stream: &mut TlsStream<BufferedStream>,
        context: &mut Context<'_>,
        wal_commits: u64,
        written: &mut u64,
    ) -> Poll<io::Result<()>> {
        let mut turn = TURN_BYTES;
        while !self.pieces.is_empty() {
            if turn == 0 {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            if self.collected.is_empty() {
                self.collected = ready!(self.poll_collect(context, wal_commits))?;
            }
            let max = turn.min(self.collected.len());
            let sent = ready!(Pin::new(&mut *stream).poll_write(context, &self.collected[..max]))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            self.unflushed = true;
            self.collected.advance(sent);
            turn -= sent;
            *written += sent as u64;
            self.advance(sent);
        }

        if self.unflushed {
            ready!(Pin::new(stream).poll_flush(context))?;
            self.unflushed = false;
        }
        self.observe_send_times();
        Poll::Ready(Ok(()))
    }

    /// Copies the next chunk of the queue into a buffer, reading from disk if necessary.
    fn poll_collect(&mut self, context: &mut Context<'_>, wal_commits: u64) -> Poll<io::Result<Bytes>> {
        let Some(Piece::Slice(LogSlice::File { file, position, len })) = self.pieces.front() else {
            return Poll::Ready(self.collect_from_memory());
        };
        let file = Arc::clone(file);
        let position = *position;
        let len = (*len).min(PIECE_BYTES as usize);

        if self.reading.is_none() {
            let ahead = self.choose_read_ahead(&file, wal_commits);
            self.reading = Some(tokio::task::spawn_blocking(move || read_file(&*file, position, len, ahead)));
        }

        let Some(reading) = &mut self.reading else { return Poll::Pending };
        let read = ready!(Pin::new(reading).poll(context));
        self.reading = None;
        Poll::Ready(read.map_err(io::Error::other)?)
    }

    /// Copies up to `COLLECTED_BYTES` from the front of the queue, stopping at the first file range.
    fn collect_from_memory(&self) -> io::Result<Bytes> {
        let mut collected = Vec::with_capacity(self.bytes.min(COLLECTED_BYTES));
        for piece in &self.pieces {
            let spare = COLLECTED_BYTES - collected.len();
            match piece {
                Piece::Encoded(bytes) | Piece::Slice(LogSlice::Bytes(bytes)) => {
                    collected.extend_from_slice(&bytes[..bytes.len().min(spare)])
                }
                Piece::Slice(LogSlice::Mapped(bytes)) => {
                    copy_mapped(&bytes[..bytes.len().min(spare)], &mut collected)?;
                }
                Piece::Slice(LogSlice::File { .. }) => break,
            }
            if collected.len() == COLLECTED_BYTES {
                break;
            }
        }
        Ok(collected.into())
    }
}

/// Reads up to `len` bytes of a file. Fails if the file ends at or before `position`.
fn read_file(file: &dyn DiskFile, position: u64, len: usize, ahead: ReadAhead) -> io::Result<Bytes> {
    let range = position..position + len as u64;
    apply_read_ahead(file, range.clone(), ahead);
    if ahead != ReadAhead::System {
        _ = file.advise(range, Advice::WillNeed);
    }

    let mut buffer = vec![0; len];
    let read = file.read_at(&mut buffer, position)?;
    buffer.truncate(read);
    if buffer.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(buffer.into())
}
