//! Decides who may commit a paused partition.
//!
//! | committer | while it may be reading the partition | after that, until its next owner has fetched the offset |
//! | --- | --- | --- |
//! | a member | accepted, so that its last commit counts | ignored; rejected in a transaction |
//! | a member that joined during the pause | | ILLEGAL_GENERATION |
//! | an administrator | REBALANCE_IN_PROGRESS, which tools retry | accepted |
//!
//! Many applications commit a map of all offsets that they have ever read, and exit if that fails. Storing those offsets
//! would undo a seek, so they are acknowledged and ignored. Kafka promises nothing for a partition that the committer
//! does not own. But some tools reset a group by joining it and committing, and they must not report success.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Coordinator, Group};
use crate::{
    GroupError,
    assigned::{Catalog, Kind},
    pause::{Pauses, Release},
    request::{OffsetCommit, OffsetFetch, PartitionCommit},
    transactions::Partitions,
};

/// How long the commits of a partition's new owner are ignored at most. An application that sets its own position never
/// fetches the offset.
const FETCH_TIMEOUT_MS: u64 = 30_000;

/// The paused or resumed partitions whose offsets no owner has fetched yet, by topic. Each has the time of the first commit
/// since it was assigned again.
pub(super) type Unfetched = BTreeMap<Arc<str>, BTreeMap<i32, Option<i64>>>;

/// The members that a group had when it got these pauses.
#[derive(Debug, Default)]
pub(super) struct EarlierMembers {
    pauses: Pauses,
    ids: BTreeSet<Arc<str>>,
}

impl Coordinator {
    /// Call this before a request that may add a member.
    pub(super) fn note_earlier_members(&mut self, group_id: &str, now_ms: i64) {
        let Some(group) = self.groups.get_mut(group_id) else { return };
        let pauses = self.catalog.pauses(group_id).active(now_ms);
        if pauses != group.earlier_members.pauses {
            let ids = if pauses.is_empty() { BTreeSet::new() } else { group.member_ids() };
            group.earlier_members = EarlierMembers { pauses, ids };
        }
    }

    /// Whether a member commits a partition that has been paused since before it joined.
    pub(super) fn is_reset_by_newcomer(&mut self, commit: &OffsetCommit, now_ms: i64) -> bool {
        self.note_earlier_members(&commit.group_id, now_ms);
        let Some(group) = self.groups.get(&commit.group_id) else { return false };
        let EarlierMembers { pauses, ids } = &group.earlier_members;
        let is_paused = |offset: &PartitionCommit| pauses.covers(&offset.topic, offset.partition, now_ms);
        !commit.is_anonymous() && !ids.contains(&commit.member_id) && commit.offsets.iter().any(is_paused)
    }

    /// How far a group has followed its pauses. A group that does not exist has nothing to release.
    pub fn release(&self, group_id: &str, now_ms: i64) -> Release {
        let pauses = self.catalog.pauses(group_id);
        let is_paused = |topic: &str, partition| pauses.covers(topic, partition, now_ms);
        let mut release = match self.groups.get(group_id) {
            Some(group) => group.release(&is_paused, &*self.catalog),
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

    /// The topics that a group's members subscribe to.
    pub fn subscribed_topics(&self, group_id: &str) -> BTreeSet<String> {
        let Some(group) = self.groups.get(group_id) else { return BTreeSet::new() };
        match &group.assigned {
            Some(assigned) => assigned.subscribed_topics().cloned().collect(),
            None => group.classic.known_topics().map(|topic| topic.to_string()).collect(),
        }
    }

    /// The topics that a group subscribes to, or has offsets in.
    pub fn topics_of(&self, group_id: &str) -> BTreeSet<String> {
        let mut topics = self.subscribed_topics(group_id);
        if let Some(group) = self.groups.get(group_id) {
            topics.extend(group.offsets.keys().map(|topic| topic.to_string()));
        }
        for partition in self.ledger.progress_by_partition(group_id).keys() {
            topics.extend(self.catalog.name(partition.topic_id).map(|name| name.to_string()));
        }
        topics
    }

    /// Whether this is an administrator's commit of paused partitions, in a consumer group that has members. Any other
    /// commit follows the group's usual rules.
    ///
    /// # Errors
    /// It is one, but the members have not yet released all of the partitions.
    pub(super) fn admit_paused_seek(
        &mut self,
        commit: &OffsetCommit,
        now_ms: i64,
    ) -> Result<bool, GroupError> {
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
        if self.guard_if_released(&commit.group_id, &named) {
            Ok(true)
        } else {
            Err(GroupError::RebalanceInProgress)
        }
    }

    /// Returns whether the members have released all of these partitions. If so, they cannot overwrite their offsets
    /// before the next owners have fetched them.
    pub(super) fn guard_if_released(&mut self, group_id: &str, partitions: &Partitions) -> bool {
        if partitions.is_empty() {
            return true;
        }
        let Some(group) = self.groups.get_mut(group_id) else { return true };
        if !group.release(&|topic, index| contains(partitions, topic, index), &*self.catalog).is_complete {
            return false;
        }

        for (topic, indexes) in partitions {
            if group.is_subscribed_to(topic) {
                let unfetched = group.unfetched.entry(Arc::clone(topic)).or_default();
                for &index in indexes {
                    unfetched.entry(index).or_default();
                }
            }
        }
        true
    }

    /// Takes a fetch of an assigned partition's offset for its owner's.
    ///
    /// Monitoring tools ask for all partitions, but so do some classic members. A KIP-848 member names its partitions,
    /// and may fetch them seconds after it was given them, so there only such a fetch counts.
    pub(super) fn note_fetch(&mut self, fetch: &OffsetFetch) {
        let Some(group) = self.groups.get_mut(&fetch.group_id) else { return };
        if group.unfetched.is_empty() {
            return;
        }

        let held = group.held_by(None, &*self.catalog);
        let mut fetched = Partitions::new();
        match &fetch.topics {
            Some(topics) => {
                for (topic, indexes) in topics {
                    fetched.entry(Arc::clone(topic)).or_default().extend(indexes);
                }
            }
            None if group.assigned.is_none() => fetched.clone_from(&held),
            None => return,
        }

        group.unfetched.retain(|topic, partitions| {
            partitions
                .retain(|&index, _| !(contains(&held, topic, index) && contains(&fetched, topic, index)));
            !partitions.is_empty()
        });
    }

    /// The partitions of a member's commit whose offsets are acknowledged but not stored.
    pub(super) fn ignored_offsets(&mut self, commit: &OffsetCommit, now_ms: i64) -> Partitions {
        let mut ignored = self.taken_from_committer(commit, now_ms);
        let Some(group) = self.groups.get_mut(&commit.group_id) else { return ignored };
        for offset in &commit.offsets {
            if commit.generation >= 0 && group.would_undo_skip(offset) {
                ignored.entry(Arc::clone(&offset.topic)).or_default().insert(offset.partition);
            }
        }
        if group.unfetched.is_empty() {
            return ignored;
        }
        if !group.can_be_paused() {
            group.unfetched.clear();
            return ignored;
        }

        let held = group.held_by(None, &*self.catalog);
        for offset in &commit.offsets {
            let is_read = group.is_subscribed_to(&offset.topic);
            let Some(unfetched) = group.unfetched.get_mut(&offset.topic) else { continue };
            let Some(first_commit_ms) = unfetched.get_mut(&offset.partition) else { continue };
            if offset.is_among(&held) {
                first_commit_ms.get_or_insert(now_ms);
            }

            let is_overdue =
                first_commit_ms.is_some_and(|since_ms| now_ms.abs_diff(since_ms) > FETCH_TIMEOUT_MS);
            if is_overdue || !is_read {
                unfetched.remove(&offset.partition);
            } else {
                ignored.entry(Arc::clone(&offset.topic)).or_default().insert(offset.partition);
            }
        }
        group.unfetched.retain(|_, partitions| !partitions.is_empty());
        ignored
    }

    /// The partitions of a consumer's commit that a pause has taken from it.
    pub(super) fn taken_from_committer(&self, commit: &OffsetCommit, now_ms: i64) -> Partitions {
        let mut taken = Partitions::new();
        let Some(group) = self.groups.get(&commit.group_id) else { return taken };
        let pauses = self.catalog.pauses(&commit.group_id);
        let withheld = &group.classic.withheld;
        let withholds_any = !pauses.is_empty() || withheld.record().is_some() || !group.unfetched.is_empty();
        if !withholds_any || !group.can_be_paused() {
            return taken;
        }

        // An older producer commits in a transaction without saying for which member.
        let member_id = if commit.is_anonymous() { None } else { Some(&*commit.member_id) };
        let held = group.held_by(member_id, &*self.catalog);
        for offset in &commit.offsets {
            let PartitionCommit { topic, partition, .. } = offset;
            let is_withheld = pauses.covers(topic, *partition, now_ms)
                || withheld.contains(topic, *partition)
                || group.unfetched.get(topic).is_some_and(|unfetched| unfetched.contains_key(partition));
            if is_withheld && !offset.is_among(&held) {
                taken.entry(Arc::clone(topic)).or_default().insert(*partition);
            }
        }
        taken
    }
}

impl Group {
    fn member_ids(&self) -> BTreeSet<Arc<str>> {
        match &self.assigned {
            Some(assigned) => assigned.member_ids().cloned().collect(),
            None => self.classic.member_ids().cloned().collect(),
        }
    }

    /// Whether the group has members from which the coordinator can take partitions.
    fn can_be_paused(&self) -> bool {
        match &self.assigned {
            Some(assigned) => assigned.members() > 0 && assigned.kind() == Kind::Consumer,
            None => self.classic.members() > 0 && self.classic.unsupported_protocol().is_none(),
        }
    }

    /// Whether this is the offset from before a seek forward, which is the last thing that was committed there. After a
    /// seek back, such a commit cannot be told from the end of the replay.
    fn would_undo_skip(&self, new: &PartitionCommit) -> bool {
        let Some(stored) = self.offset(&new.topic, new.partition) else { return false };
        let Some(seek) = stored.carried.seek else { return false };
        new.offset == seek.from && seek.from < stored.offset && stored.commit_timestamp_ms <= seek.time_ms
    }

    fn release(&self, is_wanted: &dyn Fn(&str, i32) -> bool, catalog: &dyn Catalog) -> Release {
        match &self.assigned {
            Some(assigned) => assigned.release(is_wanted, catalog),
            None => self.classic.release(is_wanted),
        }
    }

    /// The partitions that a member may be reading; with `None`, those of all members.
    fn held_by(&self, member_id: Option<&str>, catalog: &dyn Catalog) -> Partitions {
        match &self.assigned {
            Some(assigned) => assigned.held_by(member_id, catalog),
            None => self.classic.held_by(member_id),
        }
    }
}

impl PartitionCommit {
    pub(crate) fn is_among(&self, partitions: &Partitions) -> bool {
        contains(partitions, &self.topic, self.partition)
    }
}

impl OffsetCommit {
    fn is_anonymous(&self) -> bool {
        self.generation < 0 && self.member_id.is_empty() && self.instance_id.is_none()
    }
}

fn contains(partitions: &Partitions, topic: &str, partition: i32) -> bool {
    partitions.get(topic).is_some_and(|indexes| indexes.contains(&partition))
}
