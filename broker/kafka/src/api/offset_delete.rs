//! OffsetDelete (47), version 0: removes committed offsets of a group (KIP-496).
//!
//! Topics that the group subscribes to fail with GROUP_SUBSCRIBED_TO_TOPIC, and unknown partitions with
//! UNKNOWN_TOPIC_OR_PARTITION. A partition without a committed offset succeeds. After a group-level error, the response
//! lists no topics.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::offset_delete::{
        OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::Lookup,
    topics::CONSUMER_OFFSETS,
};
use consumer_groups::{GroupError, Request, Response, request::OffsetDelete};

pub async fn handle(broker: &Arc<Broker>, _: &Context, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let mut topics = Vec::with_capacity(request.topics.len());
    let mut positions = Vec::new();
    let mut offsets = Vec::new();
    for topic in request.topics {
        let known = broker.partitions.topic(&topic.name);
        let name: Arc<str> = Arc::from(&*topic.name);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let partition_index = partition.partition_index;
            let exists = known.as_ref().is_some_and(|known| {
                !matches!(broker.partitions.partition(known, partition_index), Lookup::Unknown)
            });
            if exists {
                positions.push((topics.len(), partitions.len()));
                offsets.push((Arc::clone(&name), partition_index));
            }
            let error_code = if exists { 0 } else { ErrorCode::UnknownTopicOrPartition.number() };
            partitions.push(OffsetDeleteResponsePartition { partition_index, error_code });
        }
        topics.push(OffsetDeleteResponseTopic { name: topic.name, partitions });
    }
    match delete(broker, &request.group_id, offsets).await {
        Ok(results) => {
            for ((topic, partition), result) in positions.into_iter().zip(results) {
                if let Err(error) = result {
                    topics[topic].partitions[partition].error_code = error.code().number();
                }
            }
            OffsetDeleteResponse { topics, ..OffsetDeleteResponse::default() }
        }
        Err(error) => {
            OffsetDeleteResponse { error_code: error.code().number(), ..OffsetDeleteResponse::default() }
        }
    }
}

async fn delete(
    broker: &Broker,
    group_id: &str,
    offsets: Vec<(Arc<str>, i32)>,
) -> Result<Vec<Result<(), GroupError>>, GroupError> {
    let delete = Request::OffsetDelete(OffsetDelete { group_id: Arc::from(group_id), offsets });
    match broker.groups.ask(broker, group_id, delete).await {
        Ok(Response::OffsetDelete(results)) => results,
        Ok(other) => unreachable!("unexpected response to OffsetDelete: {other:?}"),
        // No group can exist before the offsets topic has been created.
        Err(GroupError::NotCoordinator) if broker.partitions.topic(CONSUMER_OFFSETS).is_none() => {
            Err(GroupError::GroupNotFound)
        }
        Err(error) => Err(error),
    }
}
