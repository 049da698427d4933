//! Zeroes the WAL data before the last checkpoint, so that deleted records do not linger in the WAL of an idle node.
//!
//! ```text
//!  current file   |covered: wiped|rounds that recovery needs|remains of the file's last use: wiped|
//!  free files     |wiped                                                                          |
//! ```
//! Recovery reads none of these bytes, so a power cut may leave any part of them. Each file keeps the magic of its first
//! round, so that a new data directory can detect that the WAL belongs to another one.

use std::{io::IoSlice, ops::Range};

use super::{Phase, WalFile, WalWriter};
use crate::{
    LogStoreError, sys,
    wal::{MAGIC, WalPosition},
};

/// Bytes wiped per step. A group commit may have to wait for one step.
pub(super) const WIPE_CHUNK_BYTES: u64 = 256 << 10;

/// One step of wiping a file.
struct WipeStep {
    /// The bytes to zero now.
    chunk: Range<u64>,
    /// The bytes that may still hold records afterwards.
    still_used: Range<u64>,
}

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
    /// `false` if every WAL file has been overwritten since that call. Each call restarts the count of overwritten files,
    /// so an extra call can change the answer of the next one.
    pub fn needs_wiping(&mut self) -> bool {
        let has_wrapped = std::mem::take(&mut self.files_begun) > self.files();
        if has_wrapped {
            return false;
        }

        let is_used = |file: &WalFile| !file.used.is_empty();
        !self.full.is_empty() || self.free.iter().any(is_used) || is_used(&self.current)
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
        let file_bytes = self.options.file_bytes;

        let current = &mut self.current;
        if let Some(step) = current.next_wipe_step(file_bytes, self.covered..self.position) {
            let has_written = current.write_zeros(step.chunk)?;
            if has_written && let Err(source) = current.file.sync() {
                self.phase = Phase::Failed;
                return Err(LogStoreError::io("sync", &current.path)(source));
            }
            current.used = step.still_used;
            return Ok(true);
        }

        // Zero the reusable files in reverse order. The first file is the next to be reused, so new writes may soon
        // overwrite it anyway.
        for free in self.free.iter_mut().rev() {
            let nothing_needed = file_bytes..file_bytes;
            let Some(step) = free.next_wipe_step(file_bytes, nothing_needed) else { continue };

            let has_written = free.write_zeros(step.chunk)?;
            if has_written {
                free.file.sync().map_err(LogStoreError::io("sync", &free.path))?;
            }
            free.used = step.still_used;
            return Ok(true);
        }
        Ok(false)
    }
}

impl WalFile {
    /// The next chunk of used bytes outside `needed`, if any. Chunks are taken from the two ends of the used range, so
    /// that what remains is one range.
    fn next_wipe_step(&self, file_bytes: u64, needed: Range<u64>) -> Option<WipeStep> {
        let start = self.used.start;
        let end = self.used.end.min(file_bytes);

        let before_needed = start..needed.start.min(end);
        if !before_needed.is_empty() {
            let chunk_end = (start + WIPE_CHUNK_BYTES).min(before_needed.end);
            return Some(WipeStep { chunk: start..chunk_end, still_used: chunk_end..end });
        }

        let after_needed = needed.end.max(start)..end;
        if !after_needed.is_empty() {
            let chunk_start = end.saturating_sub(WIPE_CHUNK_BYTES).max(after_needed.start);
            return Some(WipeStep { chunk: chunk_start..end, still_used: start..chunk_start });
        }
        None
    }

    /// Zeroes a range, preserving the file's magic. Returns `false` if it was already zero.
    pub(super) fn write_zeros(&self, chunk: Range<u64>) -> Result<bool, LogStoreError> {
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
