//! Preferred (KIP-183) and unclean (KIP-460) leader elections.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
};
use futures_util::{StreamExt, stream};
use replication::{
    Loss, NotElected, NotMoved, UncleanElection,
    metadata::{
        TopicInfo,
        access::acl::{Operation, ResourceType},
    },
};

use super::{ByTopic, remote};

/// Maximum number of concurrent preferred leader elections.
const MAX_CONCURRENT: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ElectionType {
    Preferred,
    Unclean {
        /// Only reports what the election would do.
        is_preview: bool,
        ignores_bucket: bool,
    },
}

/// A successful preferred election is `Ok(None)`.
pub type ElectionResult = Result<Option<UncleanElection>, ServiceError>;

/// Returns each partition's index and result. Requires ALTER on the cluster.
///
/// If `topics` is `None`, all partitions are selected, and the results omit partitions that need no election.
/// `election_type` is `None` if the requested type is unknown; the call then fails with INVALID_REQUEST. `timeout`
/// applies when the request is forwarded to the controller.
pub async fn elect_leaders(
    broker: &Broker,
    context: &Context,
    election_type: Option<ElectionType>,
    topics: Option<ByTopic<i32>>,
    timeout: Duration,
) -> Result<ByTopic<(i32, ElectionResult)>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;
    let kind = election_type.ok_or(ErrorCode::InvalidRequest)?;
    let results = elect(broker, context, kind, topics, timeout).await?;

    // The controller does not learn who asked for a forwarded election.
    if matches!(kind, ElectionType::Unclean { is_preview: false, .. }) {
        for (topic, partitions) in &results {
            record_unclean(broker, context, topic, partitions);
        }
    }
    Ok(results)
}

fn record_unclean(broker: &Broker, context: &Context, topic: &str, partitions: &[(i32, ElectionResult)]) {
    let mut elected = Vec::new();
    for (index, result) in partitions {
        if let Ok(Some(UncleanElection { node, end_offset, loss, .. })) = result {
            let loss = loss_name(*loss);
            elected.push(format!(
                "partition {index} continues on broker {node} at offset {end_offset} (loss: {loss})"
            ));
        }
    }

    if !elected.is_empty() {
        let what = format!("held an unclean election in topic '{topic}': {}", trail::listed(&elected));
        let change = Change::new("unclean_election", (ResourceType::Topic, topic), what);
        trail::record(broker, Actor::Client(context), change);
    }
}

async fn elect(
    broker: &Broker,
    context: &Context,
    kind: ElectionType,
    topics: Option<ByTopic<i32>>,
    timeout: Duration,
) -> Result<ByTopic<(i32, ElectionResult)>, ErrorCode> {
    // Only the controller holds unclean elections, so any other node forwards them.
    if let ElectionType::Unclean { is_preview, ignores_bucket } = kind
        && !context.is_forwarded()
        && broker.node().controller_guard().await.is_none()
        && let Some(results) =
            remote::elect_unclean(broker, topics.clone(), is_preview, ignores_bucket, timeout).await
    {
        return results;
    }

    let image = broker.node().metadata();
    let selects_all = topics.is_none();
    let topics = topics.unwrap_or_else(|| {
        let topics = image.topics.values();
        topics.map(|topic| (Str::from(&*topic.name), (0..topic.partitions.len() as i32).collect())).collect()
    });

    let partitions = topics.iter().flat_map(|(name, indexes)| {
        let topic = image.topics.get(name.as_str());
        indexes.iter().map(move |index| (topic.cloned(), *index))
    });
    let partitions: Vec<_> = partitions.collect();

    let results: Vec<_> = match kind {
        ElectionType::Preferred => {
            stream::iter(partitions)
                .map(|(topic, index)| elect_preferred(broker, topic, index))
                .buffered(MAX_CONCURRENT)
                .collect()
                .await
        }
        ElectionType::Unclean { is_preview, ignores_bucket } => {
            // An unknown topic gets the nil ID, which no topic has.
            let ids = partitions
                .into_iter()
                .map(|(topic, index)| (topic.map(|topic| topic.id).unwrap_or_default(), index));
            let elections = if ignores_bucket {
                broker.node().elect_unclean_ignoring_bucket(ids.collect(), is_preview).await
            } else {
                broker.node().elect_unclean(ids.collect(), is_preview).await
            };
            elections.into_iter().map(unclean_result).collect()
        }
    };

    let is_needed = |result: &ElectionResult| {
        !result.as_ref().is_err_and(|error| error.error == ErrorCode::ElectionNotNeeded)
    };
    let mut results = results.into_iter();
    let mut by_topic = Vec::new();
    for (name, indexes) in topics {
        let mut partitions: Vec<_> = indexes.into_iter().zip(results.by_ref()).collect();
        if selects_all {
            partitions.retain(|(_, result)| is_needed(result));
            if partitions.is_empty() {
                continue;
            }
        }
        by_topic.push((name, partitions));
    }
    Ok(by_topic)
}

/// Returns the name that tells clients and other brokers how much data an unclean election loses.
pub fn loss_name(loss: Loss) -> &'static str {
    match loss {
        Loss::None => "none",
        Loss::Possible => "possible",
        Loss::All => "all",
    }
}

async fn elect_preferred(broker: &Broker, topic: Option<Arc<TopicInfo>>, partition: i32) -> ElectionResult {
    let preferred =
        topic.as_ref().and_then(|topic| topic.partitions.get(usize::try_from(partition).ok()?)?.first());
    let Some((topic, preferred)) = topic.as_ref().zip(preferred) else {
        return failed(ErrorCode::UnknownTopicOrPartition, "there is no such partition");
    };

    match broker.node().move_leader(topic, partition, *preferred).await {
        Ok(()) => Ok(None),
        Err(NotMoved::AlreadyLeader) => {
            failed(ErrorCode::ElectionNotNeeded, "the preferred replica is already the leader")
        }
        Err(NotMoved::CannotLead) => {
            failed(ErrorCode::PreferredLeaderNotAvailable, "the preferred replica is down or not in sync")
        }
    }
}

fn unclean_result(election: Result<UncleanElection, NotElected>) -> ElectionResult {
    match election {
        Ok(election) => Ok(Some(election)),
        Err(error @ NotElected::NotNeeded) => failed(ErrorCode::ElectionNotNeeded, &error.to_string()),
        Err(NotElected::Unavailable(reason)) => failed(ErrorCode::EligibleLeadersNotAvailable, &reason),
        Err(NotElected::Metadata(error)) => Err(error.into()),
    }
}

fn failed(code: ErrorCode, message: &str) -> ElectionResult {
    Err(ServiceError::new(code, message))
}
