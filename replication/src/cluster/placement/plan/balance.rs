//! Balances replicas and preferred leaders across nodes.
//!
//! | replicas | preferred leaders |
//! | --- | --- |
//! | replica count, excluding internal topics | leader count, excluding internal topics |
//! | replica count per topic | leader count per topic |
//! | bytes | produce traffic |
//!
//! In each of these six dimensions, a node may deviate 10% from the mean at no cost. Beyond that, the cost is the
//! square of the relative excess. Every planning pass must lower the total cost, so balancing always converges. Bytes and
//! traffic fluctuate, so an improvement in those two dimensions counts only above a threshold (`FRICTION`). Partitions
//! of internal topics count only toward bytes and traffic. If a rack is preferred, leaders are balanced only within it.

mod lookahead;

use std::{collections::BTreeMap, sync::Arc};

use super::{Plan, replaced, without};
use crate::{
    NodeId,
    cluster::placement::{
        NodeState,
        meter::{Meter, Total, Weight},
        scope::Selection,
    },
    metadata::TopicInfo,
};

/// The fraction by which a load may deviate from the mean at no cost.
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

/// The load of each node.
type Loads = BTreeMap<NodeId, f64>;

/// The nodes between which a replica or a leader moves. They are equal if it stays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    from: NodeId,
    to: NodeId,
}

impl Route {
    fn staying_on(node: NodeId) -> Self {
        Self { from: node, to: node }
    }

    fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// One cell of the table above.
struct Dimension {
    loads: Loads,
    mean: f64,
    /// The loads in this range have zero cost.
    min_tolerated: f64,
    max_tolerated: f64,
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
        let min_tolerated = mean.floor().min((mean - slack).ceil());
        let max_tolerated = mean.ceil().max((mean + slack).floor());
        Self { loads, mean: mean.max(1.0), min_tolerated, max_tolerated, friction: 0.0 }
    }

    /// A load dimension that measures bytes or traffic. Any imbalance is tolerated if the mean is below `min`.
    fn of_amounts(loads: Loads, min: f64) -> Self {
        let mean = mean(&loads);
        let slack = if mean < min { f64::INFINITY } else { mean * TOLERANCE };
        Self {
            loads,
            mean: mean.max(min),
            min_tolerated: mean - slack,
            max_tolerated: mean + slack,
            friction: FRICTION,
        }
    }

    fn cost(&self, load: f64) -> f64 {
        let excess = (self.min_tolerated - load).max(load - self.max_tolerated).max(0.0);
        (excess / self.mean).powi(2)
    }

    fn is_even(&self) -> bool {
        self.loads.values().all(|load| self.cost(*load) == 0.0)
    }

    /// By how much the cost falls if `amount` moves. Negative if it rises.
    fn gain(&self, Route { from, to }: Route, amount: f64) -> f64 {
        if from == to {
            return 0.0;
        }

        let source = self.loads[&from];
        let target = self.loads[&to];
        let gain =
            self.cost(source) + self.cost(target) - self.cost(source - amount) - self.cost(target + amount);

        // Friction reduces a gain, at most to zero. It leaves a loss as it is.
        let part = amount / self.mean;
        let friction =
            if self.friction > 0.0 && part < MIN_PART { f64::INFINITY } else { self.friction * part };
        gain - gain.clamp(0.0, friction)
    }

    fn transfer(&mut self, Route { from, to }: Route, amount: f64) {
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
    /// Per-topic counts, indexed by the topic's position in the plan's scope.
    topics: Vec<Dimension>,
}

/// One partition's contribution to a node's replica load or leader load.
#[derive(Clone, Copy)]
struct Share {
    /// The topic's position in the plan's scope.
    topic: usize,
    count: f64,
    amount: f64,
}

/// What tells the side of the replicas from that of the leaders.
struct Role {
    /// How many of a partition's nodes carry its load, counted from the preferred leader.
    carriers: usize,
    /// How far a node's count may be from the mean, if `TOLERANCE` allows less.
    slack: f64,
    min_amount: f64,
    amount_weight: f64,
}

const REPLICAS: Role = Role { carriers: usize::MAX, slack: 0.0, min_amount: MIN_BYTES, amount_weight: 1.0 };
const LEADERS: Role = Role { carriers: 1, slack: 1.0, min_amount: MIN_RATE, amount_weight: TRAFFIC_WEIGHT };

impl Side {
    /// `nodes` are those that take part.
    fn new(
        role: &Role,
        nodes: &[NodeId],
        totals: &BTreeMap<NodeId, Total>,
        selections: &[Selection],
        meter: &Meter,
    ) -> Self {
        let total = |node: &NodeId| totals.get(node).copied().unwrap_or_default();
        let count = nodes.iter().map(|node| (*node, total(node).count)).collect();
        let amount = nodes.iter().map(|node| (*node, total(node).amount)).collect();

        let empty: Loads = nodes.iter().map(|node| (*node, 0.0)).collect();
        let mut topics = Vec::new();
        for Selection { topic, .. } in selections {
            let mut loads = empty.clone();
            if !meter.is_internal(topic) {
                for node in topic.indexes().flat_map(|index| topic.wanted_nodes(index).take(role.carriers)) {
                    loads.entry(node).and_modify(|load| *load += 1.0);
                }
            }
            topics.push(Dimension::of_counts(loads, 0.0));
        }

        Self {
            count: Dimension::of_counts(count, role.slack),
            amount: Dimension::of_amounts(amount, role.min_amount),
            amount_weight: role.amount_weight,
            topics,
        }
    }

    /// Whether a node takes a share of this load.
    fn includes(&self, node: NodeId) -> bool {
        self.count.loads.contains_key(&node)
    }

    fn is_even(&self) -> bool {
        self.topics.iter().chain([&self.count, &self.amount]).all(Dimension::is_even)
    }

    fn gain(&self, route: Route, share: Share) -> f64 {
        self.count.gain(route, share.count)
            + self.topics[share.topic].gain(route, share.count)
            + self.amount_weight * self.amount.gain(route, share.amount)
    }

    fn transfer(&mut self, route: Route, share: Share) {
        self.count.transfer(route, share.count);
        self.topics[share.topic].transfer(route, share.count);
        self.amount.transfer(route, share.amount);
    }
}

/// A partition as the balancer sees it.
struct Item<'a> {
    topic: &'a Arc<TopicInfo>,
    index: i32,
    /// The target nodes, preferred leader first.
    nodes: Vec<NodeId>,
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

/// A candidate change to a partition.
struct Change {
    gain: f64,
    replica: Route,
    /// The new preferred leader.
    leader: NodeId,
}

impl Item<'_> {
    /// The partition's nodes after `change`.
    fn nodes_after(&self, change: &Change) -> Vec<NodeId> {
        led_by(replaced(&self.nodes, change.replica.from, change.replica.to), change.leader)
    }

    fn leader_route(&self, to: NodeId) -> Route {
        Route { from: self.nodes[0], to }
    }

    fn is_led_by(&self, node: NodeId) -> bool {
        self.nodes.first() == Some(&node)
    }

    fn followers(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().copied().skip(1)
    }
}

/// The selected partitions, with their loads.
fn items<'a>(selections: &'a [Selection], meter: &Meter) -> Vec<Item<'a>> {
    let mut items = Vec::new();
    for (position, Selection { topic, partitions }) in selections.iter().enumerate() {
        let count = if meter.is_internal(topic) { 0.0 } else { 1.0 };
        let share = |amount| Share { topic: position, count, amount };
        for &index in partitions {
            let Weight { bytes, rate } = meter.weight(topic.id, index);
            let nodes = topic.wanted_nodes(index).collect();
            items.push(Item { topic, index, nodes, of_replica: share(bytes), of_leader: share(rate) });
        }
    }
    items
}

/// Makes `leader` the first of `nodes`.
fn led_by(mut nodes: Vec<NodeId>, leader: NodeId) -> Vec<NodeId> {
    let position = nodes.iter().position(|node| *node == leader).unwrap_or(0);
    nodes.swap(0, position);
    nodes
}

impl Plan {
    /// Plans balancing moves. Returns the reason for them, or `None` if nothing moves.
    pub(super) fn balance(&mut self, meter: &Meter) -> Option<&'static str> {
        let image = self.image.clone();
        // Do not balance while a node is temporarily down or being decommissioned: the target loads are about to
        // change.
        let is_settled = |node: &NodeId| {
            let stays_up = self.presence.alive.contains(node) && image.node_state(*node) != NodeState::Leaves;
            stays_up || self.presence.lost.contains(node)
        };
        if !self.may_start_moves() || self.load.len() < 2 || !image.brokers.keys().all(is_settled) {
            return None;
        }

        let selections = self.select();
        let totals = meter.totals(&image);
        let mut nodes: Vec<NodeId> = self.load.keys().copied().collect();
        let mut replicas = Side::new(&REPLICAS, &nodes, &totals.of_replicas, &selections, meter);
        if self.has_preferred_nodes() {
            nodes.retain(|node| image.is_in_preferred_rack(*node));
        }
        let mut leaders = Side::new(&LEADERS, &nodes, &totals.of_leaders, &selections, meter);
        if replicas.is_even() && leaders.is_even() {
            return None;
        }

        // All partitions count as load, but only these may move.
        let mut items = items(&selections, meter);
        items.retain(|item| {
            !item.topic.is_pinned(item.index)
                && self.is_movable(item.topic, item.index)
                && item.nodes.iter().all(|node| replicas.includes(*node))
                && item.nodes.first().is_some_and(|node| leaders.includes(*node))
        });

        self.make_best_changes(Kind::Replica, &items, &mut replicas, &mut leaders);
        if !self.records.is_empty() {
            return Some("balancing replicas");
        }

        self.make_best_changes(Kind::Leader, &items, &mut replicas, &mut leaders);
        if self.records.is_empty() {
            self.swap_leaders(&items, &leaders);
        }
        if !self.records.is_empty() {
            return Some("balancing leaders");
        }

        // Ongoing reassignments determine which replicas will be able to lead. Skip the remaining kinds of move until
        // they have finished.
        if image.topics.values().any(|topic| !topic.is_settled()) {
            return None;
        }
        self.make_best_changes(Kind::ReplicaToLead, &items, &mut replicas, &mut leaders);
        if self.records.is_empty() {
            self.trade_leaders(&items, &replicas, &mut leaders);
        }
        if !self.records.is_empty() {
            return Some("balancing leaders");
        }

        self.swap_replicas(&items, &replicas);
        (!self.records.is_empty()).then_some("balancing replicas")
    }

    /// Plans each partition's best change of this kind. Those that gain most go first, and the smaller partition if two
    /// gain the same.
    fn make_best_changes(&mut self, kind: Kind, items: &[Item<'_>], replicas: &mut Side, leaders: &mut Side) {
        let side = if kind == Kind::Replica { &*replicas } else { &*leaders };
        if side.is_even() {
            return;
        }

        let mut ranked: Vec<_> = items
            .iter()
            .filter_map(|item| Some((self.best(kind, item, replicas, leaders)?.gain, item)))
            .collect();
        ranked.sort_by(|(gain, item), (other_gain, other)| {
            other_gain.total_cmp(gain).then(item.of_replica.amount.total_cmp(&other.of_replica.amount))
        });

        for (_, item) in ranked {
            if !self.may_start_moves() {
                return;
            }
            // The earlier changes have shifted the loads, so evaluate the partition again.
            let Some(change) = self.best(kind, item, replicas, leaders) else { continue };
            let is_planned = self.try_move(item.topic, item.index, &item.nodes, &item.nodes_after(&change));
            if is_planned {
                replicas.transfer(change.replica, item.of_replica);
                leaders.transfer(item.leader_route(change.leader), item.of_leader);
            }
        }
    }

    /// Swaps the leaders of a busy partition and a less busy partition of the same topic. This evens out traffic
    /// between the two nodes without changing how many partitions each leads.
    fn swap_leaders(&mut self, items: &[Item<'_>], leaders: &Side) {
        let options = || {
            let all =
                items.iter().flat_map(|item| item.followers().map(move |to| (item.leader_route(to), item)));
            all.filter(|(route, _)| leaders.includes(route.to))
        };
        let swap = lookahead::best_swap(options, leaders, |item| item.of_leader, |busy, idle| busy > idle);
        for (route, item) in swap.into_iter().flatten() {
            self.try_move(item.topic, item.index, &item.nodes, &led_by(item.nodes.clone(), route.to));
        }
    }

    /// Whether a partition's replica may take `route`.
    fn allows(&self, item: &Item<'_>, Route { from, to }: Route) -> bool {
        if from == to {
            return true;
        }
        let stay = without(&item.nodes, Some(from));
        self.rack_mates(to, &stay) <= self.rack_mates(from, &stay)
            && self.has_room(to, self.room.size(item.topic, item.index))
    }

    /// The nodes that have no replica of a partition.
    fn other_nodes(&self, item: &Item<'_>) -> impl Iterator<Item = NodeId> {
        self.load.keys().copied().filter(|node| !item.nodes.contains(node))
    }

    /// The nodes that can take over the replica on `from`.
    fn targets(&self, item: &Item<'_>, from: NodeId) -> impl Iterator<Item = NodeId> {
        self.other_nodes(item).filter(move |to| self.allows(item, Route { from, to: *to }))
    }

    /// The most beneficial change of this kind for a partition, if any lowers the cost.
    fn best(&self, kind: Kind, item: &Item<'_>, replicas: &Side, leaders: &Side) -> Option<Change> {
        let leader = *item.nodes.first()?;
        let mut routes = Vec::new();
        if kind == Kind::Leader {
            routes.push(Route::staying_on(leader));
        } else {
            for &from in &item.nodes {
                routes.extend(self.other_nodes(item).map(|to| Route { from, to }));
            }
        }

        let mut best: Option<Change> = None;
        for replica in routes {
            let of_replica = replicas.gain(replica, item.of_replica);
            if kind == Kind::Replica && of_replica <= MIN_GAIN {
                continue;
            }

            // The current leader comes first, and wins a tie.
            let nodes = replaced(&item.nodes, replica.from, replica.to);
            for next in nodes.into_iter().filter(|node| leaders.includes(*node)) {
                let gain = of_replica + leaders.gain(item.leader_route(next), item.of_leader);
                let is_better = gain > MIN_GAIN + best.as_ref().map_or(0.0, |best| best.gain);
                if is_better && self.allows(item, replica) {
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

    use super::super::tests::{all_alive, cluster};
    use super::*;
    use crate::{
        membership::replica_stats::{ReplicaStats, Survey},
        tests::node_ids,
    };

    /// Balances a topic until its assignment stops changing. `sizes` gives the MiB that each partition received in one
    /// minute. Returns the final assignment and the number of replicas copied.
    fn converged(
        racks: &str,
        mut placed: Vec<Vec<NodeId>>,
        sizes: &[u64],
        internal: &'static [&str],
    ) -> (Vec<Vec<NodeId>>, usize) {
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
            meter.follow(&image);
            meter.update(
                &Vec::from_iter(topic.indexes().map(|index| (&**topic, index))),
                &Survey { replicas, ..Survey::default() },
                now + Duration::from_secs(60 * minutes),
            );
        }
        let mut copied = 0;
        for _ in 0..100 {
            let image = cluster(racks, placed.clone());
            let mut plan = Plan::new(&image, all_alive(image.eligible_nodes()), &Survey::default());
            if plan.balance(&meter).is_none() {
                return (placed, copied);
            }
            let topic = plan.records.values().next().unwrap();
            copied += topic.moves.joining.len();
            placed = topic.indexes().map(|at| topic.wanted_nodes(at).collect()).collect();
        }
        panic!("replicas move for ever: {placed:?}");
    }

    fn on_three_nodes(partitions: usize) -> Vec<Vec<NodeId>> {
        (0..partitions as i32).map(|at| node_ids((0..3).map(|step| (at + step) % 3 + 1))).collect()
    }

    /// The largest difference between a node's load and the mean load of the five nodes, as a fraction of the mean.
    /// Only the first `take` replicas of each partition count as load.
    fn deviation(placed: &[Vec<NodeId>], sizes: &[u64], take: usize) -> f64 {
        let load = |node| {
            placed
                .iter()
                .zip(sizes)
                .filter(|(it, _)| it[..take].contains(&NodeId(node)))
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
        let stuck = stuck.map(|nodes| node_ids(nodes.bytes().map(|it| i32::from(it - b'0')))).collect();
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
        let stuck = stuck.map(|nodes| node_ids(nodes.bytes().map(|it| i32::from(it - b'0')))).collect();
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
        let (placed, copied) = converged("   ", vec![node_ids([1, 2, 3]); 300], &[], &[]);
        let leads = [1, 2, 3].map(|node| placed.iter().filter(|it| it[0] == NodeId(node)).count());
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
            partitions in vec((proptest::sample::subsequence(node_ids([1, 2, 3, 4, 5]), 1..4), 0..1000_u64), 1..40),
        ) {
            let (placed, sizes): (_, Vec<_>) = partitions.into_iter().unzip();
            converged(&racks, placed, &sizes, &[]);
        }
    }
}
