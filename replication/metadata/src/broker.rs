//! Registered and decommissioned brokers.

use log_store::ReplicaId;
use uuid::Uuid;

use crate::NodeId;

/// A registered broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerInfo {
    pub id: NodeId,
    /// Advertised (listener name, host, port).
    pub endpoints: Vec<(String, String, u16)>,
    /// Rack, if configured.
    pub rack: Option<String>,
    /// The broker's identity within its cluster; `None` for a standalone node.
    pub peer: Option<PeerInfo>,
}

/// A broker's inter-node address and identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The inter-node address, `host:port`. Empty in a restored cluster until the node re-registers.
    pub address: String,
    /// The node's metadata replica ID.
    pub replica: ReplicaId,
    /// The ID of the node's data directory.
    pub directory: Uuid,
}

/// The record of a decommissioned data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The node's ID. A node with another data directory may have taken over this ID in the meantime.
    pub node: NodeId,
    /// The node's metadata replica ID, which is never reused.
    pub replica: ReplicaId,
}
