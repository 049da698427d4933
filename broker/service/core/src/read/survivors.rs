//! Finds out whether a position is beyond the records that have survived a loss. Groups, queues and cursors all ask here.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_security::Principal;
use consumer_groups::{EpochPosition, Survivors, assigned::PartitionId};
use futures_util::future::join_all;
use log_store::LeaderEpoch;
use replication::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    broker::Broker,
    error::ServiceError,
    partitions::losses,
    rpc::{self, Call, CallId, routing::RouteTarget},
};

pub fn register(broker: &mut Broker) {
    rpc::register::<FindSurvivors>(broker);
}

/// Asks a leader about partitions, each with an earlier leader epoch. The response has the surviving end offset and the current
/// epoch of each, or `None` if the node does not lead it after a loss.
#[derive(Clone, Serialize, Deserialize)]
struct FindSurvivors {
    positions: Vec<EpochPosition>,
}

impl Call for FindSurvivors {
    type Response = Vec<Option<Survivors>>;
    const ID: CallId = CallId::Plain(56);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let find = |EpochPosition { partition, leader_epoch }| {
            let epoch = LeaderEpoch::new(leader_epoch);
            let topic = broker.partitions.topic_by_id(partition.topic_id)?;
            let leader = broker.partitions.replica(&topic, partition.index).ok()?;
            let current = leader.offsets().ok()?.epoch;
            let end_offset = losses::surviving_end(&leader, epoch).ok()??;
            losses::has_jumped(epoch, current)
                .then_some(Survivors { end_offset, leader_epoch: current.get() })
        };
        Ok(self.positions.into_iter().map(find).collect())
    }
}

/// The positions that are in neither field have lost nothing.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) losses: BTreeMap<EpochPosition, Survivors>,
    /// These have no leader, or it has not responded.
    pub(crate) unknown: BTreeSet<EpochPosition>,
}

/// Asks no leader whose epoch has not jumped, because no other election loses records (`partitions::losses`).
pub(crate) async fn find_losses(broker: &Arc<Broker>, positions: BTreeSet<EpochPosition>) -> Findings {
    let mut findings = Findings::default();
    let mut by_node: BTreeMap<NodeId, Vec<EpochPosition>> = BTreeMap::new();
    for position in positions {
        let PartitionId { topic_id, index } = position.partition;
        let Some(topic) = broker.partitions.topic_by_id(topic_id) else { continue };
        match broker.partitions.leader(&topic, index) {
            Some(leader) if losses::has_jumped(LeaderEpoch::new(position.leader_epoch), leader.epoch) => {
                by_node.entry(leader.node).or_default().push(position);
            }
            Some(_) => {}
            None => {
                // A new leader serves clients before this node has heard of it.
                let replicas = usize::try_from(index).ok().and_then(|index| topic.info.partitions.get(index));
                for &node in replicas.into_iter().flatten().filter(|node| broker.node.is_alive(**node)) {
                    by_node.entry(node).or_default().push(position);
                }
                findings.unknown.insert(position);
            }
        }
    }

    let mut calls = Vec::new();
    for (node, positions) in &by_node {
        calls.push(FindSurvivors { positions: positions.clone() }.send(broker, RouteTarget::Node(*node)));
    }
    let responses = join_all(calls).await;

    for (positions, response) in by_node.into_values().zip(responses) {
        let mut found = response.unwrap_or_default().into_iter();
        for position in positions {
            if let Some(survivors) = found.next().flatten() {
                findings.losses.insert(position, survivors);
            } else {
                findings.unknown.insert(position);
            }
        }
    }
    findings.unknown.retain(|position| !findings.losses.contains_key(position));
    findings
}
