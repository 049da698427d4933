//! Adds replicas to a topic that was created with the default replication factor, when a feature such as the schema
//! registry takes it over.

use std::time::Duration;

use alluvium_protocol::{
    Str,
    messages::alter_partition_reassignments::{
        AlterPartitionReassignmentsRequest, KEEP_PINNING, ReassignablePartition, ReassignableTopic,
    },
};
use replication::{
    cluster::placement::{Move, Pinning},
    metadata::TopicInfo,
};
use tokio::time::{Instant, sleep};

use super::{Candidate, candidates};
use crate::{
    broker::Broker,
    configs::topic_settings::{default_factor, internal_factor},
    error::ServiceError,
    rpc::kafka::send_to_controller,
};

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client waits for the new replicas. One whose node is down joins later.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Like `add_missing`, and gives the new replicas time to join, so that they hold the first record.
pub async fn replicate(broker: &Broker, topic: &TopicInfo) -> Result<(), ServiceError> {
    add_missing(broker, topic).await?;

    let is_moving = || {
        let image = broker.node.metadata();
        let Some(current) = image.topics_by_id.get(&topic.id) else { return false };
        (0..current.partitions.len() as i32).any(|index| current.is_moving(index))
    };
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while is_moving() && Instant::now() < deadline {
        sleep(JOIN_CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Starts to give an automatically created topic the replication factor of the broker's own topics. It leaves the
/// partitions whose replicas an operator has chosen.
pub async fn add_missing(broker: &Broker, topic: &TopicInfo) -> Result<(), ServiceError> {
    let moves = missing(broker, topic);
    if moves.is_empty() {
        return Ok(());
    }

    if broker.node.handles_metadata_changes() {
        for result in broker.node.reassign(moves).await {
            result?;
        }
        return Ok(());
    }
    reassign_via_controller(broker, topic, moves).await
}

fn missing(broker: &Broker, topic: &TopicInfo) -> Vec<Move> {
    let factor = internal_factor(broker);
    let default = default_factor(broker);
    if !topic.is_automatic() || default >= factor {
        return Vec::new();
    }

    let nodes = candidates(broker, factor);
    let mut moves = Vec::new();
    for (partition, replicas) in (0..).zip(&topic.partitions) {
        if replicas.len() != default as usize || topic.is_pinned(partition) || topic.is_moving(partition) {
            continue;
        }

        // Neighbours in the list of candidates are in different racks.
        let leader_at =
            nodes.iter().position(|candidate| replicas.first() == Some(&candidate.node)).unwrap_or(0);
        let mut wanted = replicas.clone();
        for Candidate { node, .. } in nodes.iter().cycle().skip(leader_at).take(nodes.len()) {
            if wanted.len() < factor as usize && !wanted.contains(node) {
                wanted.push(*node);
            }
        }
        moves.push(Move { topic: topic.id, partition, to: Some(wanted), pinning: Pinning::Keep });
    }
    moves
}

async fn reassign_via_controller(
    broker: &Broker,
    topic: &TopicInfo,
    moves: Vec<Move>,
) -> Result<(), ServiceError> {
    const VERSION: i16 = 1;

    let partitions = moves
        .into_iter()
        .map(|planned| ReassignablePartition {
            partition_index: planned.partition,
            replicas: planned.to.map(|nodes| nodes.into_iter().map(|node| node.0).collect()),
        })
        .collect();
    let request = AlterPartitionReassignmentsRequest {
        topics: vec![ReassignableTopic { name: Str::from(&*topic.name), partitions }],
        pinning: KEEP_PINNING,
        ..Default::default()
    };

    let response = send_to_controller(broker, &request, VERSION, CONTROLLER_TIMEOUT).await?;
    ServiceError::check(response.error_code, response.error_message.as_deref())?;
    for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
        ServiceError::check(partition.error_code, partition.error_message.as_deref())?;
    }
    Ok(())
}
