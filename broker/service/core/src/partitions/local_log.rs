//! Reads whole batches from a local replica, on the broker's own behalf.
//!
//! A read of released records may fail with `ServiceError::is_downloading`. Topics that are compacted or have a key index
//! release nothing; the readers of all others need `run_downloading`, or a `DownloadWait` of their own.

use std::{slice, sync::Arc, time::Duration};

use alluvium_formats::records;
use alluvium_protocol::ErrorCode;
use log_store::{LogSlice, RecordBatch, log::Waiting};
use replication::{Isolation, Partition, ReplicationError};

use super::downloads::{DownloadWait, require_ready};
use crate::{error::ServiceError, tasks::blocking::run_cancellable};

/// The size of one log read.
pub const READ_BYTES: usize = 256 << 10;
/// A read that is larger, or starts further from the end of the log, runs on the blocking thread pool.
pub const MAX_INLINE_BYTES: usize = 1 << 20;
const RECENT_OFFSETS: i64 = 4096;

/// Runs `read` on the blocking thread pool, unless the future is dropped before a thread is free.
pub async fn run_blocking<T: Send + 'static>(
    partition: &Arc<Partition>,
    read: impl FnOnce(&Arc<Partition>) -> Result<T, ServiceError> + Send + 'static,
) -> Result<T, ServiceError> {
    let partition = Arc::clone(partition);
    run_cancellable(move || read(&partition)).await.ok_or(ReplicationError::Stopping)?
}

/// Like `run_blocking`, and repeats `read` for up to `wait` while it needs a download. No thread waits for that. `read`
/// should need only one block, because the cache may not hold several.
pub async fn run_downloading<T: Send + 'static>(
    partition: &Arc<Partition>,
    wait: Duration,
    read: impl FnOnce(&Arc<Partition>) -> Result<T, ServiceError> + Clone + Send + 'static,
) -> Result<T, ServiceError> {
    let mut download = DownloadWait::new(wait);
    loop {
        let error = match run_blocking(partition, read.clone()).await {
            Err(error) if error.is_downloading => error,
            result => return result,
        };
        if !download.next(slice::from_ref(partition)).await {
            return Err(error);
        }
    }
}

/// Runs `read` on this thread if it starts at `offset` near the end of the log and need not wait, which saves two thread
/// switches. Otherwise, or with `None`, runs it on the blocking thread pool.
pub async fn run<T: Send + 'static>(
    partition: &Arc<Partition>,
    offset: Option<i64>,
    read: impl Fn(&Arc<Partition>, Waiting) -> Result<T, ServiceError> + Send + 'static,
) -> Result<T, ServiceError> {
    let log_end = partition.offsets()?.log_end;
    let is_recent = offset.is_some_and(|offset| log_end - offset <= RECENT_OFFSETS);
    if is_recent && let Ok(found) = read(partition, Waiting::Never) {
        return Ok(found);
    }

    run_blocking(partition, move |partition| read(partition, Waiting::ForDisk)).await
}

/// The error for records that cannot be decoded.
pub fn corrupt(reason: impl ToString) -> ServiceError {
    ServiceError::new(ErrorCode::KafkaStorageError, reason.to_string())
}

/// Reads the consumer-visible batches starting at `offset`. Also returns the next offset to read, which is the log
/// start offset if `offset` has been deleted.
pub fn read(
    partition: &Arc<Partition>,
    offset: i64,
    bytes: usize,
    isolation: Isolation,
) -> Result<(Vec<RecordBatch>, i64), ServiceError> {
    read_as(partition, offset, bytes, (isolation, Waiting::ForDisk))
}

/// With `Waiting::Never`, fails unless the batches are small and in memory.
pub fn read_as(
    partition: &Arc<Partition>,
    offset: i64,
    bytes: usize,
    (isolation, waiting): (Isolation, Waiting),
) -> Result<(Vec<RecordBatch>, i64), ServiceError> {
    let read = match partition.read(offset, bytes, true, isolation, waiting) {
        Err(ReplicationError::OffsetOutOfRange { start, .. }) if offset < start => {
            return Ok((Vec::new(), start));
        }
        read => require_ready(read?)?,
    };

    let is_in_memory = !read.would_wait
        && read.slices.iter().all(|slice| matches!(slice, LogSlice::Bytes(_) | LogSlice::Mapped(_)));
    if waiting == Waiting::Never && (!is_in_memory || read.bytes > MAX_INLINE_BYTES) {
        return Err(would_block());
    }

    let corrupt = |reason: String| {
        if partition.offsets().unwrap_or(read.offsets).local_start <= offset {
            partition.check_read(offset, read.bytes);
        }
        self::corrupt(reason)
    };
    let joined = records::joined(&read.slices).map_err(|error| corrupt(error.to_string()))?;
    let batches = records::batches(joined, read.aborted.unwrap_or_default()).map_err(corrupt)?;

    let next = match batches.last() {
        Some((last, _)) if last.next_offset() > offset => last.next_offset(),
        _ => return Err(corrupt(format!("nothing can be read at offset {offset}"))),
    };
    let visible = batches.into_iter().filter_map(|(batch, is_seen)| is_seen.then_some(batch));
    Ok((visible.collect(), next))
}

pub fn would_block() -> ServiceError {
    ErrorCode::RequestTimedOut.into()
}
