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
        let queries = decode(request, |it| it.name.clone());
        return encode(fetch_offsets(broker, context, queries, options).await, topic);
    }
    let queries = decode(request, |it| it.topic_id);
    encode(fetch_offsets_by_id(broker, context, queries, options).await, |(topic_id, partitions)| {
        OffsetFetchResponseTopics { topic_id, ..topic((Str::default(), partitions)) }
    })
}

fn decode<Topic>(
    request: OffsetFetchRequest,
    topic: fn(&OffsetFetchRequestTopics) -> Topic,
) -> Vec<OffsetQuery<Topic>> {
    let queries = request.groups.into_iter().map(|group| OffsetQuery {
        group_id: group.group_id,
        member: Some((group.member_id.unwrap_or_default(), group.member_epoch))
            .filter(|(id, epoch)| !id.is_empty() || *epoch >= 0),
        topics: group
            .topics
            .map(|topics| topics.into_iter().map(|it| (topic(&it), it.partition_indexes)).collect()),
    });
    queries.collect()
}

fn encode<Topic>(
    groups: Vec<GroupOffsets<Topic>>,
    topic: impl Fn((Topic, Vec<(PartitionOffset, ErrorCode)>)) -> OffsetFetchResponseTopics + Copy,
) -> OffsetFetchResponse {
    let groups = groups.into_iter().map(|group| OffsetFetchResponseGroup {
        group_id: group.group_id,
        topics: group.topics.into_iter().map(topic).collect(),
        error_code: group.error.number(),
    });
    OffsetFetchResponse { groups: groups.collect(), ..Default::default() }
}

async fn single_group(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetFetchRequest,
    options: FetchOptions,
) -> OffsetFetchResponse {
    let topics = request
        .topics
        .as_ref()
        .map(|topics| topics.iter().map(|it| (it.name.clone(), it.partition_indexes.clone())).collect());
    let query = OffsetQuery { group_id: request.group_id.clone(), member: None, topics };
    let group = fetch_offsets(broker, context, vec![query], options).await.remove(0);
    if group.error == ErrorCode::GroupAuthorizationFailed {
        return request.error_response(group.error.number());
    }
    let topics = group.topics.into_iter().map(topic).map(single_group_topic).collect();
    OffsetFetchResponse { topics, error_code: group.error.number(), ..Default::default() }
}

fn topic((name, partitions): (Str, Vec<(PartitionOffset, ErrorCode)>)) -> OffsetFetchResponseTopics {
    let partitions = partitions.into_iter().map(|(it, code)| OffsetFetchResponsePartitions {
        partition_index: it.partition,
        committed_offset: it.offset,
        committed_leader_epoch: it.leader_epoch,
        metadata: Some(it.metadata),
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
