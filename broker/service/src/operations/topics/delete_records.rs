//! Advances the log start offsets of partitions that this node leads.

use alluvium_protocol::{ErrorCode, Str};
use futures_util::future::join_all;
use log_store::config::CleanupPolicy;
use replication::metadata::access::acl::{Operation::Delete, ResourceType};
use tokio::time::Instant;

use super::batch::deadline_after;
use crate::{
    access::{AccessCheck, authorize_topics},
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::Topic,
};

const HIGH_WATERMARK: i64 = -1;

/// For each partition of a topic: its index, and its new log start offset or an error.
pub type LogStartOffsets = Vec<(i32, Result<i64, ErrorCode>)>;

/// Deletes the records before the given offset in each partition. The pairs in `topics` are (partition, offset), and
/// offset -1 means the high watermark. Requires DELETE on each topic.
pub async fn delete_records(
    broker: &Broker,
    context: &Context,
    topics: Vec<(Str, Vec<(i32, i64)>)>,
    timeout_ms: i32,
) -> Vec<(Str, LogStartOffsets)> {
    let access = AccessCheck::new(broker, context);
    let may_delete = |name: &str| access.require(Delete, (ResourceType::Topic, name));
    let (topics, denied) = authorize_topics(topics, |(index, _)| *index, may_delete);
    let deadline = deadline_after(timeout_ms);
    let deletions = topics.into_iter().map(|(name, partitions)| async move {
        let topic = broker.partitions.topic(&name);
        let topic = topic.as_deref();
        let partitions = partitions.into_iter().map(|(index, offset)| async move {
            (index, delete(broker, topic, index, offset, deadline).await)
        });
        (name, join_all(partitions).await)
    });
    let mut results = join_all(deletions).await;
    results.extend(denied);
    results
}

/// Advances one partition's log start offset and returns the new value.
async fn delete(
    broker: &Broker,
    topic: Option<&Topic>,
    index: i32,
    offset: i64,
    deadline: Instant,
) -> Result<i64, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = broker.partitions.replica(topic, index)?;
    if topic.is_internal() {
        return Err(ErrorCode::InvalidTopicException);
    }
    if topic.config.cleanup_policy == (CleanupPolicy { delete: false, compact: true }) {
        return Err(ErrorCode::PolicyViolation);
    }
    let offset = match offset {
        HIGH_WATERMARK => partition.offsets().map_err(|error| error.code())?.high_watermark,
        offset => offset,
    };
    match tokio::time::timeout_at(deadline, partition.trim(offset)).await {
        Ok(trimmed) => trimmed.map_err(|error| error.code()),
        Err(_) => Err(ErrorCode::RequestTimedOut),
    }
}
