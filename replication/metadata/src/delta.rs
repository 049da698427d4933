//! The difference between two versions of a topic. It keeps the metadata writes for a reassignment in proportion to the
//! partitions that move, however many the topic has.

use std::collections::BTreeSet;

use log_store::ReplicaId;
use uuid::Uuid;

use super::{Configs, MetadataImage, MetadataRecord, Moves, NodeId, TopicInfo};

/// The replicas of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) partition: u32,
    pub(super) nodes: Vec<NodeId>,
    /// Parallel to `nodes`.
    pub(super) replicas: Vec<ReplicaId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicDelta {
    pub(super) id: Uuid,
    /// The partitions that were reassigned or added, in ascending order.
    pub(super) assignments: Vec<Assignment>,
    pub(super) configs: Configs,
    /// The elements that the sets of `TopicInfo::moves` gain, and the new values of its other fields.
    pub(super) gained: Moves,
    /// The elements that those sets lose.
    pub(super) lost: Moves,
}

/// Combines the sets of two `Moves` pairwise. The other fields are those of `left`.
macro_rules! combine {
    ($left:expr, $operator:tt, $right:expr) => {
        Moves {
            added: &$left.added $operator &$right.added,
            joining: &$left.joining $operator &$right.joining,
            leaving: &$left.leaving $operator &$right.leaving,
            pinned: &$left.pinned $operator &$right.pinned,
            abandoned: &$left.abandoned $operator &$right.abandoned,
            replacements: &$left.replacements $operator &$right.replacements,
            ..$left
        }
    };
}

impl TopicDelta {
    /// The difference from `before` to `after`. `None` if partitions were removed, most of them have changed, or an
    /// undelete has advanced.
    pub(super) fn between(before: &TopicInfo, after: &TopicInfo) -> Option<Self> {
        if after.partitions.len() < before.partitions.len() || after.undeleted != before.undeleted {
            return None;
        }

        let mut assignments = Vec::new();
        for (index, (nodes, replicas)) in after.partitions.iter().zip(&after.replicas).enumerate() {
            if before.partitions.get(index) != Some(nodes) || before.replicas.get(index) != Some(replicas) {
                assignments.push(Assignment {
                    partition: index as u32,
                    nodes: nodes.clone(),
                    replicas: replicas.clone(),
                });
            }
        }
        if 2 * assignments.len() > after.partitions.len() {
            return None;
        }

        Some(Self {
            id: after.id,
            assignments,
            configs: after.configs.clone(),
            gained: combine!(after.moves, -, before.moves),
            lost: Moves { fixed: false, former_factor: None, ..combine!(before.moves, -, after.moves) },
        })
    }

    /// The topic after this change. `None` if the change does not fit `before`.
    pub(super) fn applied_to(self, before: &TopicInfo) -> Option<TopicInfo> {
        let kept = combine!(before.moves, -, self.lost);
        let moves = combine!(self.gained, |, kept);
        let mut after = TopicInfo { configs: self.configs, moves, ..before.clone() };

        for Assignment { partition, nodes, replicas } in self.assignments {
            let index = partition as usize;
            if index == after.partitions.len() {
                after.partitions.push(nodes);
                after.replicas.push(replicas);
            } else {
                *after.partitions.get_mut(index)? = nodes;
                *after.replicas.get_mut(index)? = replicas;
            }
        }
        Some(after)
    }
}

/// Replaces topic records with deltas where possible. `image` must be the state to which the records will be applied.
pub fn shorten(image: &MetadataImage, records: &[MetadataRecord]) -> Vec<MetadataRecord> {
    // After a topic's first record, `image` no longer has the state that a delta would start from.
    let mut changed_topics = BTreeSet::new();
    let mut shortened = Vec::with_capacity(records.len());

    for record in records {
        let mut delta = None;
        match record {
            MetadataRecord::Topic(after) => {
                let is_first_change = changed_topics.insert(after.id);
                if is_first_change && let Some(before) = image.topics_by_id.get(&after.id) {
                    delta = TopicDelta::between(before, after);
                }
            }
            MetadataRecord::TopicDeleted { id } => {
                changed_topics.insert(*id);
            }
            _ => {}
        }
        shortened.push(delta.map_or_else(|| record.clone(), MetadataRecord::TopicChanged));
    }
    shortened
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_set, vec},
        option,
        prelude::*,
    };

    use super::*;
    use crate::tests::node_ids;

    fn topics() -> impl Strategy<Value = TopicInfo> {
        let replicas = || btree_set((0..6_u64).prop_map(ReplicaId), 0..4);
        let sets = (replicas(), replicas(), replicas(), replicas(), btree_set(0..6, 0..4));
        let nodes =
            vec(prop_oneof![4 => Just(node_ids([1, 2])), 1 => vec(1..4, 1..3).prop_map(node_ids)], 4..8);
        (nodes, sets, any::<bool>(), option::of(1..4_usize), option::of("[0-9]")).prop_map(
            |(partitions, (added, joining, leaving, abandoned, pinned), fixed, former_factor, retention)| {
                TopicInfo {
                    name: "orders".into(),
                    id: Uuid::from_u128(7),
                    replicas: partitions
                        .iter()
                        .map(|nodes| nodes.iter().map(|node| ReplicaId(node.0 as u64)).collect())
                        .collect(),
                    partitions,
                    configs: retention.map(|value| ("retention.ms".to_owned(), value)).into_iter().collect(),
                    moves: Moves {
                        replacements: BTreeSet::intersection(&joining, &added).copied().collect(),
                        added,
                        joining,
                        leaving,
                        fixed,
                        pinned,
                        abandoned,
                        former_factor,
                    },
                    undeleted: None,
                }
            },
        )
    }

    proptest! {
        #[test]
        fn shortened_records_give_the_same_image(before in topics(), after in vec(topics(), 1..3)) {
            let mut expected = MetadataImage::default();
            expected.apply(MetadataRecord::Topic(before));
            let records: Vec<_> = after.into_iter().map(MetadataRecord::Topic).collect();
            let mut image = expected.clone();
            for record in shorten(&expected, &records) {
                let bytes = record.encode();
                prop_assert!((0..bytes.len()).all(|len| MetadataRecord::decode(&bytes[..len]).is_err()));
                image.apply(MetadataRecord::decode(&bytes).unwrap());
            }
            for record in records {
                expected.apply(record);
            }
            prop_assert_eq!(image, expected);
        }
    }
}
