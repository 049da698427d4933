//! DescribeTopicPartitions (75), version 0: paginated topic metadata (KIP-966), so that one response need not hold
//! every partition of a large cluster. Used by `kafka-topics --describe`.
//!
//! Topics are sorted by name, and an empty topic list selects all. A page holds up to the requested number of
//! partitions, capped at 2,000; `next_cursor` marks the start of the next page. Unknown topics get the same
//! errors as in Metadata. The eligible leader replica lists are always empty, because Raft elects the leader from the
//! voters.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::{
        describe_topic_partitions::{
            Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
            DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
        },
        metadata::OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::topics::{self, PageCursor, TopicMetadata},
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let names = request.topics.into_iter().map(|topic| topic.name).collect();
    let cursor = request
        .cursor
        .map(|cursor| PageCursor { topic: cursor.topic_name, partition: cursor.partition_index });
    let page =
        topics::describe_topic_partitions(broker, context, names, cursor, request.response_partition_limit);

    DescribeTopicPartitionsResponse {
        throttle_time_ms: 0,
        topics: page.topics.into_iter().map(to_wire).collect(),
        next_cursor: page.next.map(|next| Cursor { topic_name: next.topic, partition_index: next.partition }),
    }
}

fn to_wire(topic: TopicMetadata) -> DescribeTopicPartitionsResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        DescribeTopicPartitionsResponsePartition {
            // As in Kafka, a leaderless partition has leader ID -1 but no error code.
            error_code: ErrorCode::None.number(),
            partition_index: partition.index,
            leader_id: partition.leader.map_or(-1, |node| node.0),
            leader_epoch: partition.leader_epoch.get(),
            replica_nodes: partition.replicas.into_iter().map(|node| node.0).collect(),
            isr_nodes: partition.in_sync.into_iter().map(|node| node.0).collect(),
            eligible_leader_replicas: Some(Vec::new()),
            last_known_elr: Some(Vec::new()),
            offline_replicas: partition.offline_replicas.into_iter().map(|node| node.0).collect(),
        }
    });
    DescribeTopicPartitionsResponseTopic {
        error_code: topic.error.unwrap_or(ErrorCode::None).number(),
        name: topic.name,
        topic_id: topic.id,
        is_internal: topic.is_internal,
        partitions: partitions.collect(),
        topic_authorized_operations: topic.authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
    }
}
