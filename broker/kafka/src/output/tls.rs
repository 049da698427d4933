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
use log_store::{LogSlice, sys::copy_mapped};
use replication::{PacedThread, Pacer};
use tokio::io::AsyncWrite;
use tokio_rustls::server::TlsStream;

use super::{Output, TURN_BYTES, file};

/// How many in-memory bytes are gathered before encryption: four TLS records.
const COLLECTED_BYTES: usize = 64 << 10;
/// How many bytes of a file are read at a time.
const READ_BYTES: usize = 128 << 10;

impl Output {
    /// The TLS counterpart of `Output::poll_write`.
    pub(super) fn poll_write_tls(
        &mut self,
        stream: &mut TlsStream<BufferedStream>,
        context: &mut Context<'_>,
        pacer: &Arc<Pacer>,
        written: &mut u64,
    ) -> Poll<io::Result<()>> {
        let mut turn = TURN_BYTES;
        while !self.pieces.is_empty() {
            if turn == 0 {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            if self.collected.is_empty() {
                self.collected = ready!(self.poll_collect(context, pacer))?;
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
    fn poll_collect(&mut self, context: &mut Context<'_>, pacer: &Arc<Pacer>) -> Poll<io::Result<Bytes>> {
        let Some(Piece::Slice(LogSlice::File { file, position, len })) = self.pieces.front() else {
            return Poll::Ready(self.collect_from_memory());
        };
        let file = Arc::clone(file);
        let position = *position;
        let len = (*len).min(READ_BYTES);

        if self.reading.is_none() {
            let pacer = Arc::clone(pacer);
            self.reading = Some(tokio::task::spawn_blocking(move || {
                let mut thread = PacedThread::new(&pacer);
                let read = file::read(&*file, position, len);
                thread.give_way();
                read
            }));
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
