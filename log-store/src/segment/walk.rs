//! Iterates over the batch headers of a segment's file.

use std::path::PathBuf;

use super::mapped::OpenSegment;
use crate::{
    BatchHeader, LogStoreError,
    batch::{self, ATTRIBUTES_AT, HEADER_BYTES},
    disk::Waiting,
};

/// How many bytes are read at a time, unless `HeaderWalk::reading` sets another size.
const DEFAULT_CHUNK_BYTES: usize = 4096;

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
    chunk_bytes: usize,
    buffer: Vec<u8>,
    /// The position in the file of the first byte of `buffer`.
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
            chunk_bytes: DEFAULT_CHUNK_BYTES,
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
    pub(crate) fn reading(mut self, chunk_bytes: usize) -> Self {
        self.chunk_bytes = chunk_bytes;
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
            let reason = format!("a batch begins at offset {}, expected {expected}", header.base_offset);
            return Err(self.corrupt(&reason).into());
        }
        if header.last_offset_delta < 0 || self.position + header.size() as u64 > self.end {
            return Err(self.corrupt("its last batch is incomplete").into());
        }

        let batch = ScannedBatch { position: self.position, ordinal: self.ordinal, head, header };
        self.position += header.size() as u64;
        self.ordinal += header.entries();
        self.expected_offset = Some(header.next_offset());
        Ok(Some(batch))
    }

    /// `HeaderWalk::next` for a scan that may block on disk I/O.
    pub(crate) fn next_waiting(&mut self) -> Result<Option<ScannedBatch>, LogStoreError> {
        self.next().map_err(|error| match error {
            WalkError::Failed(error) => error,
            WalkError::WouldWait => self.corrupt("a blocking header scan returned WouldWait"),
        })
    }

    /// Reads the batch most recently returned by `next` and verifies its CRC.
    pub(crate) fn body(&mut self, scanned: &ScannedBatch) -> Result<&[u8], LogStoreError> {
        // Step back to the batch: `slice` and `corrupt` both use the current position.
        let next_position = self.position;
        self.position = scanned.position;

        let size = scanned.header.size();
        let is_intact = match self.slice(size) {
            Ok(bytes) => batch::crc32c(&bytes[ATTRIBUTES_AT..]) == scanned.header.crc,
            Err(WalkError::Failed(error)) => return Err(error),
            Err(WalkError::WouldWait) => false,
        };
        if !is_intact {
            let error = self.corrupt("the checksum of a batch does not match");
            // The scan can continue with the next batch.
            self.position = next_position;
            return Err(error);
        }

        self.position = next_position;
        let start = (scanned.position - self.buffer_at) as usize;
        Ok(&self.buffer[start..start + size])
    }

    /// Bytes at the current position, read from the file if they are not in the buffer.
    pub(super) fn slice(&mut self, len: usize) -> Result<&[u8], WalkError> {
        let end = self.position + len as u64;
        let is_buffered = self.position >= self.buffer_at && end <= self.buffer_at + self.buffer.len() as u64;
        if !is_buffered {
            self.refill(len)?;
        }

        let start = (self.position - self.buffer_at) as usize;
        Ok(&self.buffer[start..start + len])
    }

    /// Replaces the buffer with a chunk of at least `min_bytes` that begins at the current position.
    fn refill(&mut self, min_bytes: usize) -> Result<(), WalkError> {
        let remaining = self.end - self.position;
        let wanted = remaining.min(self.chunk_bytes.max(min_bytes) as u64) as usize;
        self.buffer.resize(wanted, 0);
        self.buffer_at = self.position;

        let file = &self.open.file;
        let failed = LogStoreError::io("read", &self.path);
        let read = match self.waiting {
            Waiting::ForDisk => file.read_at(&mut self.buffer, self.position).map_err(failed)?,
            Waiting::Never => {
                let is_resident = file.read_resident_at(&mut self.buffer, self.position).map_err(failed)?;
                if !is_resident {
                    self.buffer.clear();
                    return Err(WalkError::WouldWait);
                }
                wanted
            }
        };

        self.buffer.truncate(read);
        if read < min_bytes {
            return Err(self.corrupt("durably written bytes are missing").into());
        }
        Ok(())
    }

    pub(crate) fn corrupt(&self, reason: &str) -> LogStoreError {
        LogStoreError::Corrupt { path: self.path.clone(), position: self.position, reason: reason.to_owned() }
    }
}
