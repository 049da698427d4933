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
    error::HasErrorCode,
    routing::send_to_controller,
};
use futures_util::{StreamExt, stream};
use replication::{Loss, NotElected, NotMoved, UncleanElection, metadata::TopicInfo};

/// Maximum number of concurrent preferred leader elections.
const MAX_CONCURRENT: usize = 32;
/// The API version used to forward a request to the controller. It must support tagged fields.
const FORWARDED_VERSION: i16 = 2;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let kind = request.election_type;
    if ![PREFERRED, UNCLEAN, UNCLEAN_PREVIEW].contains(&kind) {
        let error_code = ErrorCode::InvalidRequest.number();
        return ElectLeadersResponse { error_code, ..ElectLeadersResponse::default() };
    }
    let timeout = Duration::from_millis(request.timeout_ms.max(1000).unsigned_abs().into());
    if kind != PREFERRED
        && !context.is_forwarded
        && broker.node.deciding().await.is_none()
        && let Ok(response) = send_to_controller(broker, &request, FORWARDED_VERSION, timeout).await
    {
        return response;
    }
    let image = broker.node.metadata();
    let all = request.topic_partitions.is_none();
    let asked: Vec<(Str, Vec<i32>)> = match request.topic_partitions {
        Some(topics) => topics.into_iter().map(|topic| (topic.topic, topic.partitions)).collect(),
        None => image
            .topics
            .values()
            .map(|it| (Str::from(&*it.name), (0..it.partitions.len() as i32).collect()))
            .collect(),
    };
    let partitions = asked.iter().flat_map(|(name, indexes)| {
        let topic = image.topics.get(name.as_str());
        indexes.iter().map(move |index| (topic.cloned(), *index))
    });
    let partitions: Vec<_> = partitions.collect();
    let results: Vec<_> = if kind == PREFERRED {
        stream::iter(partitions)
            .map(|(topic, index)| elect_preferred(broker, topic, index))
            .buffered(MAX_CONCURRENT)
            .collect()
            .await
    } else {
        let ids =
            partitions.into_iter().map(|(topic, index)| (topic.map(|it| it.id).unwrap_or_default(), index));
        let elections = broker.node.elect_unclean(ids.collect(), kind == UNCLEAN_PREVIEW).await;
        elections.into_iter().map(unclean_result).collect()
    };
    let mut results = results.into_iter();
    let topics = asked.into_iter().filter_map(|(topic, indexes)| {
        let of_topic = indexes.into_iter().zip(results.by_ref());
        let of_topic = of_topic.map(|(partition_id, result)| PartitionResult { partition_id, ..result });
        let partition_result: Vec<_> =
            of_topic.filter(|it| !all || it.error_code != ErrorCode::ElectionNotNeeded.number()).collect();
        (!all || !partition_result.is_empty()).then_some(ReplicaElectionResult { topic, partition_result })
    });
    ElectLeadersResponse { replica_election_results: topics.collect(), ..ElectLeadersResponse::default() }
}

async fn elect_preferred(broker: &Broker, topic: Option<Arc<TopicInfo>>, partition: i32) -> PartitionResult {
    let preferred =
        topic.as_ref().and_then(|it| it.partitions.get(usize::try_from(partition).ok()?)?.first());
    let Some((topic, preferred)) = topic.as_ref().zip(preferred) else {
        return failed(ErrorCode::UnknownTopicOrPartition, "there is no such partition");
    };
    match broker.node.move_leader(topic, partition, *preferred).await {
        Ok(()) => PartitionResult { error_message: None, ..PartitionResult::default() },
        Err(NotMoved::LeadsAlready) => {
            failed(ErrorCode::ElectionNotNeeded, "the preferred replica is already the leader")
        }
        Err(NotMoved::CannotLead) => {
            failed(ErrorCode::PreferredLeaderNotAvailable, "the preferred replica is down or not in sync")
        }
    }
}

fn unclean_result(election: Result<UncleanElection, NotElected>) -> PartitionResult {
    match election {
        Ok(UncleanElection { node, end_offset, loss }) => PartitionResult {
            error_message: None,
            new_leader: node,
            end_offset,
            loss: Str::from_static(match loss {
                Loss::None => "none",
                Loss::Possible => "possible",
                Loss::All => "all",
            }),
            ..PartitionResult::default()
        },
        Err(error @ NotElected::NotNeeded) => failed(ErrorCode::ElectionNotNeeded, &error.to_string()),
        Err(NotElected::Unavailable(reason)) => failed(ErrorCode::EligibleLeadersNotAvailable, &reason),
        Err(NotElected::Metadata(error)) => failed(error.code(), &error.to_string()),
    }
}

fn failed(code: ErrorCode, message: &str) -> PartitionResult {
    PartitionResult {
        error_code: code.number(),
        error_message: Some(Str::from(message)),
        ..PartitionResult::default()
    }
}
