//! Reads the log of a partition that this node leads, and downloads its released segments if necessary.

use std::{sync::Arc, time::Duration};

use alluvium_formats::records;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    error::ServiceError,
    partitions::{
        downloads::{DOWNLOAD_TIMEOUT, require_ready},
        local_log::{corrupt, run_downloading},
    },
};
use bytes::Bytes;
use log_store::{RecordBatch, log::Waiting, producer_state::AbortedTransaction};
use replication::{Isolation, Offsets, Partition};

/// Reads a local log with its markers and aborted records.
#[derive(Clone)]
pub(crate) struct LocalLog(pub(crate) Arc<Partition>);

impl LocalLog {
    /// At least one whole batch from `offset` on, unless that is the high watermark.
    pub(crate) async fn read(&self, offset: i64, max_bytes: usize) -> Result<Bytes, ServiceError> {
        run_downloading(&self.0, DOWNLOAD_TIMEOUT, move |partition| read(partition, offset, max_bytes)).await
    }

    /// Like [`LocalLog::read`], up to the last stable offset, and with the aborted transactions among the batches.
    pub(crate) async fn read_stable(
        &self,
        offset: i64,
        max_bytes: usize,
    ) -> Result<(Bytes, Vec<AbortedTransaction>), ServiceError> {
        let read = move |partition: &Arc<Partition>| {
            let read = partition.read(offset, max_bytes, true, Isolation::ReadCommitted, Waiting::ForDisk)?;
            let read = require_ready(read)?;
            Ok((records::joined(&read.slices).map_err(corrupt)?, read.aborted.unwrap_or_default()))
        };
        run_downloading(&self.0, DOWNLOAD_TIMEOUT, read).await
    }

    pub(crate) fn offsets(&self) -> Result<Offsets, ServiceError> {
        Ok(self.0.offsets()?)
    }

    /// The last batch below `end` that has a record. If it has been released, waits up to `wait` for the bucket.
    pub(crate) async fn last_records(
        &self,
        mut end: i64,
        wait: Duration,
    ) -> Result<Option<RecordBatch>, ServiceError> {
        let search = move |partition: &Arc<Partition>| {
            while end > partition.offsets()?.log_start {
                let batch = RecordBatch::take_first(&mut read(partition, end - 1, 1)?).map_err(corrupt)?;
                match batch.ok_or(ErrorCode::NotLeaderOrFollower)? {
                    batch if batch.record_count() > 0 => return Ok(Some(batch)),
                    empty => end = empty.base_offset(),
                }
            }
            Ok(None)
        };
        run_downloading(&self.0, wait, search).await
    }
}

fn read(partition: &Arc<Partition>, offset: i64, max_bytes: usize) -> Result<Bytes, ServiceError> {
    let read = partition.read(offset, max_bytes, true, Isolation::ReadUncommitted, Waiting::ForDisk)?;
    records::joined(&require_ready(read)?.slices).map_err(corrupt)
}
