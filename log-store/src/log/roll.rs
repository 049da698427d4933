//! Rolls the active segment, seals rolled segments, and writes their indexes.

use std::sync::{Arc, atomic::Ordering};

use super::{Log, Slot, State};
use crate::{LogStoreError, disk::write_cache_file, leader_epochs};

impl Log {
    /// Closes the active segment if it has a batch, so that retention can remove it. The next append starts a new one.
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
        let (stats, base_offset) = (slot.stats, slot.base_offset());
        Arc::make_mut(slot.index.get_or_insert_with(Arc::default)).close(&stats, base_offset);
        state.segments.push_back(Slot::new(self.segment(next_offset)));
        self.rolled.store(true, Ordering::SeqCst);
    }

    /// Whether [`Log::finish_rolled`] has something to do.
    pub fn has_rolled(&self) -> bool {
        self.rolled.load(Ordering::SeqCst)
    }

    /// Writes the index files and the sealed part of `.raft` for segments that are closed and completely written. A worker
    /// calls this.
    ///
    /// # Errors
    /// The system's; the next call tries the rest again.
    pub fn finish_rolled(&self) -> Result<(), LogStoreError> {
        // cleared first: a segment that is closed meanwhile sets it again
        self.rolled.store(false, Ordering::SeqCst);
        let finished = self.finish_closed();
        if !matches!(finished, Ok(0)) {
            self.rolled.store(true, Ordering::SeqCst);
        }
        finished.map(|_| ())
    }

    /// Finishes the closed segments that are completely written; returns how many others still wait for their bytes.
    fn finish_closed(&self) -> Result<usize, LogStoreError> {
        let mut waiting = 0;
        let closed: Vec<_> = {
            let state = self.state();
            let unwritten = state.unwritten_from();
            let closed = state.segments.iter().take(state.segments.len() - 1);
            closed
                .filter_map(|slot| {
                    let index = slot.index.as_ref()?;
                    if slot.segment.lacks_its_name() {
                        return None;
                    }
                    if unwritten.is_some_and(|(segment, _)| segment <= slot.base_offset()) {
                        waiting += 1;
                        return None;
                    }
                    Some((Arc::clone(&slot.segment), slot.stats, slot.first, Arc::clone(index)))
                })
                .collect()
        };
        for (segment, stats, first, index) in closed {
            if let Some(first) = first {
                segment.write_indexes(first, &stats, &index, true)?;
                // from here on the index is read from its files when it is needed
                let mut state = self.state();
                let slot = state.segments.iter_mut().find(|slot| Arc::ptr_eq(&slot.segment, &segment));
                if let Some(slot) = slot.filter(|slot| slot.stats == stats) {
                    slot.index = None;
                }
            }
            segment.unpin();
        }
        Ok(waiting)
    }

    /// Writes the indexes of the active segment, if all its bytes are written, and the log's derived file
    /// `leader-epoch-checkpoint`: at a checkpoint and when the node stops. Nothing of it needs to be durable.
    ///
    /// # Errors
    /// The system's.
    pub fn write_indexes(&self) -> Result<(), LogStoreError> {
        self.finish_rolled()?;
        let (active, epochs) = {
            let mut state = self.state();
            let rows = leader_epochs::rows(&state.terms, state.log_start, state.next_offset);
            let epochs = (state.epochs.as_ref() != Some(&rows)).then(|| rows.clone());
            state.epochs = Some(rows);
            // a summary covers whole batches: it cannot be written while some bytes are not yet in the file
            let written = state.unwritten_from().is_none();
            let slot = state.active();
            let active = slot
                .first
                .filter(|_| written && !slot.is_empty())
                .zip(slot.index.clone())
                .map(|(first, index)| (Arc::clone(&slot.segment), first, slot.stats, index));
            (active, epochs)
        };
        if let Some((segment, first, stats, index)) = active {
            segment.write_indexes(first, &stats, &index, false)?;
        }
        if let Some(rows) = epochs {
            let path = self.dir.join("leader-epoch-checkpoint");
            let text = leader_epochs::to_checkpoint(&rows);
            write_cache_file(&**self.pool.disk(), &path, text.as_bytes())
                .map_err(LogStoreError::io("write", &path))?;
        }
        Ok(())
    }
}
