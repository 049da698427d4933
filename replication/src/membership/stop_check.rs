//! Decides whether the cluster keeps accepting writes if some nodes stop.

use std::{collections::BTreeMap, fmt, sync::Arc};

use log_store::ReplicaId;

use super::{
    Membership,
    health::{NodeFault, PartitionName},
    replica_stats::Survey,
};
use crate::{
    NodeId,
    metadata::{MetadataImage, TopicInfo, node_settings::NodeState},
};

/// What would fail if some nodes stopped now.
#[derive(Debug, Default)]
pub struct StopCheck {
    /// `None` if a majority of the metadata voters remains.
    pub quorum: Option<Shortfall>,
    /// The partitions that would reject writes with `acks=all`.
    pub partitions: BTreeMap<Shortfall, Vec<PartitionName>>,
    /// The other nodes that do not count.
    pub absent: BTreeMap<NodeId, Absence>,
    /// How many partitions they lead that have another replica.
    pub leaders: usize,
}

/// Why a Raft group needs a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortfall {
    /// It has one or two replicas, so its majority needs all of them.
    TooFewReplicas,
    /// Its `min.insync.replicas` needs all its replicas.
    MinInSync,
    /// Other replicas are absent, out of sync or not added yet. Waiting can end this.
    OthersUnavailable,
}

/// Why a node cannot stand in for the one that stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    Down,
    /// It may be stopped at any time.
    Maintenance,
    /// It still counts as a metadata voter.
    FullDisk,
    LostDataDirectory,
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "is down",
            Self::Maintenance => "is in maintenance",
            Self::FullDisk => "has a full disk",
            Self::LostDataDirectory => "has lost its data directory",
        })
    }
}

/// The members of the Raft groups, and which of them count.
pub struct Layout {
    /// Several sets during a membership change, which each need a majority. `None` stands for an unknown node.
    voter_sets: Vec<Vec<Option<NodeId>>>,
    /// Why the quorum would need a voter.
    quorum_cause: Shortfall,
    partitions: Vec<Standing>,
    absent: BTreeMap<NodeId, Absence>,
}

/// The replicas of one partition.
struct Standing {
    name: PartitionName,
    nodes: Vec<NodeId>,
    /// The replicas that are in sync, intact, and on nodes that count.
    usable: Vec<NodeId>,
    /// How many of those a write with `acks=all` needs.
    required: usize,
    /// Why it would have too few.
    cause: Shortfall,
    /// `None` if it has no leader, or no other replica.
    movable_leader: Option<NodeId>,
}

impl Layout {
    pub fn without(&self, stopping: &[NodeId]) -> StopCheck {
        let stays = |node: &&NodeId| !stopping.contains(node);
        let mut check = StopCheck { absent: self.absent.clone(), ..StopCheck::default() };
        check.absent.retain(|node, _| !stopping.contains(node));

        let can_vote = |node: &&NodeId| {
            stays(node) && self.absent.get(node).is_none_or(|cause| *cause == Absence::FullDisk)
        };
        let lacks_majority = |voters: &Vec<Option<NodeId>>| {
            voters.iter().flatten().filter(can_vote).count() < majority(voters.len())
        };
        check.quorum = self.voter_sets.iter().any(lacks_majority).then_some(self.quorum_cause);

        for standing in &self.partitions {
            if standing.nodes.iter().all(|node| stays(&node)) {
                continue;
            }
            check.leaders += usize::from(standing.movable_leader.is_some_and(|leader| !stays(&&leader)));
            if standing.usable.iter().filter(stays).count() < standing.required {
                check.partitions.entry(standing.cause).or_default().push(standing.name.clone());
            }
        }
        check
    }

    pub fn voter_count(&self) -> usize {
        self.voter_sets.last().map_or(0, Vec::len)
    }

    /// Each partition with its number of replicas.
    pub fn replica_counts(&self) -> impl Iterator<Item = (&PartitionName, usize)> {
        self.partitions.iter().map(|standing| (&standing.name, standing.nodes.len()))
    }
}

impl Membership {
    /// Asks the other nodes directly, because heartbeats and the ISR take seconds to show a failure, and the ISR of an
    /// idle partition does not show a corrupt follower.
    pub(crate) async fn check_stop(&self, image: &MetadataImage, node: NodeId) -> StopCheck {
        let mut held = all_partitions(image);
        held.retain(|(topic, index)| topic.counted_nodes(*index).any(|other| other == node));
        let survey = self.survey_with_disks(&held).await;
        self.layout_of(image, &held, Some(&survey)).without(&[node])
    }

    /// The layout as heartbeats and the ISR show it.
    pub(crate) fn layout(&self, image: &MetadataImage) -> Layout {
        self.layout_of(image, &all_partitions(image), None)
    }

    /// The layout once all moves have ended, with all nodes up.
    pub(crate) fn settled_layout(&self, image: &MetadataImage, voters: Vec<NodeId>) -> Layout {
        let mut partitions = Vec::new();
        for (topic, index) in all_partitions(image) {
            let nodes: Vec<NodeId> = topic.wanted_nodes(index).collect();
            partitions.push(Standing { usable: nodes.clone(), ..self.standing(image, topic, index, nodes) });
        }

        let voter_sets = vec![voters.into_iter().map(Some).collect()];
        Layout { voter_sets, quorum_cause: Shortfall::TooFewReplicas, partitions, absent: BTreeMap::new() }
    }

    fn layout_of(
        &self,
        image: &MetadataImage,
        held: &[(&TopicInfo, i32)],
        survey: Option<&Survey>,
    ) -> Layout {
        let nodes = image.brokers.keys();
        let absent: BTreeMap<_, _> =
            nodes.filter_map(|node| Some((*node, self.absence(image, survey, *node)?))).collect();

        let mut partitions = Vec::new();
        for &(topic, index) in held {
            let leader = self.leader(topic, index);
            let movable_leader =
                leader.as_ref().map(|leader| leader.node).filter(|_| topic.replicas_of(index).len() > 1);
            let is_intact = |replica| survey.is_none_or(|survey| survey.is_intact(replica));
            let mut usable = leader.map(|leader| leader.in_sync).unwrap_or_default();
            usable.retain(|node| {
                topic.replica(index, *node).is_some_and(is_intact) && !absent.contains_key(node)
            });

            let standing = self.standing(image, topic, index, topic.counted_nodes(index).collect());
            partitions.push(Standing { usable, movable_leader, ..standing });
        }

        let metadata = &self.context.metadata;
        let node_of = |voter: &u64| self.node_of_metadata_replica(ReplicaId(*voter));
        let voter_sets =
            metadata.electoral_sets().iter().map(|voters| voters.iter().map(node_of).collect()).collect();
        let voters = metadata.voters().len();
        let needs_all = voters == majority(voters) && self.pending_voters(image).is_empty();
        let quorum_cause = if needs_all { Shortfall::TooFewReplicas } else { Shortfall::OthersUnavailable };
        Layout { voter_sets, quorum_cause, partitions, absent }
    }

    /// A partition on `nodes`, none of which is usable yet.
    fn standing(&self, image: &MetadataImage, topic: &TopicInfo, index: i32, nodes: Vec<NodeId>) -> Standing {
        let min_in_sync = self.min_in_sync(image, topic);
        let factor = nodes.len().max(topic.former_factor(index));
        let required = min_in_sync.min(factor).max(majority(nodes.len()));

        // Waiting helps only if the partition can spare a replica once it has all that it is meant to have.
        let eventual = self.full_replication(image, topic, index).max(topic.wanted(index).count());
        let cause = if eventual == majority(eventual) {
            Shortfall::TooFewReplicas
        } else if eventual <= min_in_sync {
            Shortfall::MinInSync
        } else {
            Shortfall::OthersUnavailable
        };
        let name = (Arc::clone(&topic.name), index);
        Standing { name, nodes, usable: Vec::new(), required, cause, movable_leader: None }
    }

    fn absence(&self, image: &MetadataImage, survey: Option<&Survey>, node: NodeId) -> Option<Absence> {
        let is_full = match survey {
            Some(survey) => survey.disks.get(&node).is_some_and(|disk| disk.full),
            None if node == self.context.node_id() => self.context.is_disk_full(),
            None => self.faults_of(node).contains(&NodeFault::FullDisk),
        };

        if self.has_lost_data_directory(node) {
            Some(Absence::LostDataDirectory)
        } else if !survey.map_or_else(|| self.is_alive(node), |survey| survey.has_responded(node)) {
            Some(Absence::Down)
        } else if image.node_state(node) == NodeState::Maintenance {
            Some(Absence::Maintenance)
        } else {
            is_full.then_some(Absence::FullDisk)
        }
    }
}

fn all_partitions(image: &MetadataImage) -> Vec<(&TopicInfo, i32)> {
    image.topics.values().flat_map(|topic| topic.indexes().map(move |index| (&**topic, index))).collect()
}

fn majority(replicas: usize) -> usize {
    replicas / 2 + 1
}
