//! The Raft entries of a log, with and without their records.

use bytes::Bytes;

use crate::{BatchHeader, LogId, RecordBatch};

/// An entry of the Raft log.
#[derive(Clone, Debug)]
pub enum Entry {
    /// No records: blank, membership or trim.
    Control {
        /// Which entry.
        log_id: LogId,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// One record batch.
    Batch {
        /// Which entry.
        log_id: LogId,
        /// The batch; `append` writes base offset and leader epoch into it.
        batch: RecordBatch,
    },
    /// One record batch of another replica's log.
    Copy {
        /// Which entry.
        log_id: LogId,
        /// The batch.
        batch: RecordBatch,
        /// When it was appended there. A replica that is copied must not keep its records for another retention period.
        appended_ms: i64,
    },
}

impl Entry {
    /// Which entry it is.
    pub fn log_id(&self) -> LogId {
        match self {
            Self::Control { log_id, .. } | Self::Batch { log_id, .. } | Self::Copy { log_id, .. } => *log_id,
        }
    }
}

/// An entry without its records, as the state machine needs it for applying.
#[derive(Clone, Debug)]
pub enum EntryHead {
    /// No records: blank, membership or trim.
    Control {
        /// Which entry.
        log_id: LogId,
        /// The log's end offset when the entry was appended.
        offset: i64,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// One record batch.
    Batch {
        /// Which entry.
        log_id: LogId,
        /// Its header, with the offsets and the epoch that `append` gave it.
        header: BatchHeader,
    },
}
