//! Estimates how much producer state the other nodes hold.
//!
//! A node reports its number of producer entries on request. Between two reports, all leaders may add entries to it at
//! once. So each leader gets a *quota*, a part of that node's limit. A leader that has used a tenth of its quota since the
//! report assumes that the others have too, and that the node is fuller by a tenth of its limit.
//!
//! Each report starts the quotas anew, so one leader can still fill a whole node over time, unless that node stops
//! responding.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_security::Principal;
use futures_util::future::join_all;
use replication::NodeId;
use serde::{Deserialize, Serialize};

use super::{entries, is_counted, max_entries};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{self, Call, CallId, routing::RouteTarget},
};

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Followers::default());
    rpc::register::<CountProducers>(broker);
}

/// The part of a node's `limit` for the partitions with one preferred leader, which is the node itself if `is_own`.
/// Failovers do not change it.
pub(super) fn quota(limit: usize, nodes: usize, is_own: bool) -> usize {
    // With three replicas, a node is the preferred leader of a third of those that it holds.
    let own = limit / nodes.clamp(1, 3);
    if is_own { own } else { (limit - own) / (nodes.max(2) - 1) }
}

/// The last report of each other node.
#[derive(Default)]
pub(super) struct Followers(Mutex<BTreeMap<NodeId, Report>>);

/// The local replicas that another node has too, by preferred leader.
type Shared = BTreeMap<NodeId, Replicas>;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Replicas {
    entries: usize,
    /// Whether this node leads any of them.
    is_led_here: bool,
}

struct Report {
    count: ProducerCount,
    /// As of just before the request.
    shared: Shared,
}

impl Report {
    fn new(mut count: ProducerCount, shared: Shared) -> Self {
        // A follower that lags will still get the entries that the shared replicas have here.
        count.entries = count.entries.max(shared.values().map(|replicas| replicas.entries).sum());
        Self { count, shared }
    }

    fn reported_usage(&self) -> f64 {
        self.count.entries as f64 / self.count.limit.max(1) as f64
    }

    /// The highest usage that `node` may have reached, judging by the partitions that are led here.
    fn usage(&self, node: NodeId, nodes: usize, shared: &Shared) -> f64 {
        let mut highest = 0.0_f64;
        for (leader, replicas) in shared.iter().filter(|(_, replicas)| replicas.is_led_here) {
            let earlier = self.shared.get(leader).map_or(0, |replicas| replicas.entries);
            let growth = replicas.entries as f64 - earlier as f64;
            let quota = quota(self.count.limit, nodes, *leader == node).max(1);
            highest = highest.max(self.reported_usage() + growth / quota as f64);
        }
        highest
    }
}

impl Followers {
    /// The usage of the fullest node that follows this one. 1.0 means full.
    pub(super) fn usage(&self, broker: &Broker) -> f64 {
        let nodes = broker.node.metadata().brokers.len();
        let by_node = shared_by_node(broker);
        let unknown = ProducerCount { entries: 0, limit: max_entries(broker) };

        let mut reports = lock(&self.0);
        let mut highest = 0.0_f64;
        for (node, shared) in by_node {
            let report = reports.entry(node).or_insert_with(|| Report::new(unknown, shared.clone()));
            highest = highest.max(report.usage(node, nodes, &shared));
        }
        highest
    }

    /// Asks the nodes whose shared replicas have changed, or that were more than half full.
    pub(super) async fn refresh(&self, broker: &Arc<Broker>) {
        let mut due = shared_by_node(broker);
        {
            let mut reports = lock(&self.0);
            reports.retain(|node, _| due.contains_key(node));
            due.retain(|node, shared| {
                reports
                    .get(node)
                    .is_none_or(|report| report.shared != *shared || report.reported_usage() > 0.5)
            });
        }

        let calls = due.keys().map(|node| CountProducers {}.send(broker, RouteTarget::Node(*node)));
        let calls: Vec<_> = calls.collect();
        let counts = join_all(calls).await;

        let mut reports = lock(&self.0);
        for ((node, shared), count) in due.into_iter().zip(counts) {
            if let Ok(count) = count {
                reports.insert(node, Report::new(count, shared));
            }
        }
    }
}

fn shared_by_node(broker: &Broker) -> BTreeMap<NodeId, Shared> {
    let mut by_node: BTreeMap<NodeId, Shared> = BTreeMap::new();
    for (topic, index, replica) in broker.node.partitions() {
        if !is_counted(&replica) {
            continue;
        }
        let assigned = topic.partitions.get(index as usize).map_or(&[][..], Vec::as_slice);
        for node in assigned.iter().filter(|node| **node != broker.node_id) {
            let replicas = by_node.entry(*node).or_default().entry(assigned[0]).or_default();
            replicas.entries += replica.producer_count();
            replicas.is_led_here |= !replica.has_remote_leader();
        }
    }
    by_node
}

#[derive(Clone, Serialize, Deserialize)]
struct CountProducers {}

/// A node's producer entries, and how many it may hold.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ProducerCount {
    entries: usize,
    limit: usize,
}

impl Call for CountProducers {
    type Response = ProducerCount;
    const ID: CallId = CallId::Plain(200);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<ProducerCount, ServiceError> {
        Ok(ProducerCount { entries: entries(broker), limit: max_entries(broker) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quotas_on_a_node_add_up_to_its_limit() {
        for nodes in 1..=7 {
            assert_eq!(quota(900, nodes, true) + (nodes - 1) * quota(900, nodes, false), 900);
        }
    }

    #[test]
    fn one_leader_can_fill_a_follower_in_a_cluster_of_any_size_but_not_at_once() {
        let shared = |entries| Shared::from([(NodeId(1), Replicas { entries, is_led_here: true })]);
        for nodes in [3, 6, 50] {
            let report = Report::new(ProducerCount { entries: 0, limit: 98_304 }, shared(50_000));
            assert!((0.5..0.51).contains(&report.usage(NodeId(2), nodes, &shared(50_000))));
            let burst = quota(98_304, nodes, false) / 2;
            assert!(report.usage(NodeId(2), nodes, &shared(50_000 + burst)) > 1.0);
        }
    }
}
