//! The writes that appends queue for the flusher. Adjacent batches of a segment are written together.

use std::{io::IoSlice, sync::Arc};

use bytes::Bytes;

use crate::{LogId, LogStoreError, RecordBatch, segment::Segment};

/// An appended entry that the flusher has to write, with all that the segment and the round need.
#[derive(Clone, Debug)]
pub enum QueuedWrite {
    /// Is written to the round only.
    Control {
        /// Which entry.
        log_id: LogId,
        /// The log's end offset when the entry was appended.
        offset: i64,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// Is written to its segment and to the round.
    Batch {
        /// Which entry.
        log_id: LogId,
        /// The segment it belongs to.
        segment: Arc<Segment>,
        /// The byte of the segment at which it begins.
        position: u64,
        /// The batch as it is stored.
        batch: RecordBatch,
    },
}

/// Writes batches of one log into their segments (page cache only), in the order of `writes`; skips control entries. Adds
/// segments that were clean before to `dirty`, so that the caller can sync them ([`Segment::sync`]). Files are created when
/// they are first written.
///
/// # Errors
/// The system's. The written part is then cut off again as far as possible, and the log has to be opened again at its
/// durable end.
pub fn write_to_segments(writes: &[QueuedWrite], dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
    let mut run = Run::default();
    for write in writes {
        let QueuedWrite::Batch { log_id, segment, position, batch } = write else { continue };
        if !run.takes(segment, *position) {
            run.write(dirty)?;
            run.begin(segment, *position, *log_id);
        }
        run.slices.push(IoSlice::new(&batch.head));
        run.slices.push(IoSlice::new(&batch.records));
        run.end += batch.size() as u64;
    }
    run.write(dirty)
}

/// Batches that follow each other in one segment, so that one system call can write them.
#[derive(Default)]
struct Run<'a> {
    segment: Option<&'a Arc<Segment>>,
    first: Option<LogId>,
    start: u64,
    end: u64,
    slices: Vec<IoSlice<'a>>,
}

impl<'a> Run<'a> {
    fn takes(&self, segment: &Arc<Segment>, position: u64) -> bool {
        position == self.end && self.segment.is_some_and(|mine| Arc::ptr_eq(mine, segment))
    }

    fn begin(&mut self, segment: &'a Arc<Segment>, position: u64, first: LogId) {
        self.segment = Some(segment);
        self.first = (position == 0).then_some(first);
        (self.start, self.end) = (position, position);
    }

    fn write(&mut self, dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
        if let Some(segment) = self.segment
            && !self.slices.is_empty()
            && segment.write(self.first, &self.slices, self.start)?
        {
            dirty.push(Arc::clone(segment));
        }
        self.slices.clear();
        Ok(())
    }
}
