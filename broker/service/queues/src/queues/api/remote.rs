//! Forwards the operations on share offsets to the coordinator, as Kafka requests.

use std::collections::BTreeMap;

use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_share_group_offsets::{AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic},
        describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, RequestGroup, ResponsePartition},
    },
};
use alluvium_service_core::{
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
};
use consumer_groups::share::queue::Counts;
use replication::NodeId;

use super::{Counted, SharePartition, ShareTopic};

pub(crate) async fn share_offsets(
    caller: &Caller,
    node: NodeId,
    group: &str,
) -> Result<Vec<ShareTopic>, ServiceError> {
    let request = DescribeShareGroupOffsetsRequest {
        groups: vec![RequestGroup { group_id: group.into(), topics: None }],
        with_counts: true,
    };
    let group = only(caller.send(node, &request, 1).await?.groups)?;
    ServiceError::check(group.error_code, group.error_message.as_deref())?;

    let topics = group.topics.into_iter().map(|topic| ShareTopic {
        name: topic.topic_name,
        topic_id: topic.topic_id,
        error: ErrorCode::None,
        partitions: topic.partitions.iter().map(share_partition).collect(),
    });
    Ok(topics.collect())
}

fn share_partition(response: &ResponsePartition) -> SharePartition {
    let [ready, in_flight, delayed, dead_lettered] =
        [response.ready, response.in_flight, response.delayed, response.dead_lettered]
            .map(i64::cast_unsigned);
    SharePartition {
        partition: response.partition_index,
        start_offset: response.start_offset,
        leader_epoch: response.leader_epoch,
        lag: (response.lag >= 0).then_some(response.lag),
        counted: (response.ready >= 0).then_some(Counted {
            counts: Counts { ready, in_flight, delayed, dead_lettered },
            oldest_age_ms: (response.oldest_age_ms >= 0).then_some(response.oldest_age_ms),
        }),
    }
}

pub(crate) async fn alter_share_offsets(
    caller: &Caller,
    node: NodeId,
    group: &str,
    topic: &str,
    offsets: &BTreeMap<i32, i64>,
) -> Result<(), ServiceError> {
    let partitions = offsets
        .iter()
        .map(|(&partition_index, &start_offset)| RequestPartition { partition_index, start_offset })
        .collect();
    let request = AlterShareGroupOffsetsRequest {
        group_id: group.into(),
        topics: vec![RequestTopic { topic_name: topic.into(), partitions }],
    };

    let response = caller.send(node, &request, 0).await?;
    ServiceError::check(response.error_code, response.error_message.as_deref())?;
    only(response.responses)?
        .partitions
        .iter()
        .try_for_each(|partition| ServiceError::check(partition.error_code, None))
}
