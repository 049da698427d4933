//! Counts the bytes that this node exchanges with each other node, without headers and TLS.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use super::PeerTransport;
use crate::{NodeId, lock};

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) replication: AtomicU64,
    pub(super) forwarded: AtomicU64,
}

/// The bytes of this node's requests to another, since it started.
#[derive(Clone, Copy, Debug)]
pub struct PeerTraffic {
    pub node: NodeId,
    pub replication: u64,
    /// The requests that were forwarded for clients, and their responses.
    pub forwarded: u64,
}

impl PeerTransport {
    /// The counters outlast the connections.
    pub(super) fn counters_of(&self, address: &Arc<str>) -> Arc<Counters> {
        Arc::clone(lock(&self.counters).entry(Arc::clone(address)).or_default())
    }

    pub(crate) fn traffic_to(&self, node: NodeId) -> Option<PeerTraffic> {
        let address = self.registry.address_of_node(node)?;
        let counters = Arc::clone(lock(&self.counters).get(&address)?);
        Some(PeerTraffic {
            node,
            replication: counters.replication.load(Relaxed),
            forwarded: counters.forwarded.load(Relaxed),
        })
    }
}
