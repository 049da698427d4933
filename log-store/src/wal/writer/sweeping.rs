//! A *sweep* zeroes all that the WAL holds at one moment, for an erasure. Unlike the periodic wipe in `zeroing`, it ends
//! however busy the node is, because it leaves later writes alone.

use std::ops::Range;

use super::{Phase, WalFile, WalWriter, zeroing::WIPE_CHUNK_BYTES};
use crate::LogStoreError;

/// One file's part in a sweep.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The bytes that may be from before the sweep began.
    old: Range<u64>,
    /// The group commits that were written since then, in the file's latest use. Recovery may need them.
    new: Range<u64>,
}

impl Sweep {
    pub(super) fn note_write(&mut self, bytes: Range<u64>) {
        let continues = !self.new.is_empty() && self.new.end == bytes.start;
        self.new = if continues { self.new.start..bytes.end } else { bytes };
    }

    /// The next bytes to zero.
    fn next_chunk(&mut self) -> Option<Range<u64>> {
        if self.new.contains(&self.old.start) {
            self.old.start = self.new.end;
        }
        let mut end = self.old.end.min(self.old.start + WIPE_CHUNK_BYTES);
        if self.old.start < self.new.start {
            end = end.min(self.new.start);
        }
        (self.old.start < end).then_some(self.old.start..end)
    }
}

impl WalWriter {
    /// Begins a sweep, in place of an earlier one. Returns the group commit that a checkpoint must cover first.
    pub fn begin_sweep(&mut self) -> u64 {
        let file_bytes = self.options.file_bytes;
        for file in self.files_mut() {
            file.sweep = Sweep { old: file.used.start..file.used.end.min(file_bytes), new: 0..0 };
        }
        self.round
    }

    /// Whether a durable checkpoint covers this group commit.
    pub fn is_covered(&self, round: u64) -> bool {
        self.uncovered.front().is_none_or(|oldest| oldest.number > round)
    }

    /// Durably zeroes one chunk. Returns `false` if the sweep has ended.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]. A failed sync is fatal.
    ///
    /// # Panics
    /// Unless a checkpoint covers `round`, which [`WalWriter::begin_sweep`] has returned.
    pub fn sweep_chunk(&mut self, round: u64) -> Result<bool, LogStoreError> {
        self.check_alive()?;
        assert!(self.is_covered(round), "a sweep would zero group commits that recovery needs");
        let next = self.files_mut().find_map(|file| Some((file.sweep.next_chunk()?, file)));
        let Some((chunk, file)) = next else { return Ok(false) };

        let has_written = file.write_zeros(chunk.clone())?;
        if has_written && let Err(source) = file.file.sync() {
            let error = LogStoreError::io("sync", &file.path)(source);
            self.phase = Phase::Failed;
            return Err(error);
        }
        file.sweep.old.start = chunk.end;
        Ok(true)
    }

    fn files_mut(&mut self) -> impl Iterator<Item = &mut WalFile> {
        let full = self.full.iter_mut().map(|full| &mut full.file);
        std::iter::once(&mut self.current).chain(full).chain(&mut self.free)
    }
}
