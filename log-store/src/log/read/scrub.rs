//! Checks the CRCs of stored batches.

use std::collections::VecDeque;

use crate::{
    Log, LogStoreError,
    disk::Advice,
    partition_files::is_missing,
    segment::{HeaderWalk, eviction},
};

/// Read size when scrubbing a segment.
const SCRUB_CHUNK_BYTES: usize = 1 << 20;

/// What becomes of a segment that a scrub has brought into the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterScrub {
    /// A consumer is about to read it.
    Keep,
    /// A pass over the whole disk must not push out what consumers read.
    Evict,
}

impl Log {
    /// Verifies a whole closed segment. Checks each batch's CRC and that the offsets are contiguous. To detect stale or
    /// misplaced batches, also compares the checksum of all batch headers with the value recorded when the segment was
    /// closed. Afterwards, reads of corrupt batches fail, and other batches remain readable. `should_continue` is
    /// called with each batch's size, and aborts the check by returning `false`.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`] with the position of the first corruption; I/O errors.
    pub fn scrub(
        &self,
        base_offset: i64,
        after: AfterScrub,
        mut should_continue: impl FnMut(usize) -> bool,
    ) -> Result<(), LogStoreError> {
        let (views, _) = self.views();
        let Some(view) = views.iter().find(|view| view.segment.base_offset() == base_offset) else {
            return Ok(());
        };
        let open = match view.segment.handle() {
            Err(error) if is_missing(&error) => return Ok(()),
            open => open?,
        };

        let step = eviction::STEP_BYTES.get();
        let mut cold_ranges: VecDeque<_> = (0..view.written)
            .step_by(step as usize)
            .map(|start| start..view.written.min(start + step))
            .filter(|range| {
                let len = (range.end - range.start) as usize;
                after == AfterScrub::Evict && !open.is_resident(range.start, len).unwrap_or(false)
            })
            .collect();

        let mut walk = HeaderWalk::new(view.segment.path(), &open, 0, 0, view.written)
            .expecting(base_offset)
            .reading(SCRUB_CHUNK_BYTES);
        let mut headers = crc32fast::Hasher::new();
        let mut corrupt_positions = Vec::new();
        let mut first_error = None;
        // Any error other than corruption is passed on.
        let mut note_corruption = |position, error| match error {
            LogStoreError::Corrupt { .. } => {
                corrupt_positions.push(position);
                first_error.get_or_insert(error);
                Ok(())
            }
            _ => Err(error),
        };
        loop {
            let position = walk.position();
            let found = match walk.next_waiting() {
                Ok(Some(found)) => found,
                Ok(None) => break,
                // Stop at an unreadable header, because the position of the next batch is unknown.
                Err(error) => {
                    note_corruption(position, error)?;
                    break;
                }
            };

            headers.update(&found.head);
            if !should_continue(found.header.size()) {
                return Ok(());
            }
            if let Err(error) = walk.body(&found) {
                note_corruption(position, error)?;
            }

            while let Some(range) = cold_ranges.pop_front_if(|range| range.end <= walk.position()) {
                // A failure only costs memory.
                _ = open.file.advise(range, Advice::DontNeed);
            }
        }

        view.segment.set_corrupt(corrupt_positions);
        if let Some(error) = first_error {
            return Err(error);
        }
        if view.written == view.stats.bytes && headers.finalize() != view.stats.headers_crc {
            return Err(walk.corrupt("its batches are not those that were written"));
        }
        Ok(())
    }

    /// Checks batch CRCs, starting at `offset` and stopping after `bytes` bytes. Returns the base offset of the first
    /// segment that fails the check. The caller can pass that offset to `Log::scrub`.
    pub fn find_corrupt_segment(&self, offset: i64, mut bytes: usize) -> Option<i64> {
        let (views, _) = self.views();
        for view in views.iter().filter(|view| view.stats.end_offset > offset) {
            let checked = self.find_batch(view, offset, i64::MAX, |header, read_batch| {
                bytes = bytes.saturating_sub(header.size());
                // Reading a batch from the file checks its CRC.
                read_batch()?;
                Ok((bytes == 0).then_some(()))
            });
            match checked {
                Ok(None) => {}
                Ok(Some(())) => break,
                Err(_) => return Some(view.segment.base_offset()),
            }
        }
        None
    }
}
