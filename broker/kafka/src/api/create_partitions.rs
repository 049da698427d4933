//! CreatePartitions (37), versions 0 to 3: adds partitions to existing topics (KIP-195).
//!
//! - `count` is the new total. As with CreateTopics, success means that every partition is available.
//! - Internal topics cannot grow, because the partition count determines where a group's offsets are stored.
//! - If the partitions are not ready within `timeout_ms`, the error is REQUEST_TIMED_OUT, but creation continues.

use std::sync::Arc;

use alluvium_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::topics::{self, MutationOptions, NewPartitions},
};
use replication::NodeId;

use super::error_response::error_fields;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let options = MutationOptions { timeout_ms: request.timeout_ms, strict_quota: context.version >= 3 };
    let requested = request.topics.into_iter().map(|topic| NewPartitions {
        name: topic.name,
        count: topic.count,
        assignments: topic.assignments.map(|all| {
            all.into_iter()
                .map(|assignment| assignment.broker_ids.into_iter().map(NodeId).collect())
                .collect()
        }),
    });
    let created =
        topics::create_partitions(broker, context, requested.collect(), request.validate_only, options).await;

    let results = created.results.into_iter().map(|(name, result)| {
        let (error_code, error_message) = error_fields(&result);
        CreatePartitionsTopicResult { name, error_code, error_message }
    });
    CreatePartitionsResponse { throttle_time_ms: created.throttle_time_ms, results: results.collect() }
}
