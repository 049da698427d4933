//! The log store's error type.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::ReplicaId;

#[derive(Debug, thiserror::Error)]
pub enum LogStoreError {
    /// A system call on a file or directory failed.
    #[error("{operation} {path}: {source}")]
    Io {
        /// What was attempted, as a verb.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Data that was made durable is missing or corrupt.
    #[error("{path} is corrupt at byte {position}: {reason}")]
    Corrupt {
        path: PathBuf,
        /// Byte position in the file.
        position: u64,
        reason: String,
    },
    /// The data directory belongs to another node, or a newer version wrote it.
    #[error("{0}")]
    Rejected(String),
    /// The offset is outside of the log.
    #[error("offset {offset} is outside of {start}..={end}")]
    OffsetOutOfRange {
        offset: i64,
        /// The log start offset.
        start: i64,
        /// The log end offset.
        end: i64,
    },
    /// A batch does not fit into a segment of this log.
    #[error("a batch of {bytes} bytes does not fit into segments of {segment_bytes}")]
    BatchTooLarge {
        /// Size of the batch.
        bytes: usize,
        /// `segment.bytes` of the log.
        segment_bytes: u64,
    },
    /// A WAL record is inconsistent with its replica's state.
    #[error("replica {replica}: {reason}")]
    Invariant { replica: ReplicaId, reason: String },
    /// All WAL files are in use, and none can be reused until the next checkpoint.
    #[error("the write-ahead log is full until the next checkpoint")]
    WalFull,
    /// An earlier write or sync failed. Only recovery can find out what is on the disk.
    #[error("an earlier write failed; restart to recover")]
    Poisoned,
}

impl LogStoreError {
    /// Adds the operation and path to an I/O error: `disk.open(..).map_err(LogStoreError::io("open", path))?`.
    pub fn io(operation: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, path: path.as_ref().to_owned(), source }
    }

    /// A file that should exist is missing.
    pub(crate) fn lost(path: &Path) -> Self {
        Self::Corrupt { path: path.to_owned(), position: 0, reason: "the file is missing".to_owned() }
    }

    /// A file has fewer bytes than it should have.
    pub(crate) fn cut_short(path: &Path, bytes: u64, expected: u64) -> Self {
        let reason = format!("the file ends there, and should have {expected} bytes");
        Self::Corrupt { path: path.to_owned(), position: bytes, reason }
    }

    /// Whether the disk, a quota or a file's size limit is exhausted. Nothing is corrupt, and space may become free again.
    pub fn is_out_of_space(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
        )
    }
}

/// A hint for the operator of a corrupt data directory.
pub fn doctor(data: &Path) -> String {
    format!(
        "`alluvium doctor --data-dir {}` reports what is lost and how to repair the directory",
        data.display()
    )
}
