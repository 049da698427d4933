//! Finds a better assignment where every single change makes it worse. A node that leads two busy partitions can only
//! hand one to a node that leads many quiet ones if those move on at the same time. The same holds for large replicas.

use std::collections::BTreeMap;

use super::{Change, Item, Kind, MIN_GAIN, Plan, Share, Side, led_by, replaced};

/// The number of the busiest node's partitions that are tried.
const CANDIDATES: usize = 4;
/// The number of partitions that the receiving node may pass on.
const FOLLOW_UPS: usize = 6;

type Trade<'a> = Vec<(&'a Item<'a>, Change)>;

fn gain(trade: &Trade<'_>) -> f64 {
    trade.iter().map(|(_, change)| change.gain).sum()
}

/// Finds the two opposite moves within a topic that even out the amounts of `side` most, as (partition, from, to).
/// `ways` lists the possible moves, and `is_worthwhile` compares the larger amount with the smaller.
pub(super) fn best_swap<'a, I: Iterator<Item = ((i32, i32), &'a Item<'a>)>>(
    ways: impl Fn() -> I,
    side: &Side,
    share: impl Fn(&Item<'_>) -> Share,
    is_worthwhile: impl Fn(f64, f64) -> bool,
) -> Option<[(&'a Item<'a>, i32, i32); 2]> {
    let mut smallest = BTreeMap::new();
    for (way, item) in ways() {
        let known = smallest.entry((share(item).topic, way)).or_insert(item);
        if share(item).amount < share(known).amount {
            *known = item;
        }
    }
    let swaps = ways().filter_map(|((from, to), large)| {
        let small = *smallest.get(&(share(large).topic, (to, from)))?;
        let (more, less) = (share(large).amount, share(small).amount);
        let gain = side.amount.gain((from, to), more - less);
        (is_worthwhile(more, less) && gain > MIN_GAIN)
            .then_some((gain, [(large, from, to), (small, to, from)]))
    });
    swaps.max_by(|one, other| one.0.total_cmp(&other.0)).map(|it| it.1)
}

impl Plan {
    /// Swaps a large follower replica for a small one of the same topic. This evens out bytes between two nodes
    /// without changing how many replicas each has.
    pub(super) fn swap_replicas(&mut self, items: &[Item<'_>], replicas: &Side) {
        // The next round would undo half a swap.
        if replicas.amount.is_even() || self.remaining_moves < 2 {
            return;
        }
        let plan = &*self;
        let ways = || {
            let followers = items.iter().flat_map(|it| it.nodes.iter().skip(1).map(move |from| (*from, it)));
            followers.flat_map(|(from, it)| plan.targets(it, from).map(move |to| ((from, to), it)))
        };
        // Swapping replicas of similar size would move much data for little gain.
        let best = best_swap(ways, replicas, |it| it.of_replica, |large, small| large > 2.0 * small);
        for (item, from, to) in best.into_iter().flatten() {
            if !self.try_move(item.topic, item.index, &item.nodes, &replaced(&item.nodes, from, to)) {
                return;
            }
        }
    }

    /// Moves a busy partition's leader off the busiest node, together with the leaders that its new node passes on, if
    /// all that lowers the cost. Only the first change may move a replica.
    pub(super) fn trade_leaders(&mut self, items: &[Item<'_>], replicas: &Side, leaders: &mut Side) {
        let busiest = leaders.amount.loads.iter().max_by(|one, other| one.1.total_cmp(other.1));
        let Some(from) = busiest.map(|(node, _)| *node).filter(|_| !leaders.amount.is_even()) else { return };
        let mut led = Vec::from_iter(items.iter().filter(|it| it.nodes.first() == Some(&from)));
        led.sort_by(|one, other| other.of_leader.amount.total_cmp(&one.of_leader.amount));
        let mut best = Trade::new();
        for item in led.into_iter().take(CANDIDATES) {
            let followers = item.nodes[1..].iter().map(|to| ((from, from), *to));
            for (replica, leader) in followers.chain(self.targets(item, from).map(|to| ((from, to), to))) {
                if !leaders.includes(leader) {
                    continue;
                }
                let own =
                    replicas.gain(replica, item.of_replica) + leaders.gain((from, leader), item.of_leader);
                let trade =
                    self.follow_up(items, (item, Change { gain: own, replica, leader }), replicas, leaders);
                if gain(&trade) > gain(&best) + MIN_GAIN {
                    best = trade;
                }
            }
        }
        for (item, Change { replica, leader, .. }) in best {
            let wanted = led_by(replaced(&item.nodes, replica.0, replica.1), leader);
            if !self.try_move(item.topic, item.index, &item.nodes, &wanted) {
                return;
            }
        }
    }

    /// Adds the best leader changes that `first` makes possible. Leaves `leaders` as it was.
    fn follow_up<'a>(
        &self,
        items: &'a [Item<'a>],
        first: (&'a Item<'a>, Change),
        replicas: &Side,
        leaders: &mut Side,
    ) -> Trade<'a> {
        let receiver = first.1.leader;
        let mut led = Vec::from_iter(items.iter().filter(|it| it.nodes.first() == Some(&receiver)));
        let (mut trade, mut next) = (Trade::new(), Some(first));
        while let Some((item, change)) = next.filter(|_| trade.len() <= FOLLOW_UPS) {
            leaders.transfer((item.nodes[0], change.leader), item.of_leader);
            led.retain(|it| !std::ptr::eq(*it, item));
            trade.push((item, change));
            let changes =
                led.iter().filter_map(|it| Some((*it, self.best(Kind::Leader, it, replicas, leaders)?)));
            next = changes.max_by(|one, other| one.1.gain.total_cmp(&other.1.gain));
        }
        trade
            .iter()
            .for_each(|(item, change)| leaders.transfer((change.leader, item.nodes[0]), item.of_leader));
        trade
    }
}
