//! Reads a topic with one partition from its leader, for a node that keeps a view of it.

use std::{
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{self, bounded};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use log_store::{LeaderEpoch, log::Waiting};
use replication::{FetchWaiter, Isolation, Offsets, Partition};
use tokio::time::timeout;
use uuid::Uuid;

use super::{Call, record::WireRecord, routing::RouteTarget};
use crate::{
    broker::Broker,
    error::ServiceError,
    partitions::{
        downloads::{DOWNLOAD_TIMEOUT, require_ready},
        local_log::{self, READ_BYTES, corrupt, run_blocking, run_downloading},
    },
};

const MAX_WAIT: Duration = Duration::from_secs(1);

/// Where a reader is.
#[derive(Clone, Copy)]
pub struct ReadFrom {
    pub topic: Uuid,
    pub offset: i64,
    /// The leader epoch of its last read. Without it, a truncation is noticed only while the log is shorter than before.
    pub epoch: Option<LeaderEpoch>,
    /// Whether the read must include every append that has been acknowledged.
    pub confirms: bool,
    /// Whether to wait a moment if there is nothing to read.
    pub waits: bool,
}

/// A call whose handler opens a `LeaderLog`.
pub trait LogRead: Call {
    fn position(&self) -> ReadFrom;
}

/// Asks the leader once. Returns `None` if the topic has been deleted.
pub async fn read<R: LogRead>(broker: &Arc<Broker>, read: R) -> Result<Option<R::Response>, ServiceError> {
    let Some(topic) = broker.partitions.topic_by_id(read.position().topic) else { return Ok(None) };
    read.send(broker, RouteTarget::Leader(&topic.info, 0)).await.map(Some)
}

/// The committed records after a reader's position, on the leader.
pub struct LeaderLog {
    partition: Arc<Partition>,
    pub offsets: Offsets,
    /// The reader's position, moved into the log.
    next: i64,
    /// Whether an unclean election has removed records that the reader has seen.
    pub(crate) is_truncated: bool,
}

/// Limits `LeaderLog::records`. The last record or batch may exceed them.
pub struct ScanLimits {
    pub returned_bytes: usize,
    pub scanned_bytes: usize,
}

impl LeaderLog {
    pub async fn open(broker: &Broker, from: ReadFrom) -> Result<Self, ServiceError> {
        let topic = broker.partitions.topic_by_id(from.topic).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = broker.partitions.replica(&topic, 0)?;

        // A former leader's log may merely be behind.
        let known = partition.offsets()?;
        let has_seen_later_epoch = from.offset > 0 && from.epoch.is_some_and(|epoch| epoch > known.epoch);
        let is_reader_ahead = from.offset > known.high_watermark || has_seen_later_epoch;
        if from.confirms || is_reader_ahead {
            partition.confirm_leadership().await?;
        }

        if from.waits {
            let waiter = Arc::<FetchWaiter>::default();
            partition.wait(&waiter);
            if partition.offsets()?.high_watermark == from.offset {
                let _ = timeout(MAX_WAIT, waiter.wake.notified()).await;
            }
        }

        let offsets = partition.offsets()?;
        let epoch_end = match from.epoch {
            Some(epoch) => partition.end_offset_for_epoch(epoch)?,
            None => None,
        };
        let is_truncated =
            from.offset > offsets.log_end || epoch_end.is_some_and(|end| end.end_offset < from.offset);
        if !is_truncated && from.offset > offsets.high_watermark {
            return Err(ErrorCode::LeaderNotAvailable.into());
        }

        let next = from.offset.max(offsets.log_start).min(offsets.high_watermark);
        Ok(Self { partition, offsets, next, is_truncated })
    }

    /// Whole batches, as they are stored. The first may exceed `max_bytes`.
    pub async fn batches(&self, max_bytes: usize) -> Result<Bytes, ServiceError> {
        let unread = self.next..self.offsets.high_watermark;
        if unread.is_empty() {
            return Ok(Bytes::new());
        }

        let is_released = unread.start < self.offsets.local_start;
        run_downloading(&self.partition, DOWNLOAD_TIMEOUT, move |partition| {
            let slices = if is_released {
                let read = partition.read(
                    unread.start,
                    max_bytes,
                    true,
                    Isolation::ReadUncommitted,
                    Waiting::ForDisk,
                )?;
                require_ready(read)?.slices
            } else {
                partition.read_applied(unread.start, max_bytes, unread.end)?
            };
            records::joined(&slices).map_err(corrupt)
        })
        .await
    }

    /// The records whose keys are wanted, and the offset at which to continue. The topic must stay local.
    pub async fn records(
        &self,
        limits: ScanLimits,
        is_wanted: impl Fn(Option<&[u8]>) -> bool + Send + 'static,
    ) -> Result<(Vec<WireRecord>, i64), ServiceError> {
        let unread = self.next..self.offsets.high_watermark;
        if unread.is_empty() || limits.returned_bytes == 0 {
            return Ok((Vec::new(), self.next));
        }
        run_blocking(&self.partition, move |partition| scan(partition, unread, limits, is_wanted)).await
    }
}

fn scan(
    partition: &Arc<Partition>,
    mut unread: Range<i64>,
    mut left: ScanLimits,
    is_wanted: impl Fn(Option<&[u8]>) -> bool,
) -> Result<(Vec<WireRecord>, i64), ServiceError> {
    let mut found = Vec::new();
    while !unread.is_empty() && left.scanned_bytes > 0 {
        let read_bytes = READ_BYTES.min(left.scanned_bytes);
        let (batches, next) =
            local_log::read(partition, unread.start, read_bytes, Isolation::ReadUncommitted)?;

        for batch in &batches {
            left.scanned_bytes = left.scanned_bytes.saturating_sub(batch.size());
            let visited = bounded::for_each(batch, |record| {
                if let Ok(record) = record
                    && record.offset >= unread.start
                    && is_wanted(record.key)
                {
                    let record = WireRecord::from(record);
                    left.returned_bytes = left.returned_bytes.saturating_sub(record.memory());
                    unread.start = record.offset + 1;
                    found.push(record);
                }
                if left.returned_bytes == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            visited.map_err(corrupt)?;

            if left.returned_bytes == 0 {
                return Ok((found, unread.start));
            }
        }
        unread.start = next;
    }
    Ok((found, unread.start))
}
