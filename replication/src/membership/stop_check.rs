//! Decides whether the cluster keeps accepting writes if one node stops.

use std::{collections::BTreeMap, fmt, sync::Arc};

use log_store::ReplicaId;

use super::{Membership, health::PartitionName, replica_stats::Survey};
use crate::metadata::{MetadataImage, TopicInfo, node_settings::NodeState};

/// What would fail if a node stopped now.
#[derive(Debug, Default)]
pub struct StopCheck {
    /// `None` if a majority of the metadata voters remains.
    pub quorum: Option<Shortfall>,
    /// The partitions that would reject writes with `acks=all`.
    pub partitions: BTreeMap<Shortfall, Vec<PartitionName>>,
    /// The other nodes that do not count.
    pub absent: BTreeMap<i32, Absence>,
    /// How many partitions the node leads that have another replica.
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

impl Membership {
    /// Asks the other nodes directly, because heartbeats and the ISR take seconds to show a failure, and the ISR of an
    /// idle partition does not show a corrupt follower.
    pub(crate) async fn check_stop(&self, image: &MetadataImage, node: i32) -> StopCheck {
        let mut held: Vec<(&TopicInfo, i32)> = Vec::new();
        for topic in image.topics.values() {
            let counted =
                topic.indexes().filter(|index| topic.counted_nodes(*index).any(|other| other == node));
            held.extend(counted.map(|index| (&**topic, index)));
        }
        let survey = self.survey_with_disks(&held).await;

        let mut check = StopCheck::default();
        for other in image.brokers.keys().copied().filter(|other| *other != node) {
            if self.has_lost_data_directory(other) {
                check.absent.insert(other, Absence::LostDataDirectory);
            } else if let Some(absence) = absence(image, &survey, other) {
                check.absent.insert(other, absence);
            }
        }
        check.quorum = self.quorum_shortfall(image, node, &check.absent);

        for (topic, index) in held {
            let leader = self.leader(topic, index);
            if leader.as_ref().is_some_and(|leader| leader.node == node) && topic.replicas_of(index).len() > 1
            {
                check.leaders += 1;
            }

            let mut remaining = leader.map(|leader| leader.in_sync).unwrap_or_default();
            remaining.retain(|other| {
                let is_intact = topic.replica(index, *other).is_some_and(|replica| survey.is_intact(replica));
                *other != node && is_intact && !check.absent.contains_key(other)
            });

            if let Some(shortfall) = self.partition_shortfall(image, topic, index, remaining.len()) {
                check.partitions.entry(shortfall).or_default().push((Arc::clone(&topic.name), index));
            }
        }
        check
    }

    /// Why the metadata quorum needs `node`. `None` if it does not.
    fn quorum_shortfall(
        &self,
        image: &MetadataImage,
        node: i32,
        absent: &BTreeMap<i32, Absence>,
    ) -> Option<Shortfall> {
        let metadata = &self.context.metadata;
        let remains = |voter: &&u64| {
            let Some(other) = self.node_of_metadata_replica(ReplicaId(**voter)) else {
                return false;
            };
            other != node && absent.get(&other).is_none_or(|absence| *absence == Absence::FullDisk)
        };

        // During a membership change, both the old and the new voters need a majority.
        let voter_sets = metadata.voter_sets();
        if voter_sets.iter().all(|voters| voters.iter().filter(remains).count() >= majority(voters.len())) {
            return None;
        }

        let voters = metadata.voters().len();
        if voters == majority(voters) && self.pending_voters(image).is_empty() {
            Some(Shortfall::TooFewReplicas)
        } else {
            Some(Shortfall::OthersUnavailable)
        }
    }

    /// Why a partition would reject writes with `remaining` in-sync replicas. `None` if it would not.
    fn partition_shortfall(
        &self,
        image: &MetadataImage,
        topic: &TopicInfo,
        index: i32,
        remaining: usize,
    ) -> Option<Shortfall> {
        let min_in_sync = self.min_in_sync(image, topic);
        let replicas = topic.counted_nodes(index).count();
        let factor = replicas.max(topic.former_factor(index));
        let required = min_in_sync.min(factor).max(majority(replicas));
        if remaining >= required {
            return None;
        }

        // Waiting helps only if the partition can spare a replica once it has all that it is meant to have.
        let eventual = self.full_replication(image, topic, index).max(topic.wanted(index).count());
        if eventual == majority(eventual) {
            Some(Shortfall::TooFewReplicas)
        } else if eventual <= min_in_sync {
            Some(Shortfall::MinInSync)
        } else {
            Some(Shortfall::OthersUnavailable)
        }
    }
}

fn absence(image: &MetadataImage, survey: &Survey, node: i32) -> Option<Absence> {
    if !survey.has_responded(node) {
        Some(Absence::Down)
    } else if image.node_state(node) == NodeState::Maintenance {
        Some(Absence::Maintenance)
    } else if survey.disks.get(&node).is_some_and(|disk| disk.full) {
        Some(Absence::FullDisk)
    } else {
        None
    }
}

fn majority(replicas: usize) -> usize {
    replicas / 2 + 1
}
