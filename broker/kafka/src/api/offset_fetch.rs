//! OffsetFetch (9), versions 1 to 10: returns the committed offsets of groups.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | a null topic list selects all offsets; top-level error code |
//! | 5 | leader epochs (KIP-320) |
//! | 6 | flexible encoding |
//! | 7 | `require_stable`: UNSTABLE_OFFSET_COMMIT while a transactional commit is pending (KIP-447) |
//! | 8 | multiple groups (KIP-709) |
//! | 9 | member ID and member epoch (KIP-848) |
//! | 10 | topic IDs instead of names |
//!
//! A partition without a committed offset gets offset -1 and no error. A partition listed twice is returned once.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::offset_fetch::{
        OffsetFetchRequest, OffsetFetchRequestTopics, OffsetFetchResponse, OffsetFetchResponseGroup,
        OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
        OffsetFetchResponseTopics,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups::{
        FetchOptions, GroupOffsets, OffsetQuery, PartitionOffset, fetch_offsets, fetch_offsets_by_id,
    },
};

use super::error_response::ErrorResponse;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    // OffsetFetch v1 has no top-level error code, so errors are reported on each partition.
    let options =
        FetchOptions { require_stable: request.require_stable, errors_on_partitions: context.version <= 1 };
    if context.version < 8 {
        return single_group(broker, context, request, options).await;
    }

    if context.version < 10 {
        let queries = decode(request, |topic| topic.name.clone());
        let groups = fetch_offsets(broker, context, queries, options).await;
        return encode(groups, named_topic);
    }

    let queries = decode(request, |topic| topic.topic_id);
    let groups = fetch_offsets_by_id(broker, context, queries, options).await;
    encode(groups, |(topic_id, partitions)| OffsetFetchResponseTopics {
        topic_id,
        ..named_topic((Str::default(), partitions))
    })
}

/// `topic_key` selects what identifies a topic: its name or its ID.
fn decode<Topic>(
    request: OffsetFetchRequest,
    topic_key: fn(&OffsetFetchRequestTopics) -> Topic,
) -> Vec<OffsetQuery<Topic>> {
    let queries = request.groups.into_iter().map(|group| {
        let member_id = group.member_id.unwrap_or_default();
        let is_member = !member_id.is_empty() || group.member_epoch >= 0;
        let member = is_member.then_some((member_id, group.member_epoch));

        let topics = group.topics.map(|topics| {
            topics.into_iter().map(|topic| (topic_key(&topic), topic.partition_indexes)).collect()
        });
        OffsetQuery { group_id: group.group_id, member, topics }
    });
    queries.collect()
}

fn encode<Topic>(
    groups: Vec<GroupOffsets<Topic>>,
    encode_topic: impl Fn((Topic, Vec<(PartitionOffset, ErrorCode)>)) -> OffsetFetchResponseTopics + Copy,
) -> OffsetFetchResponse {
    let groups = groups.into_iter().map(|group| OffsetFetchResponseGroup {
        group_id: group.group_id,
        topics: group.topics.into_iter().map(encode_topic).collect(),
        error_code: group.error.number(),
    });
    OffsetFetchResponse { groups: groups.collect(), ..Default::default() }
}

/// Handles the versions before 8, which ask for one group.
async fn single_group(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetFetchRequest,
    options: FetchOptions,
) -> OffsetFetchResponse {
    let topics = request.topics.as_ref().map(|topics| {
        topics.iter().map(|topic| (topic.name.clone(), topic.partition_indexes.clone())).collect()
    });
    let query = OffsetQuery { group_id: request.group_id.clone(), member: None, topics };

    let group = fetch_offsets(broker, context, vec![query], options).await.remove(0);
    if group.error == ErrorCode::GroupAuthorizationFailed {
        return request.error_response(group.error.number());
    }

    let topics = group.topics.into_iter().map(named_topic).map(single_group_topic).collect();
    OffsetFetchResponse { topics, error_code: group.error.number(), ..Default::default() }
}

fn named_topic((name, partitions): (Str, Vec<(PartitionOffset, ErrorCode)>)) -> OffsetFetchResponseTopics {
    let partitions = partitions.into_iter().map(|(committed, code)| OffsetFetchResponsePartitions {
        partition_index: committed.partition,
        committed_offset: committed.offset,
        committed_leader_epoch: committed.leader_epoch,
        metadata: Some(committed.metadata),
        error_code: code.number(),
    });
    OffsetFetchResponseTopics { name, partitions: partitions.collect(), ..Default::default() }
}

fn single_group_topic(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic
            .partitions
            .into_iter()
            .map(|partition| OffsetFetchResponsePartition {
                partition_index: partition.partition_index,
                committed_offset: partition.committed_offset,
                committed_leader_epoch: partition.committed_leader_epoch,
                metadata: partition.metadata,
                error_code: partition.error_code,
            })
            .collect(),
    }
}
