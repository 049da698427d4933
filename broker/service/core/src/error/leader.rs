//! The hint that comes with NOT_LEADER_OR_FOLLOWER (KIP-951).

use log_store::LeaderEpoch;
use replication::NodeId;

/// The node that leads a partition, and since which epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentLeader {
    pub node: NodeId,
    pub epoch: LeaderEpoch,
}

impl CurrentLeader {
    /// What a response says if it names no leader.
    pub const UNKNOWN: Self = Self { node: NodeId(-1), epoch: LeaderEpoch::NONE };
}
