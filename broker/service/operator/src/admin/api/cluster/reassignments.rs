//! Moves replicas between brokers (KIP-455).

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    configs::topic_settings::replicas,
    context::Context,
    error::ServiceError,
};
use replication::{
    NodeId,
    cluster::placement::{Move, Pinning},
    metadata::{
        MetadataError, TopicInfo,
        access::acl::{Operation, ResourceType},
    },
};

use super::{ByTopic, remote};

pub struct Reassignment {
    pub partition: i32,
    /// `None` cancels the reassignment in progress.
    pub replicas: Option<Vec<NodeId>>,
}

/// A partition index, and whether its reassignment was committed.
pub type ReassignmentResult = (i32, Result<(), ServiceError>);

pub struct OngoingReassignment {
    pub partition: i32,
    pub replicas: Vec<NodeId>,
    pub adding: Vec<NodeId>,
    pub removing: Vec<NodeId>,
}

/// Returns once the reassignments are committed to the metadata. Requires ALTER on the cluster.
/// `pinning` says whether automatic balancing may move these replicas later.
pub async fn alter_reassignments(
    broker: &Broker,
    context: &Context,
    topics: &ByTopic<Reassignment>,
    pinning: Pinning,
    allow_replication_factor_change: bool,
) -> Result<ByTopic<ReassignmentResult>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;

    let local = async { Ok(commit(broker, context, topics, pinning, allow_replication_factor_change).await) };
    remote::alter_reassignments(broker, context, topics, pinning, allow_replication_factor_change, local)
        .await
}

/// Lists the ongoing reassignments of `topics`, or of all topics if `None`. Unknown partitions are omitted. Requires
/// DESCRIBE on the cluster.
pub fn list_reassignments(
    broker: &Broker,
    context: &Context,
    topics: Option<ByTopic<i32>>,
) -> Result<ByTopic<OngoingReassignment>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Describe, CLUSTER)?;
    let image = broker.node().metadata();
    Ok(match topics {
        None => image.topics.values().filter_map(|topic| ongoing(topic, None)).collect(),
        Some(topics) => topics
            .iter()
            .filter_map(|(name, indexes)| ongoing(image.topics.get(name.as_str())?, Some(indexes)))
            .collect(),
    })
}

async fn commit(
    broker: &Broker,
    context: &Context,
    topics: &ByTopic<Reassignment>,
    pinning: Pinning,
    allow_replication_factor_change: bool,
) -> ByTopic<ReassignmentResult> {
    let image = broker.node().metadata();
    let mut moves = Vec::new();
    let mut plan = |name: &str, Reassignment { partition, replicas: target }: &Reassignment| {
        let topic = image.topics.get(name).ok_or(MetadataError::UnknownTopic)?;
        let current = replicas(topic, *partition);
        let factor = target.as_ref().map_or(current, Vec::len);
        if factor != current && !allow_replication_factor_change {
            return Err(MetadataError::ReplicationFactor { factor, brokers: current }.into());
        }
        moves.push(Move { topic: topic.id, partition: *partition, to: target.clone(), pinning });
        Ok(())
    };

    let mut results: ByTopic<ReassignmentResult> = Vec::new();
    for (name, partitions) in topics {
        let planned = partitions.iter().map(|request| (request.partition, plan(name, request)));
        results.push((name.clone(), planned.collect()));
    }

    // There is one move for each partition that `plan` has accepted, in the same order.
    let committed = broker.node().reassign(moves).await;
    let planned =
        results.iter_mut().flat_map(|(_, partitions)| partitions).filter(|(_, result)| result.is_ok());
    for ((_, result), committed) in planned.zip(committed) {
        *result = committed.map_err(ServiceError::from);
    }

    for ((name, requested), (_, results)) in topics.iter().zip(&results) {
        if let Some(topic) = image.topics.get(name.as_str()) {
            record(broker, context, topic, requested, results);
        }
    }
    results
}

/// Adds one change to the audit trail for all partitions of a topic. `topic` has the earlier assignment.
fn record(
    broker: &Broker,
    context: &Context,
    topic: &TopicInfo,
    requested: &[Reassignment],
    results: &[ReassignmentResult],
) {
    let mut moves = Vec::new();
    for (Reassignment { partition, replicas }, (_, result)) in requested.iter().zip(results) {
        let earlier = usize::try_from(*partition).ok().and_then(|index| topic.partitions.get(index));
        let (Ok(()), Some(earlier)) = (result, earlier) else { continue };
        match replicas {
            Some(replicas) if replicas == earlier && !topic.is_moving(*partition) => {}
            Some(replicas) => moves.push(format!("{partition} from {earlier:?} to {replicas:?}")),
            None => moves.push(format!("{partition} back, by cancelling its move")),
        }
    }

    if !moves.is_empty() {
        let what = format!("reassigned partitions of topic '{}': {}", topic.name, trail::listed(&moves));
        let change = Change::new("partitions_reassigned", (ResourceType::Topic, &topic.name), what);
        trail::record(broker, Actor::Client(context), change);
    }
}

fn ongoing(topic: &TopicInfo, indexes: Option<&[i32]>) -> Option<(Str, Vec<OngoingReassignment>)> {
    let partitions = (0..)
        .zip(&topic.partitions)
        .filter(|(index, _)| indexes.is_none_or(|indexes| indexes.contains(index)));
    let moving = partitions.filter_map(|(partition, replicas)| {
        let (mut adding, removing) = topic.moving(partition);
        // If the addition of a replica was cancelled, the replica is in both `adding` and `removing`. Report it only as
        // being removed.
        adding.retain(|node| !removing.contains(node));
        if adding.is_empty() && removing.is_empty() {
            return None;
        }
        Some(OngoingReassignment { partition, replicas: replicas.clone(), adding, removing })
    });

    let partitions: Vec<_> = moving.collect();
    if partitions.is_empty() {
        return None;
    }
    Some((Str::from(&*topic.name), partitions))
}
