//! Routes the connections to a node through a third one while the direct link is broken.
//!
//! If A and B reach each other, and B and C do, but A and C do not, every Raft group keeps its majority. But a
//! transaction coordinator on A could not reach a leader on C, and A would miss the metadata of a controller on C. So A
//! asks B to relay its connections.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::ClusterView;

/// How long heartbeats from a node that other peers still reach must fail before the next route is tried.
const REROUTE_AFTER: Duration = Duration::from_secs(1);
/// How often the direct link is probed while a relay is used.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Chooses the route to one address.
pub(super) struct Router {
    address: Arc<str>,
    /// When the current route last worked, or had no alternative.
    worked: Instant,
    probed: Instant,
}

impl Router {
    pub(super) fn new(address: Arc<str>) -> Self {
        Self { address, worked: Instant::now(), probed: Instant::now() }
    }

    /// Called after each heartbeat.
    pub(super) fn update(&mut self, cluster: &ClusterView, has_responded: bool) {
        let (peer_transport, now) = (&cluster.peer_transport, Instant::now());
        let relay = peer_transport.relay_of(&self.address);
        if has_responded {
            self.worked = now;
            if relay.is_some() && now - self.probed >= PROBE_INTERVAL {
                self.probed = now;
                tokio::spawn(Arc::clone(peer_transport).try_direct(Arc::clone(&self.address)));
            }
            return;
        }
        let relays = cluster.relays_to(&self.address);
        if relays.is_empty() && relay.is_none() {
            self.worked = now;
        } else if now - self.worked >= REROUTE_AFTER {
            // Try each relay in turn, then the direct link again.
            peer_transport
                .route(&self.address, relays.into_iter().filter(|next| Some(next) > relay.as_ref()).min());
            (self.worked, self.probed) = (now, now);
        }
    }
}
