//! Decides who may commit a paused partition.
//!
//! | committer | while it may be reading the partition | after that, until the partition is assigned again |
//! | --- | --- | --- |
//! | a member | accepted, so that its last commit counts | ignored; rejected in a transaction |
//! | an administrator | REBALANCE_IN_PROGRESS, which tools retry | accepted |
//!
//! Many applications commit a map of all offsets that they have ever read, and exit if that fails. Storing those offsets
//! would undo a seek, so they are acknowledged and ignored. Kafka promises nothing for a partition that the committer
//! does not own.

use std::collections::BTreeSet;

use super::{Coordinator, Group};
use crate::{
    GroupError,
    assigned::{Kind, PartitionId},
    pause::Release,
    request::{OffsetCommit, PartitionCommit},
    transactions::Partitions,
};

impl Coordinator {
    /// How far a group has followed its pauses. A group that does not exist has nothing to release.
    pub fn release(&self, group_id: &str, now_ms: i64) -> Release {
        let pauses = self.catalog.pauses(group_id);
        let is_paused = |topic: &str, partition| pauses.covers(topic, partition, now_ms);
        let mut release = match self.groups.get(group_id) {
            Some(group) => self.release_of(group, &is_paused),
            None => Release { is_complete: true, ..Release::default() },
        };

        // The committed offsets are not final while a transaction may still replace them.
        let has_pending_offsets = self.pending.all().iter().any(|entry| {
            *entry.key.group_id == *group_id && is_paused(&entry.key.topic, entry.key.partition)
        });
        if has_pending_offsets {
            release.is_complete = false;
        }
        release
    }

    /// The topics that a group subscribes to, or has offsets in.
    pub fn topics_of(&self, group_id: &str) -> BTreeSet<String> {
        let mut topics = BTreeSet::new();
        let Some(group) = self.groups.get(group_id) else { return topics };

        topics.extend(group.offsets.keys().map(|topic| topic.to_string()));
        match &group.assigned {
            Some(assigned) => topics.extend(assigned.subscribed_topics().cloned()),
            None => topics.extend(group.classic.known_topics().map(|topic| topic.to_string())),
        }
        for partition in self.ledger.progress_by_partition(group_id).keys() {
            topics.extend(self.catalog.name(partition.topic_id).map(|name| name.to_string()));
        }
        topics
    }

    fn release_of(&self, group: &Group, is_wanted: &dyn Fn(&str, i32) -> bool) -> Release {
        match &group.assigned {
            Some(assigned) => assigned.release(is_wanted, &*self.catalog),
            None => group.classic.release(is_wanted),
        }
    }

    /// Whether this is an administrator's commit of paused partitions, in a consumer group that has members. Any other
    /// commit follows the group's usual rules.
    ///
    /// # Errors
    /// It is one, but the members have not yet released all of the partitions.
    pub(super) fn admit_paused_seek(&self, commit: &OffsetCommit, now_ms: i64) -> Result<bool, GroupError> {
        let Some(group) = self.groups.get(&commit.group_id) else { return Ok(false) };
        if !commit.is_anonymous() || !group.can_be_paused() {
            return Ok(false);
        }

        let pauses = self.catalog.pauses(&commit.group_id);
        let is_paused = |offset: &PartitionCommit| pauses.covers(&offset.topic, offset.partition, now_ms);
        if pauses.is_empty() || !commit.offsets.iter().all(is_paused) {
            return Ok(false);
        }

        let mut named = Partitions::new();
        for offset in &commit.offsets {
            named.entry(offset.topic.clone()).or_default().insert(offset.partition);
        }
        let release = self.release_of(group, &|topic, partition| contains(&named, topic, partition));
        if release.is_complete { Ok(true) } else { Err(GroupError::RebalanceInProgress) }
    }

    /// The partitions of a consumer's commit that a pause has taken from it.
    pub(super) fn taken_from_committer(&self, commit: &OffsetCommit, now_ms: i64) -> Partitions {
        let mut taken = Partitions::new();
        let Some(group) = self.groups.get(&commit.group_id) else { return taken };
        let pauses = self.catalog.pauses(&commit.group_id);
        if (pauses.is_empty() && !group.withholds_any()) || !group.can_be_paused() {
            return taken;
        }

        // An older producer commits in a transaction without saying for which member.
        let member_id = if commit.is_anonymous() { None } else { Some(&*commit.member_id) };
        let held = match &group.assigned {
            Some(assigned) => assigned.held_by(member_id, &*self.catalog),
            None => group.classic.held_by(member_id),
        };

        for offset in &commit.offsets {
            let is_withheld =
                pauses.covers(&offset.topic, offset.partition, now_ms) || group.withholds(offset);
            if is_withheld && !contains(&held, &offset.topic, offset.partition) {
                taken.entry(offset.topic.clone()).or_default().insert(offset.partition);
            }
        }
        taken
    }
}

impl Group {
    /// Whether the group has members from which the coordinator can take partitions.
    fn can_be_paused(&self) -> bool {
        match &self.assigned {
            Some(assigned) => assigned.members() > 0 && assigned.kind() == Kind::Consumer,
            None => self.classic.members() > 0 && self.classic.unsupported_protocol().is_none(),
        }
    }

    fn withholds(&self, offset: &PartitionCommit) -> bool {
        match &self.assigned {
            Some(assigned) => assigned.withholds(PartitionId::new(offset.topic_id, offset.partition)),
            None => self.classic.withheld.contains(&offset.topic, offset.partition),
        }
    }

    fn withholds_any(&self) -> bool {
        match &self.assigned {
            Some(assigned) => assigned.withholds_any(),
            None => self.classic.withheld.record().is_some(),
        }
    }
}

impl OffsetCommit {
    fn is_anonymous(&self) -> bool {
        self.generation < 0 && self.member_id.is_empty() && self.instance_id.is_none()
    }
}

pub(super) fn contains(partitions: &Partitions, topic: &str, partition: i32) -> bool {
    partitions.get(topic).is_some_and(|indexes| indexes.contains(&partition))
}
