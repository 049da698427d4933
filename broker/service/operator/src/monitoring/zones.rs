//! The bytes that this node exchanges within its rack, and with other racks.

use std::collections::BTreeMap;

use alluvium_service_core::{
    accounting::{Flow, Route},
    broker::{Broker, BrokerInternals},
};
use replication::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Purpose {
    Replication,
    /// Requests that a node passes on for its clients.
    Forwarded,
    Produce,
    Fetch,
}

impl Purpose {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::Forwarded => "forwarded",
            Self::Produce => "produce",
            Self::Fetch => "fetch",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Traffic {
    pub(super) purpose: Purpose,
    /// Whether the bytes stay within the rack, cross racks, or have an end whose rack is unknown.
    pub(super) route: Route,
    /// `None` for clients.
    pub(super) peer: Option<NodeId>,
}

/// The bytes since this node started. Between two nodes, the one that sends the request counts.
pub(super) fn totals(broker: &Broker) -> BTreeMap<Traffic, u64> {
    let mut totals = BTreeMap::new();
    let image = broker.node().metadata();
    for sent in broker.node().peer_traffic() {
        let route = Route::of(image.rack(broker.node_id), image.rack(sent.node));
        for (purpose, bytes) in
            [(Purpose::Replication, sent.replication), (Purpose::Forwarded, sent.forwarded)]
        {
            totals.insert(Traffic { purpose, route, peer: Some(sent.node) }, bytes);
        }
    }

    for (purpose, flow) in [(Purpose::Produce, Flow::Write), (Purpose::Fetch, Flow::Read)] {
        for route in Route::ALL {
            totals.insert(
                Traffic { purpose, route, peer: None },
                broker.accounting().client_bytes(flow, route),
            );
        }
    }
    totals
}

pub(super) fn rates(
    before: &BTreeMap<Traffic, u64>,
    after: &BTreeMap<Traffic, u64>,
    seconds: f64,
) -> Vec<(Traffic, f64)> {
    let rate = |(traffic, bytes): (&Traffic, &u64)| {
        (*traffic, bytes.saturating_sub(before.get(traffic).copied().unwrap_or(0)) as f64 / seconds)
    };
    after.iter().map(rate).collect()
}
