//! A topic: its replica assignment, its configs, and the state of its reassignments.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use log_store::{ReplicaId, config::DELETION_PROTECTION};
use uuid::Uuid;

use super::{Configs, InvalidChange, NodeId, Undeleted};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    pub name: Arc<str>,
    /// Changes when a topic is re-created under the same name.
    pub id: Uuid,
    /// Replicas (node ids) of each partition, the preferred leader first.
    pub partitions: Vec<Vec<NodeId>>,
    /// The replica IDs, parallel to `partitions`.
    pub replicas: Vec<Vec<ReplicaId>>,
    /// Topic-level config overrides.
    pub configs: Configs,
    /// Reassignment state.
    pub moves: Moves,
    /// Set if the topic was brought back from the bucket.
    pub undeleted: Option<Undeleted>,
}

/// A topic's reassignment state and placement constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Replicas that were added to an existing Raft group. They must not initialize a new group.
    pub added: BTreeSet<ReplicaId>,
    /// Added replicas that are still catching up and do not count toward a majority yet.
    pub joining: BTreeSet<ReplicaId>,
    /// Joining replicas that replace a lost or corrupt one. Cancelling a reassignment does not remove them.
    pub replacements: BTreeSet<ReplicaId>,
    /// Replicas to remove when the reassignment completes. They come last in their partition's replica list.
    pub leaving: BTreeSet<ReplicaId>,
    /// Whether a low replication factor was chosen deliberately, even though the cluster had enough nodes for a higher
    /// one.
    pub fixed: bool,
    /// Partitions that a user has assigned explicitly. The balancer leaves them alone.
    pub pinned: BTreeSet<i32>,
    /// Replicas that were offline during an unclean election. They may have records that the partition lacks, so their files are kept.
    pub abandoned: BTreeSet<ReplicaId>,
    /// The replication factor that the topic had before `alluvium recover` dropped replicas. This factor is restored as
    /// nodes join.
    pub former_factor: Option<usize>,
}

impl Moves {
    /// Whether a reassignment is adding the replica. One that is `joining` but not `added` only stays, because its
    /// removal was cancelled.
    pub(super) fn is_adding(&self, replica: ReplicaId) -> bool {
        self.joining.contains(&replica) && self.added.contains(&replica)
    }

    fn is_moving(&self, replica: ReplicaId) -> bool {
        self.joining.contains(&replica) || self.leaving.contains(&replica)
    }

    /// A cancellation puts a replica that was being added into both `joining` and `leaving`. It puts one that was being
    /// removed into `joining`, but not into `added`.
    fn is_cancelled(&self, replica: ReplicaId) -> bool {
        self.joining.contains(&replica) && (self.leaving.contains(&replica) || !self.added.contains(&replica))
    }
}

/// The replica assignment.
impl TopicInfo {
    /// The indexes of all partitions.
    pub fn indexes(&self) -> Range<i32> {
        0..i32::try_from(self.partitions.len()).unwrap_or(i32::MAX)
    }

    /// All replicas of a partition, the preferred leader first.
    pub fn replicas_of(&self, partition: i32) -> &[ReplicaId] {
        let Ok(index) = usize::try_from(partition) else { return &[] };
        self.replicas.get(index).map_or(&[], Vec::as_slice)
    }

    /// The nodes of [`Self::replicas_of`], in the same order.
    fn nodes_of(&self, partition: i32) -> &[NodeId] {
        let Ok(index) = usize::try_from(partition) else { return &[] };
        self.partitions.get(index).map_or(&[], Vec::as_slice)
    }

    /// The nodes that host those replicas of a partition that meet `condition`.
    fn nodes_where(
        &self,
        partition: i32,
        condition: impl Fn(ReplicaId) -> bool,
    ) -> impl Iterator<Item = NodeId> {
        let assignment = self.nodes_of(partition).iter().zip(self.replicas_of(partition));
        assignment.filter(move |(_, replica)| condition(**replica)).map(|(node, _)| *node)
    }

    /// The replica of a partition on `node`.
    pub fn replica(&self, partition: i32, node: NodeId) -> Option<ReplicaId> {
        let place = self.nodes_of(partition).iter().position(|other| *other == node)?;
        self.replicas_of(partition).get(place).copied()
    }

    /// The node of a partition's replica.
    pub fn node_of(&self, partition: i32, replica: ReplicaId) -> Option<NodeId> {
        let place = self.replicas_of(partition).iter().position(|other| *other == replica)?;
        self.nodes_of(partition).get(place).copied()
    }

    /// The partitions that have a replica on `node`, each with that replica.
    pub fn placed_on(&self, node: NodeId) -> impl Iterator<Item = (i32, ReplicaId)> {
        self.indexes().filter_map(move |partition| Some((partition, self.replica(partition, node)?)))
    }

    /// The first replica ID, if all IDs are consecutive.
    pub(super) fn first_replica(&self) -> Option<ReplicaId> {
        let mut replicas = self.replicas.iter().flatten();
        let first = replicas.next().copied().unwrap_or(ReplicaId(0));
        let are_consecutive = replicas.zip(first.0 + 1..).all(|(replica, expected)| replica.0 == expected);
        are_consecutive.then_some(first)
    }

    /// The initial voters of a partition's Raft group.
    pub fn initial_voters(&self, partition: i32) -> Vec<ReplicaId> {
        let replicas = self.replicas_of(partition).iter().copied();
        replicas.filter(|replica| !self.moves.added.contains(replica)).collect()
    }

    /// Whether a replica initializes its Raft group, rather than waiting to be added by a leader.
    pub fn begins(&self, replica: ReplicaId) -> bool {
        !self.moves.added.contains(&replica) && !self.moves.joining.contains(&replica)
    }

    /// Whether a user has assigned a partition's replicas explicitly.
    pub fn is_pinned(&self, partition: i32) -> bool {
        self.moves.pinned.contains(&partition)
    }

    /// A partition's replication factor before `alluvium recover` dropped replicas, or 0 if none were dropped. An explicit
    /// assignment caps it.
    pub fn former_factor(&self, partition: i32) -> usize {
        let factor = self.moves.former_factor.unwrap_or(0);
        if self.is_pinned(partition) { factor.min(self.wanted(partition).count()) } else { factor }
    }
}

/// Reassignments.
impl TopicInfo {
    /// Whether no partition of the topic is being reassigned.
    pub fn is_settled(&self) -> bool {
        self.moves.joining.is_empty() && self.moves.leaving.is_empty()
    }

    /// Whether a partition is being reassigned.
    pub fn is_moving(&self, partition: i32) -> bool {
        !self.is_settled() && self.replicas_of(partition).iter().any(|replica| self.moves.is_moving(*replica))
    }

    /// Whether a partition's reassignment has already been cancelled. Also true if it has none.
    pub fn is_reassignment_cancelled(&self, partition: i32) -> bool {
        let replicas = self.replicas_of(partition).iter().copied();
        let mut moving = replicas.filter(|replica| self.moves.is_moving(*replica));
        moving.all(|replica| self.moves.is_cancelled(replica))
    }

    /// Two lists of node IDs for a partition: the replicas that a reassignment is adding, and those that it is removing.
    pub fn moving(&self, partition: i32) -> (Vec<NodeId>, Vec<NodeId>) {
        let nodes_among = |replicas: &BTreeSet<ReplicaId>| {
            self.nodes_where(partition, |replica| replicas.contains(&replica)).collect()
        };
        (nodes_among(&self.moves.joining), nodes_among(&self.moves.leaving))
    }

    /// A partition's target replicas after any reassignment, preferred leader first.
    pub fn wanted(&self, partition: i32) -> impl Iterator<Item = ReplicaId> + '_ {
        let replicas = self.replicas_of(partition).iter().copied();
        replicas.filter(|replica| !self.moves.leaving.contains(replica))
    }

    /// The nodes that will host a partition once any ongoing reassignment completes.
    pub fn wanted_nodes(&self, partition: i32) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes_where(partition, |replica| !self.moves.leaving.contains(&replica))
    }

    /// The nodes that host a partition's replicas, excluding those that an ongoing reassignment is adding.
    pub fn counted_nodes(&self, partition: i32) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes_where(partition, |replica| !self.moves.is_adding(replica))
    }
}

/// Configs and other properties.
impl TopicInfo {
    /// See `NewTopic::is_automatic`. The version in the topic's UUID stores that, so that older releases preserve it.
    pub fn is_automatic(&self) -> bool {
        self.id.get_version() == Some(uuid::Version::Custom)
    }

    /// Whether the topic keeps the unfinished records of the share group that has its name.
    pub fn has_queue(&self) -> bool {
        if self.is_enabled("jobs.enable") {
            return true;
        }
        let Some(groups) = self.configs.get("retention.wait.for.groups") else { return false };
        groups.split(',').any(|group| group.trim() == &*self.name)
    }

    /// Fails if the topic is protected against deletion and trimming.
    pub fn require_unprotected(&self) -> Result<(), InvalidChange> {
        if self.is_enabled(DELETION_PROTECTION) {
            return Err(InvalidChange::Protected(self.name.to_string()));
        }
        Ok(())
    }

    fn is_enabled(&self, config: &str) -> bool {
        self.configs.get(config).is_some_and(|value| value == "true")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// Must already be validated.
    pub name: String,
    /// Replicas (node ids) of each partition.
    pub partitions: Vec<Vec<NodeId>>,
    /// Config overrides, already validated.
    pub configs: Configs,
    /// Whether the user specified the replica assignment.
    pub is_pinned: bool,
    /// Whether `auto.create.topics.enable` creates it.
    pub is_automatic: bool,
}
