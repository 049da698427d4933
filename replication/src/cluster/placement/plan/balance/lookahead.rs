//! Finds a better assignment where every single change makes it worse. A node that leads two busy partitions can only
//! hand one to a node that leads many quiet ones if those move on at the same time. The same holds for large replicas.

use std::collections::BTreeMap;

use super::{Change, Item, Kind, MIN_GAIN, Plan, Route, Share, Side, replaced};

/// The number of the busiest node's partitions that are tried.
const CANDIDATES: usize = 4;
/// The number of partitions that the receiving node may pass on.
const FOLLOW_UPS: usize = 6;

/// Changes that are worthwhile only together.
type Trade<'a> = Vec<(&'a Item<'a>, Change)>;

fn gain(trade: &Trade<'_>) -> f64 {
    trade.iter().map(|(_, change)| change.gain).sum()
}

/// Finds the two opposite moves within a topic that even out the amounts of `side` most. `options` lists the possible
/// moves, and `is_worthwhile` compares the larger amount with the smaller.
pub(super) fn best_swap<'a, I: Iterator<Item = (Route, &'a Item<'a>)>>(
    options: impl Fn() -> I,
    side: &Side,
    share: impl Fn(&Item<'_>) -> Share,
    is_worthwhile: impl Fn(f64, f64) -> bool,
) -> Option<[(Route, &'a Item<'a>); 2]> {
    // For each topic and route, only the smallest partition is considered for the way back.
    let mut smallest = BTreeMap::new();
    for (route, item) in options() {
        let known = smallest.entry((share(item).topic, route)).or_insert(item);
        if share(item).amount < share(known).amount {
            *known = item;
        }
    }

    let swaps = options().filter_map(|(route, large)| {
        let small = *smallest.get(&(share(large).topic, route.reversed()))?;
        let more = share(large).amount;
        let less = share(small).amount;
        let gain = side.amount.gain(route, more - less);
        let swap = [(route, large), (route.reversed(), small)];
        (is_worthwhile(more, less) && gain > MIN_GAIN).then_some((gain, swap))
    });
    swaps.max_by(|(gain, _), (other, _)| gain.total_cmp(other)).map(|(_, swap)| swap)
}

impl Plan {
    /// Swaps a large follower replica for a small one of the same topic. This evens out bytes between two nodes
    /// without changing how many replicas each has.
    pub(super) fn swap_replicas(&mut self, items: &[Item<'_>], replicas: &Side) {
        // The next planning pass would undo half a swap.
        if replicas.amount.is_even() || self.remaining_moves < 2 {
            return;
        }

        let plan = &*self;
        let options = || {
            let followers = items.iter().flat_map(|item| item.followers().map(move |from| (from, item)));
            followers
                .flat_map(|(from, item)| plan.targets(item, from).map(move |to| (Route { from, to }, item)))
        };
        // Swapping replicas of similar size would move much data for little gain.
        let swap = best_swap(options, replicas, |item| item.of_replica, |large, small| large > 2.0 * small);

        for (route, item) in swap.into_iter().flatten() {
            let wanted = replaced(&item.nodes, route.from, route.to);
            if !self.try_move(item.topic, item.index, &item.nodes, &wanted) {
                return;
            }
        }
    }

    /// Moves a busy partition's leader off the busiest node, together with the leaders that its new node passes on, if
    /// all that lowers the cost. Only the first change may move a replica.
    pub(super) fn trade_leaders(&mut self, items: &[Item<'_>], replicas: &Side, leaders: &mut Side) {
        if leaders.amount.is_even() {
            return;
        }
        let busiest = leaders.amount.loads.iter().max_by(|(_, load), (_, other)| load.total_cmp(other));
        let Some((&from, _)) = busiest else { return };
        let mut led: Vec<_> = items.iter().filter(|item| item.is_led_by(from)).collect();
        led.sort_by(|one, other| other.of_leader.amount.total_cmp(&one.of_leader.amount));

        let mut best = Trade::new();
        for item in led.into_iter().take(CANDIDATES) {
            // Either a follower becomes the leader, or the leader's replica moves to another node.
            let to_followers = item.followers().map(|to| (Route::staying_on(from), to));
            let to_new_nodes = self.targets(item, from).map(|to| (Route { from, to }, to));
            for (replica, leader) in to_followers.chain(to_new_nodes) {
                if !leaders.includes(leader) {
                    continue;
                }

                let own_gain = replicas.gain(replica, item.of_replica)
                    + leaders.gain(item.leader_route(leader), item.of_leader);
                let trade = self.follow_up(
                    items,
                    item,
                    Change { gain: own_gain, replica, leader },
                    replicas,
                    leaders,
                );
                if gain(&trade) > gain(&best) + MIN_GAIN {
                    best = trade;
                }
            }
        }

        for (item, change) in best {
            if !self.try_move(item.topic, item.index, &item.nodes, &item.nodes_after(&change)) {
                return;
            }
        }
    }

    /// Returns `first_change`, followed by the best leader changes that it makes possible for the node that receives the
    /// leader. Leaves `leaders` as it was.
    fn follow_up<'a>(
        &self,
        items: &'a [Item<'a>],
        first_item: &'a Item<'a>,
        first_change: Change,
        replicas: &Side,
        leaders: &mut Side,
    ) -> Trade<'a> {
        let mut led: Vec<_> = items.iter().filter(|item| item.is_led_by(first_change.leader)).collect();
        let mut trade = Trade::new();
        let mut next = Some((first_item, first_change));
        while let Some((item, change)) = next
            && trade.len() <= FOLLOW_UPS
        {
            leaders.transfer(item.leader_route(change.leader), item.of_leader);
            led.retain(|other| !std::ptr::eq(*other, item));
            trade.push((item, change));

            let changes = led
                .iter()
                .filter_map(|item| Some((*item, self.best(Kind::Leader, item, replicas, leaders)?)));
            next = changes.max_by(|(_, one), (_, other)| one.gain.total_cmp(&other.gain));
        }

        for (item, change) in &trade {
            leaders.transfer(item.leader_route(change.leader).reversed(), item.of_leader);
        }
        trade
    }
}
