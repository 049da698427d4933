//! Removes entries: truncates the end of a log, purges its start, or resets it to a snapshot.

use std::{path::PathBuf, sync::Arc};

use super::{Boundary, Hint, Log, Slot, State};
use crate::{LogEnd, LogId, LogStoreError, coverage, partition_files::remove_file, segment::Segment};

impl Log {
    /// Removes every entry after `last` (all of them for `None`) from memory. The caller writes the returned log end
    /// into a WAL truncation record (`Cut`). Once that is durable, and before anything is appended, the caller must
    /// call `Log::truncate_files`.
    ///
    /// # Errors
    /// An I/O error or `LogStoreError::Corrupt` while reading segments to find the truncation point.
    ///
    /// # Panics
    /// If the truncation would remove an applied entry.
    pub fn truncate_after(&self, last: Option<LogId>) -> Result<LogEnd, LogStoreError> {
        let mut guard = self.state();
        let state = &mut *guard;
        let last = last.or(state.floor.map(|(floor, _)| floor));
        let from = last.map_or(0, |last| last.index + 1);
        if let Some(applied) = state.applied {
            assert!(applied.index < from, "cannot truncate entries from {from} on: {applied:?} is applied");
        }
        if state.last.is_some_and(|end| end.index >= from) {
            if let Some(first_removed) = self.first_batch_from(state, from)? {
                self.truncate_batches(state, from, &first_removed)?;
            }
            let slot = state.active();
            if slot.anchor.0 == slot.stats.batches {
                slot.anchor.1 = slot.anchor.1.min(from);
            }
            let kept = state.controls.partition_point(|control| control.log_id.index < from);
            state.controls.truncate(kept);
            state.terms.retain(|row| row.first_index < from);
            state.last = last;
            state.written = state.written.min(from);
            state.durable = state.durable.min(last);
            state.durable_offset = state.durable_offset.min(state.next_offset);
            state.hints = [Hint { offset: -1, segment: 0, position: 0 }; 4];
        }
        drop(guard);
        Ok(self.end())
    }

    /// Removes the batch `first_removed` and all after it from memory.
    fn truncate_batches(
        &self,
        state: &mut State,
        from: u64,
        first_removed: &Boundary,
    ) -> Result<(), LogStoreError> {
        while state.active().base_offset() > first_removed.segment {
            coverage::mark("a truncation crosses a segment boundary");
            let gone = state.segments.pop_back().expect("a batch lies in an older segment");
            state.pending_deletion.push(gone.segment);
        }
        let in_memory = state.tail.partition_point(|batch| batch.log_id.index < from);
        let first_in_memory = state.tail.get(in_memory).filter(|batch| {
            (batch.segment, batch.position) == (first_removed.segment, first_removed.position)
        });
        let before = first_in_memory.map(|batch| batch.before);
        state.tail.truncate(in_memory);
        let interval = state.interval();
        let slot = state.active();
        if first_removed.position == 0 {
            // The whole segment is truncated; replace it with an empty one at the same base offset.
            let base_offset = slot.base_offset();
            let gone = std::mem::replace(slot, Slot::new(self.segment(base_offset)));
            state.pending_deletion.push(gone.segment);
            let previous = state.segments.len().checked_sub(2).and_then(|at| state.segments.get(at));
            state.place =
                previous.map_or((base_offset, 0), |previous| (previous.base_offset(), previous.stats.bytes));
        } else {
            let base_offset = slot.base_offset();
            match (before, &mut slot.index) {
                (Some(before), Some(index)) => {
                    let index = Arc::make_mut(index);
                    index.offsets.truncate(first_removed.position);
                    index.times.truncate(crate::segment::relative(first_removed.offset, base_offset));
                    slot.stats = before;
                }
                // Either the first removed batch has left the in-memory tail, or the segment's index is no longer in
                // memory. Rebuild the statistics and the index from the file.
                _ => {
                    coverage::mark("a truncation rebuilds the index");
                    let open = slot.segment.handle()?;
                    let append_ms = slot.stats.last_append_ms;
                    let (stats, index) =
                        slot.segment.rebuild(&open, first_removed.position, interval, append_ms)?;
                    slot.stats = stats;
                    slot.index = Some(Arc::new(index));
                }
            }
            slot.ages.retain(|(position, _)| *position <= first_removed.position);
            state.place = (base_offset, first_removed.position);
            state.shortened = true;
        }
        state.next_offset = first_removed.offset;
        Ok(())
    }

    /// Truncates the active segment file to the log end and deletes later segments. Adds segments with unsynced changes
    /// to `dirty`.
    pub fn truncate_files(&self, dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
        let _files = self.lock_files();
        let (pending_deletion, shortened) = {
            let mut state = self.state();
            let shortened = std::mem::take(&mut state.shortened);
            let slot = state.active();
            let shortened = shortened.then(|| (Arc::clone(&slot.segment), slot.stats.bytes));
            (std::mem::take(&mut state.pending_deletion), shortened)
        };
        for segment in pending_deletion {
            segment.forget();
            segment.cancel_rewrite();
            // Keep the producer snapshot: it covers the committed batches before this segment and may be the only copy
            // of that state.
            let files = segment.files();
            for path in files.filter(|path| path.extension().is_none_or(|extension| extension != "snapshot"))
            {
                remove_file(&**self.pool.disk(), &path)?;
            }
            // Mark the deleted segment as dirty, so that it gets synced. Syncing a segment also syncs its directory,
            // which makes the deletion durable.
            if segment.discard_indexes().is_ok() && segment.make_dirty() {
                dirty.push(segment);
            }
        }
        if let Some((segment, bytes)) = shortened {
            segment.cut(bytes)?;
            if segment.make_dirty() {
                dirty.push(segment);
            }
        }
        Ok(())
    }

    /// Purges the entries up to `upto` from the in-memory state. Returns the offset after `upto`, for the WAL's `Purge`
    /// record. Also returns the files to remove once that record is durable. No disk read is needed if entry `upto` is
    /// still in memory, or if it is the last entry of the log or of a segment.
    ///
    /// # Errors
    /// The segment that contains `upto` cannot be read.
    pub fn purge(&self, upto: LogId) -> Result<(i64, Vec<PathBuf>), LogStoreError> {
        let mut guard = self.state();
        let state = &mut *guard;
        if let Some((floor, offset)) = state.floor
            && floor.index >= upto.index
        {
            return Ok((offset, Vec::new()));
        }
        let first_kept = match state.last {
            Some(last) if last.index > upto.index => self.first_batch_from(state, upto.index + 1)?,
            _ => None,
        };
        let offset = first_kept.as_ref().map_or(state.next_offset, |kept| kept.offset);
        let kept_index = first_kept.as_ref().map_or(0, |kept| kept.index);
        if state.last.is_none_or(|last| last.index < upto.index) {
            (state.last, state.durable) = (Some(upto), Some(upto));
            state.written = state.written.max(upto.index + 1);
        }
        // The producer snapshot of a purge point within a segment is not among any segment's files.
        let passed = state.segments[0].base_offset() + 1..offset;
        let snapshot = state.floor.filter(|(_, at)| passed.contains(at));
        let snapshot = snapshot.map(|(_, at)| self.dir.join(format!("{at:020}.snapshot")));
        state.raise_floor(upto, offset);
        let mut obsolete = Vec::new();
        while state.segments.len() > 1 && state.segments[1].base_offset() <= offset {
            obsolete.extend(state.segments.pop_front());
        }
        let next_offset = state.next_offset;
        let slot = state.segments.front_mut().expect("a log has an active segment");
        coverage::mark_if("a purge leaves no batch", || first_kept.is_none());
        if first_kept.is_none() && !slot.is_empty() {
            obsolete.push(std::mem::replace(slot, Slot::new(self.segment(next_offset))));
        } else if let Some(kept) = first_kept {
            slot.anchor = (kept.ordinal, kept_index);
        }
        state.log_start = state.log_start.max(slot.base_offset());
        if state.applied.is_none_or(|applied| applied.index < upto.index) {
            state.applied = Some(upto);
        }
        state.shorten_tail();
        Ok((offset, files_of(&obsolete).into_iter().chain(snapshot).collect()))
    }

    /// Replaces the log with a snapshot whose last entry is `last`. If the log already contains that entry, later
    /// entries are kept. Otherwise the log becomes empty and continues at `next_offset`. Returns the obsolete files.
    /// The caller must remove them after the WAL's `Installed` record is durable and before the next append.
    ///
    /// # Errors
    /// See [`Log::purge`].
    pub fn install(&self, last: LogId, next_offset: i64) -> Result<Vec<PathBuf>, LogStoreError> {
        let mut guard = self.state();
        let state = &mut *guard;
        if state.term_at(last.index) == Some(last.term) {
            drop(guard);
            let (_, files) = self.purge(last)?;
            self.set_log_start(next_offset);
            return Ok(files);
        }
        let mut obsolete: Vec<Slot> = state.segments.drain(..).collect();
        state.segments.push_back(Slot::new(self.segment(next_offset)));
        state.terms.clear();
        state.controls.clear();
        state.tail.clear();
        state.floor = Some((last, next_offset));
        (state.last, state.durable, state.applied) = (Some(last), Some(last), Some(last));
        state.written = last.index + 1;
        state.place = (next_offset, 0);
        (state.next_offset, state.durable_offset) = (next_offset, next_offset);
        state.log_start = state.log_start.max(next_offset);
        state.hints = [Hint { offset: -1, segment: 0, position: 0 }; 4];
        obsolete.extend(state.pending_deletion.drain(..).map(Slot::new));
        state.shortened = false;
        Ok(files_of(&obsolete))
    }

    /// Advances the log start offset; it never decreases.
    pub fn set_log_start(&self, offset: i64) {
        let mut state = self.state();
        state.log_start = state.log_start.max(offset);
    }
}

/// Closes segments that are about to be removed, and returns the paths of their files.
fn files_of(slots: &[Slot]) -> Vec<PathBuf> {
    slots
        .iter()
        .flat_map(|slot| {
            slot.segment.retire(slot.size());
            slot.segment.files()
        })
        .collect()
}
