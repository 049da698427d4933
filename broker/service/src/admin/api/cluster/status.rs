//! The state of this node that a connection needs before its client has authenticated. It names no topic, group or
//! user.

use std::sync::Arc;

use replication::metadata::features::FeatureLevels;

use crate::broker::Broker;

pub fn feature_levels(broker: &Broker) -> Arc<FeatureLevels> {
    Arc::clone(&broker.node.metadata().features)
}

pub fn has_identity(broker: &Broker, cluster_id: &str, node_id: i32) -> bool {
    broker.config.node_id == node_id && broker.node.metadata().cluster_id.as_str() == cluster_id
}

/// Returns the disk flusher's statistics. Connections use them for backpressure: they stop reading produce requests
/// while too many bytes are waiting to be written.
pub fn flusher_stats(broker: &Broker) -> replication::FlusherStats {
    broker.node.flusher_stats()
}

/// Whether this node has given up all leadership because of a local fault.
pub fn has_withdrawn(broker: &Broker) -> bool {
    broker.node.has_withdrawn()
}

/// Whether this node's view of the cluster may be stale, in which case clients should get their metadata from another
/// broker.
pub fn has_stale_view(broker: &Broker) -> bool {
    broker.node.has_stale_view()
}
