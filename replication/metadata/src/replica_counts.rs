//! Which nodes can take replicas, and how many replicas a partition needs.

use std::collections::BTreeMap;

use log_store::ReplicaId;

use super::{
    InvalidChange, MetadataImage, NodeId, STANDARD_REPLICATION_FACTOR, TopicInfo, WIDE_REPLICATION_FACTOR,
    node_settings::NodeState,
};

impl MetadataImage {
    /// A node's rack, if configured.
    pub fn rack(&self, node: NodeId) -> Option<&str> {
        self.brokers.get(&node)?.rack.as_deref()
    }

    /// The nodes eligible for new replicas, sorted.
    pub fn eligible_nodes(&self) -> Vec<NodeId> {
        let nodes = self.brokers.keys().copied();
        nodes.filter(|node| self.node_state(*node) != NodeState::Leaves).collect()
    }

    /// The replication factor of the coordinators' topics on these nodes: five if there are that many, or else three. It
    /// stays three if five replicas would not survive the loss of a rack, and three would.
    pub fn coordinator_factor(&self, nodes: &[NodeId]) -> usize {
        let mut nodes_per_rack = BTreeMap::new();
        for node in nodes {
            // A node without a rack counts as a rack of its own.
            let rack_or_node = self.rack(*node).ok_or(node);
            *nodes_per_rack.entry(rack_or_node).or_insert(0) += 1;
        }

        let usable_nodes = if nodes_per_rack.len() < STANDARD_REPLICATION_FACTOR {
            // With so few racks, no replication factor survives the loss of each of them.
            nodes.len()
        } else {
            // A rack may hold only a minority of the replicas.
            let minority = WIDE_REPLICATION_FACTOR / 2;
            nodes_per_rack.values().map(|count| minority.min(*count)).sum()
        };
        if usable_nodes >= WIDE_REPLICATION_FACTOR {
            WIDE_REPLICATION_FACTOR
        } else {
            STANDARD_REPLICATION_FACTOR
        }
    }

    /// Checks that the remaining nodes can host all replicas if `node` is decommissioned. `internal_topics` can go back to
    /// three replicas.
    ///
    /// # Errors
    /// `InvalidChange::Limit` if too few nodes would remain.
    pub fn may_leave(&self, node: NodeId, internal_topics: &[&str]) -> Result<(), InvalidChange> {
        let remaining = self.eligible_nodes().into_iter().filter(|other| *other != node).count();
        if remaining == 0 {
            return Err(InvalidChange::Limit("no other node would be left".to_owned()));
        }

        for topic in self.topics.values() {
            let factor = topic.largest_replication_factor();
            let can_shrink =
                remaining >= STANDARD_REPLICATION_FACTOR && internal_topics.contains(&&*topic.name);
            if factor > remaining && !can_shrink {
                return Err(InvalidChange::Limit(format!(
                    "topic '{}' has {factor} replicas, and {remaining} nodes would be left: add a node first, or give the topic fewer replicas",
                    topic.name
                )));
            }
        }
        Ok(())
    }
}

impl TopicInfo {
    /// The most replicas that any partition has once its reassignment is complete.
    fn largest_replication_factor(&self) -> usize {
        self.indexes().map(|partition| self.wanted(partition).count()).max().unwrap_or(0)
    }

    /// Whether a partition has exactly two replicas once its reassignment is complete. It then tolerates no failure.
    pub fn has_two_replicas(&self) -> bool {
        self.indexes().any(|partition| self.wanted(partition).count() == 2)
    }

    /// Whether a reassignment is adding this replica to a partition that does not depend on it yet (KIP-352). That
    /// excludes the replacement of a lost replica, also after a recovery, and automatic growth to three replicas.
    pub fn is_planned_addition(&self, partition: i32, replica: ReplicaId) -> bool {
        let moves = &self.moves;
        if !moves.is_adding(replica) || moves.replacements.contains(&replica) {
            return false;
        }

        let existing = self.counted_nodes(partition).count();
        let regrows_after_recovery =
            existing < self.former_factor(partition).min(self.wanted(partition).count());
        if regrows_after_recovery {
            return false;
        }

        let has_leaving_replica =
            self.replicas_of(partition).iter().any(|other| moves.leaving.contains(other));
        let grows_automatically =
            !moves.fixed && existing < STANDARD_REPLICATION_FACTOR && !has_leaving_replica;
        !grows_automatically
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
            factor if nodes >= STANDARD_REPLICATION_FACTOR => factor.min(nodes),
            factor => factor.min(min_in_sync()),
        };

        let replicas = self.replicas_of(partition).iter();
        let needed = replicas.filter(|replica| !self.is_planned_addition(partition, **replica)).count();
        needed.max(regrown)
    }
}
