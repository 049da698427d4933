//! Replaces the segments that have erased records by copies without them, as compaction replaces a segment.

use std::sync::{Mutex, atomic::Ordering};

use super::{Output, READ_CHUNK_BYTES, ScanEnd, each_batch, lock};
use crate::{
    Log, LogStoreError,
    batch::HEADER_BYTES,
    compaction::Gap,
    coverage,
    disk::temporary_name,
    erasure::Erasure,
    log::read::{View, copy_batch},
    partition_files::remove_file,
    segment::HeaderWalk,
};

/// The result of [`Log::erase`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Erased {
    /// No segment has an erased record.
    Completely,
    /// One of the offsets is in the active segment, or in one that no checkpoint covers. Nothing was read.
    NotCovered,
    /// The rewrite was aborted, or another change of the log has overtaken it.
    Interrupted,
}

impl Log {
    /// Whether one of the erasure's offsets is in the segment of the last batch, which no checkpoint can cover.
    pub fn erases_from_last(&self, erasure: &Erasure) -> bool {
        let state = self.state();
        let last = state.segments.iter().rfind(|slot| !slot.is_empty());
        last.is_some_and(|slot| erasure.overlaps(&(slot.base_offset()..slot.stats.end_offset)))
    }

    /// Rewrites the segments that have erased records, oldest first. A checkpoint must cover the log up to `covered`.
    /// `should_continue` gets the size of each batch, and may block.
    ///
    /// # Errors
    /// I/O errors, or [`LogStoreError::Corrupt`].
    pub fn erase(
        &self,
        erasure: &Erasure,
        covered: i64,
        owns_directory: &Mutex<bool>,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Erased, LogStoreError> {
        let _rewriting = lock(&self.rewriting);
        let should_continue =
            &mut |bytes| !self.is_superseded.load(Ordering::SeqCst) && should_continue(bytes);
        let Some(views) = self.overlapping_views(erasure, covered) else { return Ok(Erased::NotCovered) };

        for view in views {
            let is_clean = match find_erased(&view, erasure, should_continue)? {
                ScanEnd::Completed => true,
                ScanEnd::Stopped => self.erase_segment(view, erasure, owns_directory, should_continue)?,
                ScanEnd::Aborted => false,
            };
            if !is_clean {
                return Ok(Erased::Interrupted);
            }
        }
        Ok(Erased::Completely)
    }

    /// The segments with one of the erasure's offsets. `None` unless all of them may be rewritten.
    fn overlapping_views(&self, erasure: &Erasure, covered: i64) -> Option<Vec<View>> {
        let state = self.state();
        let mut views = Vec::new();
        for slot in &state.segments {
            if slot.is_empty() || !erasure.overlaps(&(slot.base_offset()..slot.stats.end_offset)) {
                continue;
            }
            let is_sealed = slot.index.is_none() && slot.stats.end_offset <= covered;
            if !is_sealed {
                return None;
            }
            views.push(state.view(slot));
        }
        Some(views)
    }

    /// Returns whether the segment was replaced.
    fn erase_segment(
        &self,
        view: View,
        erasure: &Erasure,
        owns_directory: &Mutex<bool>,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, LogStoreError> {
        // The files are changed with the lock held, so that the directory cannot change hands meanwhile.
        let is_owned = lock(owns_directory);
        if !*is_owned {
            return Ok(false);
        }
        // It has the hashes of the erased keys.
        remove_file(self.disk(), &self.key_file(view.segment.base_offset()))?;
        let mut output = Output::new(self, &view, temporary_name(&view.segment.path()))?;
        drop(is_owned);

        let appended_ms = view.stats.last_append_ms;
        let copied = each_batch(&view, should_continue, |batch, header| {
            let is_hole = header.record_count == 0 && !header.has_producer() && header.size() > HEADER_BYTES;
            let replacement =
                if is_hole { Some(Gap::of(header).into_batch()) } else { erasure.apply(batch)? };
            output.add(replacement.as_ref().unwrap_or(batch), appended_ms)?;
            Ok(true)
        });
        if !matches!(copied, Ok(ScanEnd::Completed)) {
            output.discard();
            return copied.map(|_| false);
        }

        coverage::mark("records are erased from a segment");
        output.stats.first_append_ms = view.stats.first_append_ms;
        self.replace(&[view], output, owns_directory)
    }
}

/// Stops at the first batch of the segment that has an erased record.
fn find_erased(
    view: &View,
    erasure: &Erasure,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Result<ScanEnd, LogStoreError> {
    let open = view.segment.handle()?;
    let mut walk = HeaderWalk::new(view.segment.path(), &open, 0, 0, view.stats.bytes)
        .expecting(view.segment.base_offset())
        .reading(READ_CHUNK_BYTES.get());
    while let Some(found) = walk.next_waiting()? {
        if !should_continue(found.header.size()) {
            return Ok(ScanEnd::Aborted);
        }
        if erasure.parts_for(&found.header).is_empty() {
            continue;
        }

        let batch = copy_batch(&mut walk, &found)?;
        let rest = erasure.apply(&batch).map_err(|error| walk.corrupt(&error.to_string()))?;
        if rest.is_some() {
            return Ok(ScanEnd::Stopped);
        }
    }
    Ok(ScanEnd::Completed)
}
