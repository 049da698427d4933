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
        (group_id, topics.map(|topics| topics.into_iter().map(|it| (it.topic_name, it.partitions)).collect()))
    });
    let results =
        queues::describe_share_offsets(broker, context, groups.collect(), request.with_counts).await;
    let groups = results.into_iter().map(|(group_id, result)| {
        let (topics, (error_code, error_message)) = match result {
            Ok(topics) => (topics.into_iter().map(described).collect(), (0, None)),
            Err(error) => (Vec::new(), error.fields()),
        };
        ResponseGroup { group_id, topics, error_code, error_message }
    });
    DescribeShareGroupOffsetsResponse { groups: groups.collect(), throttle_time_ms: 0 }
}

pub(super) async fn alter(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let topics = Vec::from_iter(request.topics.iter().map(|topic| {
        let offsets = topic.partitions.iter().map(|it| (it.partition_index, it.start_offset));
        (topic.topic_name.clone(), offsets.collect())
    }));
    let changes = match queues::alter_share_offsets(broker, context, &request.group_id, topics).await {
        Ok(changes) => changes,
        Err(code) => return request.error_response(code.number()),
    };
    let responses = Vec::from_iter(changes.topics.into_iter().map(|(topic_name, topic_id, partitions)| {
        let partitions = partitions.into_iter().map(|(partition_index, result)| {
            let (error_code, error_message) = error_fields(&result);
            alter::ResponsePartition { partition_index, error_code, error_message }
        });
        alter::ResponseTopic { topic_name, topic_id, partitions: partitions.collect() }
    }));
    let (error_code, error_message) = error_fields(&changes.result);
    AlterShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}

pub(super) async fn delete(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let topics = request.topics.iter().map(|it| it.topic_name.clone()).collect();
    let changes = match queues::delete_share_offsets(broker, context, &request.group_id, topics).await {
        Ok(changes) => changes,
        Err(code) => return request.error_response(code.number()),
    };
    let responses = Vec::from_iter(changes.topics.into_iter().map(|(topic_name, topic_id, result)| {
        let (error_code, error_message) = error_fields(&result);
        delete::ResponseTopic { topic_name, topic_id, error_code, error_message }
    }));
    let (error_code, error_message) = error_fields(&changes.result);
    DeleteShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}

fn described(topic: ShareTopic) -> ResponseTopic {
    let partitions = topic.partitions.into_iter().map(|it| {
        let [ready, in_flight, delayed, dead_lettered] = it.counted.map_or([-1; 4], |counted| {
            let counts = counted.counts;
            [counts.ready, counts.in_flight, counts.delayed, counts.dead_lettered].map(u64::cast_signed)
        });
        ResponsePartition {
            partition_index: it.partition,
            start_offset: it.start_offset,
            leader_epoch: it.leader_epoch,
            lag: it.lag.unwrap_or(-1),
            error_code: topic.error.number(),
            error_message: None,
            ready,
            in_flight,
            delayed,
            dead_lettered,
            oldest_age_ms: it.counted.and_then(|counted| counted.oldest_age_ms).unwrap_or(-1),
        }
    });
    ResponseTopic { topic_name: topic.name, topic_id: topic.topic_id, partitions: partitions.collect() }
}
