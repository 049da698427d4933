//! DescribeTopicPartitions (75), version 0: paginated topic metadata (KIP-966), so that one response need not hold
//! every partition of a large cluster. Used by `kafka-topics --describe`.
//!
//! Topics are sorted by name, and an empty topic list selects all. A page holds up to the requested number of
//! partitions, capped at `MOST_PARTITIONS`; `next_cursor` marks the start of the next page. Unknown topics get the same
//! errors as in Metadata. The eligible leader replica lists are always empty, because Raft elects the leader from the
//! voters.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_topic_partitions::{
            Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
            DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
        },
        metadata::MetadataTopic,
    },
};
use alluvium_service::{
    access::AccessCheck,
    broker::{Broker, Context},
    topics,
};

use super::metadata;

/// Kafka's `max.request.partition.size.limit`.
const MOST_PARTITIONS: i32 = 2_000;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let access = AccessCheck::new(broker, context);
    let image = broker.node.metadata();
    let is_first_page = request.cursor.is_none();
    let cursor = request.cursor.unwrap_or_default();
    let (first, first_partition) = (cursor.topic_name, cursor.partition_index);
    let all = request.topics.is_empty();
    let names: BTreeSet<Str> = match all {
        true => {
            let rest = image.topics.keys().filter(|name| ***name >= *first && access.sees(name));
            // Every topic has at least one partition, so the partition limit also bounds the topics per page. Take one
            // more for `next_cursor`.
            rest.take(MOST_PARTITIONS as usize + 1).map(|name| Str::from(&**name)).collect()
        }
        false => {
            request.topics.iter().map(|topic| topic.name.clone()).filter(|name| *name >= first).collect()
        }
    };
    let is_cursor_valid = all || is_first_page || names.contains(&first);
    if !is_cursor_valid || first_partition < 0 {
        let refused = request.topics.into_iter().map(|topic| refused(topic.name, ErrorCode::InvalidRequest));
        return DescribeTopicPartitionsResponse { topics: refused.collect(), ..Default::default() };
    }
    let mut response = DescribeTopicPartitionsResponse::default();
    let mut remaining = request.response_partition_limit.clamp(1, MOST_PARTITIONS) as usize;
    for name in names {
        if remaining == 0 {
            response.next_cursor = Some(Cursor { topic_name: name, partition_index: 0 });
            break;
        }
        if let Err(code) = access.describes(&name) {
            response.topics.push(refused(name, code));
            continue;
        }
        let Some(info) = image.topics.get(name.as_str()) else {
            let error = match topics::name_error(&name) {
                Some(_) => ErrorCode::InvalidTopicException,
                None => ErrorCode::UnknownTopicOrPartition,
            };
            let topic_authorized_operations = metadata::TOPIC_OPERATIONS;
            response.topics.push(DescribeTopicPartitionsResponseTopic {
                topic_authorized_operations,
                ..refused(name, error)
            });
            continue;
        };
        let begin = if name == first { first_partition as usize } else { 0 };
        let topic = page(metadata::describe(broker, info, true), begin, remaining);
        let end = begin + topic.partitions.len();
        remaining -= topic.partitions.len();
        response.topics.push(topic);
        if end < info.partitions.len() {
            response.next_cursor =
                Some(Cursor { topic_name: name, partition_index: i32::try_from(end).unwrap_or(i32::MAX) });
            break;
        }
    }
    response
}

/// Builds a topic's entry with at most `room` partitions, starting at index `begin`.
fn page(topic: MetadataTopic, begin: usize, remaining: usize) -> DescribeTopicPartitionsResponseTopic {
    let partitions = topic.partitions.into_iter().skip(begin).take(remaining).map(|partition| {
        DescribeTopicPartitionsResponsePartition {
            // As in Kafka, a leaderless partition has leader ID -1 but no error code.
            error_code: ErrorCode::None.number(),
            partition_index: partition.partition_index,
            leader_id: partition.leader_id,
            leader_epoch: partition.leader_epoch,
            replica_nodes: partition.replica_nodes,
            isr_nodes: partition.isr_nodes,
            eligible_leader_replicas: Some(Vec::new()),
            last_known_elr: Some(Vec::new()),
            offline_replicas: partition.offline_replicas,
        }
    });
    DescribeTopicPartitionsResponseTopic {
        error_code: topic.error_code,
        name: topic.name,
        topic_id: topic.topic_id,
        is_internal: topic.is_internal,
        partitions: partitions.collect(),
        topic_authorized_operations: topic.topic_authorized_operations,
    }
}

fn refused(name: Str, error: ErrorCode) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        error_code: error.number(),
        is_internal: topics::is_internal(&name),
        name: Some(name),
        ..DescribeTopicPartitionsResponseTopic::default()
    }
}
