//! The difference between two versions of a topic. It keeps the metadata writes for a reassignment in proportion to the
//! partitions that move, however many the topic has.

use std::collections::BTreeSet;

use log_store::ReplicaId;
use uuid::Uuid;

use super::{Configs, MetadataImage, MetadataRecord, Moves, TopicInfo};

/// A partition's index, nodes and replica IDs.
pub(super) type Assignment = (u32, Vec<i32>, Vec<ReplicaId>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicDelta {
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
    /// The difference from `before` to `after`. `None` if partitions were removed or most of them have changed.
    pub(super) fn between(before: &TopicInfo, after: &TopicInfo) -> Option<Self> {
        let all = (0..).zip(after.partitions.iter().zip(&after.replicas));
        let changed = all.filter(|(index, (nodes, replicas))| {
            let at = *index as usize;
            before.partitions.get(at) != Some(nodes) || before.replicas.get(at) != Some(replicas)
        });
        let assignments: Vec<_> =
            changed.map(|(index, (nodes, ids))| (index, nodes.clone(), ids.clone())).collect();
        let is_smaller = 2 * assignments.len() <= after.partitions.len();
        (is_smaller && before.partitions.len() <= after.partitions.len()).then(|| Self {
            id: after.id,
            assignments,
            configs: after.configs.clone(),
            gained: combine!(after.moves, -, before.moves),
            lost: Moves { fixed: false, former_factor: None, ..combine!(before.moves, -, after.moves) },
        })
    }

    /// The topic after this change. `None` if the change does not fit `topic`.
    pub(super) fn applied_to(self, topic: &TopicInfo) -> Option<TopicInfo> {
        let kept = combine!(topic.moves, -, self.lost);
        let mut topic =
            TopicInfo { configs: self.configs, moves: combine!(self.gained, |, kept), ..topic.clone() };
        for (index, nodes, replicas) in self.assignments {
            let at = index as usize;
            if at == topic.partitions.len() {
                topic.partitions.push(Vec::new());
                topic.replicas.push(Vec::new());
            }
            (*topic.partitions.get_mut(at)?, *topic.replicas.get_mut(at)?) = (nodes, replicas);
        }
        Some(topic)
    }
}

/// Replaces topic records with deltas where possible. `image` must be the state to which the records will be applied.
pub(crate) fn shorten(image: &MetadataImage, records: &[MetadataRecord]) -> Vec<MetadataRecord> {
    use MetadataRecord::{Topic, TopicChanged, TopicDeleted};
    let mut seen = BTreeSet::new();
    let mut delta = |record: &MetadataRecord| match record {
        Topic(after) if seen.insert(after.id) => {
            TopicDelta::between(image.topics_by_id.get(&after.id)?, after)
        }
        TopicDeleted { id } => {
            seen.insert(*id);
            None
        }
        _ => None,
    };
    records.iter().map(|record| delta(record).map_or_else(|| record.clone(), TopicChanged)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_set, vec},
        option,
        prelude::*,
    };

    use super::*;

    fn topics() -> impl Strategy<Value = TopicInfo> {
        let replicas = || btree_set((0..6_u64).prop_map(ReplicaId), 0..4);
        let sets = (replicas(), replicas(), replicas(), replicas(), btree_set(0..6, 0..4));
        let nodes = vec(prop_oneof![4 => Just(vec![1, 2]), 1 => vec(1..4, 1..3)], 4..8);
        (nodes, sets, any::<bool>(), option::of(1..4_usize), option::of("[0-9]")).prop_map(
            |(partitions, (added, joining, leaving, abandoned, pinned), fixed, former_factor, retention)| {
                TopicInfo {
                    name: "orders".into(),
                    id: Uuid::from_u128(7),
                    replicas: partitions
                        .iter()
                        .map(|nodes| nodes.iter().map(|it| ReplicaId(*it as u64)).collect())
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
            records.into_iter().for_each(|record| expected.apply(record));
            prop_assert_eq!(image, expected);
        }
    }
}
