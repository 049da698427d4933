//! DeleteRecords (21), versions 0 to 2: advances a partition's log start offset, deleting all earlier records
//! (KIP-107).
//!
//! - Offset -1 means the high watermark. An offset at or below the log start offset has no effect.
//! - The log start offset may fall inside a batch. Fetch still returns the whole batch, and clients skip the earlier
//!   records. Disk space is freed in whole segments.
//! - Compact-only topics fail with POLICY_VIOLATION, and internal topics with INVALID_TOPIC_EXCEPTION.
//! - A deletion that exceeds the request timeout gets REQUEST_TIMED_OUT, but still completes.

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
/// The low watermark reported when the deletion fails.
const UNKNOWN: i64 = -1;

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

/// Advances one partition's log start offset and returns the new value.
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
