//! Overwrites rounds that a checkpoint covers with zeros, so that deleted records do not stay in the ring of a quiet node.
//!
//! ```text
//!  current file   |covered: wiped|rounds that recovery needs|remains of the file's last use: wiped|
//!  free files     |wiped                                                                          |
//! ```
//! Recovery reads none of these bytes, so a power cut may leave any part of them. Each file keeps the magic of its first round, by which a
//! new data directory sees that the ring is another one's.

use std::{io::IoSlice, ops::Range};

use super::{Phase, WalFile, WalWriter};
use crate::{
    LogStoreError, sys,
    wal::{MAGIC, WalPosition},
};

/// Bytes that are wiped at a time. A round may have to wait for them.
const PIECE: u64 = 256 << 10;

impl WalWriter {
    /// [`WalWriter::release`], which also lets the covered part of the current file be wiped.
    pub fn release_to(&mut self, checkpoint: WalPosition) {
        self.release(checkpoint.round);
        // a file is only used again after a checkpoint has released it, so this is the same use
        if checkpoint.file == self.current.number {
            self.covered = checkpoint.position;
        }
    }

    /// Whether any file may hold records that were written before the last call. None does if rounds have overwritten the whole ring since.
    pub fn needs_wiping(&mut self) -> bool {
        let has_turned_over = std::mem::take(&mut self.files_begun) > self.files();
        let is_used = |file: &WalFile| !file.used.is_empty();
        !has_turned_over && (!self.full.is_empty() || self.free.iter().chain([&self.current]).any(is_used))
    }

    /// The most calls of [`WalWriter::wipe_piece`] that the ring as it is can need.
    pub fn pieces(&self) -> u64 {
        self.files() as u64 * (self.options.file_bytes.div_ceil(PIECE) + 1)
    }

    /// Durably wipes one piece. Returns `false` if there is none.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]. A failed sync of the current file is final.
    pub fn wipe_piece(&mut self) -> Result<bool, LogStoreError> {
        self.check_alive()?;
        let (length, covered, position) = (self.options.file_bytes, self.covered, self.position);
        // the file that is used next comes last, because rounds may overwrite it first
        let free = self.free.iter_mut().rev().map(|file| (file, length..length, false));
        for (file, needed, is_current) in
            [(&mut self.current, covered..position, true)].into_iter().chain(free)
        {
            let Range { start, end } = file.used.start..file.used.end.min(length);
            let (piece, rest) = if start < needed.start.min(end) {
                let upto = (start + PIECE).min(needed.start).min(end);
                (start..upto, upto..end)
            } else if needed.end.max(start) < end {
                let from = end.saturating_sub(PIECE).max(needed.end).max(start);
                (from..end, start..from)
            } else {
                continue;
            };
            if file.write_zeros(piece)?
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
    /// Returns whether it had to write.
    fn write_zeros(&self, piece: Range<u64>) -> Result<bool, LogStoreError> {
        let mut pages = sys::pages((piece.end - piece.start) as usize);
        let read =
            self.file.read_at(&mut pages, piece.start).map_err(LogStoreError::io("read", &self.path))?;
        let kept = if piece.start == 0 { MAGIC.len() } else { 0 };
        if pages[..read].iter().skip(kept).all(|byte| *byte == 0) {
            return Ok(false);
        }
        pages[kept..].fill(0);
        self.file
            .write_all_at(&[IoSlice::new(&pages)], piece.start)
            .map_err(LogStoreError::io("write", &self.path))?;
        Ok(true)
    }
}
