//! Relays peer connections through a third node. `Router` decides when to use a relay.
//!
//! ```text
//!  A ── hello, "relay to C" ──> B ── hello, "relays to C" ──> A      B connects to C, and from then on copies bytes
//!  A ── hello ──────────────────┴────────> C                          as on a direct connection, with all its checks
//! ```
//! B relays only to addresses that nodes of its cluster advertise, and only over a direct connection. Each hop has its own TLS.

use std::{io, sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{HANDSHAKE_TIMEOUT, PeerTransport};
use crate::{net::Stream, raft::transport::Channel, read};

/// Bytes that are copied at a time in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// How long the direct link to a peer must stay up before traffic switches back to it from a relay.
const STABLE_FOR: Duration = Duration::from_millis(500);

impl PeerTransport {
    /// The address of the node that relays the connections to `address`.
    pub(crate) fn relay_of(&self, address: &str) -> Option<Arc<str>> {
        read(&self.links).get(address)?.relay.borrow().clone()
    }

    /// Sets the route to `address`: through the node at `relay`, or direct if `relay` is `None`. If the route changes,
    /// requests in flight fail.
    pub(crate) fn route(&self, address: &Arc<str>, relay: Option<Arc<str>>) {
        let Ok(links) = self.links(address) else { return };

        let has_changed = links.relay.send_if_modified(|current| {
            let previous = std::mem::replace(current, relay.clone());
            previous != relay
        });
        if !has_changed {
            return;
        }

        match relay {
            Some(relay) => {
                tracing::warn!(%address, %relay, "a node is unreachable from here: connecting through another")
            }
            None => tracing::info!(%address, "connecting to a node directly again"),
        }
    }

    /// Returns to the direct link if two connection attempts succeed, `STABLE_FOR` apart.
    pub(crate) async fn try_direct(self: Arc<Self>, address: Arc<str>) {
        let dialer = self.dialer(&address, Channel::Priority);
        if dialer.connect(None).await.is_err() {
            return;
        }

        tokio::time::sleep(STABLE_FOR).await;
        if self.is_stopped() || dialer.connect(None).await.is_err() {
            return;
        }

        self.route(&address, None);
    }

    /// Connects to `address`, and copies bytes between it and `caller` in both directions.
    pub(super) async fn relay(&self, mut caller: Box<dyn Stream>, address: &str) -> io::Result<()> {
        let mut target = timeout(HANDSHAKE_TIMEOUT, self.net.connect(address)).await??;
        tokio::io::copy_bidirectional_with_sizes(&mut caller, &mut target, BUFFER_BYTES, BUFFER_BYTES)
            .await?;
        Ok(())
    }
}
