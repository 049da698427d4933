//! Sends and reads ranges of segment files, on a thread that may wait for the disk.

use std::{io, ops::Range, os::fd::BorrowedFd, sync::Arc};

use alluvium_protocol::Piece;
use bytes::Bytes;
use log_store::{
    LogSlice,
    disk::{Advice, DiskFile},
};
use replication::{PacedThread, Pacer};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

/// Maximum number of bytes per write for a file that cannot be sent with `sendfile`.
const COPY_BYTES: usize = 64 << 10;

/// The pacer gets a chance to pause the thread after this many bytes.
const STEP_BYTES: u64 = 256 << 10;

/// How long the thread waits for a full socket to become writable. An active client drains 100 KiB in a fraction of this
/// time. Without this wait, control would return to the connection task whenever the socket filled up. That would wake
/// the worker, which also serves producers, a thousand times per second per consumer.
const SOCKET_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };

/// Sends pieces until the socket stays full, and returns the number of bytes sent.
///
/// # Errors
/// Only if nothing was sent, because the next call meets the error again. `WouldBlock` means that the socket is full.
pub(super) fn send(socket: BorrowedFd<'_>, pieces: &[Piece], pacer: &Arc<Pacer>) -> io::Result<usize> {
    let mut sender = Sender { socket, thread: PacedThread::new(pacer), sent: 0 };
    let result = pieces.iter().try_for_each(|piece| match piece {
        Piece::Encoded(bytes) | Piece::Slice(LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes)) => {
            sender.send_bytes(bytes)
        }
        Piece::Slice(LogSlice::File { file, position, len }) => {
            sender.send_range(&**file, *position..position + *len as u64)
        }
    });

    match result {
        Err(error) if sender.sent == 0 => Err(error),
        _ => Ok(sender.sent),
    }
}

struct Sender<'a> {
    socket: BorrowedFd<'a>,
    thread: PacedThread,
    sent: usize,
}

impl Sender<'_> {
    fn send_bytes(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = self.write(|socket| rustix::io::write(socket, bytes))?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    fn send_range(&mut self, file: &dyn DiskFile, mut range: Range<u64>) -> io::Result<()> {
        let Some(descriptor) = file.descriptor() else { return self.copy_range(file, range) };

        enable_readahead(file, range.clone());
        while !range.is_empty() {
            self.thread.give_way();
            let len = STEP_BYTES.min(range.end - range.start) as usize;
            self.write(|socket| log_store::sys::send_file(socket, descriptor, &mut range.start, len))?;
        }
        Ok(())
    }

    /// For a file without a descriptor, as on simulated disks.
    fn copy_range(&mut self, file: &dyn DiskFile, mut range: Range<u64>) -> io::Result<()> {
        while !range.is_empty() {
            let bytes = read(file, range.start, COPY_BYTES.min((range.end - range.start) as usize))?;
            self.send_bytes(&bytes)?;
            range.start += bytes.len() as u64;
        }
        Ok(())
    }

    /// Repeats a write until the socket takes some bytes, and returns their number.
    fn write(&mut self, mut write: impl FnMut(BorrowedFd<'_>) -> Result<usize, Errno>) -> io::Result<usize> {
        loop {
            match write(self.socket) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(sent) => {
                    self.sent += sent;
                    return Ok(sent);
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) if self.wait_writable()? => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns false on timeout.
    fn wait_writable(&self) -> io::Result<bool> {
        match poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], Some(&SOCKET_TIMEOUT)) {
            Ok(ready) => Ok(ready > 0),
            Err(Errno::INTR) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

/// Segments are opened without readahead, for the sake of those who read only headers. A failure only costs speed.
fn enable_readahead(file: &dyn DiskFile, range: Range<u64>) {
    _ = file.advise(range, Advice::Normal);
}

/// Reads up to `len` bytes of a file. Fails if the file ends at or before `position`.
pub(super) fn read(file: &dyn DiskFile, position: u64, len: usize) -> io::Result<Bytes> {
    enable_readahead(file, position..position + len as u64);
    let mut buffer = vec![0; len];
    let read = file.read_at(&mut buffer, position)?;
    buffer.truncate(read);
    if buffer.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(buffer.into())
}
