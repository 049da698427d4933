//! Balances replicas and preferred leaders across nodes.
//!
//! | replicas | preferred leaders |
//! | --- | --- |
//! | replica count, excluding internal topics | leader count, excluding internal topics |
//! | replica count per topic | leader count per topic |
//! | bytes | produce traffic |
//!
//! In each of these six dimensions, a node may deviate 10% from the mean at no cost. Beyond that, the cost is the
//! square of the relative excess. Every round must lower the total cost, so balancing always converges. Bytes and
//! traffic fluctuate, so an improvement in those two dimensions counts only above a threshold (`FRICTION`). Partitions
//! of internal topics count only toward bytes and traffic. If a rack is preferred, leaders are balanced only within it.

mod lookahead;

use std::{collections::BTreeMap, sync::Arc};

use super::{Plan, replaced, without};
use crate::{
    cluster::placement::{
        NodeState,
        meter::{Meter, Weight},
    },
    metadata::TopicInfo,
};

const TOLERANCE: f64 = 0.1;
/// Hysteresis for balancing bytes and traffic. With this value, a node whose load is 15% from the mean sheds load to a
/// node whose load is within `TOLERANCE`.
const FRICTION: f64 = 0.1;
/// Size is balanced only once the mean per node reaches `MIN_BYTES`. Traffic is balanced only once the mean per node
/// reaches `MIN_RATE` bytes per second.
const MIN_BYTES: f64 = 256.0 * 1024.0;
const MIN_RATE: f64 = 4096.0;
/// If a partition's load is below this fraction of the mean load per node, balancing of bytes or traffic does not move
/// the partition.
const MIN_PART: f64 = 0.001;
/// The weight of traffic relative to the leader count.
const TRAFFIC_WEIGHT: f64 = 16.0;
/// A smaller gain is a rounding error.
const MIN_GAIN: f64 = 1e-12;

type Loads = BTreeMap<i32, f64>;

struct Dimension {
    loads: Loads,
    mean: f64,
    /// The (min, max) range of loads that have zero cost.
    tolerated: (f64, f64),
    friction: f64,
}

fn mean(loads: &Loads) -> f64 {
    loads.values().sum::<f64>() / loads.len() as f64
}

impl Dimension {
    /// A load dimension that counts replicas or leaders. A node's count is considered balanced, and has zero cost, if
    /// it is within `slack` of the mean. The mean rounded up or down is always considered balanced.
    fn of_counts(loads: Loads, slack: f64) -> Self {
        let mean = mean(&loads);
        let slack = slack.max(mean * TOLERANCE);
        let tolerated = (mean.floor().min((mean - slack).ceil()), mean.ceil().max((mean + slack).floor()));
        Self { loads, mean: mean.max(1.0), tolerated, friction: 0.0 }
    }

    /// A load dimension that measures bytes or traffic. Any imbalance is tolerated if the mean is below `min`.
    fn of_amounts(loads: Loads, min: f64) -> Self {
        let mean = mean(&loads);
        let slack = if mean < min { f64::INFINITY } else { mean * TOLERANCE };
        Self { loads, mean: mean.max(min), tolerated: (mean - slack, mean + slack), friction: FRICTION }
    }

    fn cost(&self, load: f64) -> f64 {
        ((self.tolerated.0 - load).max(load - self.tolerated.1).max(0.0) / self.mean).powi(2)
    }

    fn is_even(&self) -> bool {
        self.loads.values().all(|load| self.cost(*load) == 0.0)
    }

    fn gain(&self, (from, to): (i32, i32), amount: f64) -> f64 {
        if from == to {
            return 0.0;
        }
        let (from, to) = (self.loads[&from], self.loads[&to]);
        let gain = self.cost(from) + self.cost(to) - self.cost(from - amount) - self.cost(to + amount);
        let part = amount / self.mean;
        let friction =
            if self.friction > 0.0 && part < MIN_PART { f64::INFINITY } else { self.friction * part };
        gain - gain.clamp(0.0, friction)
    }

    fn transfer(&mut self, (from, to): (i32, i32), amount: f64) {
        self.loads.entry(from).and_modify(|load| *load -= amount);
        self.loads.entry(to).and_modify(|load| *load += amount);
    }
}

/// The load that either replicas or preferred leaders put on each node. The load has three dimensions: the total count,
/// the amount (bytes or traffic), and the count per topic.
struct Side {
    count: Dimension,
    amount: Dimension,
    amount_weight: f64,
    /// Per-topic counts, indexed by the topic's position in the image.
    topics: Vec<Dimension>,
}

/// One partition's contribution to a node's replica load or leader load.
#[derive(Clone, Copy)]
struct Share {
    topic: usize,
    count: f64,
    amount: f64,
}

impl Side {
    /// `shares` yields (node, contribution) for each replica or leader.
    fn new(
        empty: &Loads,
        topics: usize,
        shares: impl Iterator<Item = (i32, Share)>,
        slack: f64,
        min: f64,
    ) -> Self {
        let (mut count, mut amount, mut topics) = (empty.clone(), empty.clone(), vec![empty.clone(); topics]);
        for (node, share) in shares {
            count.entry(node).and_modify(|load| *load += share.count);
            topics[share.topic].entry(node).and_modify(|load| *load += share.count);
            amount.entry(node).and_modify(|load| *load += share.amount);
        }
        Self {
            count: Dimension::of_counts(count, slack),
            amount: Dimension::of_amounts(amount, min),
            amount_weight: 1.0,
            topics: topics.into_iter().map(|loads| Dimension::of_counts(loads, 0.0)).collect(),
        }
    }

    /// Whether a node takes a share of this load.
    fn includes(&self, node: i32) -> bool {
        self.count.loads.contains_key(&node)
    }

    fn is_even(&self) -> bool {
        self.topics.iter().chain([&self.count, &self.amount]).all(Dimension::is_even)
    }

    fn gain(&self, way: (i32, i32), share: Share) -> f64 {
        self.count.gain(way, share.count)
            + self.topics[share.topic].gain(way, share.count)
            + self.amount_weight * self.amount.gain(way, share.amount)
    }

    fn transfer(&mut self, way: (i32, i32), share: Share) {
        self.count.transfer(way, share.count);
        self.topics[share.topic].transfer(way, share.count);
        self.amount.transfer(way, share.amount);
    }
}

/// A partition as the balancer sees it.
struct Item<'a> {
    topic: &'a Arc<TopicInfo>,
    index: i32,
    nodes: Vec<i32>,
    of_replica: Share,
    of_leader: Share,
}

/// The kinds of change, in order of preference. Each is tried only if no earlier kind helps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Move a replica to balance replicas.
    Replica,
    /// Another replica becomes the preferred leader, which moves no data.
    Leader,
    /// Move a replica only to balance leaders.
    ReplicaToLead,
}

/// A candidate change to a partition. `replica` is the (source, target) nodes of a replica move; the two are equal if
/// no replica moves. `leader` is the new preferred leader.
struct Change {
    gain: f64,
    replica: (i32, i32),
    leader: i32,
}

fn led_by(mut nodes: Vec<i32>, leader: i32) -> Vec<i32> {
    let position = nodes.iter().position(|node| *node == leader).unwrap_or(0);
    nodes.swap(0, position);
    nodes
}

impl Plan {
    /// Plans balancing moves. Returns the reason for them, or `None` if nothing moves.
    pub(super) fn balance(&mut self, meter: &Meter) -> Option<&'static str> {
        let image = self.image.clone();
        let Self { presence, load, .. } = &*self;
        // Do not balance while a node is temporarily down or being decommissioned: the target loads are about to
        // change.
        let is_settled = |node: &i32| {
            let is_up = presence.alive.contains(node);
            presence.lost.contains(node) || is_up && image.node_state(*node) != NodeState::Leaves
        };
        if load.len() < 2 || !image.brokers.keys().all(is_settled) {
            return None;
        }
        let mut items = Vec::new();
        for (at, topic) in image.topics.values().enumerate() {
            let count = if meter.is_internal(topic) { 0.0 } else { 1.0 };
            let share = |amount| Share { topic: at, count, amount };
            items.extend(topic.indexes().map(|index| {
                let (Weight { bytes, rate }, nodes) =
                    (meter.weight(topic.id, index), topic.wanted_nodes(index).collect());
                Item { topic, index, nodes, of_replica: share(bytes), of_leader: share(rate) }
            }));
        }
        let empty: Loads = load.keys().map(|node| (*node, 0.0)).collect();
        let held = items.iter().flat_map(|it| it.nodes.iter().map(|node| (*node, it.of_replica)));
        let led = items.iter().filter_map(|it| Some((*it.nodes.first()?, it.of_leader)));
        let mut replicas = Side::new(&empty, image.topics.len(), held, 0.0, MIN_BYTES);
        let mut leading = empty.clone();
        if self.has_preferred_nodes() {
            leading.retain(|node, _| image.is_in_preferred_rack(*node));
        }
        let mut leaders = Side {
            amount_weight: TRAFFIC_WEIGHT,
            ..Side::new(&leading, image.topics.len(), led, 1.0, MIN_RATE)
        };
        if replicas.is_even() && leaders.is_even() {
            return None;
        }
        items.retain(|it| {
            !it.topic.is_pinned(it.index)
                && self.is_movable(it.topic, it.index)
                && it.nodes.iter().all(|node| empty.contains_key(node))
                && it.nodes.first().is_some_and(|node| leaders.includes(*node))
        });
        for kind in [Kind::Replica, Kind::Leader, Kind::ReplicaToLead] {
            // Ongoing reassignments determine which replicas will be able to lead. Skip this kind of move until they
            // have finished.
            if kind == Kind::ReplicaToLead && image.topics.values().any(|it| !it.is_settled()) {
                return None;
            }
            let gains =
                items.iter().filter_map(|it| Some((self.best(kind, it, &replicas, &leaders)?.gain, it)));
            let mut ranked: Vec<_> = gains.collect();
            ranked.sort_by(|a, b| {
                b.0.total_cmp(&a.0).then(a.1.of_replica.amount.total_cmp(&b.1.of_replica.amount))
            });
            for (_, item) in ranked {
                let Some(Change { replica, leader, .. }) = self.best(kind, item, &replicas, &leaders) else {
                    continue;
                };
                let wanted = led_by(replaced(&item.nodes, replica.0, replica.1), leader);
                if self.try_move(item.topic, item.index, &item.nodes, &wanted) {
                    replicas.transfer(replica, item.of_replica);
                    leaders.transfer((item.nodes[0], leader), item.of_leader);
                }
            }
            if kind == Kind::Leader && self.records.is_empty() {
                self.swap_leaders(&items, &leaders);
            }
            if kind == Kind::ReplicaToLead && self.records.is_empty() {
                self.trade_leaders(&items, &replicas, &mut leaders);
            }
            if !self.records.is_empty() {
                return Some(if kind == Kind::Replica { "balancing replicas" } else { "balancing leaders" });
            }
        }
        self.swap_replicas(&items, &replicas);
        (!self.records.is_empty()).then_some("balancing replicas")
    }

    /// Swaps the leaders of a busy partition and a less busy partition of the same topic. This evens out traffic
    /// between the two nodes without changing how many partitions each leads.
    fn swap_leaders(&mut self, items: &[Item<'_>], leaders: &Side) {
        let ways =
            || items.iter().flat_map(|it| it.nodes.iter().skip(1).map(move |to| ((it.nodes[0], *to), it)));
        let ways = || ways().filter(|((_, to), _)| leaders.includes(*to));
        let best = lookahead::best_swap(ways, leaders, |it| it.of_leader, |busy, idle| busy > idle);
        for (item, _, leader) in best.into_iter().flatten() {
            self.try_move(item.topic, item.index, &item.nodes, &led_by(item.nodes.clone(), leader));
        }
    }

    /// The nodes that can take over the replica on `from`.
    fn targets(&self, item: &Item<'_>, from: i32) -> impl Iterator<Item = i32> {
        let nodes = &item.nodes;
        let bytes = self.room.size(item.topic, item.index);
        let stay = without(nodes, Some(from));
        self.load.keys().copied().filter(move |to| {
            !nodes.contains(to)
                && self.has_room(*to, bytes)
                && self.rack_mates(*to, &stay) <= self.rack_mates(from, &stay)
        })
    }

    /// The most beneficial change of this kind for a partition, if any lowers the cost.
    fn best(&self, kind: Kind, item: &Item<'_>, replicas: &Side, leaders: &Side) -> Option<Change> {
        let (nodes, leader) = (&item.nodes, *item.nodes.first()?);
        let mut ways = Vec::new();
        for from in nodes.iter().filter(|_| kind != Kind::Leader) {
            ways.extend(self.targets(item, *from).map(|to| (*from, to)));
        }
        ways.extend((kind == Kind::Leader).then_some((leader, leader)));
        let mut best: Option<Change> = None;
        for replica in ways {
            let of_replica = replicas.gain(replica, item.of_replica);
            if kind == Kind::Replica && of_replica <= MIN_GAIN {
                continue;
            }
            // the current leader comes first, and wins a tie
            for next in replaced(nodes, replica.0, replica.1).into_iter().filter(|it| leaders.includes(*it)) {
                let gain = of_replica + leaders.gain((leader, next), item.of_leader);
                if gain > MIN_GAIN + best.as_ref().map_or(0.0, |best| best.gain) {
                    best = Some(Change { gain, replica, leader: next });
                }
            }
        }
        best
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::{collection::vec, prelude::*};
    use tokio::time::Instant;

    use super::super::tests::{cluster, presence};
    use super::*;
    use crate::membership::replica_stats::{ReplicaStats, Survey};

    /// Balances a topic until its assignment stops changing. `sizes` gives the MiB that each partition received in one
    /// minute. Returns the final assignment and the number of replicas copied.
    fn converged(
        racks: &str,
        mut placed: Vec<Vec<i32>>,
        sizes: &[u64],
        internal: &'static [&str],
    ) -> (Vec<Vec<i32>>, usize) {
        let (mut meter, image) = (Meter::new(internal), cluster(racks, placed.clone()));
        let (topic, now) = (&image.topics["orders"], Instant::now());
        for minutes in 0..2 {
            let holding = |size: u64| ReplicaStats {
                offsets: 0..1000 * minutes as i64,
                bytes: (size * minutes) << 20,
                compacted_upto: 0,
            };
            let replicas =
                (0..).zip(sizes).map(|(at, size)| (topic.replicas_of(at)[0], holding(*size))).collect();
            meter.update(
                &image,
                &Survey { replicas, ..Survey::default() },
                now + Duration::from_secs(60 * minutes),
            );
        }
        let mut copied = 0;
        for _ in 0..100 {
            let image = cluster(racks, placed.clone());
            let mut plan = Plan::new(&image, presence(&image.eligible_nodes(), &[]), &Survey::default());
            if plan.balance(&meter).is_none() {
                return (placed, copied);
            }
            let topic = plan.records.values().next().unwrap();
            copied += topic.moves.joining.len();
            placed = topic.indexes().map(|at| topic.wanted_nodes(at).collect()).collect();
        }
        panic!("replicas move for ever: {placed:?}");
    }

    fn on_three_nodes(partitions: usize) -> Vec<Vec<i32>> {
        (0..partitions as i32).map(|at| (0..3).map(|step| (at + step) % 3 + 1).collect()).collect()
    }

    /// The largest difference between a node's load and the mean load of the five nodes, as a fraction of the mean.
    /// Only the first `take` replicas of each partition count as load.
    fn deviation(placed: &[Vec<i32>], sizes: &[u64], take: usize) -> f64 {
        let load = |node| {
            placed
                .iter()
                .zip(sizes)
                .filter(|(it, _)| it[..take].contains(&node))
                .map(|(_, size)| *size)
                .sum::<u64>()
        };
        let mean = (1..=5).map(load).sum::<u64>() as f64 / 5.0;
        (1..=5).map(|node| (load(node) as f64 / mean - 1.0).abs()).fold(0.0, f64::max)
    }

    #[test]
    fn growth_copies_only_the_share_of_the_new_nodes() {
        for (partitions, needed) in [(5, 6), (12, 14), (15, 18)] {
            let sizes = vec![10; partitions];
            let (placed, copied) = converged("     ", on_three_nodes(partitions), &sizes, &[]);
            assert_eq!(copied, needed, "{placed:?}");
            assert!(deviation(&placed, &sizes, 3) < 0.12, "{placed:?}");
            assert!(deviation(&placed, &sizes, 1) <= if partitions == 12 { 0.25 } else { 0.0 }, "{placed:?}");
        }
    }

    /// Node 5 leads two busy partitions and node 2 none. No single move or swap improves that.
    #[test]
    fn a_busy_partition_is_traded_for_several_quiet_ones() {
        let stuck = "513 432 452 423 315 241 541 235 354 341 251 243 125 251 134".split(' ');
        let stuck = stuck.map(|nodes| nodes.bytes().map(|it| i32::from(it - b'0')).collect()).collect();
        let sizes = [4, 1, 1].repeat(5);
        let (placed, copied) = converged("     ", stuck, &sizes, &[]);
        assert!(
            copied <= 3 && deviation(&placed, &sizes, 1) <= 0.2 && deviation(&placed, &sizes, 3) <= 0.2,
            "{placed:?}"
        );
    }

    /// Node 1 has a replica of every large partition. Any single move would unbalance the replica counts.
    #[test]
    fn a_large_replica_is_swapped_for_a_small_one() {
        let stuck = "341 435 152 215 234 512 413 435 352 521 235 124 143 541 342".split(' ');
        let stuck = stuck.map(|nodes| nodes.bytes().map(|it| i32::from(it - b'0')).collect()).collect();
        let sizes = [4, 1, 1].repeat(5);
        let (placed, copied) = converged("     ", stuck, &sizes, &[]);
        assert!(copied <= 4 && deviation(&placed, &sizes, 3) <= 0.2, "{placed:?}");
        assert_eq!([deviation(&placed, &[1; 15], 3), deviation(&placed, &sizes, 1)], [0.0; 2], "{placed:?}");
    }

    #[test]
    fn empty_internal_partitions_stay() {
        assert_eq!(converged("     ", on_three_nodes(50), &[0; 50], &["orders"]), (on_three_nodes(50), 0));
    }

    #[test]
    fn leaders_are_balanced_without_moving_data() {
        let (placed, copied) = converged("   ", vec![vec![1, 2, 3]; 300], &[], &[]);
        let leads = [1, 2, 3].map(|node| placed.iter().filter(|it| it[0] == node).count());
        assert!(copied == 0 && leads.iter().all(|count| (90..=110).contains(count)), "{leads:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, ..ProptestConfig::default() })]

        /// In about one cluster in a thousand, the greedy search misses a target by a few percentage points. The test
        /// therefore evaluates many clusters together.
        #[test]
        fn growth_evens_out_replicas_bytes_and_traffic(clusters in vec(vec(prop_oneof![3 => 1..10_u64, 1 => 20..40_u64], 40..120), 200)) {
            let mut misses = Vec::new();
            for sizes in &clusters {
                let (placed, copied) = converged("     ", on_three_nodes(sizes.len()), sizes, &[]);
                let [replicas, bytes, traffic] = [(&vec![1; sizes.len()], 3), (sizes, 3), (sizes, 1)].map(|(sizes, take)| deviation(&placed, sizes, take));
                // A node's traffic may deviate by 20%, but a single partition may carry more traffic than that. So also
                // allow a deviation as large as the largest partition's traffic.
                let largest = 5.0 * *sizes.iter().max().unwrap() as f64 / sizes.iter().sum::<u64>() as f64;
                // Two of the five nodes are new, so they should get 2/5 of all replicas. Each partition has three
                // replicas, so on average 1.2 replicas per partition must be copied.
                let excess = copied as f64 / (1.2 * sizes.len() as f64) - 1.0;
                let beyond = [replicas - 0.2, bytes - 0.2, traffic - largest.max(0.2), excess - 0.1];
                prop_assert!(beyond.iter().all(|it| *it < 0.2), "{beyond:?} with {sizes:?}");
                misses.extend(beyond.iter().any(|it| *it > 0.0).then_some(beyond));
            }
            prop_assert!(misses.len() <= 5, "{misses:?}");
        }
    }

    proptest! {
        #[test]
        fn balancing_always_converges(
            racks in "[ ab]{5,7}",
            partitions in vec((proptest::sample::subsequence(vec![1, 2, 3, 4, 5], 1..4), 0..1000_u64), 1..40),
        ) {
            let (placed, sizes): (_, Vec<_>) = partitions.into_iter().unzip();
            converged(&racks, placed, &sizes, &[]);
        }
    }
}
