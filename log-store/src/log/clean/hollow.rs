//! Frees the space of the purged batches at the start of a segment, by replacing its file with a sparse copy.
//!
//! ```text
//!  old file   [ batch ][ batch ][ batch ][ batch ]|[ batch ][ batch ]
//!  new file   [h      hole     ][h      hole     ]|[ batch ][ batch ]      h: the header of an empty batch
//!                                            purge point
//! ```
//! The files have the same length, the same number of Raft entries, and the same bytes from the purge point on. Each
//! hole is the body of an empty batch with a valid CRC. So every position in the WAL and in checkpoints holds for both
//! files, and a crash may leave either. Reads in progress keep the old file, which does not change.
//!
//! A checkpoint must have recorded the purge, so that recovery needs no purged batch. It must also cover the whole
//! segment as committed, so that no replay or truncation writes to it.

use std::{
    io::IoSlice,
    sync::{Arc, Mutex, atomic::Ordering},
};

use super::{Output, READ_CHUNK_BYTES, lock};
use crate::{
    Log, LogId, LogStoreError, Threshold,
    compaction::Gap,
    log::{
        TrimmedPrefix,
        read::{View, copy_batch},
    },
    segment::HeaderWalk,
};

/// Purged batches are merged up to this size. Each header takes a disk block, and a CRC check reads a batch at once.
const HOLE_BYTES: Threshold<usize> = Threshold::new("hole", 128..=4 << 20);

/// What a durable checkpoint has recorded of a log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checkpointed {
    /// The offset of the purge point.
    pub purged: i64,
    /// The batches below this offset are committed, and synced in their segments.
    pub committed: i64,
}

impl Log {
    pub fn set_checkpointed(&self, checkpointed: Checkpointed) {
        self.state().checkpointed = checkpointed;
    }

    /// Closes the segment of `prefix`, and returns the entry up to which the caller must purge the log before it calls
    /// [`Log::hollow`]. Returns `None` if a compaction is running, or `prefix` is out of date.
    pub fn prepare_hollowing(&self, prefix: &TrimmedPrefix) -> Option<LogId> {
        let mut pending_purges = self.rewriting.try_lock().ok()?;
        let mut state = self.state();
        let slot = state.segments.front()?;
        if !Arc::ptr_eq(&slot.segment, &prefix.segment) {
            return None;
        }

        // The entry just before the first batch that is kept.
        let index = state.index_of(slot, prefix.entries).checked_sub(1)?;
        let term = state.term_at(index)?;

        if state.segments.len() == 1 {
            self.roll_active(&mut state);
        }

        let is_unpurged = |offset: i64| state.floor.is_none_or(|(_, floor)| offset > floor);
        pending_purges.offsets.retain(|offset| *offset != prefix.end_offset && is_unpurged(*offset));
        pending_purges.offsets.push(prefix.end_offset);
        Some(LogId { term, index })
    }

    /// Frees the space of the first segment's purged batches, and returns their size. Until then, it needs space for
    /// the other batches. Returns `None` if the segment is not ready, usually for lack of a checkpoint, or if
    /// `should_continue` aborts the copy.
    ///
    /// # Errors
    /// I/O errors, or [`LogStoreError::Corrupt`].
    pub fn hollow(
        &self,
        owns_directory: &Mutex<bool>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<u64>, LogStoreError> {
        let Ok(_rewriting) = self.rewriting.try_lock() else { return Ok(None) };
        let should_continue = || !self.is_superseded.load(Ordering::SeqCst) && should_continue();

        let state = self.state();
        let Checkpointed { purged, committed } = state.checkpointed;
        let view = state.view(&state.segments[0]);
        let old_hole = state.segments[0].hole;
        let is_ready = state.segments.len() > 1
            && state.floor.is_some_and(|(_, offset)| offset == purged)
            && purged > view.segment.base_offset()
            && committed >= view.stats.end_offset
            && view.written == view.stats.bytes
            && !view.segment.is_rename_pending();
        drop(state);
        if !is_ready || !should_continue() {
            return Ok(None);
        }

        // The file is created with the lock held, so that the directory cannot change hands meanwhile.
        let is_owned = lock(owns_directory);
        if !*is_owned {
            return Ok(None);
        }
        let mut output = Output::new(self, &view, view.segment.path().with_extension("sparse.log.tmp"))?;
        drop(is_owned);

        let copied = output.copy_sparsely(&view, purged, &should_continue);
        if !matches!(copied, Ok(true)) {
            output.discard();
            return copied.map(|_| None);
        }

        let freed = output.hole.saturating_sub(old_hole);
        let is_replaced = self.replace(&[view], output, owns_directory)?;
        Ok(is_replaced.then_some(freed))
    }
}

impl Output<'_> {
    /// Copies a segment, with holes for the batches below offset `purged`. Returns `false` if aborted.
    fn copy_sparsely(
        &mut self,
        view: &View,
        purged: i64,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<bool, LogStoreError> {
        // Some file systems allocate the space that a write beyond the end of the file skips.
        self.file.set_len(view.stats.bytes).map_err(LogStoreError::io("extend", &self.path))?;

        let appended_ms = view.stats.last_append_ms;
        let open = view.segment.handle()?;
        let mut walk = HeaderWalk::new(view.segment.path(), &open, 0, 0, view.stats.bytes)
            .expecting(self.base_offset)
            .reading(READ_CHUNK_BYTES.get());
        let mut headers = crc32fast::Hasher::new();
        while let Some(found) = walk.next_waiting()? {
            if !should_continue() {
                return Ok(false);
            }
            headers.update(&found.head);

            if found.header.next_offset() > purged {
                self.end_hole(found.position, appended_ms)?;
                self.add(&copy_batch(&mut walk, &found)?, appended_ms)?;
                continue;
            }

            // The batch is purged. It extends the pending hole, or begins the next one.
            let gap = Gap::of(&found.header);
            let fits = walk.position() - self.stats.bytes <= HOLE_BYTES.get() as u64;
            let merged = if fits { self.gap.and_then(|pending| pending.merged_with(gap)) } else { None };
            if merged.is_none() {
                self.end_hole(found.position, appended_ms)?;
            }
            self.gap = Some(merged.unwrap_or(gap));
        }
        self.end_hole(view.stats.bytes, appended_ms)?;

        // The copy gets a new checksum, which must not hide corruption.
        if headers.finalize() != view.stats.headers_crc {
            return Err(walk.corrupt("its batches are not those that were written"));
        }
        self.stats.first_append_ms = view.stats.first_append_ms;
        Ok(true)
    }

    /// Writes the header of an empty batch for the pending purged batches, which end at `position`.
    fn end_hole(&mut self, position: u64, appended_ms: i64) -> Result<(), LogStoreError> {
        let Some(gap) = self.gap.take() else { return Ok(()) };
        let batch = gap.padded_to((position - self.stats.bytes) as usize);
        let written = self.file.write_all_at(&[IoSlice::new(&batch.head)], self.stats.bytes);
        written.map_err(LogStoreError::io("write", &self.path))?;

        let header = batch.header();
        self.index.add(&mut self.stats, self.base_offset, &batch.head, &header, self.interval, appended_ms);
        self.hole = position;
        Ok(())
    }
}
