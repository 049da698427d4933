//! Which nodes can take replicas, and how many replicas a partition needs.

use std::sync::Arc;

use super::{MetadataError, MetadataImage, TopicInfo, node_settings::NodeState};

impl MetadataImage {
    /// A node's rack, if configured.
    pub fn rack(&self, node: i32) -> Option<&str> {
        self.brokers.get(&node)?.rack.as_deref()
    }

    /// The nodes eligible for new replicas, sorted.
    pub fn eligible_nodes(&self) -> Vec<i32> {
        let nodes = self.brokers.keys().copied();
        nodes.filter(|node| self.node_state(*node) != NodeState::Leaves).collect()
    }

    /// Checks that the remaining nodes can host all replicas if `node` is decommissioned.
    ///
    /// # Errors
    /// `MetadataError::Limit` if too few nodes would remain.
    pub fn may_leave(&self, node: i32) -> Result<(), MetadataError> {
        let left = self.eligible_nodes().into_iter().filter(|recipient| *recipient != node).count();
        if left == 0 {
            return Err(MetadataError::Limit("no other node would be left".to_owned()));
        }
        let max = |topic: &Arc<TopicInfo>| {
            let partitions = 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
            partitions.map(|partition| topic.wanted(partition).count()).max().unwrap_or(0)
        };
        match self.topics.values().find(|topic| max(topic) > left) {
            Some(topic) => Err(MetadataError::Limit(format!(
                "topic '{}' has {} replicas, and {left} nodes would be left: add a node first, or give the topic fewer replicas",
                topic.name,
                max(topic)
            ))),
            None => Ok(()),
        }
    }
}

impl TopicInfo {
    /// The ISR size below which a partition is under-replicated. `alluvium recover` may have reduced the partition's
    /// replicas. If so, the former replication factor (capped at `nodes`) applies again once the cluster has three
    /// nodes. A smaller cluster needs only enough replicas for `acks=all`.
    pub fn full_replication(
        &self,
        partition: i32,
        nodes: usize,
        min_in_sync: impl FnOnce() -> usize,
    ) -> usize {
        let regrown = match self.former_factor(partition) {
            0 => 0,
            factor if nodes >= 3 => factor.min(nodes),
            factor => factor.min(min_in_sync()),
        };
        self.replicas_of(partition).len().max(regrown)
    }
}
