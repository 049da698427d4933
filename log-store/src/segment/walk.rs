//! Iterates over the batch headers of a segment's file.

use std::path::PathBuf;

use super::mapped::OpenSegment;
use crate::{
    BatchHeader, LogStoreError,
    batch::{self, HEADER_BYTES},
    disk::Waiting,
};

/// A batch yielded by `HeaderWalk`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScannedBatch {
    pub(crate) position: u64,
    /// Number of Raft entries in the segment before this batch.
    pub(crate) ordinal: u32,
    pub(crate) head: [u8; HEADER_BYTES],
    pub(crate) header: BatchHeader,
}

/// Why a `HeaderWalk` stopped.
#[derive(Debug)]
pub(crate) enum WalkError {
    /// The next header is not in the page cache.
    WouldWait,
    Failed(LogStoreError),
}

impl From<LogStoreError> for WalkError {
    fn from(error: LogStoreError) -> Self {
        Self::Failed(error)
    }
}

/// Scans a segment's batch headers. Reads in chunks that cover many small batches, and skips the bodies of large ones.
#[derive(Debug)]
pub(crate) struct HeaderWalk<'a> {
    path: PathBuf,
    open: &'a OpenSegment,
    position: u64,
    ordinal: u32,
    end: u64,
    expected_offset: Option<i64>,
    chunk: usize,
    buffer: Vec<u8>,
    buffer_at: u64,
    waiting: Waiting,
}

impl<'a> HeaderWalk<'a> {
    /// Scans from byte `position` up to byte `end`. `ordinal` is the number of Raft entries in the segment before
    /// `position`.
    pub(crate) fn new(path: PathBuf, open: &'a OpenSegment, position: u64, ordinal: u32, end: u64) -> Self {
        Self {
            path,
            open,
            position,
            ordinal,
            end,
            expected_offset: None,
            chunk: 4096,
            buffer: Vec::new(),
            buffer_at: 0,
            waiting: Waiting::ForDisk,
        }
    }

    /// Sets the base offset that the first batch must have.
    pub(crate) fn expecting(mut self, offset: i64) -> Self {
        self.expected_offset = Some(offset);
        self
    }

    /// Sets the number of bytes to read at a time.
    pub(crate) fn reading(mut self, chunk: usize) -> Self {
        self.chunk = chunk;
        self
    }

    pub(crate) fn waiting(mut self, waiting: Waiting) -> Self {
        self.waiting = waiting;
        self
    }

    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// The next batch, `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<ScannedBatch>, WalkError> {
        if self.position >= self.end {
            return Ok(None);
        }
        if self.position + HEADER_BYTES as u64 > self.end {
            return Err(self.corrupt("it ends inside of a header").into());
        }
        let mut head = [0; HEADER_BYTES];
        head.copy_from_slice(self.slice(HEADER_BYTES)?);
        let header = BatchHeader::parse(&head).map_err(|error| self.corrupt(&error.to_string()))?;
        if let Some(expected) = self.expected_offset
            && header.base_offset != expected
        {
            return Err(self
                .corrupt(&format!("a batch begins at offset {}, expected {expected}", header.base_offset))
                .into());
        }
        if header.last_offset_delta < 0 || self.position + header.size() as u64 > self.end {
            return Err(self.corrupt("its last batch is incomplete").into());
        }
        let found = ScannedBatch { position: self.position, ordinal: self.ordinal, head, header };
        self.position += header.size() as u64;
        self.ordinal += header.entries();
        self.expected_offset = Some(header.next_offset());
        Ok(Some(found))
    }

    /// `HeaderWalk::next` for a scan that may block on disk I/O.
    pub(crate) fn next_waiting(&mut self) -> Result<Option<ScannedBatch>, LogStoreError> {
        self.next().map_err(|error| match error {
            WalkError::Failed(error) => error,
            WalkError::WouldWait => self.corrupt("a blocking header scan returned WouldWait"),
        })
    }

    /// Reads the batch most recently returned by `next` and verifies its CRC.
    pub(crate) fn body(&mut self, found: &ScannedBatch) -> Result<&[u8], LogStoreError> {
        let after = self.position;
        self.position = found.position;
        let size = found.header.size();
        let checked = match self.slice(size) {
            Ok(bytes) => batch::crc32c(&bytes[21..]) == found.header.crc,
            Err(WalkError::Failed(error)) => return Err(error),
            Err(WalkError::WouldWait) => false,
        };
        let error = (!checked).then(|| self.corrupt("the checksum of a batch does not match"));
        // Restore the position even on error, so the scan can continue with the next batch.
        self.position = after;
        if let Some(error) = error {
            return Err(error);
        }
        let start = (found.position - self.buffer_at) as usize;
        Ok(&self.buffer[start..start + size])
    }

    /// Bytes at the current position, read from the file if they are not in the buffer.
    pub(super) fn slice(&mut self, len: usize) -> Result<&[u8], WalkError> {
        let (start, end) = (self.position, self.position + len as u64);
        if start < self.buffer_at || end > self.buffer_at + self.buffer.len() as u64 {
            let wanted = (self.end - start).min(self.chunk.max(len) as u64) as usize;
            self.buffer.resize(wanted, 0);
            self.buffer_at = start;
            let read = match self.waiting {
                Waiting::ForDisk => self.open.file.read_at(&mut self.buffer, start),
                Waiting::Never => match self.open.file.read_resident_at(&mut self.buffer, start) {
                    Ok(true) => Ok(wanted),
                    Ok(false) => {
                        self.buffer.clear();
                        return Err(WalkError::WouldWait);
                    }
                    Err(error) => Err(error),
                },
            };
            let read = read.map_err(LogStoreError::io("read", &self.path))?;
            self.buffer.truncate(read);
            if read < len {
                return Err(self.corrupt("durably written bytes are missing").into());
            }
        }
        let at = (start - self.buffer_at) as usize;
        Ok(&self.buffer[at..at + len])
    }

    pub(crate) fn corrupt(&self, reason: &str) -> LogStoreError {
        LogStoreError::Corrupt { path: self.path.clone(), position: self.position, reason: reason.to_owned() }
    }
}
