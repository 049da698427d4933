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
    /// Replica counts per broker: (in the current topic, in all non-internal topics).
    load: BTreeMap<i32, (i64, i64)>,
}

impl Planner {
    pub(super) fn new(metadata: &MetadataResponse, eligible: BTreeSet<i32>) -> Self {
        let racks = metadata.brokers.iter().map(|it| (it.node_id, it.rack.clone())).collect();
        let mut planner = Self { eligible, racks, load: BTreeMap::new() };
        let partitions = metadata.topics.iter().filter(|it| !it.is_internal).flat_map(|it| &it.partitions);
        for node in partitions.flat_map(|partition| &partition.replica_nodes) {
            planner.count(*node, 1);
        }
        planner
    }

    /// Called once per topic, before its partitions' new replicas are chosen.
    pub(super) fn begin(&mut self, topic: &MetadataTopic) {
        for (of_topic, _) in self.load.values_mut() {
            *of_topic = 0;
        }
        for node in topic.partitions.iter().flat_map(|it| &it.replica_nodes) {
            self.load.entry(*node).or_default().0 += 1;
        }
    }

    fn count(&mut self, node: i32, by: i64) {
        let (of_topic, of_all) = self.load.entry(node).or_default();
        (*of_topic, *of_all) = (*of_topic + by, *of_all + by);
    }

    /// The cost of placing a replica on `node`. Costs are compared first by how many of the partition's other replicas
    /// are in the node's rack, and then by the node's load. Lower is better.
    fn placement_cost(&self, node: i32, replicas: &[i32]) -> (usize, (i64, i64)) {
        let rack = |node: &i32| self.racks.get(node)?.as_ref();
        let beside =
            replicas.iter().filter(|it| **it != node && rack(it).is_some() && rack(it) == rack(&node));
        (beside.count(), self.load.get(&node).copied().unwrap_or_default())
    }

    /// The partition's replicas with a new replication factor; `None` if too few brokers are eligible.
    pub(super) fn resize(&mut self, partition: &MetadataPartition, factor: usize) -> Option<Vec<i32>> {
        let mut replicas = partition.replica_nodes.clone();
        while replicas.len() < factor {
            let others = self.eligible.iter().copied().filter(|node| !replicas.contains(node));
            let added = others.min_by_key(|node| self.placement_cost(*node, &replicas))?;
            replicas.push(added);
            self.count(added, 1);
        }
        while replicas.len() > factor {
            let (at, _) = replicas.iter().enumerate().max_by_key(|(at, node)| {
                let is_unhealthy = !self.racks.contains_key(node) || !partition.isr_nodes.contains(node);
                (is_unhealthy, !self.eligible.contains(node), *at > 0, self.placement_cost(**node, &replicas))
            })?;
            self.count(replicas.remove(at), -1);
        }
        Some(replicas)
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
