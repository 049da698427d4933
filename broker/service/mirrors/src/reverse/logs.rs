//! The calls with which a reversal measures, reads and copies this cluster's logs at their leaders.
//!
//! A reversal truncates a topic by copying the records that it keeps to another topic. Both topics are *held*
//! meanwhile: they reject clients' writes.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    admission::replicas::check_writable,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::{Topic, downloads::DOWNLOAD_TIMEOUT, local_log::corrupt},
    rpc::{
        self, Call, CallId,
        routing::{REQUEST_TIMEOUT, RouteTarget},
    },
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::{LeaderEpoch, RecordBatch, mirror::Continuation};
use replication::{Acks, Completion, Partition, ReplicationError, metadata::TopicInfo};
use serde::{Deserialize, Serialize};
use tokio::{sync::oneshot, time::Instant};

use super::is_held;
use crate::local_log::LocalLog;

const CONCURRENT_MEASUREMENTS: usize = 32;
const CHUNK_BYTES: usize = 1 << 20;
/// `CopyLog` returns after about this time, well within the timeout of a call.
const WORK_TIME: Duration = Duration::from_secs(2);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<MeasureLog>(broker);
    rpc::register::<ReadLastRecords>(broker);
    rpc::register::<ReadKept>(broker);
    rpc::register::<CopyLog>(broker);
}

/// A node may not know of a new topic yet, so the error is retriable.
fn topic_of(broker: &Broker, partition: PartitionId) -> Result<Arc<Topic>, ServiceError> {
    Ok(broker.partitions().topic_by_id(partition.topic_id).ok_or(ErrorCode::NotLeaderOrFollower)?)
}

fn replica_of(broker: &Broker, partition: PartitionId) -> Result<Arc<Partition>, ServiceError> {
    Ok(broker.partitions().replica(&*topic_of(broker, partition)?, partition.index)?)
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) start: i64,
    pub(super) end: i64,
    /// On the leader's disk.
    pub(super) bytes: u64,
}

/// The extent of each partition. That of a held topic includes every write that was admitted.
pub(super) async fn measure(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<Vec<Extent>, ServiceError> {
    let mut calls = Vec::new();
    for index in topic.indexes() {
        let call = MeasureLog { partition: PartitionId::new(topic.id, index), is_held: is_held(topic) };
        calls.push(async move {
            let extent = call.send_with_retries(broker, RouteTarget::Leader(topic, index)).await;
            extent.map_err(|error| error.of(format_args!("{}-{index} is unavailable here", topic.name)))
        });
    }
    stream::iter(calls).buffered(CONCURRENT_MEASUREMENTS).try_collect().await
}

#[derive(Clone, Serialize, Deserialize)]
struct MeasureLog {
    partition: PartitionId,
    is_held: bool,
}

impl Call for MeasureLog {
    type Response = Extent;
    const ID: CallId = CallId::Plain(191);
    const TIMEOUT: Option<Duration> = Some(REQUEST_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Extent, ServiceError> {
        let replica = replica_of(broker, self.partition)?;
        let offsets = if !self.is_held {
            replica.offsets()?
        } else if replica.mirroring().state().is_some() {
            replica.drained_offsets().await?
        } else {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        };
        Ok(Extent { start: offsets.log_start, end: offsets.high_watermark, bytes: replica.size() })
    }
}

/// A partition of this cluster, whichever node leads it.
pub(crate) struct ClusterLog {
    pub(super) broker: Arc<Broker>,
    pub(super) topic: Arc<TopicInfo>,
    pub(super) index: i32,
}

impl ClusterLog {
    /// The last batch below `end` that has a record.
    pub(crate) async fn last_records(&self, end: i64) -> Result<Option<RecordBatch>, ServiceError> {
        let call = ReadLastRecords { partition: PartitionId::new(self.topic.id, self.index), end };
        let leader = RouteTarget::Leader(&self.topic, self.index);
        let mut batch = call.send_with_retries(&self.broker, leader).await?;
        RecordBatch::take_first(&mut batch).map_err(corrupt)
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct ReadLastRecords {
    partition: PartitionId,
    end: i64,
}

impl Call for ReadLastRecords {
    type Response = Bytes;
    const ID: CallId = CallId::Plain(192);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Bytes, ServiceError> {
        let log = LocalLog(replica_of(broker, self.partition)?);
        let batch = log.last_records(self.end, DOWNLOAD_TIMEOUT).await?;
        Ok(batch.map(|batch| batch.to_bytes()).unwrap_or_default())
    }
}

/// Reads whole batches between `from` and `until`.
#[derive(Clone, Serialize, Deserialize)]
struct ReadKept {
    partition: PartitionId,
    from: i64,
    until: i64,
}

#[derive(Serialize, Deserialize)]
struct Kept {
    log_start: i64,
    /// Empty if there are none, or if `from` is below the log start.
    batches: Bytes,
    /// Whether compaction may have removed records in favor of those from `until` on.
    may_lack_records: bool,
}

impl Call for ReadKept {
    type Response = Kept;
    const ID: CallId = CallId::Plain(193);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Kept, ServiceError> {
        let replica = replica_of(broker, self.partition)?;
        let offsets = replica.offsets()?;
        let mut batches = Bytes::new();
        if (offsets.log_start..self.until.min(offsets.high_watermark)).contains(&self.from) {
            batches = LocalLog(Arc::clone(&replica)).read(self.from, CHUNK_BYTES).await?;
        } else if (offsets.log_start..self.until).contains(&self.from) {
            // A former leader's log may merely be behind.
            replica.confirm_leadership().await?;
        }

        let mut rest = batches.clone();
        let mut length = 0;
        while let Some(batch) = RecordBatch::take_first(&mut rest).map_err(corrupt)?
            && batch.next_offset() <= self.until
        {
            length += batch.size();
        }
        batches.truncate(length);

        let may_lack_records = offsets.high_watermark > self.until && replica.may_be_compacted_at(self.until);
        Ok(Kept { log_start: offsets.log_start, batches, may_lack_records })
    }
}

/// To the leader of `target`, which is held: continues its log from the same partition of another topic.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CopyLog {
    pub(super) original: PartitionId,
    pub(super) target: PartitionId,
    pub(super) until: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Copied {
    All,
    /// The call must be repeated.
    UpTo(i64),
    /// Records that are to be truncated may have replaced earlier values of their keys, which only the source has now.
    Compacted,
}

impl Call for CopyLog {
    type Response = Copied;
    const ID: CallId = CallId::Plain(194);
    const TIMEOUT: Option<Duration> = Some(REQUEST_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Copied, ServiceError> {
        let began = Instant::now();
        let replica = replica_of(broker, self.target)?;
        let epoch = replica.offsets()?.epoch;

        // After reading the epoch. A leader that has missed the end of the reversal could otherwise append after a
        // client.
        let image = broker.node().confirmed_metadata().await?;
        if !image.topics_by_id.get(&self.target.topic_id).is_some_and(|topic| is_held(topic)) {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        let original = topic_of(broker, self.original)?;

        loop {
            let from = replica.settled_offsets(epoch)?.log_end;
            if from >= self.until {
                return Ok(Copied::All);
            }
            if began.elapsed() > WORK_TIME {
                return Ok(Copied::UpTo(from));
            }

            let read = ReadKept { partition: self.original, from, until: self.until };
            let kept = read.send(broker, RouteTarget::Leader(&original.info, self.original.index)).await?;
            if from < kept.log_start {
                replica.mirror_writer(epoch).skip_to(kept.log_start.min(self.until)).await?;
                continue;
            }

            let copy = Continuation::of(kept.batches, from, replica.max_batch_bytes());
            if let Some(error) = copy.error {
                return Err(ServiceError::new(ErrorCode::KafkaStorageError, error.to_string()));
            }
            // If there are no batches, a single empty one reaches beyond `until`. The mirror copies its offsets from
            // the source.
            if kept.may_lack_records && (copy.has_holes || copy.batches.is_empty()) {
                return Ok(Copied::Compacted);
            }
            if copy.batches.is_empty() {
                return Ok(Copied::All);
            }

            check_writable(broker, &*topic_of(broker, self.target)?, &replica, Acks::All)?;
            append(&replica, epoch, copy.batches).await?;
        }
    }
}

async fn append(
    replica: &Arc<Partition>,
    epoch: LeaderEpoch,
    batches: Vec<RecordBatch>,
) -> Result<(), ReplicationError> {
    let (sender, committed) = oneshot::channel();
    replica.mirror_writer(epoch).append(batches, Completion::Once(sender));
    committed.await.unwrap_or(Err(ReplicationError::Stopping)).map(drop)
}
