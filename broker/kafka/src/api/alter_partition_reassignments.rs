//! AlterPartitionReassignments (45), versions 0 and 1: moves replicas to other brokers (KIP-455).
//!
//! The response is sent once the reassignments are committed to the metadata; ListPartitionReassignments shows those in
//! progress. A null replica list cancels a reassignment (NO_REASSIGNMENT_IN_PROGRESS if there is none). If
//! `allow_replication_factor_change` is false (v1), changing the replica count fails with INVALID_REPLICATION_FACTOR.
//!
//! The new assignment is pinned, so the balancer will not change it, unless the Alluvium-specific `pinning` field says
//! otherwise.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::alter_partition_reassignments::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, KEEP_PINNING, RELEASE,
        ReassignablePartitionResponse, ReassignableTopicResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    topics,
};
use replication::{
    metadata::MetadataError,
    placement::{Move, Pinning},
};

/// A partition index and its validation error, if any.
type Planned = (i32, Option<MetadataError>);

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let image = broker.node.metadata();
    let pinning = match request.pinning {
        KEEP_PINNING => Pinning::Keep,
        RELEASE => Pinning::Release,
        _ => Pinning::Pin,
    };
    let mut moves = Vec::new();
    let mut planned: Vec<(Str, Vec<Planned>)> = Vec::new();
    for topic in request.topics {
        let known = image.topics.get(topic.name.as_str());
        let partitions = topic.partitions.into_iter().map(|partition| {
            let Some(known) = known else {
                return (partition.partition_index, Some(MetadataError::UnknownTopic));
            };
            let count = topics::replicas(known, partition.partition_index);
            let changes = partition.replicas.as_ref().is_some_and(|wanted| wanted.len() != count);
            if changes && !request.allow_replication_factor_change {
                let factor = partition.replicas.map_or(0, |wanted| wanted.len());
                return (
                    partition.partition_index,
                    Some(MetadataError::ReplicationFactor { factor, brokers: count }),
                );
            }
            moves.push(Move {
                topic: known.id,
                partition: partition.partition_index,
                to: partition.replicas,
                pinning,
            });
            (partition.partition_index, None)
        });
        let partitions = partitions.collect();
        planned.push((topic.name, partitions));
    }
    let mut moved = broker.node.reassign(moves).await.into_iter();
    let responses = planned.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|(partition_index, refused)| {
            let refused = refused.or_else(|| moved.next().and_then(Result::err));
            ReassignablePartitionResponse {
                partition_index,
                error_code: refused.as_ref().map_or(ErrorCode::None, HasErrorCode::code).number(),
                error_message: refused.map(|refused| Str::from(refused.to_string())),
            }
        });
        ReassignableTopicResponse { name, partitions: partitions.collect() }
    });
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: request.allow_replication_factor_change,
        responses: responses.collect(),
        ..AlterPartitionReassignmentsResponse::default()
    }
}
