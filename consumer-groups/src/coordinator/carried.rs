//! What an offset carries from one commit to the next: the size of its topic at the group's first commit, and its last seek.
//!
//! Both are written with the offset, so they are exactly as durable. Older versions skip them, and drop them with their next commit.

use std::{collections::BTreeMap, sync::Arc};

use uuid::Uuid;

use super::Coordinator;
use crate::request::{CommittedOffset, OffsetCommit, OffsetsByTopic, PartitionCommit};

/// The generation of a commit that is a seek. Older versions, like Kafka, treat all negative generations alike.
pub const SEEK_GENERATION: i32 = -100;
/// How long a seek can be undone.
const SEEK_RETENTION_MS: i64 = 3 * 24 * 3_600_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Carried {
    /// The topic's partition count at the group's first commit there. `None` if an older version wrote the offset.
    pub first_partition_count: Option<i32>,
    pub seek: Option<Seek>,
}

/// The last seek that moved an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seek {
    /// The same for all offsets that the seek moved, and later than the group's other seeks.
    pub time_ms: i64,
    /// The offset before the seek, or -1.
    pub from: i64,
}

impl OffsetCommit {
    pub fn is_seek(&self) -> bool {
        self.generation == SEEK_GENERATION
    }
}

impl CommittedOffset {
    /// Whether the offset belongs to this topic, and not to a deleted one of the same name.
    pub fn is_of(&self, topic_id: Uuid) -> bool {
        self.topic_id.is_nil() || self.topic_id == topic_id
    }

    /// The seek that moved this offset, while it can be undone.
    pub fn recent_seek(&self, now_ms: i64) -> Option<Seek> {
        self.carried.seek.filter(|seek| now_ms.saturating_sub(seek.time_ms) < SEEK_RETENTION_MS)
    }
}

/// The topic's partition count when the group first committed one of these offsets, if that is known. A negative
/// offset means none, and does not make the group a reader of the topic.
pub fn first_partition_count(offsets: &BTreeMap<i32, CommittedOffset>, topic_id: Uuid) -> Option<i32> {
    let mut of_topic =
        offsets.values().filter(|committed| committed.is_of(topic_id) && committed.offset >= 0);
    of_topic.find_map(|committed| committed.carried.first_partition_count)
}

/// Works out what the offsets of one commit carry.
pub(super) struct Carrier<'a> {
    commit: &'a OffsetCommit,
    now_ms: i64,
    /// Set if the commit is a seek.
    seek_ms: Option<i64>,
    /// By topic, so that a topic's offsets are searched at most once.
    partition_counts: BTreeMap<&'a str, Option<i32>>,
}

impl<'a> Carrier<'a> {
    pub(super) fn new(coordinator: &Coordinator, commit: &'a OffsetCommit, now_ms: i64) -> Self {
        let seek_ms = commit.is_seek().then(|| {
            let earlier_ms = coordinator.last_seek_ms(&commit.group_id, now_ms);
            earlier_ms.map_or(now_ms, |earlier_ms| now_ms.max(earlier_ms.saturating_add(1)))
        });
        Self { commit, now_ms, seek_ms, partition_counts: BTreeMap::new() }
    }

    /// Call this before the offset is stored.
    pub(super) fn carry(&mut self, coordinator: &Coordinator, new: &'a PartitionCommit) -> Carried {
        // The only record version with an expiry time has no tagged fields.
        if self.commit.retention_ms.is_some() {
            return Carried::default();
        }

        let offsets = coordinator.offsets_of(&self.commit.group_id).and_then(|topics| topics.get(&new.topic));
        let previous = offsets.and_then(|offsets| offsets.get(&new.partition));
        let previous = previous.filter(|previous| previous.is_of(new.topic_id));

        let count_of_topic = || {
            let known = offsets.and_then(|offsets| first_partition_count(offsets, new.topic_id));
            known.or_else(|| Some(coordinator.catalog.topic(&new.topic)?.partition_count))
        };
        let partition_count = match previous.and_then(|previous| previous.carried.first_partition_count) {
            Some(count) => Some(count),
            None => *self.partition_counts.entry(&new.topic).or_insert_with(count_of_topic),
        };

        // A seek that is retried after a failover moves nothing, and so leaves the first attempt to be undone.
        let from = previous.map_or(-1, |previous| previous.offset);
        let seek = match self.seek_ms {
            Some(time_ms) if from != new.offset => Some(Seek { time_ms, from }),
            _ => previous.and_then(|previous| previous.recent_seek(self.now_ms)),
        };
        Carried { first_partition_count: partition_count, seek }
    }
}

impl Coordinator {
    pub fn offsets_of(&self, group_id: &str) -> Option<&OffsetsByTopic> {
        self.groups.get(group_id).map(|group| &group.offsets)
    }

    /// The groups that have offsets.
    pub fn offsets_by_group(&self) -> impl Iterator<Item = (&Arc<str>, &OffsetsByTopic)> {
        let groups = self.groups.iter().map(|(group_id, group)| (group_id, &group.offsets));
        groups.filter(|(_, offsets)| !offsets.is_empty())
    }

    /// The time of the group's last seek, while it can be undone.
    pub fn last_seek_ms(&self, group_id: &str, now_ms: i64) -> Option<i64> {
        let offsets = self.offsets_of(group_id)?.values().flat_map(BTreeMap::values);
        offsets.filter_map(|committed| committed.recent_seek(now_ms)).map(|seek| seek.time_ms).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GroupConfig, Request, Token};

    fn commit(coordinator: &mut Coordinator, generation: i32, partition: i32, offset: i64, now_ms: i64) {
        let offset = PartitionCommit {
            topic: "orders".into(),
            topic_id: Uuid::from_u128(1),
            partition,
            offset,
            leader_epoch: -1,
            metadata: "".into(),
        };
        let commit = OffsetCommit {
            group_id: "g".into(),
            member_id: "".into(),
            instance_id: None,
            generation,
            supports_group_not_found: true,
            retention_ms: None,
            offsets: vec![offset],
        };
        coordinator.handle(Request::OffsetCommit(commit), Token(1), 7, now_ms);
        coordinator.check_invariants();
    }

    fn seeks(coordinator: &Coordinator) -> Vec<Option<Seek>> {
        coordinator.offsets().map(|stored| stored.committed.carried.seek).collect()
    }

    #[test]
    fn a_seek_outlasts_retries_and_commits_for_three_days() {
        let mut coordinator = Coordinator::new(GroupConfig::default());
        commit(&mut coordinator, -1, 0, 50, 1_000);
        commit(&mut coordinator, SEEK_GENERATION, 0, 10, 2_000);
        commit(&mut coordinator, SEEK_GENERATION, 0, 10, 2_500);
        commit(&mut coordinator, -1, 0, 20, 3_000);
        // The clock of a new coordinator is behind.
        commit(&mut coordinator, SEEK_GENERATION, 1, 5, 1_900);

        let expected = [Some(Seek { time_ms: 2_000, from: 50 }), Some(Seek { time_ms: 2_001, from: -1 })];
        assert_eq!(seeks(&coordinator), expected);
        assert_eq!(coordinator.last_seek_ms("g", 3_000), Some(2_001));

        let later_ms = 2_001 + SEEK_RETENTION_MS;
        commit(&mut coordinator, -1, 0, 30, later_ms);
        assert_eq!(seeks(&coordinator)[0], None);
        assert_eq!(coordinator.last_seek_ms("g", later_ms), None);
    }
}
