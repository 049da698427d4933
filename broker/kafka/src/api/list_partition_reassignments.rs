//! ListPartitionReassignments (46), version 0: partitions whose replicas are being moved (KIP-455).
//!
//! A null topic list selects all topics. Unknown partitions and partitions with no reassignment in progress are
//! omitted.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::list_partition_reassignments::{
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
        OngoingTopicReassignment,
    },
};
use alluvium_service::broker::{Broker, Context};
use replication::metadata::TopicInfo;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let image = broker.node.metadata();
    let topics = match &request.topics {
        None => image.topics.values().filter_map(|topic| moving(topic, None)).collect(),
        Some(topics) => {
            let known =
                topics.iter().filter_map(|asked| Some((image.topics.get(asked.name.as_str())?, asked)));
            known.filter_map(|(topic, asked)| moving(topic, Some(&asked.partition_indexes))).collect()
        }
    };
    ListPartitionReassignmentsResponse { topics, ..ListPartitionReassignmentsResponse::default() }
}

/// Returns a topic's ongoing reassignments, restricted to the partitions in `asked` if given.
fn moving(topic: &TopicInfo, asked: Option<&[i32]>) -> Option<OngoingTopicReassignment> {
    let partitions =
        (0..).zip(&topic.partitions).filter(|(index, _)| asked.is_none_or(|asked| asked.contains(index)));
    let moving = partitions.filter_map(|(partition_index, replicas)| {
        let (mut adding_replicas, removing_replicas) = topic.moving(partition_index);
        // A replica whose addition was cancelled is in both lists. Report it only as being removed.
        adding_replicas.retain(|node| !removing_replicas.contains(node));
        let moves = !adding_replicas.is_empty() || !removing_replicas.is_empty();
        moves.then(|| OngoingPartitionReassignment {
            partition_index,
            replicas: replicas.clone(),
            adding_replicas,
            removing_replicas,
        })
    });
    let partitions: Vec<_> = moving.collect();
    (!partitions.is_empty()).then(|| OngoingTopicReassignment { name: Str::from(&*topic.name), partitions })
}
