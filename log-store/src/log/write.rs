//! Segment writes. Each append queues a write, which the flusher performs later. Adjacent batches of a segment are
//! written together.

use std::{io::IoSlice, sync::Arc};

use bytes::Bytes;

use crate::{LogId, LogStoreError, RecordBatch, ReplicaId, WalRecord, segment::Segment};

/// An appended entry waiting for the flusher to write it to the segment and the WAL.
#[derive(Clone, Debug)]
pub enum QueuedWrite {
    /// A non-batch Raft entry, written only to the WAL.
    Control {
        log_id: LogId,
        /// The log's end offset when the entry was appended.
        offset: i64,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// Written to both its segment and the WAL.
    Batch {
        log_id: LogId,
        segment: Arc<Segment>,
        /// Byte position in the segment.
        position: u64,
        /// The batch as it is stored.
        batch: RecordBatch,
    },
}

impl QueuedWrite {
    /// The segment of a batch.
    pub fn segment(&self) -> Option<&Arc<Segment>> {
        match self {
            Self::Control { .. } => None,
            Self::Batch { segment, .. } => Some(segment),
        }
    }

    pub fn wal_record(&self, replica: ReplicaId) -> WalRecord {
        match self {
            Self::Control { log_id, offset, payload } => {
                WalRecord::Control { replica, log_id: *log_id, offset: *offset, payload: payload.clone() }
            }
            Self::Batch { log_id, segment, position, batch } => WalRecord::Batch {
                replica,
                index: log_id.index,
                segment: segment.base_offset(),
                position: *position,
                batch: batch.clone(),
            },
        }
    }

    /// The size of the entry in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Control { payload, .. } => payload.len(),
            Self::Batch { batch, .. } => batch.size(),
        }
    }

    /// The ID of the last Raft entry that this write stores.
    pub fn last_entry(&self) -> LogId {
        match self {
            Self::Control { log_id, .. } => *log_id,
            Self::Batch { log_id, batch, .. } => batch.header().last_entry(*log_id),
        }
    }
}

/// Writes one log's batches to their segments, in the order of `writes`, and skips control entries. The data reaches
/// only the page cache. Each segment that becomes dirty is added to `dirty`, so that the caller can sync it with
/// [`Segment::sync`]. A segment's files are created on its first write.
///
/// # Errors
/// After an I/O error the partial write is truncated if possible, and the log must be reopened at its durable end.
pub fn write_to_segments(writes: &[QueuedWrite], dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
    let mut run = Run::default();
    for write in writes {
        let QueuedWrite::Batch { log_id, segment, position, batch } = write else { continue };
        if !run.ends_at(segment, *position) {
            run.write(dirty)?;
            run.begin(segment, *position, *log_id);
        }

        run.slices.push(IoSlice::new(&batch.head));
        run.slices.push(IoSlice::new(&batch.records));
        run.end += batch.size() as u64;
    }
    run.write(dirty)
}

/// Consecutive batches in one segment, written with a single system call.
#[derive(Default)]
struct Run<'a> {
    segment: Option<&'a Arc<Segment>>,
    /// The segment's first entry, if the run begins with it.
    first: Option<LogId>,
    start: u64,
    end: u64,
    slices: Vec<IoSlice<'a>>,
}

impl<'a> Run<'a> {
    fn ends_at(&self, segment: &Arc<Segment>, position: u64) -> bool {
        position == self.end && self.segment.is_some_and(|mine| Arc::ptr_eq(mine, segment))
    }

    fn begin(&mut self, segment: &'a Arc<Segment>, position: u64, first: LogId) {
        self.segment = Some(segment);
        self.first = (position == 0).then_some(first);
        self.start = position;
        self.end = position;
    }

    fn write(&mut self, dirty: &mut Vec<Arc<Segment>>) -> Result<(), LogStoreError> {
        let Some(segment) = self.segment else { return Ok(()) };
        if self.slices.is_empty() {
            return Ok(());
        }

        let became_dirty = segment.write(self.first, &self.slices, self.start)?;
        if became_dirty {
            dirty.push(Arc::clone(segment));
        }
        self.slices.clear();
        Ok(())
    }
}
