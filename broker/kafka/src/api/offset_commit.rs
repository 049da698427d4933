//! OffsetCommit (8), versions 2 to 9: commits a group's offsets.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 to 4 | client-specified retention time (removed by KIP-211) |
//! | 6 | leader epochs (KIP-320) |
//! | 7 | static members (KIP-345) |
//! | 8 | flexible encoding |
//! | 9 | GROUP_ID_NOT_FOUND instead of ILLEGAL_GENERATION for an unknown group (KIP-848) |

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::offset_commit::{
        OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::Lookup,
};
use consumer_groups::{
    GroupError, Request, Response,
    request::{OffsetCommit, PartitionCommit},
};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let mut answer = ResponseBuilder::default();
    let mut offsets = Vec::new();
    for topic in &request.topics {
        let known = broker.partitions.topic(&topic.name);
        let name: Arc<str> = Arc::from(&*topic.name);
        let mut partitions = Vec::new();
        for partition in &topic.partitions {
            let exists = known.as_ref().is_some_and(|known| {
                !matches!(broker.partitions.partition(known, partition.partition_index), Lookup::Unknown)
            });
            let error_code = if exists { 0 } else { ErrorCode::UnknownTopicOrPartition.number() };
            if exists {
                answer.positions.push((answer.response.topics.len(), partitions.len()));
                offsets.push(PartitionCommit {
                    topic: Arc::clone(&name),
                    topic_id: known.as_ref().map(|known| known.info.id).unwrap_or_default(),
                    partition: partition.partition_index,
                    offset: partition.committed_offset,
                    leader_epoch: partition.committed_leader_epoch,
                    metadata: Arc::from(partition.committed_metadata.as_deref().unwrap_or_default()),
                });
            }
            partitions.push(OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code,
            });
        }
        answer.response.topics.push(OffsetCommitResponseTopic { name: topic.name.clone(), partitions });
    }
    let commit = OffsetCommit {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        generation: request.generation_id_or_member_epoch,
        knows_group_not_found: context.version >= 9,
        retention_ms: (context.version <= 4 && request.retention_time_ms >= 0)
            .then_some(request.retention_time_ms),
        offsets,
    };
    let asked =
        broker.groups.ask_for(broker, context, &request.group_id, Request::OffsetCommit(commit)).await;
    let results = match asked {
        Ok(Response::OffsetCommit(results)) => results,
        Ok(other) => unreachable!("unexpected response to OffsetCommit: {other:?}"),
        Err(error) => Err(error),
    };
    answer.finish(results)
}

/// A response under construction, with the (topic, partition) position of each result still expected from the
/// coordinator.
#[derive(Default)]
struct ResponseBuilder {
    response: OffsetCommitResponse,
    positions: Vec<(usize, usize)>,
}

impl ResponseBuilder {
    fn finish(mut self, results: Result<Vec<Result<(), GroupError>>, GroupError>) -> OffsetCommitResponse {
        for (number, (topic, partition)) in self.positions.iter().enumerate() {
            let error = match &results {
                Ok(results) => results.get(number).and_then(|result| result.as_ref().err()),
                Err(error) => Some(error),
            };
            if let Some(error) = error {
                self.response.topics[*topic].partitions[*partition].error_code = error.code().number();
            }
        }
        self.response
    }
}
