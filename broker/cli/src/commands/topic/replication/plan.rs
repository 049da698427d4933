//! Chooses the replicas to add or remove when the replication factor changes. Existing replicas are never moved, and an
//! in-sync preferred leader is never removed.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_protocol::{
    Str,
    messages::metadata::{MetadataPartition, MetadataResponse, MetadataTopic},
};

pub(super) struct Planner {
    /// The brokers that may get new replicas.
    eligible: BTreeSet<i32>,
    /// The rack of each live broker.
    racks: BTreeMap<i32, Option<Str>>,
    load: BTreeMap<i32, Load>,
}

/// How many replicas a broker holds. The fields are compared in this order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    /// Of the topic that is being planned.
    of_topic: i64,
    /// Of all topics but the internal ones.
    of_all_topics: i64,
}

/// The cost of having a replica on a broker. Lower is better, and the fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PlacementCost {
    /// How many of the partition's other replicas are in the broker's rack.
    replicas_in_rack: usize,
    load: Load,
}

/// The replica with the highest priority is removed first. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalPriority {
    /// Whether its broker is down, or it is not in sync.
    is_unhealthy: bool,
    is_ineligible: bool,
    is_not_preferred_leader: bool,
    cost: PlacementCost,
}

impl Planner {
    pub(super) fn new(metadata: &MetadataResponse, eligible: BTreeSet<i32>) -> Self {
        let racks = metadata.brokers.iter().map(|broker| (broker.node_id, broker.rack.clone())).collect();
        let mut planner = Self { eligible, racks, load: BTreeMap::new() };

        for topic in metadata.topics.iter().filter(|topic| !topic.is_internal) {
            for node in topic.partitions.iter().flat_map(|partition| &partition.replica_nodes) {
                planner.add_load(*node, 1);
            }
        }
        planner
    }

    /// Called once per topic, before its partitions' new replicas are chosen.
    pub(super) fn begin(&mut self, topic: &MetadataTopic) {
        for load in self.load.values_mut() {
            load.of_topic = 0;
        }
        for node in topic.partitions.iter().flat_map(|partition| &partition.replica_nodes) {
            self.load.entry(*node).or_default().of_topic += 1;
        }
    }

    /// The partition's replicas with a new replication factor; `None` if too few brokers are eligible.
    pub(super) fn resize(&mut self, partition: &MetadataPartition, factor: usize) -> Option<Vec<i32>> {
        let mut replicas = partition.replica_nodes.clone();

        while replicas.len() < factor {
            let candidates = self.eligible.iter().copied().filter(|node| !replicas.contains(node));
            let added = candidates.min_by_key(|node| self.placement_cost(*node, &replicas))?;
            replicas.push(added);
            self.add_load(added, 1);
        }

        while replicas.len() > factor {
            let index = (0..replicas.len())
                .max_by_key(|index| self.removal_priority(partition, &replicas, *index))?;
            let removed = replicas.remove(index);
            self.add_load(removed, -1);
        }
        Some(replicas)
    }

    fn add_load(&mut self, node: i32, replicas: i64) {
        let load = self.load.entry(node).or_default();
        load.of_topic += replicas;
        load.of_all_topics += replicas;
    }

    fn placement_cost(&self, node: i32, replicas: &[i32]) -> PlacementCost {
        let rack_of = |node: i32| self.racks.get(&node)?.as_ref();
        let rack = rack_of(node);
        let shares_rack = |other: i32| other != node && rack.is_some() && rack_of(other) == rack;

        PlacementCost {
            replicas_in_rack: replicas.iter().filter(|other| shares_rack(**other)).count(),
            load: self.load.get(&node).copied().unwrap_or_default(),
        }
    }

    fn removal_priority(
        &self,
        partition: &MetadataPartition,
        replicas: &[i32],
        index: usize,
    ) -> RemovalPriority {
        let node = replicas[index];
        RemovalPriority {
            is_unhealthy: !self.racks.contains_key(&node) || !partition.isr_nodes.contains(&node),
            is_ineligible: !self.eligible.contains(&node),
            is_not_preferred_leader: index > 0,
            cost: self.placement_cost(node, replicas),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A planner with one broker per entry of `racks`, numbered from 1.
    fn planner(racks: &[&str]) -> Planner {
        let racks: BTreeMap<_, _> = (1..).zip(racks.iter().map(|rack| Some(Str::from(*rack)))).collect();
        Planner { eligible: racks.keys().copied().collect(), racks, load: BTreeMap::new() }
    }

    fn partition(replicas: &[i32], in_sync: &[i32]) -> MetadataPartition {
        MetadataPartition { replica_nodes: replicas.into(), isr_nodes: in_sync.into(), ..Default::default() }
    }

    #[test]
    fn new_replicas_spread_over_racks_and_brokers() {
        let mut planner = planner(&["a", "a", "b", "b", "c", "c"]);
        let plans = [(); 2].map(|()| planner.resize(&partition(&[1], &[1]), 3).unwrap());
        assert_eq!(plans, [[1, 3, 5], [1, 4, 6]]);
        planner.eligible = [1, 2].into();
        assert_eq!(planner.resize(&partition(&[1], &[1]), 2), Some(vec![1, 2]));
        assert_eq!(planner.resize(&partition(&[1], &[1]), 3), None);
    }

    #[test]
    fn the_least_useful_replicas_are_removed() {
        for (replicas, in_sync, kept) in [
            ([1, 2, 3], &[1, 2, 3][..], &[1, 3][..]),
            ([1, 2, 3], &[1, 2], &[1, 2]),
            ([1, 2, 3], &[2, 3], &[2, 3]),
            ([2, 3, 1], &[1, 2, 3], &[2]),
            // broker 9 is down
            ([9, 1, 2], &[9, 1, 2], &[1, 2]),
        ] {
            let resized = planner(&["a", "a", "b"]).resize(&partition(&replicas, in_sync), kept.len());
            assert_eq!(resized.unwrap(), kept, "{replicas:?}");
        }
    }
}
