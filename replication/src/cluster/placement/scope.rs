//! The part of the cluster that one planning round looks at.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use log_store::Threshold;
use uuid::Uuid;

use crate::metadata::{MetadataImage, TopicInfo};

/// About how many partitions a round looks at.
pub(super) const ROUND_PARTITIONS: Threshold<usize> = Threshold::new("partitions per round", 4..=2000);

fn slice_length() -> i32 {
    (ROUND_PARTITIONS.get() / 4) as i32
}

/// Consecutive partitions of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slice {
    pub(super) topic: Uuid,
    number: i32,
}

impl Slice {
    pub(super) fn containing(topic: Uuid, partition: i32) -> Self {
        Self { topic, number: partition / slice_length() }
    }

    pub(super) fn all_of(topic: &TopicInfo) -> impl Iterator<Item = Self> {
        topic.indexes().step_by(slice_length() as usize).map(|first| Self::containing(topic.id, first))
    }

    pub(super) fn partitions(self, topic: &TopicInfo) -> Range<i32> {
        let first = self.number * slice_length();
        first..topic.indexes().end.min(first + slice_length())
    }
}

/// Some partitions of one topic.
pub(super) struct Selection {
    pub(super) topic: Arc<TopicInfo>,
    pub(super) partitions: Vec<i32>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Scope {
    pub(super) slices: BTreeSet<Slice>,
    /// The partitions in `slices`. A slice of a deleted topic counts as one.
    size: usize,
}

impl Scope {
    pub(super) fn whole(image: &MetadataImage) -> Self {
        let mut scope = Self::default();
        for slice in image.topics.values().flat_map(|topic| Slice::all_of(topic)) {
            scope.add(image, slice);
        }
        scope
    }

    /// Divides all partitions into scopes of one round each.
    pub(super) fn divide(image: &MetadataImage) -> impl Iterator<Item = Self> {
        let mut slices = image.topics.values().flat_map(|topic| Slice::all_of(topic));
        std::iter::from_fn(move || {
            let mut scope = Self::default();
            while !scope.is_full()
                && let Some(slice) = slices.next()
            {
                scope.add(image, slice);
            }
            (!scope.slices.is_empty()).then_some(scope)
        })
    }

    pub(super) fn add(&mut self, image: &MetadataImage, slice: Slice) {
        if self.slices.insert(slice) {
            let topic = image.topics_by_id.get(&slice.topic);
            self.size += topic.map_or(1, |topic| slice.partitions(topic).len());
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.size >= ROUND_PARTITIONS.get()
    }

    /// The partitions as they are in `image`, in the order of their names.
    pub(super) fn select(&self, image: &MetadataImage) -> Vec<Selection> {
        let mut by_name = BTreeMap::new();
        for slice in &self.slices {
            let Some(topic) = image.topics_by_id.get(&slice.topic) else { continue };
            let empty = || Selection { topic: Arc::clone(topic), partitions: Vec::new() };
            by_name.entry(&topic.name).or_insert_with(empty).partitions.extend(slice.partitions(topic));
        }
        by_name.into_values().collect()
    }
}

/// Lists the selected partitions one by one.
pub(super) fn partitions_of(selections: &[Selection]) -> Vec<(&TopicInfo, i32)> {
    let mut listed = Vec::new();
    for Selection { topic, partitions } in selections {
        listed.extend(partitions.iter().map(|index| (&**topic, *index)));
    }
    listed
}
