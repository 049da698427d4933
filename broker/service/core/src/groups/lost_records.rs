//! Lowers the offsets of groups and queues after a partition has lost its last records.
//!
//! Each coordinator does so within seconds. Nobody gets an old offset meanwhile: OffsetFetch checks those that it returns,
//! and a partition's leader checks a queue when it loads it (`queues::start`).

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use consumer_groups::{
    EpochPosition, GroupError, Lowered,
    assigned::PartitionId,
    request::{CommittedOffset, OffsetsByTopic},
};
use futures_util::future::join_all;
use log_store::{LeaderEpoch, config::WRITE_CACHING};
use replication::metadata::access::acl::ResourceType;

use super::Groups;
use crate::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
    partitions::losses,
    read::survivors::find_losses,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For this long after a node's start, OffsetFetch waits for the leaders of caching partitions. After a power cut, their
/// election may wait two minutes for an absent replica. Later, one offline partition must not keep a group from
/// reading the others.
const LEADER_WAIT: Duration = Duration::from_secs(135);

pub(super) fn register(broker: &mut Broker) {
    broker.add_task("offsets of lost records", lower_stored_offsets);
}

/// Lowers the offsets that OffsetFetch is about to return.
///
/// # Errors
/// [`GroupError::Loading`] while a partition's leader is awaited.
pub(super) async fn lower_fetched(
    broker: &Arc<Broker>,
    fetched: &mut OffsetsByTopic,
) -> Result<(), GroupError> {
    let mut found: Vec<(EpochPosition, &mut CommittedOffset)> = Vec::new();
    for (name, offsets) in fetched {
        for (index, committed) in offsets {
            if let Some(leader_epoch) = committed.log_epoch
                && let Some(topic) = broker.partitions.topic(name)
            {
                found.push((
                    EpochPosition { partition: PartitionId::new(topic.id(), *index), leader_epoch },
                    committed,
                ));
            }
        }
    }
    if found.is_empty() {
        return Ok(());
    }

    let positions = found.iter().map(|(position, _)| *position).collect();
    let findings = find_losses(broker, positions).await;
    let caches_writes = |position: &EpochPosition| {
        let topic = broker.partitions.topic_by_id(position.partition.topic_id);
        topic.is_some_and(|topic| topic.info.configs.contains_key(WRITE_CACHING))
    };
    if findings.unknown.iter().any(caches_writes) && broker.state::<Groups>().started.elapsed() < LEADER_WAIT
    {
        return Err(GroupError::Loading);
    }

    for (position, committed) in found {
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
        let partitions = partitions_with_losses(&broker);
        if partitions.is_empty() {
            continue;
        }

        let hosts = broker.state::<Groups>().coordinators.all(&broker);
        let mut positions = BTreeSet::new();
        for host in &hosts {
            host.read(|groups| positions.extend(groups.coordinator.epoch_positions(&partitions)));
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

/// Those that have ever lost records.
fn partitions_with_losses(broker: &Broker) -> HashSet<PartitionId> {
    let mut partitions = HashSet::new();
    for topic in broker.node.metadata().topics.values() {
        for index in topic.indexes() {
            let epoch = broker.node.last_leader_epoch(topic, index);
            if epoch.is_some_and(|epoch| losses::has_jumped(LeaderEpoch::ZERO, epoch)) {
                partitions.insert(PartitionId::new(topic.id, index));
            }
        }
    }
    partitions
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
        trail::record(broker, Actor::Broker("the topic has lost its last records"), change);
    }
}
