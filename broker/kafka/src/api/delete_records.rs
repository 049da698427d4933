//! DeleteRecords (21), versions 0 to 2: moves the start of a partition, which deletes everything before an offset (KIP-107).
//!
//! - Offset -1 is the high watermark: it deletes everything that is committed. An offset at or below the start changes nothing.
//! - The start may be inside a batch: the batch is still fetched whole, and clients skip the records before the start. Disk space is freed
//!   in whole segments.
//! - Topics that are only compacted keep their records (error 44), and so do internal topics (error 17).
//! - A deletion that takes longer than the request's time gets error 7, and is completed all the same.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode,
    messages::delete_records::{
        DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
        DeleteRecordsTopicResult,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic},
};
use futures_util::future::join_all;
use log_store::config::CleanupPolicy;
use tokio::time::Instant;

/// The offset that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;
/// The start of a partition whose records could not be deleted.
const UNKNOWN: i64 = -1;

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let deadline = Instant::now() + Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let topics = request.topics.into_iter().map(|topic| async move {
        let known = broker.partitions.topic(&topic.name);
        let partitions =
            topic.partitions.iter().map(|wanted| result(broker, known.as_deref(), wanted, deadline));
        let partitions = join_all(partitions).await;
        DeleteRecordsTopicResult { name: topic.name, partitions }
    });
    DeleteRecordsResponse { throttle_time_ms: 0, topics: join_all(topics).await }
}

async fn result(
    broker: &Broker,
    topic: Option<&Topic>,
    wanted: &DeleteRecordsPartition,
    deadline: Instant,
) -> DeleteRecordsPartitionResult {
    let (low_watermark, error) = match delete(broker, topic, wanted, deadline).await {
        Ok(low_watermark) => (low_watermark, ErrorCode::None),
        Err(error) => (UNKNOWN, error),
    };
    DeleteRecordsPartitionResult {
        partition_index: wanted.partition_index,
        low_watermark,
        error_code: error.number(),
    }
}

/// Moves the start of one partition; returns where it is then.
async fn delete(
    broker: &Broker,
    topic: Option<&Topic>,
    wanted: &DeleteRecordsPartition,
    deadline: Instant,
) -> Result<i64, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = match broker.partitions.partition(topic, wanted.partition_index) {
        Lookup::Here(partition) => partition,
        Lookup::Elsewhere => return Err(ErrorCode::NotLeaderOrFollower),
        Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition),
    };
    if topic.is_internal() {
        return Err(ErrorCode::InvalidTopicException);
    }
    if topic.config.cleanup_policy == (CleanupPolicy { delete: false, compact: true }) {
        return Err(ErrorCode::PolicyViolation);
    }
    let offset = match wanted.offset {
        HIGH_WATERMARK => partition.offsets().map_err(|error| error.code())?.high_watermark,
        offset => offset,
    };
    match tokio::time::timeout_at(deadline, partition.trim(offset)).await {
        Ok(trimmed) => trimmed.map_err(|error| error.code()),
        Err(_) => Err(ErrorCode::RequestTimedOut),
    }
}
