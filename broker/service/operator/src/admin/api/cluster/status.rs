//! The state of this node that a connection needs before its client has authenticated. It names no topic, group or
//! user.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::broker::{Broker, BrokerInternals};
use replication::{NodeId, metadata::features::FeatureLevels};

/// A node whose port refuses connections counts as exited, but only for this long. The refusals may also come from a
/// firewall, or the node may have restarted where this one cannot reach it.
const TRUST_EXITS_FOR: Duration = Duration::from_secs(30);

pub fn feature_levels(broker: &Broker) -> Arc<FeatureLevels> {
    Arc::clone(&broker.node().metadata().features)
}

pub fn has_identity(broker: &Broker, cluster_id: &str, node_id: NodeId) -> bool {
    broker.node_id == node_id && broker.node().metadata().cluster_id.as_str() == cluster_id
}

/// Returns the disk flusher's statistics. Connections use them for backpressure: they stop reading produce requests
/// while too many bytes are waiting to be written.
pub fn flusher_stats(broker: &Broker) -> replication::FlusherStats {
    broker.node().flusher_stats()
}

/// Slows reads of old records down while they delay the WAL's syncs.
pub fn pacer(broker: &Broker) -> &Arc<replication::Pacer> {
    broker.node().pacer()
}

/// Whether this node has given up all leadership because of a local fault.
pub fn has_withdrawn(broker: &Broker) -> bool {
    broker.node().has_withdrawn()
}

/// Whether this node's view of the cluster may be stale, in which case clients should get their metadata from another
/// broker.
pub fn has_stale_view(broker: &Broker) -> bool {
    broker.node().has_stale_view()
}

/// Whether this node lacks a majority only because other nodes have exited, the last of them recently. No other broker
/// has newer metadata then.
pub fn has_majority_exited(broker: &Broker) -> bool {
    let node = &broker.node();
    if !node.is_cut_off() {
        return false;
    }

    let mut has_recent_exit = false;
    for id in node.metadata().brokers.keys().filter(|id| !node.is_alive(**id)) {
        let Some(ago) = node.ended_ago(*id) else { return false };
        has_recent_exit |= ago < TRUST_EXITS_FOR;
    }
    has_recent_exit
}
