//! Types that represent a log's Raft entries, either with or without the record data.

use bytes::Bytes;

use crate::{BatchHeader, LogId, RecordBatch};

/// An entry of the Raft log.
#[derive(Clone, Debug)]
pub enum Entry {
    /// An entry without records: a no-op, a membership change or a log trim.
    Control {
        log_id: LogId,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// One record batch.
    Batch {
        log_id: LogId,
        /// The batch; `append` writes base offset and leader epoch into it.
        batch: RecordBatch,
    },
    /// A record batch replicated from another replica's log.
    Copy {
        log_id: LogId,
        batch: RecordBatch,
        /// Append time on the source replica, preserved so that replication does not restart the retention period.
        appended_ms: i64,
    },
}

impl Entry {
    pub fn log_id(&self) -> LogId {
        match self {
            Self::Control { log_id, .. } | Self::Batch { log_id, .. } | Self::Copy { log_id, .. } => *log_id,
        }
    }
}

/// A log entry without its records. This is all that the Raft state machine needs to apply the entry.
#[derive(Clone, Debug)]
pub enum EntryHead {
    /// An entry without records: a no-op, a membership change or a log trim.
    Control {
        log_id: LogId,
        /// The log's end offset when the entry was appended.
        offset: i64,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// One record batch.
    Batch {
        log_id: LogId,
        /// The batch header, with the offsets and leader epoch assigned by `append`.
        header: BatchHeader,
    },
}

impl EntryHead {
    /// The ID of the last Raft entry that this header stands for.
    pub fn last_entry(&self) -> LogId {
        match self {
            Self::Control { log_id, .. } => *log_id,
            Self::Batch { log_id, header } => header.last_entry(*log_id),
        }
    }
}
