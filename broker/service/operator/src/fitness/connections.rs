//! Opens new connections to the other nodes. The open ones hide a certificate that is no longer accepted.

use std::{collections::BTreeSet, time::Duration};

use alluvium_service_core::broker::{Broker, BrokerInternals};
use futures_util::future::join_all;
use replication::{NodeFault, NodeId};
use tokio::time::Instant;

use super::Round;

const INTERVAL: Duration = Duration::from_secs(10);
/// A first failure is tried again after this time, by which a node that was stopping counts as down.
const RETRY: Duration = Duration::from_secs(2);

pub(super) struct NewConnections {
    /// The nodes to which the last attempt failed.
    failed: BTreeSet<NodeId>,
    /// Those to which the attempt before it failed too, and why.
    failing: Vec<(NodeId, String)>,
    due: Instant,
}

impl Default for NewConnections {
    fn default() -> Self {
        Self { failed: BTreeSet::new(), failing: Vec::new(), due: Instant::now() + INTERVAL }
    }
}

impl NewConnections {
    pub(super) async fn check(&mut self, broker: &Broker) {
        if Instant::now() < self.due {
            return;
        }

        let attempt = |node| async move { Some((node, broker.node().try_new_connection(node).await?)) };
        let mut failures: Vec<_> =
            join_all(broker.live_peers().into_iter().map(attempt)).await.into_iter().flatten().collect();
        failures.retain(|(node, _)| broker.node().is_alive(*node));

        let failed_before =
            std::mem::replace(&mut self.failed, failures.iter().map(|(node, _)| *node).collect());
        self.due = Instant::now() + if failures.is_empty() { INTERVAL } else { RETRY };
        failures.retain(|(node, _)| failed_before.contains(node));
        self.failing = failures;
    }

    pub(super) fn add_to(&self, round: &mut Round) {
        for (node, reason) in &self.failing {
            round.faults.push((
                NodeFault::NewConnections,
                format!("a new connection to broker {node} fails: {reason}"),
            ));
        }
    }
}
