//! Who may change a replica's files, and how much of them a checkpoint covers.

use std::sync::{
    Mutex,
    atomic::{AtomicI64, Ordering},
};

use log_store::Log;

use super::Partition;
use crate::lock;
#[cfg(test)]
use crate::tests::planted::{self, Bug};

pub(super) struct FileState {
    /// Whether the directory still belongs to this replica. The mutex must be held while writing index files, for two
    /// reasons. Two threads write these files, and a later replica of the same partition reuses their paths.
    owns_directory: Mutex<bool>,
    /// See [`Partition::covered_upto`].
    covered: AtomicI64,
}

impl Default for FileState {
    fn default() -> Self {
        Self { owns_directory: Mutex::new(true), covered: AtomicI64::new(0) }
    }
}

impl Partition {
    pub(crate) fn directory(&self) -> String {
        format!("{}-{}", self.id.topic, self.id.index)
    }

    /// Calls `write` only if the partition directory still belongs to this replica. `write` writes files that are
    /// derived from the log.
    pub(crate) fn in_directory<T>(&self, write: impl FnOnce(&Log) -> T) -> Option<T> {
        let owns_directory = lock(&self.files.owns_directory);
        if *owns_directory { Some(write(&self.log())) } else { None }
    }

    /// Called when the replica's files are about to be removed. From now on nothing is written to the directory, and the
    /// files are closed except for reads that have already begun.
    pub(crate) fn leave_directory(&self) {
        *lock(&self.files.owns_directory) = false;
        if let Some(log) = &*self.log.load() {
            log.close();
        }
    }

    /// Returns a mutex whose value says whether the partition directory still belongs to this replica. All code except
    /// the flusher must hold the mutex while changing files in the directory.
    pub(crate) fn directory_owner(&self) -> &Mutex<bool> {
        &self.files.owns_directory
    }

    /// The offset up to which a checkpoint that begins now covers whole segments, if its log ends in the segment with
    /// base offset `last_segment`. A segment counts only if a committed batch follows it. No truncation can then replace
    /// its batches or end in it, and recovery does not apply them again.
    pub(crate) fn coverable(&self, last_segment: i64) -> i64 {
        test_hook! { if planted::has(Bug::UncommittedCovered) { return last_segment; } }
        last_segment.min(lock(&self.marks).high_watermark - 1)
    }

    /// Records that a checkpoint is complete. `offset` comes from [`Partition::coverable`].
    pub(crate) fn set_covered_upto(&self, offset: i64) {
        self.files.covered.store(offset, Ordering::Release);
    }

    /// Batches below this offset were synced to their segments by a checkpoint and are never replayed from the WAL.
    pub(crate) fn covered_upto(&self) -> i64 {
        self.files.covered.load(Ordering::Acquire)
    }
}
