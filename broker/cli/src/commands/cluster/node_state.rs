//! Whether a broker serves, is in maintenance or is being decommissioned: the setting that requests a state, and the
//! state that the cluster reports.

use alluvium_client::{Client, failure::Failure};
use alluvium_protocol::messages::describe_cluster::DescribeClusterBroker;

/// The broker setting that takes a broker out of service. A broker without it serves normally.
pub(super) const NODE_STATE: &str = "node.state";

/// A state other than normal service.
#[derive(Clone, Copy)]
pub(super) enum NodeState {
    Maintenance,
    Decommissioning,
}

impl NodeState {
    /// The value of [`NODE_STATE`] that requests this state.
    pub(super) fn setting(self) -> &'static str {
        match self {
            Self::Maintenance => "maintenance",
            Self::Decommissioning => "leaves",
        }
    }

    /// Whether DescribeCluster reports this state for the broker, regardless of whether the broker is up.
    pub(super) fn applies_to(self, broker: &DescribeClusterBroker) -> bool {
        broker.state.ends_with(match self {
            Self::Maintenance => "maintenance",
            Self::Decommissioning => "decommissioning",
        })
    }
}

/// Asks the cluster whether the broker with this node ID is in `state`.
pub(super) async fn is_in_state(client: &Client, node: i32, state: NodeState) -> Result<bool, Failure> {
    let Some(cluster) = client.cluster_health().await? else { return Ok(false) };
    Ok(cluster.brokers.iter().any(|broker| broker.broker_id == node && state.applies_to(broker)))
}
