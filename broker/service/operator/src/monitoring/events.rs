//! The recent events of all nodes.

use std::collections::{BTreeMap, VecDeque};

use replication::NodeId;
use serde::{Deserialize, Serialize};

/// The number of rebalances that are kept, and of other events. A flood of rebalances does not displace the others.
const MAX_EVENTS: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at_ms: i64,
    /// The node that reported the event.
    pub node: NodeId,
    pub kind: EventKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    BrokerDown(NodeId),
    BrokerUp(NodeId),
    /// The reporting node started. A quick restart may not show as `BrokerDown`.
    Started,
    /// The reporting node became the controller.
    Controller,
    /// A broker's state changed to `up`, `maintenance`, `decommissioning` or `removed`.
    BrokerState(NodeId, String),
    /// A leader change or a replica move. `partitions` names the first of `count` partitions.
    Replicas {
        what: String,
        count: usize,
        partitions: Vec<String>,
    },
    Rebalance {
        group: String,
        cause: String,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EventLog {
    cluster: VecDeque<Event>,
    rebalances: VecDeque<Event>,
    /// When each broker that is down stopped responding.
    pub(crate) down_since: BTreeMap<NodeId, i64>,
}

impl EventLog {
    /// Adds an event. Every node reports that a broker is down or up, and only the first report is kept.
    pub(super) fn add(&mut self, event: &Event) {
        let events = match &event.kind {
            EventKind::BrokerDown(node) if self.down_since.contains_key(node) => return,
            EventKind::BrokerDown(node) => {
                self.down_since.insert(*node, event.at_ms);
                &mut self.cluster
            }
            EventKind::BrokerUp(node) if self.down_since.remove(node).is_none() => return,
            EventKind::Rebalance { .. } => &mut self.rebalances,
            _ => &mut self.cluster,
        };
        if events.len() >= MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(event.clone());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Event> {
        self.cluster.iter().chain(&self.rebalances)
    }
}

#[cfg(test)]
mod tests {
    use super::{EventKind::*, *};

    #[test]
    fn an_outage_is_listed_once_and_outlasts_a_flood_of_rebalances() {
        let mut log = EventLog::default();
        let kinds = [BrokerUp, BrokerDown, BrokerDown, BrokerUp, BrokerUp].map(|kind| kind(NodeId(3)));
        for (at_ms, kind) in (0..).zip(kinds) {
            log.add(&Event { at_ms, node: NodeId(1), kind });
        }
        let kind = Rebalance { group: "g".into(), cause: String::new() };
        for _ in 0..2 * MAX_EVENTS {
            log.add(&Event { at_ms: 9, node: NodeId(1), kind: kind.clone() });
        }
        assert_eq!(log.iter().take(3).map(|event| event.at_ms).collect::<Vec<_>>(), [1, 3, 9]);
        assert_eq!((log.iter().count(), log.down_since.len()), (2 + MAX_EVENTS, 0));
    }
}
