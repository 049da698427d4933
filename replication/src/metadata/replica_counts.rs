//! Which nodes can take replicas, and how many replicas a partition needs.

use std::{collections::BTreeMap, sync::Arc};

use log_store::ReplicaId;

use super::{
    MetadataError, MetadataImage, Moves, STANDARD_REPLICATION_FACTOR, TopicInfo, WIDE_REPLICATION_FACTOR,
    node_settings::NodeState,
};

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

    /// The replication factor of the coordinators' topics on these nodes: five if there are that many, or else three. It
    /// stays three if five replicas would not survive the loss of a rack, and three would.
    pub fn coordinator_factor(&self, nodes: &[i32]) -> usize {
        let mut racks = BTreeMap::new();
        for node in nodes {
            // A node without a rack counts as its own.
            *racks.entry(self.rack(*node).ok_or(node)).or_insert(0) += 1;
        }
        let usable = match racks.len() < STANDARD_REPLICATION_FACTOR {
            true => nodes.len(),
            false => racks.values().map(|count| (WIDE_REPLICATION_FACTOR / 2).min(*count)).sum(),
        };
        if usable >= WIDE_REPLICATION_FACTOR { WIDE_REPLICATION_FACTOR } else { STANDARD_REPLICATION_FACTOR }
    }

    /// Checks that the remaining nodes can host all replicas if `node` is decommissioned. `internal_topics` can go back to
    /// three replicas.
    ///
    /// # Errors
    /// `MetadataError::Limit` if too few nodes would remain.
    pub fn may_leave(&self, node: i32, internal_topics: &[&str]) -> Result<(), MetadataError> {
        let left = self.eligible_nodes().into_iter().filter(|recipient| *recipient != node).count();
        if left == 0 {
            return Err(MetadataError::Limit("no other node would be left".to_owned()));
        }
        let max = |topic: &Arc<TopicInfo>| {
            let partitions = 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
            partitions.map(|partition| topic.wanted(partition).count()).max().unwrap_or(0)
        };
        let shrinks = |topic: &TopicInfo| {
            left >= STANDARD_REPLICATION_FACTOR && internal_topics.contains(&&*topic.name)
        };
        match self.topics.values().find(|topic| max(topic) > left && !shrinks(topic)) {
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
    /// Whether a partition has exactly two replicas once its reassignment is complete. It then tolerates no failure.
    pub fn has_two_replicas(&self) -> bool {
        self.indexes().any(|partition| self.wanted(partition).count() == 2)
    }

    /// Whether a reassignment is adding this replica to a partition that does not depend on it yet (KIP-352). That
    /// excludes the replacement of a lost replica, also after a recovery, and automatic growth to three replicas.
    pub(crate) fn is_planned_addition(&self, partition: i32, replica: ReplicaId) -> bool {
        let Moves { added, joining, replacements, leaving, fixed, .. } = &self.moves;
        joining.contains(&replica)
            && added.contains(&replica)
            && !replacements.contains(&replica)
            && self.counted_nodes(partition).count()
                >= self.former_factor(partition).min(self.wanted(partition).count())
            && (*fixed
                || self.counted_nodes(partition).count() >= STANDARD_REPLICATION_FACTOR
                || self.replicas_of(partition).iter().any(|it| leaving.contains(it)))
    }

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
        self.replicas_of(partition)
            .iter()
            .filter(|it| !self.is_planned_addition(partition, **it))
            .count()
            .max(regrown)
    }
}
