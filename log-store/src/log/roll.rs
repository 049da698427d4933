//! Rolls the active segment, and writes the indexes and final statistics of rolled segments.

use std::sync::{Arc, atomic::Ordering};

use super::{Log, Slot, State};
use crate::{
    LogId, LogStoreError, Segment,
    disk::write_cache_file,
    leader_epochs,
    segment::{SegmentIndex, raft_file::SegmentStats, relative},
};

/// What the index files of a segment are written from, copied so that the log's lock can be released.
struct IndexSnapshot {
    segment: Arc<Segment>,
    first: Option<LogId>,
    stats: SegmentStats,
    index: Arc<SegmentIndex>,
}

impl Log {
    /// Rolls the active segment if it is not empty, so that retention can remove it. The next append starts a new one.
    pub fn roll(&self) {
        let mut state = self.state();
        if !state.active().is_empty() {
            self.roll_active(&mut state);
        }
    }

    /// Closes the active segment and starts the next one, which has no files yet.
    pub(super) fn roll_active(&self, state: &mut State) {
        let next_offset = state.next_offset;
        let slot = state.active();
        let index = Arc::make_mut(slot.index.get_or_insert_with(Arc::default));
        index.close(&slot.stats, slot.segment.base_offset());

        state.segments.push_back(Slot::new(self.segment(next_offset)));
        self.rolled.store(true, Ordering::SeqCst);
    }

    /// Whether [`Log::finish_rolled`] has something to do.
    pub fn has_rolled(&self) -> bool {
        self.rolled.load(Ordering::SeqCst)
    }

    /// For each closed and fully written segment, writes the index files and records the final statistics in its
    /// `.raft` file. Called by a background worker.
    ///
    /// # Errors
    /// After an I/O error, the next call retries the remaining segments.
    pub fn finish_rolled(&self) -> Result<(), LogStoreError> {
        // Clear the flag first, so that a concurrent roll sets it again.
        self.rolled.store(false, Ordering::SeqCst);

        let still_waiting = self.finish_closed();
        let needs_another_call = !matches!(still_waiting, Ok(0));
        if needs_another_call {
            self.rolled.store(true, Ordering::SeqCst);
        }
        still_waiting.map(|_| ())
    }

    /// Writes the index files of rolled segments that are fully written. Returns how many rolled segments still have
    /// pending writes.
    fn finish_closed(&self) -> Result<usize, LogStoreError> {
        let _files = self.lock_files();

        let mut waiting = 0;
        let mut fully_written = Vec::new();
        let state = self.state();
        let first_unwritten = state.first_unwritten();
        for slot in state.closed_segments() {
            let Some(index) = &slot.index else { continue };
            if slot.segment.is_rename_pending() {
                continue;
            }
            if first_unwritten.is_some_and(|batch| batch.segment <= slot.base_offset()) {
                waiting += 1;
                continue;
            }
            fully_written.push(IndexSnapshot {
                segment: Arc::clone(&slot.segment),
                first: slot.first,
                stats: slot.stats,
                index: Arc::clone(index),
            });
        }
        drop(state);

        for IndexSnapshot { segment, first, stats, index } in fully_written {
            if let Some(first) = first {
                segment.write_indexes(first, &stats, &index, true)?;

                // The index is now in its files and can be loaded on demand, so drop the in-memory copy.
                let mut state = self.state();
                let slot = state.segments.iter_mut().find(|slot| Arc::ptr_eq(&slot.segment, &segment));
                if let Some(slot) = slot
                    && slot.stats == stats
                {
                    slot.index = None;
                }
            }
            segment.release_reserved(stats.bytes);
            segment.unpin();
        }
        Ok(waiting)
    }

    /// Writes the active segment's indexes (up to its pending writes) and `leader-epoch-checkpoint`. Called at
    /// checkpoints and on shutdown. These files are derived, so they need not be durable.
    pub fn write_indexes(&self) -> Result<(), LogStoreError> {
        self.finish_rolled()?;
        let _files = self.lock_files();

        let mut state = self.state();
        let rows = leader_epochs::rows(&state.terms, state.log_start, state.next_offset);
        let changed_epochs = (state.epochs.as_ref() != Some(&rows)).then(|| rows.clone());
        state.epochs = Some(rows);
        let active = state.written_part();
        drop(state);

        if let Some(IndexSnapshot { segment, first: Some(first), stats, index }) = active {
            segment.write_indexes(first, &stats, &index, false)?;
        }
        if let Some(rows) = changed_epochs {
            let path = self.dir.join("leader-epoch-checkpoint");
            let text = leader_epochs::to_checkpoint(&rows);
            write_cache_file(&**self.pool.disk(), &path, text.as_bytes())
                .map_err(LogStoreError::io("write", &path))?;
        }
        Ok(())
    }
}

impl State {
    /// The active segment and its first entry, with the statistics and the index of the batches that are in its file.
    fn written_part(&self) -> Option<IndexSnapshot> {
        let slot = self.segments.back()?;
        let mut stats = slot.stats;
        let mut index = slot.index.clone()?;

        if let Some(unwritten) = self.first_unwritten() {
            if unwritten.segment != slot.base_offset() {
                return None;
            }
            stats = unwritten.before;
            let index = Arc::make_mut(&mut index);
            index.offsets.truncate(unwritten.position);
            index.times.truncate(relative(stats.end_offset, slot.base_offset()));
        }

        if stats.bytes == 0 || slot.first.is_none() {
            return None;
        }
        Some(IndexSnapshot { segment: Arc::clone(&slot.segment), first: slot.first, stats, index })
    }
}
