//! A topic: its replica assignment, its configs, and the state of its reassignments.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use log_store::ReplicaId;
use uuid::Uuid;

use super::{Configs, MetadataError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    pub name: Arc<str>,
    /// Changes when a topic is re-created under the same name.
    pub id: Uuid,
    /// Replicas (node ids) of each partition, the preferred leader first.
    pub partitions: Vec<Vec<i32>>,
    /// The replica IDs, parallel to `partitions`.
    pub(crate) replicas: Vec<Vec<ReplicaId>>,
    /// Topic-level config overrides.
    pub configs: Configs,
    /// Reassignment state.
    pub(crate) moves: Moves,
}

/// A topic's reassignment state and placement constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Moves {
    /// Replicas that were added to an existing Raft group. They must not initialize a new group.
    pub(crate) added: BTreeSet<ReplicaId>,
    /// Added replicas that are still catching up and do not count toward a majority yet.
    pub(crate) joining: BTreeSet<ReplicaId>,
    /// Joining replicas that replace a lost or corrupt one. Cancelling a reassignment does not remove them.
    pub(crate) replacements: BTreeSet<ReplicaId>,
    /// Replicas to remove when the reassignment completes. They come last in their partition's replica list.
    pub(crate) leaving: BTreeSet<ReplicaId>,
    /// Whether a low replication factor was chosen deliberately, even though the cluster had enough nodes for a higher
    /// one.
    pub(crate) fixed: bool,
    /// Partitions that a user has assigned explicitly. The balancer leaves them alone.
    pub(crate) pinned: BTreeSet<i32>,
    /// Replicas that were offline during an unclean election. They may have records that the partition lacks, so their files are kept.
    pub(crate) abandoned: BTreeSet<ReplicaId>,
    /// The replication factor that the topic had before `alluvium recover` dropped replicas. This factor is restored as
    /// nodes join.
    pub(crate) former_factor: Option<usize>,
}

impl TopicInfo {
    /// The first replica ID, if all IDs are consecutive.
    pub(super) fn first_replica(&self) -> Option<ReplicaId> {
        let mut numbers = self.replicas.iter().flatten();
        let first = numbers.next().copied().unwrap_or(ReplicaId(0));
        numbers.zip(first.0 + 1..).all(|(replica, next)| replica.0 == next).then_some(first)
    }

    /// All replicas of a partition, the preferred leader first.
    pub(crate) fn replicas_of(&self, partition: i32) -> &[ReplicaId] {
        usize::try_from(partition).ok().and_then(|at| self.replicas.get(at)).map_or(&[], Vec::as_slice)
    }

    /// The initial voters of a partition's Raft group.
    pub(crate) fn initial_voters(&self, partition: i32) -> Vec<ReplicaId> {
        let replicas = self.replicas_of(partition).iter();
        replicas.copied().filter(|replica| !self.moves.added.contains(replica)).collect()
    }

    /// Whether a replica initializes its Raft group, rather than waiting to be added by a leader.
    pub(crate) fn begins(&self, replica: ReplicaId) -> bool {
        !self.moves.added.contains(&replica) && !self.moves.joining.contains(&replica)
    }

    /// A partition's target replicas after any reassignment, preferred leader first.
    pub(crate) fn wanted(&self, partition: i32) -> impl Iterator<Item = ReplicaId> + '_ {
        let replicas = self.replicas_of(partition).iter().copied();
        replicas.filter(|replica| !self.moves.leaving.contains(replica))
    }

    /// Whether a partition is being reassigned.
    pub fn is_moving(&self, partition: i32) -> bool {
        let moves = |replica: &ReplicaId| {
            self.moves.joining.contains(replica) || self.moves.leaving.contains(replica)
        };
        !self.is_settled() && self.replicas_of(partition).iter().any(moves)
    }

    /// Whether a partition's reassignment has already been cancelled. After a cancellation, a replica that was being
    /// added is in both `joining` and `leaving`. A replica that was being removed is in `joining` but not in `added`.
    pub(crate) fn is_reassignment_cancelled(&self, partition: i32) -> bool {
        let Moves { added, joining, leaving, .. } = &self.moves;
        let moving = self.replicas_of(partition).iter();
        let mut moving = moving.filter(|it| joining.contains(it) || leaving.contains(it));
        moving.all(|it| joining.contains(it) && (leaving.contains(it) || !added.contains(it)))
    }

    /// The nodes that host a partition's replicas, excluding those that an ongoing reassignment is adding.
    pub(crate) fn counted_nodes(&self, partition: i32) -> impl Iterator<Item = i32> + '_ {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied().zip(self.replicas_of(partition));
        let Moves { added, joining, .. } = &self.moves;
        placed.filter(|(_, it)| !(joining.contains(it) && added.contains(it))).map(|(node, _)| node)
    }

    /// A partition's replication factor before `alluvium recover` dropped replicas, or 0 if none were dropped.
    pub fn former_factor(&self, partition: i32) -> usize {
        let factor = self.moves.former_factor.unwrap_or(0);
        if self.is_pinned(partition) { factor.min(self.wanted(partition).count()) } else { factor }
    }

    /// The nodes that will host a partition once any ongoing reassignment completes.
    pub(crate) fn wanted_nodes(&self, partition: i32) -> impl Iterator<Item = i32> + '_ {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied().zip(self.replicas_of(partition));
        placed.filter(|(_, replica)| !self.moves.leaving.contains(replica)).map(|(node, _)| node)
    }

    /// Whether a user has assigned a partition's replicas explicitly.
    pub fn is_pinned(&self, partition: i32) -> bool {
        self.moves.pinned.contains(&partition)
    }

    /// The indexes of all partitions.
    pub(crate) fn indexes(&self) -> Range<i32> {
        0..i32::try_from(self.partitions.len()).unwrap_or(i32::MAX)
    }

    /// Whether no partition of the topic is being reassigned.
    pub(crate) fn is_settled(&self) -> bool {
        self.moves.joining.is_empty() && self.moves.leaving.is_empty()
    }

    /// Returns two lists of node IDs for a partition: the replicas that a reassignment is adding, and those that it is
    /// removing.
    pub fn moving(&self, partition: i32) -> (Vec<i32>, Vec<i32>) {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = || nodes.into_iter().flatten().zip(self.replicas_of(partition));
        let among = |set: &BTreeSet<ReplicaId>| {
            placed().filter(|(_, replica)| set.contains(replica)).map(|(node, _)| *node).collect()
        };
        (among(&self.moves.joining), among(&self.moves.leaving))
    }

    /// The replica of a partition on `node`.
    pub(crate) fn replica(&self, partition: i32, node: i32) -> Option<ReplicaId> {
        let partition = usize::try_from(partition).ok()?;
        let place = self.partitions.get(partition)?.iter().position(|replica| *replica == node)?;
        self.replicas.get(partition)?.get(place).copied()
    }

    /// The node of a partition's replica.
    pub(crate) fn node_of(&self, partition: i32, replica: ReplicaId) -> Option<i32> {
        let partition = usize::try_from(partition).ok()?;
        let place = self.replicas.get(partition)?.iter().position(|it| *it == replica)?;
        self.partitions.get(partition)?.get(place).copied()
    }

    /// See `NewTopic::is_automatic`. The version in the topic's UUID stores that, so that older releases preserve it.
    pub fn is_automatic(&self) -> bool {
        self.id.get_version() == Some(uuid::Version::Custom)
    }

    /// Whether the topic keeps the unfinished records of the share group that has its name.
    pub fn has_queue(&self) -> bool {
        self.configs.get("jobs.enable").is_some_and(|it| it == "true")
            || self
                .configs
                .get("retention.wait.for.groups")
                .is_some_and(|all| all.split(',').any(|it| *it.trim() == *self.name))
    }

    /// Fails if the topic is protected against deletion and trimming.
    pub fn require_unprotected(&self) -> Result<(), MetadataError> {
        match self.configs.get(log_store::config::DELETION_PROTECTION).is_some_and(|it| it == "true") {
            true => Err(MetadataError::Protected(self.name.to_string())),
            false => Ok(()),
        }
    }

    /// Partitions that have a replica on `node`.
    pub(crate) fn placed_on(&self, node: i32) -> impl Iterator<Item = (i32, ReplicaId)> {
        (0..self.partitions.len()).filter_map(move |partition| {
            let partition = i32::try_from(partition).ok()?;
            Some((partition, self.replica(partition, node)?))
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// Must already be validated.
    pub name: String,
    /// Replicas (node ids) of each partition.
    pub partitions: Vec<Vec<i32>>,
    /// Config overrides, already validated.
    pub configs: Configs,
    /// Whether the user specified the replica assignment.
    pub is_pinned: bool,
    /// Whether `auto.create.topics.enable` creates it.
    pub is_automatic: bool,
}
