//! Spreads replicas over racks, and keeps leaders in the preferred one.

use super::{Plan, replaced, without};
use crate::NodeId;

impl Plan {
    /// Counts the other `nodes` in the rack of `node`.
    pub(super) fn rack_mates(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let Some(rack) = self.image.rack(node) else { return 0 };
        nodes.iter().filter(|other| **other != node && self.image.rack(**other) == Some(rack)).count()
    }

    /// Moves a replica from the rack that has most of a partition's replicas to one that has at least two fewer.
    pub(super) fn spread_racks(&mut self) {
        self.improve(|plan, topic, index, placed| {
            if topic.is_pinned(index) {
                return None;
            }

            let crowding = |node: &&NodeId| (plan.rack_mates(**node, placed), plan.load.get(node));
            let from = *placed.iter().max_by_key(crowding)?;
            let mates_before = plan.rack_mates(from, placed);
            if mates_before == 0 {
                return None;
            }

            let to = plan.best_node(topic, index, placed, Some(from))?;
            let mates_after = plan.rack_mates(to, &without(placed, Some(from)));
            let is_better = plan.image.rack(to).is_some() && mates_after < mates_before;
            is_better.then(|| replaced(placed, from, to))
        });
    }

    /// Whether a live node that takes replicas is in the preferred rack.
    pub(super) fn has_preferred_nodes(&self) -> bool {
        self.load.keys().any(|node| self.image.is_in_preferred_rack(*node))
    }

    /// Puts the replicas in the preferred rack first, so that they lead and also take over from each other. If `may_copy`,
    /// a partition that has no replica there gets one in exchange for another.
    pub(super) fn prefer_rack(&mut self, may_copy: bool) {
        if !self.has_preferred_nodes() {
            return;
        }
        self.improve(|plan, topic, index, placed| {
            if topic.is_pinned(index) {
                return None;
            }

            let is_preferred = |node: &NodeId| plan.image.is_in_preferred_rack(*node);
            let (mut first, mut rest): (Vec<NodeId>, Vec<NodeId>) =
                placed.iter().copied().partition(is_preferred);
            if first.is_empty() && may_copy && placed.iter().all(|node| plan.load.contains_key(node)) {
                let bytes = plan.room.size(topic, index);
                let free = plan.load.keys().filter(|node| is_preferred(node) && plan.has_room(**node, bytes));
                first.push(*free.min_by_key(|node| plan.load[node])?);
                let from =
                    placed.iter().max_by_key(|node| (plan.rack_mates(**node, placed), plan.load[node]));
                rest = without(placed, from.copied());
            }

            if first.len() > 1 && first[0] != placed[0] {
                // The balancer does not count the leaders of internal topics, so spread them here.
                let turn = index.unsigned_abs() as usize % first.len();
                first.rotate_left(turn);
            }

            let wanted = [first, rest].concat();
            (wanted != placed).then_some(wanted)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, sample::subsequence, strategy::Strategy};

    use super::{
        super::tests::{all_alive, cluster},
        Plan,
    };
    use crate::{
        NodeId,
        cluster::placement::meter::Meter,
        membership::replica_stats::Survey,
        metadata::{Configs, MetadataRecord},
        tests::node_ids,
    };

    /// The assignment of a topic once nothing moves any more, with one dynamic setting on `broker`.
    fn converged(
        racks: &str,
        mut placed: Vec<Vec<NodeId>>,
        meter: &Meter,
        broker: Option<NodeId>,
        [name, value]: [&str; 2],
    ) -> Vec<Vec<NodeId>> {
        for _ in 0..200 {
            let mut image = cluster(racks, placed.clone());
            let configs = Configs::from([(name.to_owned(), value.to_owned())]);
            image.apply(MetadataRecord::BrokerConfigs { broker, configs });
            let mut plan = Plan::new(&image, all_alive(image.brokers.keys().copied()), &Survey::default());
            if plan.plan_moves(|_| true, meter).is_none() {
                return placed;
            }
            for record in plan.into_records() {
                image.apply(record);
            }
            let topic = &image.topics["orders"];
            placed = topic.indexes().map(|index| topic.wanted_nodes(index).collect()).collect();
        }
        panic!("replicas move for ever: {placed:?}");
    }

    fn racks_of(racks: &str, nodes: &[NodeId]) -> String {
        let mut used = Vec::from_iter(nodes.iter().filter_map(|node| racks.chars().nth(node.0 as usize - 1)));
        used.sort_unstable();
        String::from_iter(used)
    }

    proptest::proptest! {
        #[test]
        fn leaders_spread_over_the_preferred_rack(
            partitions in vec(subsequence(node_ids([1, 2, 3, 4, 5, 6]), 3).prop_shuffle(), 1..30),
        ) {
            let racks = "aabbcd";
            let placed = converged(racks, partitions, &Meter::default(), None, ["leader.preferred.rack", "b"]);
            let leads = |node| placed.iter().filter(|nodes| nodes[0] == NodeId(node)).count();
            assert_eq!(leads(3) + leads(4), placed.len(), "{placed:?}");
            assert!(leads(3).abs_diff(leads(4)) <= 3, "{placed:?}");
            for nodes in &placed {
                assert_eq!(BTreeSet::from_iter(racks_of(racks, nodes).chars()).len(), 3, "{placed:?}");
            }
        }
    }

    #[test]
    fn internal_topics_have_five_replicas_while_the_nodes_and_racks_allow_it() {
        let meter = Meter::new(&["orders"]);
        for (racks, before, state_of_1, expected) in [
            ("aaaa", &[1, 2, 3][..], "serves", "aaa"),
            ("aaaaaa", &[1], "serves", "aaaaa"),
            ("aaabbc", &[1, 2, 3], "serves", "aabbc"),
            ("aaabc", &[1, 2, 3], "serves", "abc"),
            ("aabbc", &[1, 2, 3, 4, 5], "leaves", "abc"),
            ("aaaaa", &[1, 2, 3, 4], "leaves", "aaaa"),
            ("aabbcc", &[1, 2, 3, 4, 5], "leaves", "abbcc"),
        ] {
            let placed = converged(
                racks,
                vec![node_ids(before.to_vec())],
                &meter,
                Some(NodeId(1)),
                ["node.state", state_of_1],
            );
            assert_eq!(racks_of(racks, &placed[0]), expected, "{racks}");
            assert!(state_of_1 == "serves" || !placed[0].contains(&NodeId(1)), "{racks}");
        }
    }
}
