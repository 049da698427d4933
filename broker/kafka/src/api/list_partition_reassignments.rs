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
        .map(|topics| topics.into_iter().map(|it| (it.name, it.partition_indexes)).collect());
    let ongoing = match cluster::list_reassignments(broker, context, topics) {
        Ok(ongoing) => ongoing,
        Err(code) => return request.error_response(code.number()),
    };
    let topics = ongoing.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|it| OngoingPartitionReassignment {
            partition_index: it.partition,
            replicas: it.replicas,
            adding_replicas: it.adding,
            removing_replicas: it.removing,
        });
        OngoingTopicReassignment { name, partitions: partitions.collect() }
    });
    ListPartitionReassignmentsResponse { topics: topics.collect(), ..Default::default() }
}
