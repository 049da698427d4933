//! DescribeShareGroupOffsets (90), versions 0 and 1, AlterShareGroupOffsets (91) and DeleteShareGroupOffsets (92), version 0.
//!
//! DescribeShareGroupOffsets v1 adds the lag: all unfinished records, including delayed and acquired ones (KIP-1226).
//! An Alluvium-specific tagged field requests record counts by state. Altering or deleting offsets requires an empty
//! group.

use std::sync::Arc;

use alluvium_protocol::messages::{
    alter_share_group_offsets as alter,
    alter_share_group_offsets::{AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse},
    delete_share_group_offsets as delete,
    delete_share_group_offsets::{DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse},
    describe_share_group_offsets::{
        DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, RequestGroup, ResponseGroup,
        ResponsePartition, ResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::queues::{self, ShareTopic},
};

use super::error_response::{ErrorResponse, error_fields};

pub(super) async fn describe(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let groups = request.groups.into_iter().map(|RequestGroup { group_id, topics }| {
        let topics = topics
            .map(|topics| topics.into_iter().map(|topic| (topic.topic_name, topic.partitions)).collect());
        (group_id, topics)
    });
    let results =
        queues::describe_share_offsets(broker, context, groups.collect(), request.with_counts).await;

    let groups = results.into_iter().map(|(group_id, result)| match result {
        Ok(topics) => {
            let topics = topics.into_iter().map(described).collect();
            ResponseGroup { group_id, topics, error_code: 0, error_message: None }
        }
        Err(error) => {
            let (error_code, error_message) = error.fields();
            ResponseGroup { group_id, topics: Vec::new(), error_code, error_message }
        }
    });
    DescribeShareGroupOffsetsResponse { groups: groups.collect(), throttle_time_ms: 0 }
}

pub(super) async fn alter(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let topics = request.topics.iter().map(|topic| {
        let offsets =
            topic.partitions.iter().map(|partition| (partition.partition_index, partition.start_offset));
        (topic.topic_name.clone(), offsets.collect())
    });
    let topics = topics.collect();
    let changes = match queues::alter_share_offsets(broker, context, &request.group_id, topics).await {
        Ok(changes) => changes,
        Err(code) => return request.error_response(code.number()),
    };

    let responses = changes.topics.into_iter().map(|(topic_name, topic_id, partitions)| {
        let partitions = partitions.into_iter().map(|(partition_index, result)| {
            let (error_code, error_message) = error_fields(&result);
            alter::ResponsePartition { partition_index, error_code, error_message }
        });
        alter::ResponseTopic { topic_name, topic_id, partitions: partitions.collect() }
    });
    let responses = responses.collect();

    let (error_code, error_message) = error_fields(&changes.result);
    AlterShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}

pub(super) async fn delete(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let topics = request.topics.iter().map(|topic| topic.topic_name.clone()).collect();
    let changes = match queues::delete_share_offsets(broker, context, &request.group_id, topics).await {
        Ok(changes) => changes,
        Err(code) => return request.error_response(code.number()),
    };

    let responses = changes.topics.into_iter().map(|(topic_name, topic_id, result)| {
        let (error_code, error_message) = error_fields(&result);
        delete::ResponseTopic { topic_name, topic_id, error_code, error_message }
    });
    let responses = responses.collect();

    let (error_code, error_message) = error_fields(&changes.result);
    DeleteShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}

fn described(topic: ShareTopic) -> ResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        let counts = partition.counted.map(|counted| counted.counts);
        ResponsePartition {
            partition_index: partition.partition,
            start_offset: partition.start_offset,
            leader_epoch: partition.leader_epoch,
            lag: partition.lag.unwrap_or(-1),
            error_code: topic.error.number(),
            error_message: None,
            ready: counts.map_or(-1, |counts| counts.ready.cast_signed()),
            in_flight: counts.map_or(-1, |counts| counts.in_flight.cast_signed()),
            delayed: counts.map_or(-1, |counts| counts.delayed.cast_signed()),
            dead_lettered: counts.map_or(-1, |counts| counts.dead_lettered.cast_signed()),
            oldest_age_ms: partition.counted.and_then(|counted| counted.oldest_age_ms).unwrap_or(-1),
        }
    });
    ResponseTopic { topic_name: topic.name, topic_id: topic.topic_id, partitions: partitions.collect() }
}
