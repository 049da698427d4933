//! ElectLeaders (43), versions 0 to 2.
//!
//! - A preferred election (KIP-183) also happens by itself within seconds. ELECTION_NOT_NEEDED: the preferred replica leads already.
//!   PREFERRED_LEADER_NOT_AVAILABLE: it is down or not in sync.
//! - An unclean election (KIP-460) continues a partition that has lost its majority from its best surviving replica. The controller holds it.
//!   ELECTION_NOT_NEEDED: a majority is online. ELIGIBLE_LEADERS_NOT_AVAILABLE: no replica can lead.
//!
//! A request without partitions means all of them, and those that need no election are left out of its response.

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
    routing::ask_decider,
};
use futures_util::{StreamExt, stream};
use replication::{Loss, NotElected, NotMoved, UncleanElection, metadata::TopicInfo};

/// Most preferred elections at the same time.
const AT_ONCE: usize = 32;
/// The version in which a request is forwarded to the controller. It has tagged fields.
const FORWARDED_VERSION: i16 = 2;

/// Answers a request.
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
        && !context.is_passed_on
        && broker.node.deciding().await.is_none()
        && let Ok(response) = ask_decider(broker, &request, FORWARDED_VERSION, timeout).await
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
            .buffered(AT_ONCE)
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
            failed(ErrorCode::ElectionNotNeeded, "the preferred replica leads already")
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
