//! ListPartitionReassignments (46), version 0: partitions whose replicas are being moved (KIP-455).
//!
//! A null topic list selects all topics. Unknown partitions and partitions with no reassignment in progress are
//! omitted.

use std::sync::Arc;

use alluvium_protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster,
};

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    mut request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let topics = request
        .topics
        .take()
        .map(|topics| topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect());
    let ongoing = match cluster::list_reassignments(broker, context, topics) {
        Ok(ongoing) => ongoing,
        Err(code) => return request.error_response(code.number()),
    };

    let topics = ongoing.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|reassignment| OngoingPartitionReassignment {
            partition_index: reassignment.partition,
            replicas: reassignment.replicas.into_iter().map(|node| node.0).collect(),
            adding_replicas: reassignment.adding.into_iter().map(|node| node.0).collect(),
            removing_replicas: reassignment.removing.into_iter().map(|node| node.0).collect(),
        });
        OngoingTopicReassignment { name, partitions: partitions.collect() }
    });
    ListPartitionReassignmentsResponse { topics: topics.collect(), ..Default::default() }
}
