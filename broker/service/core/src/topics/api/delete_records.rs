//! Advances the log start offsets of partitions.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic},
};
use futures_util::future::join_all;
use log_store::config::CleanupPolicy;
use replication::metadata::access::acl::{Operation::Delete, ResourceType};
use tokio::time::Instant;

use crate::{
    access::{
        AccessCheck, authorize_topics,
        trail::{self, Actor, Change},
    },
    broker::Broker,
    caller::{Caller, CallerInternals, only},
    configs::{
        protection::{self, confirm_unprotected},
        queue_policy,
        safekeeping::safekeepers,
    },
    context::Context,
    error::{HasErrorCode, ServiceError},
    items::{deadline_after, with_api},
    partitions::Topic,
    rpc::routing::{RetryBackoff, RouteTarget},
    tasks,
};

const HIGH_WATERMARK: i64 = -1;

/// For each partition of a topic: its index, and its new log start offset or an error.
pub type LogStartOffsets = Vec<(i32, Result<i64, ErrorCode>)>;

/// Deletes the records before the given offset in each partition. The pairs in `topics` are (partition, offset), and
/// offset -1 means the high watermark. Requires DELETE on each topic. Unless the deletion `is_final`, it fails with
/// KAFKA_STORAGE_ERROR for records that cannot be saved for an undelete.
pub async fn delete_records(
    broker: &Arc<Broker>,
    context: &Context,
    topics: Vec<(Str, Vec<(i32, i64)>)>,
    timeout_ms: i32,
    is_final: bool,
) -> Vec<(Str, LogStartOffsets)> {
    let access = AccessCheck::new(broker, context);
    let may_delete = |name: &str| {
        access.require(Delete, (ResourceType::Topic, name))?;
        queue_policy::require_not_denied(&access, Delete, (ResourceType::Group, name))
    };
    let (topics, denied) = authorize_topics(topics, |(index, _)| *index, may_delete);
    // This node may not have heard yet that a topic is protected.
    let is_confirmed = topics.is_empty() || protection::is_known(broker).await;
    let deadline = deadline_after(timeout_ms);
    let deletions = topics.into_iter().map(|(name, partitions)| async move {
        let topic = broker.partitions.topic(&name);
        let topic = topic.as_deref();
        let partitions = partitions.into_iter().map(|(index, offset)| async move {
            if !is_confirmed {
                return (index, Err(ErrorCode::RequestTimedOut));
            }
            (index, delete(broker, context, topic, index, offset, deadline, is_final).await)
        });
        (name, join_all(partitions).await)
    });
    let mut results = join_all(deletions).await;
    results.extend(denied);
    results
}

/// Advances one partition's log start offset and returns the new value.
async fn delete(
    broker: &Arc<Broker>,
    context: &Context,
    topic: Option<&Topic>,
    index: i32,
    offset: i64,
    deadline: Instant,
    is_final: bool,
) -> Result<i64, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = broker.partitions.replica(topic, index)?;
    if topic.is_internal() {
        return Err(ErrorCode::InvalidTopicException);
    }
    if topic.config.cleanup_policy == (CleanupPolicy { delete: false, compact: true })
        || topic.config.has_jobs
        || topic.info.require_unprotected().is_err()
    {
        return Err(ErrorCode::PolicyViolation);
    }

    let before = partition.offsets().map_err(|error| error.code())?;
    let offset = if offset == HIGH_WATERMARK { before.high_watermark } else { offset };

    if before.log_start < offset && offset <= before.high_watermark {
        for safekeeper in safekeepers(broker) {
            if !safekeeper.before_trim(broker, topic, &partition, offset, deadline).await && !is_final {
                return Err(ErrorCode::KafkaStorageError);
            }
        }
    }

    // The deletion goes on if the client disconnects or the request times out, and so must its recording.
    let broker = Arc::clone(broker);
    let context = context.clone();
    let trimming = tasks::spawn(async move {
        let result = partition.trim(offset).await;
        if result.is_ok() && offset > before.log_start {
            let name = partition.topic();
            let what = format!("deleted the records of {name}-{index} before offset {offset}");
            let change = Change::new("records_deleted", (ResourceType::Topic, name), what);
            trail::record(
                &broker,
                Actor::Client(&context),
                change.records(offset.abs_diff(before.log_start)),
            );
        }
        result
    });
    match tokio::time::timeout_at(deadline, trimming).await {
        Ok(Ok(trimmed)) => trimmed.map_err(|error| error.code()),
        Ok(Err(_)) => Err(ErrorCode::UnknownServerError),
        Err(_) => Err(ErrorCode::RequestTimedOut),
    }
}

/// Deletes the records before `offsets` at each partition's leader. Stops at the first partition that fails.
pub async fn trim(caller: &Caller, topic: &Topic, offsets: &BTreeMap<i32, i64>) -> Result<(), ServiceError> {
    const TIMEOUT_MS: i32 = 5_000;
    let caller = &with_api(caller, "DeleteRecords", 2);
    AccessCheck::new(&caller.broker, &caller.context).require(Delete, (ResourceType::Topic, topic.name()))?;
    confirm_unprotected(caller, topic.id()).await?;
    topic.require_unmirrored()?;
    if !topic.config.cleanup_policy.delete {
        return Err(ServiceError::invalid("a topic with cleanup.policy=compact cannot be trimmed"));
    }
    if topic.config.has_jobs {
        return Err(ServiceError::invalid(
            "a job topic cannot be trimmed: purge the queue, or lower retention.ms",
        ));
    }
    for (&index, &offset) in offsets {
        let attempt = |node| async move {
            let name = Str::from(&**topic.name());
            if caller.is_local(node) {
                let local = |Caller { broker, context }| async move {
                    let is_final = false;
                    let results = delete_records(
                        &broker,
                        &context,
                        vec![(name, vec![(index, offset)])],
                        TIMEOUT_MS,
                        is_final,
                    );
                    Ok(only(only(results.await)?.1)?.1.map(drop)?)
                };
                return caller.run(local).await;
            }
            let partitions = vec![DeleteRecordsPartition { partition_index: index, offset }];
            let request = DeleteRecordsRequest {
                topics: vec![DeleteRecordsTopic { name, partitions }],
                timeout_ms: TIMEOUT_MS,
                is_final: false,
            };
            let topic = only(caller.send(node, &request, 2).await?.topics)?;
            ServiceError::check(only(topic.partitions)?.error_code, None)
        };
        RetryBackoff::new()
            .route(&caller.broker, RouteTarget::Leader(&topic.info, index), attempt)
            .await
            .map_err(|error| error.of(format_args!("{}-{index}", topic.name())))?;
    }
    Ok(())
}
