//! DeleteRecords (21), versions 0 to 2: advances a partition's log start offset, deleting all earlier records
//! (KIP-107).
//!
//! - Offset -1 means the high watermark. An offset at or below the log start offset has no effect.
//! - The log start offset may fall inside a batch. Fetch still returns the whole batch, and clients skip the earlier
//!   records. `deploy/manual/operate/retention.md` says when disk space is freed.
//! - Compact-only and protected topics fail with POLICY_VIOLATION, and internal topics with INVALID_TOPIC_EXCEPTION.
//! - A deletion that exceeds the request timeout gets REQUEST_TIMED_OUT, but still completes.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::delete_records::{
        DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::topics,
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let requested = request.topics.into_iter().map(|topic| {
        let offsets =
            topic.partitions.into_iter().map(|partition| (partition.partition_index, partition.offset));
        (topic.name, offsets.collect())
    });
    let results =
        topics::delete_records(broker, context, requested.collect(), request.timeout_ms, request.is_final)
            .await;

    let topics = results.into_iter().map(|(name, partitions)| {
        let partitions =
            partitions.into_iter().map(|(partition_index, result)| DeleteRecordsPartitionResult {
                partition_index,
                low_watermark: result.unwrap_or(-1),
                error_code: result.err().unwrap_or(ErrorCode::None).number(),
            });
        DeleteRecordsTopicResult { name, partitions: partitions.collect() }
    });
    DeleteRecordsResponse { throttle_time_ms: 0, topics: topics.collect() }
}
