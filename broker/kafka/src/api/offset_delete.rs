//! OffsetDelete (47), version 0: removes committed offsets of a group (KIP-496).
//!
//! Topics that the group subscribes to fail with GROUP_SUBSCRIBED_TO_TOPIC, and unknown partitions with
//! UNKNOWN_TOPIC_OR_PARTITION. A partition without a committed offset succeeds. After a group-level error, the response
//! lists no topics.

use std::sync::Arc;

use alluvium_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    operations::groups::{self, OperationError},
};

use super::error_response::ErrorResponse;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let topics = request.topics.iter().map(|topic| {
        let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
        (topic.name.clone(), indexes.collect())
    });
    let topics = topics.collect();
    let results = match groups::delete_offsets(broker, context, &request.group_id, topics).await {
        Ok(results) => results,
        Err(OperationError::Denied(code)) => return request.error_response(code.number()),
        Err(OperationError::Failed(error)) => {
            return OffsetDeleteResponse { error_code: error.code().number(), ..Default::default() };
        }
    };

    let topics = results.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|(partition_index, code)| {
            OffsetDeleteResponsePartition { partition_index, error_code: code.number() }
        });
        OffsetDeleteResponseTopic { name, partitions: partitions.collect() }
    });
    OffsetDeleteResponse { topics: topics.collect(), ..Default::default() }
}
