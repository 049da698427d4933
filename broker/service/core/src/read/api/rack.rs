//! Chooses the follower to which a leader redirects a consumer in another rack (KIP-392).

use std::sync::Arc;

use replication::{Node, NodeId, Partition};

use crate::{broker::Broker, partitions::Topic};

/// The live in-sync followers of a partition in a consumer's rack.
pub(super) struct RackFollowers {
    node: Arc<Node>,
    topic: Arc<Topic>,
    followers: Vec<NodeId>,
}

impl RackFollowers {
    /// `None` if there are none, if this broker is not the leader, or if it is in `rack` itself.
    pub(super) fn of(broker: &Broker, topic: &Arc<Topic>, partition: i32, rack: &str) -> Option<Self> {
        if rack.is_empty() || broker.config().rack.as_deref() == Some(rack) {
            return None;
        }

        let node = &broker.node;
        let leader = node.leader(&topic.info, partition)?;
        if leader.node != broker.node_id {
            return None;
        }

        let image = node.metadata();
        let mut followers = leader.in_sync;
        followers.retain(|follower| image.rack(*follower) == Some(rack) && node.is_alive(*follower));
        (!followers.is_empty()).then(|| Self { node: Arc::clone(node), topic: Arc::clone(topic), followers })
    }

    /// A follower whose log reaches the fetch offset, from which the leader has just read `read_bytes`. A follower lacks
    /// only the end of the log, so it has the first of those batches if it lags by less than their size.
    pub(super) fn select(&self, partition: &Partition, read_bytes: usize) -> Option<NodeId> {
        let lags = self.node.bytes_behind(&self.topic.info, partition).into_iter();
        let (follower, lag) =
            lags.filter(|(replica, _)| self.followers.contains(replica)).min_by_key(|(_, lag)| *lag)?;
        (lag == 0 || lag < read_bytes as u64).then_some(follower)
    }
}
