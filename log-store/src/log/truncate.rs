//! Removes entries: truncates the end of a log, purges its start, or resets it to a snapshot.

use std::{mem, path::PathBuf, sync::Arc};

use super::{Anchor, Boundary, HINTS, Hint, Log, Place, Slot, State};
use crate::{
    LogEnd, LogId, LogStoreError, coverage,
    partition_files::remove_file,
    segment::{Segment, relative},
};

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

            // The anchor holds the Raft index of the segment's first unpurged batch. If the truncation has removed that
            // batch, the next one to be appended takes its place. That can be at index `from` already, and an append
            // sets the anchor only in an empty segment.
            let slot = state.active();
            let has_only_purged_batches = slot.anchor.ordinal == slot.stats.batches;
            if has_only_purged_batches {
                slot.anchor.index = slot.anchor.index.min(from);
            }

            let kept = state.controls_below(from);
            state.controls.truncate(kept);
            state.terms.retain(|row| row.first_index < from);

            state.last = last;
            state.written = state.written.min(from);
            state.durable = state.durable.min(last);
            state.durable_offset = state.durable_offset.min(state.next_offset);
            state.hints = [Hint::UNUSED; HINTS];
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

        let cut = Place { segment: first_removed.segment, position: first_removed.position };
        let kept_in_tail = state.tail_batches_below(from);
        let stats_at_cut =
            state.tail.get(kept_in_tail).filter(|batch| batch.place() == cut).map(|batch| batch.before);
        state.tail.truncate(kept_in_tail);

        let interval = state.interval();
        let slot = state.active();
        let base_offset = slot.base_offset();
        if first_removed.position == 0 {
            // The whole segment is truncated; replace it with an empty one at the same base offset.
            let gone = mem::replace(slot, Slot::new(self.segment(base_offset)));
            state.pending_deletion.push(gone.segment);

            let previous = state.segments.len().checked_sub(2).and_then(|at| state.segments.get(at));
            state.place = match previous {
                Some(previous) => Place { segment: previous.base_offset(), position: previous.stats.bytes },
                None => Place { segment: base_offset, position: 0 },
            };
        } else {
            match (stats_at_cut, &mut slot.index) {
                (Some(stats), Some(index)) => {
                    let index = Arc::make_mut(index);
                    index.offsets.truncate(first_removed.position);
                    index.times.truncate(relative(first_removed.offset, base_offset));
                    slot.stats = stats;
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

            slot.ages.retain(|sample| sample.position <= first_removed.position);
            state.place = Place { segment: base_offset, position: first_removed.position };
            state.shortened = true;
        }
        state.next_offset = first_removed.offset;
        Ok(())
    }

    /// Truncates the active segment file to the log end and deletes later segments. Adds segments with unsynced changes
    /// to `dirty`.
    pub fn truncate_files(&self, dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
        let _files = self.lock_files();

        let mut state = self.state();
        let was_shortened = mem::take(&mut state.shortened);
        let active = state.active();
        let shortened = was_shortened.then(|| (Arc::clone(&active.segment), active.stats.bytes));
        let pending_deletion = mem::take(&mut state.pending_deletion);
        drop(state);

        for segment in pending_deletion {
            segment.forget();
            segment.cancel_rewrite();

            // Keep the producer snapshot: it covers the committed batches before this segment and may be the only copy
            // of that state.
            for path in segment.files() {
                let is_snapshot = path.extension().is_some_and(|extension| extension == "snapshot");
                if !is_snapshot {
                    remove_file(self.disk(), &path)?;
                }
            }

            // Mark the deleted segment as dirty, so that it gets synced. Syncing a segment also syncs its directory,
            // which makes the deletion durable.
            if segment.discard_indexes().is_ok() {
                let was_clean = segment.make_dirty();
                if was_clean {
                    dirty.push(segment);
                }
            }
        }

        if let Some((segment, bytes)) = shortened {
            segment.cut(bytes)?;
            let was_clean = segment.make_dirty();
            if was_clean {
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

        // A purge beyond the log's end leaves an empty log that continues after `upto`.
        let is_beyond_end = state.last.is_none_or(|last| last.index < upto.index);
        if is_beyond_end {
            state.last = Some(upto);
            state.durable = Some(upto);
            state.written = state.written.max(upto.index + 1);
        }

        let obsolete_snapshot = self.snapshot_of_old_purge_point(state, offset);
        state.raise_floor(upto, offset);
        let obsolete_segments = self.take_purged_segments(state, offset, first_kept);

        if state.applied.is_none_or(|applied| applied.index < upto.index) {
            state.applied = Some(upto);
        }
        state.shorten_tail();

        let mut files = retire(&obsolete_segments);
        if let Some(snapshot) = obsolete_snapshot {
            files.push(snapshot);
        }
        Ok((offset, files))
    }

    /// The producer snapshot of the current purge point, if a purge up to `new_offset` must remove it separately. A
    /// snapshot at a base offset is removed with its segment's files, but one within a segment is not.
    fn snapshot_of_old_purge_point(&self, state: &State, new_offset: i64) -> Option<PathBuf> {
        let (_, old_offset) = state.floor?;
        let is_within_segment = old_offset > state.segments[0].base_offset();
        let is_obsolete = old_offset < new_offset;
        (is_within_segment && is_obsolete).then(|| self.dir.join(format!("{old_offset:020}.snapshot")))
    }

    /// Removes and returns the segments that lie wholly below `offset`. Anchors the first remaining segment at
    /// `first_kept`, the first unpurged batch, and raises the log start offset to that segment.
    fn take_purged_segments(
        &self,
        state: &mut State,
        offset: i64,
        first_kept: Option<Boundary>,
    ) -> Vec<Slot> {
        let mut purged = Vec::new();
        while state.segments.len() > 1 && state.segments[1].base_offset() <= offset {
            let oldest = state.segments.pop_front().expect("the log has two segments or more");
            purged.push(oldest);
        }

        let next_offset = state.next_offset;
        let slot = state.segments.front_mut().expect("a log has an active segment");
        coverage::mark_if("a purge leaves no batch", || first_kept.is_none());
        if let Some(kept) = first_kept {
            slot.anchor = Anchor { ordinal: kept.ordinal, index: kept.index };
        } else if !slot.is_empty() {
            // The active segment is purged too, so an empty one takes its place.
            purged.push(mem::replace(slot, Slot::new(self.segment(next_offset))));
        }

        state.log_start = state.log_start.max(slot.base_offset());
        purged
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
        state.last = Some(last);
        state.durable = Some(last);
        state.applied = Some(last);
        state.written = last.index + 1;

        state.place = Place { segment: next_offset, position: 0 };
        state.next_offset = next_offset;
        state.durable_offset = next_offset;
        state.log_start = state.log_start.max(next_offset);
        state.hints = [Hint::UNUSED; HINTS];

        obsolete.extend(state.pending_deletion.drain(..).map(Slot::new));
        state.shortened = false;
        Ok(retire(&obsolete))
    }

    /// Advances the log start offset; it never decreases.
    pub fn set_log_start(&self, offset: i64) {
        let mut state = self.state();
        state.log_start = state.log_start.max(offset);
    }
}

/// Closes segments that are about to be removed, and returns the paths of their files.
fn retire(slots: &[Slot]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for slot in slots {
        slot.segment.retire(slot.size());
        files.extend(slot.segment.files());
    }
    files
}
