//! Zeroes the WAL data before the last checkpoint, so that deleted records do not linger in the WAL of an idle node.
//!
//! ```text
//!  current file   |covered: wiped|rounds that recovery needs|remains of the file's last use: wiped|
//!  free files     |wiped                                                                          |
//! ```
//! Recovery reads none of these bytes, so a power cut may leave any part of them. Each file keeps the magic of its first round, so that a new data directory can detect that the WAL belongs to another one.

use std::{io::IoSlice, ops::Range};

use super::{Phase, WalFile, WalWriter};
use crate::{
    LogStoreError, sys,
    wal::{MAGIC, WalPosition},
};

/// Bytes wiped per step. A group commit may have to wait for one step.
const WIPE_CHUNK_BYTES: u64 = 256 << 10;

impl WalWriter {
    /// Calls `WalWriter::release`. If `checkpoint` points into the current WAL file, also allows the bytes before that
    /// position to be zeroed.
    pub fn release_to(&mut self, checkpoint: WalPosition) {
        self.release(checkpoint.round);
        // A WAL file is reused only after a checkpoint releases it. So if the file numbers match, the checkpoint's
        // position refers to the file's current contents, not to an earlier use.
        if checkpoint.file == self.current.number {
            self.covered = checkpoint.position;
        }
    }

    /// Whether any WAL file may still hold records that were written before the previous call of this method. Returns
    /// `false` if every WAL file has been overwritten since that call.
    pub fn needs_wiping(&mut self) -> bool {
        let has_wrapped = std::mem::take(&mut self.files_begun) > self.files();
        let is_used = |file: &WalFile| !file.used.is_empty();
        !has_wrapped && (!self.full.is_empty() || self.free.iter().chain([&self.current]).any(is_used))
    }

    /// An upper bound on the `WalWriter::wipe_chunk` calls needed to zero all WAL files.
    pub fn pieces(&self) -> u64 {
        self.files() as u64 * (self.options.file_bytes.div_ceil(WIPE_CHUNK_BYTES) + 1)
    }

    /// Durably wipes one chunk. Returns `false` if nothing is left to wipe.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]. A failed sync of the current file is fatal.
    pub fn wipe_chunk(&mut self) -> Result<bool, LogStoreError> {
        self.check_alive()?;
        let (length, covered, position) = (self.options.file_bytes, self.covered, self.position);
        // Zero the reusable files in reverse order. The first file is the next to be reused, so new writes may soon
        // overwrite it anyway.
        let free = self.free.iter_mut().rev().map(|file| (file, length..length, false));
        for (file, needed, is_current) in
            [(&mut self.current, covered..position, true)].into_iter().chain(free)
        {
            let Range { start, end } = file.used.start..file.used.end.min(length);
            let (chunk, rest) = if start < needed.start.min(end) {
                let upto = (start + WIPE_CHUNK_BYTES).min(needed.start).min(end);
                (start..upto, upto..end)
            } else if needed.end.max(start) < end {
                let from = end.saturating_sub(WIPE_CHUNK_BYTES).max(needed.end).max(start);
                (from..end, start..from)
            } else {
                continue;
            };
            if file.write_zeros(chunk)?
                && let Err(source) = file.file.sync()
            {
                if is_current {
                    self.phase = Phase::Failed;
                }
                return Err(LogStoreError::io("sync", &file.path)(source));
            }
            file.used = rest;
            return Ok(true);
        }
        Ok(false)
    }
}

impl WalFile {
    /// Zeroes a range, preserving the file's magic. Returns `false` if it was already zero.
    fn write_zeros(&self, chunk: Range<u64>) -> Result<bool, LogStoreError> {
        let mut pages = sys::pages((chunk.end - chunk.start) as usize);
        let read =
            self.file.read_at(&mut pages, chunk.start).map_err(LogStoreError::io("read", &self.path))?;
        let kept = if chunk.start == 0 { MAGIC.len() } else { 0 };
        if pages[..read].iter().skip(kept).all(|byte| *byte == 0) {
            return Ok(false);
        }
        pages[kept..].fill(0);
        self.file
            .write_all_at(&[IoSlice::new(&pages)], chunk.start)
            .map_err(LogStoreError::io("write", &self.path))?;
        Ok(true)
    }
}
