//! AlterPartitionReassignments (45), versions 0 and 1: moves replicas to other brokers (KIP-455).
//!
//! The response is sent once the reassignments are committed to the metadata; ListPartitionReassignments shows those in
//! progress. A null replica list cancels a reassignment (NO_REASSIGNMENT_IN_PROGRESS if there is none). If
//! `allow_replication_factor_change` is false (v1), changing the replica count fails with INVALID_REPLICATION_FACTOR.
//!
//! By default the new assignment is pinned, which means that the balancer will not change it. The Alluvium-specific
//! `pinning` field can override this default.

use std::sync::Arc;

use alluvium_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, KEEP_PINNING, RELEASE,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::{self, Reassignment},
};
use replication::{NodeId, cluster::placement::Pinning};

use super::error_response::{ErrorResponse, error_fields};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    mut request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let pinning = match request.pinning {
        KEEP_PINNING => Pinning::Keep,
        RELEASE => Pinning::Release,
        _ => Pinning::Pin,
    };
    let topics = request.topics.drain(..).map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| Reassignment {
            partition: partition.partition_index,
            replicas: partition.replicas.map(|nodes| nodes.into_iter().map(NodeId).collect()),
        });
        (topic.name, partitions.collect())
    });
    let topics = topics.collect();

    let allow_change = request.allow_replication_factor_change;
    let results = match cluster::alter_reassignments(broker, context, &topics, pinning, allow_change).await {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let responses = results.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|(partition_index, result)| {
            let (error_code, error_message) = error_fields(&result);
            ReassignablePartitionResponse { partition_index, error_code, error_message }
        });
        ReassignableTopicResponse { name, partitions: partitions.collect() }
    });
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: request.allow_replication_factor_change,
        responses: responses.collect(),
        ..AlterPartitionReassignmentsResponse::default()
    }
}
