//! Lowers the offsets of groups and queues after a topic with `write.caching` has lost records.
//!
//! Each coordinator does so within seconds. Nobody gets an old offset meanwhile: OffsetFetch checks those that it returns,
//! and a partition's leader checks a queue when it loads it (`queues::start`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_security::Principal;
use consumer_groups::{
    CachedPosition, GroupError, Lowered, Survivors,
    assigned::PartitionId,
    request::{CommittedOffset, OffsetsByTopic},
};
use futures_util::future::join_all;
use log_store::LeaderEpoch;
use replication::metadata::{access::acl::ResourceType, features::WRITE_CACHING};
use serde::{Deserialize, Serialize};

use super::Groups;
use crate::{
    access::trail::{self, Actor, Change},
    broker::Broker,
    error::ServiceError,
    partitions::caching,
    rpc::{self, Call, CallId, routing::RouteTarget},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For this long after a node's start, OffsetFetch waits for the leaders of caching partitions. After a power cut, their
/// election may wait two minutes for an absent replica. Later, one offline partition must not keep a group from
/// reading the others.
const LEADER_WAIT: Duration = Duration::from_secs(135);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<FindSurvivors>(broker);
    broker.add_task("offsets of lost records", lower_stored_offsets);
}

/// Asks a leader about partitions, each with an earlier leader epoch. The response has the surviving end offset and the current
/// epoch of each, or `None` if the node does not lead it after a loss.
#[derive(Clone, Serialize, Deserialize)]
struct FindSurvivors {
    positions: Vec<CachedPosition>,
}

impl Call for FindSurvivors {
    type Response = Vec<Option<Survivors>>;
    const ID: CallId = CallId::Plain(56);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let find = |CachedPosition { partition, leader_epoch }| {
            let epoch = LeaderEpoch::new(leader_epoch);
            let topic = broker.partitions.topic_by_id(partition.topic_id)?;
            let leader = broker.partitions.replica(&topic, partition.index).ok()?;
            let current = leader.offsets().ok()?.epoch;
            let end_offset = caching::surviving_end(&leader, epoch).ok()??;
            caching::has_jumped(epoch, current)
                .then_some(Survivors { end_offset, leader_epoch: current.get() })
        };
        Ok(self.positions.into_iter().map(find).collect())
    }
}

/// The positions that are in neither field have lost nothing.
#[derive(Default)]
struct Findings {
    losses: BTreeMap<CachedPosition, Survivors>,
    /// These have no leader, or it has not responded.
    unknown: BTreeSet<CachedPosition>,
}

/// Asks only the leaders whose epoch has jumped, because no other election loses records (`partitions::caching`).
async fn find_losses(broker: &Arc<Broker>, positions: BTreeSet<CachedPosition>) -> Findings {
    let mut findings = Findings::default();
    let mut by_leader: BTreeMap<i32, Vec<CachedPosition>> = BTreeMap::new();
    for position in positions {
        let PartitionId { topic_id, index } = position.partition;
        let Some(topic) = broker.partitions.topic_by_id(topic_id) else { continue };
        match broker.partitions.leader(&topic, index) {
            Some(leader) if caching::has_jumped(LeaderEpoch::new(position.leader_epoch), leader.epoch) => {
                by_leader.entry(leader.node).or_default().push(position);
            }
            Some(_) => {}
            None => {
                findings.unknown.insert(position);
            }
        }
    }

    let mut calls = Vec::new();
    for (node, positions) in &by_leader {
        calls.push(FindSurvivors { positions: positions.clone() }.send(broker, RouteTarget::Node(*node)));
    }
    let responses = join_all(calls).await;

    for (positions, response) in by_leader.into_values().zip(responses) {
        let mut found = response.unwrap_or_default().into_iter();
        for position in positions {
            if let Some(survivors) = found.next().flatten() {
                findings.losses.insert(position, survivors);
            } else {
                findings.unknown.insert(position);
            }
        }
    }
    findings
}

/// Lowers the offsets that OffsetFetch is about to return.
///
/// # Errors
/// [`GroupError::Loading`] while a partition's leader is awaited.
pub(super) async fn lower_fetched(
    broker: &Arc<Broker>,
    fetched: &mut OffsetsByTopic,
) -> Result<(), GroupError> {
    let mut cached: Vec<(CachedPosition, &mut CommittedOffset)> = Vec::new();
    for (name, offsets) in fetched {
        for (index, committed) in offsets {
            if let Some(leader_epoch) = committed.caching_epoch
                && let Some(topic) = broker.partitions.topic(name)
            {
                cached.push((
                    CachedPosition { partition: PartitionId::new(topic.id(), *index), leader_epoch },
                    committed,
                ));
            }
        }
    }
    if cached.is_empty() {
        return Ok(());
    }

    let positions = cached.iter().map(|(position, _)| *position).collect();
    let findings = find_losses(broker, positions).await;
    if !findings.unknown.is_empty() && broker.state::<Groups>().started.elapsed() < LEADER_WAIT {
        return Err(GroupError::Loading);
    }

    for (position, committed) in cached {
        if let Some(survivors) = findings.losses.get(&position) {
            committed.fit_to(*survivors);
        } else if findings.unknown.contains(&position) && committed.leader_epoch < 0 {
            // The Java client validates a fetched epoch once there is a leader (KIP-320). librdkafka does not, so only
            // `LEADER_WAIT` protects it.
            committed.leader_epoch = position.leader_epoch;
        }
    }
    Ok(())
}

async fn lower_stored_offsets(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        if broker.node.metadata().features.level(WRITE_CACHING) == 0 {
            continue;
        }

        let hosts = broker.state::<Groups>().coordinators.all(&broker);
        let mut positions = BTreeSet::new();
        for host in &hosts {
            host.read(|groups| positions.extend(groups.coordinator.cached_positions()));
        }
        let losses = find_losses(&broker, positions).await.losses;
        if losses.is_empty() {
            continue;
        }

        let changes = hosts.iter().map(|host| {
            host.execute(|groups, now_ms, outcome| {
                groups.coordinator.lower_after_losses(&losses, now_ms, outcome)
            })
        });
        // A coordinator that has failed is asked again in the next round.
        for lowered in join_all(changes).await.into_iter().flatten() {
            record(&broker, lowered);
        }
    }
}

fn record(broker: &Broker, lowered: Vec<Lowered>) {
    let mut moves: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for Lowered { group_id, partition: PartitionId { topic_id, index }, from, to } in lowered {
        moves.entry((group_id, topic_id)).or_default().push(format!("partition {index} from {from} to {to}"));
    }

    for ((group, topic_id), moves) in moves {
        let Some(topic) = broker.partitions.topic_by_id(topic_id) else { continue };
        let name = topic.name();
        let what =
            format!("lowered the offsets of group '{group}' in topic '{name}': {}", trail::listed(&moves));
        let change = Change::new("offsets_rewound", (ResourceType::Group, &group), what).in_topic(name);
        trail::record(broker, Actor::Broker("the topic has lost its last records (write.caching)"), change);
    }
}
