//! Keeps a node that is bootstrapping a cluster apart from the members of an existing one.
//!
//! If a seed has lost its disk, it can bootstrap again with a seed that starts late, while a member of the first cluster
//! is down. Both metadata Raft groups then have the same replica IDs and terms, and until the second has a cluster ID, no
//! handshake tells them apart. A returning member would mix their logs. So a bootstrapping node accepts the members of a
//! cluster only once it knows that this cluster is its own, or that no second one can form.

use std::sync::Arc;

use futures_util::future::join_all;

use super::{PeerTransport, RETRY};
use crate::{Partition, metadata::MetadataImage};

/// The cluster IDs that a bootstrapping node has seen in handshakes.
#[derive(Debug, Default)]
pub(super) struct BootstrapFence {
    /// The cluster whose members are accepted.
    admitted: Option<String>,
    /// The cluster of the last rejected peer, until it has been examined.
    deferred: Option<String>,
}

impl BootstrapFence {
    /// Whether to accept a member of `cluster`.
    pub(super) fn admits(&self, cluster: &str) -> bool {
        self.admitted.as_deref() == Some(cluster)
    }

    /// Leaves a cluster that was not admitted for [`PeerTransport::admit_own_cluster`] to examine.
    pub(super) fn defer(&mut self, cluster: String) {
        self.deferred = Some(cluster);
    }

    pub(super) fn take_deferred(&mut self) -> Option<String> {
        self.deferred.take()
    }

    pub(super) fn admit(&mut self, cluster: String) {
        self.admitted = Some(cluster);
    }
}

impl PeerTransport {
    /// Lifts the fence for a cluster that proves to be this node's own. Runs until it is dropped.
    pub(crate) async fn admit_own_cluster(&self, metadata: &Arc<Partition>) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(RETRY).await;
            let Some(cluster) = self.registry.with_fence(BootstrapFence::take_deferred).flatten() else {
                continue;
            };

            let logged = metadata.open_log().and_then(|log| MetadataImage::of(&log).ok());
            let is_in_own_log = logged.is_some_and(|image| image.cluster_id == cluster);
            if is_in_own_log || self.has_no_rival(&cluster).await {
                self.registry.with_fence(|fence| fence.admit(cluster));
            }
        }
    }

    /// Whether so many initial voters belong to `cluster` that the others are no majority.
    async fn has_no_rival(&self, cluster: &str) -> bool {
        let voters = self.registry.own().initial_voters;
        let identities = join_all(voters.iter().map(|address| self.identify(address))).await;

        let members = identities.iter().flatten().filter(|hello| hello.cluster == cluster).count();
        let others = voters.len() - members;
        others <= voters.len() / 2
    }
}
