//! Routes connections to a peer through a third node while the direct link to the peer is broken.
//!
//! Suppose that the link between nodes A and C is broken, but both can reach B. Every Raft group keeps its majority.
//! However, a transaction coordinator on A cannot reach a partition leader on C. If C is the controller, A also misses
//! metadata updates. A therefore asks B to relay its connections to C.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::ClusterView;
use crate::tasks;

/// The next route to a node is tried after its heartbeats have failed for this long, provided that other peers still
/// reach the node.
const REROUTE_AFTER: Duration = Duration::from_secs(1);
/// How often the direct link is probed while a relay is used.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Chooses the route to one address.
pub(super) struct Router {
    address: Arc<str>,
    /// The last time at which the current route worked, or at which there was no other route to try.
    worked_at: Instant,
    /// When the direct link was last probed, or the route last changed.
    probed_at: Instant,
}

impl Router {
    pub(super) fn new(address: Arc<str>) -> Self {
        Self { address, worked_at: Instant::now(), probed_at: Instant::now() }
    }

    /// Called after each heartbeat request.
    pub(super) fn update(&mut self, cluster: &ClusterView, has_responded: bool) {
        let peer_transport = &cluster.peer_transport;
        let now = Instant::now();
        let current_relay = peer_transport.relay_of(&self.address);

        if has_responded {
            self.worked_at = now;
            if current_relay.is_some() && now - self.probed_at >= PROBE_INTERVAL {
                self.probed_at = now;
                tasks::spawn(Arc::clone(peer_transport).try_direct(Arc::clone(&self.address)));
            }
            return;
        }

        let relays = cluster.relays_to(&self.address);
        if relays.is_empty() && current_relay.is_none() {
            self.worked_at = now;
        } else if now - self.worked_at >= REROUTE_AFTER {
            // Try the relays in the order of their addresses, then the direct link (`None`) again.
            let next_relay = relays.into_iter().filter(|relay| Some(relay) > current_relay.as_ref()).min();
            peer_transport.route(&self.address, next_relay);
            self.worked_at = now;
            self.probed_at = now;
        }
    }
}
