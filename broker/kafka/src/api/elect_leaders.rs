//! ElectLeaders (43), versions 0 to 2.
//!
//! - Preferred elections (KIP-183) also happen automatically within seconds. The error is ELECTION_NOT_NEEDED if the
//!   preferred replica already leads, and PREFERRED_LEADER_NOT_AVAILABLE if it is down or out of sync.
//! - An unclean election (KIP-460) runs on the controller. It recovers a partition that has lost its majority, using
//!   the best surviving replica. The error is ELECTION_NOT_NEEDED if a majority is online, and
//!   ELIGIBLE_LEADERS_NOT_AVAILABLE if no replica can lead.
//!
//! A null partition list selects all partitions. The response then omits those that need no election.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::elect_leaders::{
        ElectLeadersRequest, ElectLeadersResponse, PREFERRED, PartitionResult, ReplicaElectionResult,
        UNCLEAN, UNCLEAN_PREVIEW,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::{self, ElectionResult, ElectionType},
};

use super::error_response::{ErrorResponse, error_fields};

/// A shorter timeout in a request is raised to this.
const MIN_TIMEOUT_MS: i32 = 1000;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let election_type = match request.election_type {
        PREFERRED => Some(ElectionType::Preferred),
        kind @ (UNCLEAN | UNCLEAN_PREVIEW) => Some(ElectionType::Unclean {
            is_preview: kind == UNCLEAN_PREVIEW,
            ignores_bucket: request.ignores_bucket,
        }),
        _ => None,
    };
    let topics = request
        .topic_partitions
        .as_ref()
        .map(|topics| topics.iter().map(|topic| (topic.topic.clone(), topic.partitions.clone())).collect());
    let timeout = Duration::from_millis(request.timeout_ms.max(MIN_TIMEOUT_MS).unsigned_abs().into());

    let results = match cluster::elect_leaders(broker, context, election_type, topics, timeout).await {
        Ok(results) => results,
        Err(code @ ErrorCode::InvalidRequest) => {
            return ElectLeadersResponse { error_code: code.number(), ..Default::default() };
        }
        Err(code) => return request.error_response(code.number()),
    };

    let topics = results.into_iter().map(|(topic, partitions)| ReplicaElectionResult {
        topic,
        partition_result: partitions.into_iter().map(partition_result).collect(),
    });
    ElectLeadersResponse { replica_election_results: topics.collect(), ..ElectLeadersResponse::default() }
}

fn partition_result((partition_id, result): (i32, ElectionResult)) -> PartitionResult {
    let mut partition = PartitionResult { partition_id, ..PartitionResult::default() };
    if let Ok(Some(election)) = &result {
        partition.new_leader = election.node.0;
        partition.end_offset = election.end_offset;
        partition.is_from_bucket = election.is_from_bucket;
        partition.loss = Str::from_static(cluster::loss_name(election.loss));
    }
    (partition.error_code, partition.error_message) = error_fields(&result.map(drop));
    partition
}
