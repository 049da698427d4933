//! The copies of the groups' offsets, on their way from the source to the coordinators here.
//!
//! A *reading* has the offsets of the source's groups at one time. A group's copy is *approved* once the records that
//! were written before its reading are here, and *delivered* once the group's coordinator has seen it.
//!
//! A coordinator keeps its own offsets, which are then *held*, if the group has members or has committed here. Such a
//! group has *moved* if it is stopped and unchanged at the source. Otherwise it is *uncopied*: the progress that it
//! makes at the source is being lost.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use consumer_groups::assigned::PartitionId;
use uuid::Uuid;

use crate::{
    copying::{
        groups::Group,
        readings::{Progress, Reading},
    },
    group_notes::{GroupNote, GroupNotes},
    groups::{GroupOffset, GroupOffsets, HeldOffset},
    readiness::HeldGroup,
    view::Mirror,
};

/// Stands for a sum of the source's offsets that is unknown, but was not the current one.
const EARLIER_SUM: i64 = -1;

struct Delivery {
    copy: GroupOffsets,
    held: Vec<HeldOffset>,
    /// For each topic with held offsets, the sum of the source's offsets when both clusters last agreed. Another sum
    /// shows that the group has moved on at the source.
    source_sums: BTreeMap<Uuid, i64>,
}

#[derive(Default)]
pub(crate) struct Copies {
    approved: HashMap<String, GroupOffsets>,
    delivered: HashMap<String, Delivery>,
    /// As stored at the start of the round, with the round's changes.
    pub(crate) notes: GroupNotes,
}

impl Copies {
    pub(crate) fn count(&self) -> usize {
        self.approved.len()
    }

    /// Takes all offsets of a reading whose records are here.
    pub(crate) fn approve(&mut self, reading: &Reading, progress: &Progress) {
        let is_complete = reading.groups.problem.is_none();
        if is_complete {
            self.approved.clear();
        }
        for group in &reading.groups.all {
            if let Some(copy) = copy_of(group, reading, progress) {
                if let Some(note) = self.notes.get_mut(&copy.group) {
                    note.is_ahead = false;
                }
                self.approved.insert(copy.group.clone(), copy);
            }
        }
        if is_complete {
            self.delivered.retain(|group, _| self.approved.contains_key(group));
            self.notes.retain(|group, _| self.approved.contains_key(group));
        }
    }

    /// Approves the groups that have been stopped and unchanged since `overdue`, a reading that waits only for
    /// partitions with errors. Their notes say that they are ahead, because some of their output may be missing here.
    pub(crate) fn approve_stopped(&mut self, overdue: &Reading, latest: &Reading, progress: &Progress) {
        let stopped = latest.groups.all.iter().filter(|group| !group.is_active);
        let stopped: HashMap<&str, &Group> = stopped.map(|group| (&*group.id, group)).collect();

        for group in overdue.groups.all.iter().filter(|group| !group.is_active) {
            let Some(current) = stopped.get(&*group.id) else { continue };
            let Some(copy) = copy_of(group, overdue, progress) else { continue };
            let differing = differing_topics(current, &latest.mirror, Some(&copy));
            let is_exact = !differing.iter().any(|topic| latest.mirror.topics.contains_key(topic));

            if is_exact && self.approved.get(&copy.group) != Some(&copy) {
                self.notes.entry(copy.group.clone()).or_default().is_ahead = true;
                self.approved.insert(copy.group.clone(), copy);
            }
        }
    }

    /// Takes back what `approve_stopped` has approved.
    pub(crate) fn withdraw_ahead(&mut self) {
        self.approved.retain(|group, _| !self.notes.get(group).is_some_and(|note| note.is_ahead));
    }

    /// Forgets the offsets of topics that are stopped or deleted.
    pub(crate) fn keep_copied(&mut self, mirror: &Mirror) {
        let copied: HashSet<Uuid> = mirror.copied().map(|topic| topic.id()).collect();
        self.approved.retain(|_, copy| {
            copy.offsets.retain(|offset| copied.contains(&offset.partition.topic_id));
            !copy.offsets.is_empty()
        });
    }

    /// The copies to send: the new ones, and those of uncopied groups, whose members here may have left.
    pub(crate) fn due(&self, resends_all: bool) -> Vec<GroupOffsets> {
        let is_due = |copy: &&GroupOffsets| {
            let is_uncopied = self.notes.get(&copy.group).is_some_and(|note| !note.uncopied.is_empty());
            resends_all || is_uncopied || self.delivered(&copy.group) != Some(*copy)
        };
        self.approved.values().filter(is_due).cloned().collect()
    }

    /// The copy that a group's coordinator has last seen.
    pub(crate) fn delivered(&self, group: &str) -> Option<&GroupOffsets> {
        self.delivered.get(group).map(|delivery| &delivery.copy)
    }

    pub(crate) fn held(&self, group: &str) -> Option<HeldGroup> {
        let delivery = self.delivered.get(group).filter(|delivery| !delivery.held.is_empty())?;
        Some(HeldGroup { copy: delivery.copy.clone(), held: delivery.held.clone() })
    }

    /// Notes a coordinator's response.
    pub(crate) fn deliver(&mut self, copy: GroupOffsets, held: Vec<HeldOffset>) {
        let mut known = BTreeMap::new();
        if let Some(earlier) = self.delivered.remove(&copy.group) {
            known = sums(&earlier.copy);
            known.extend(earlier.source_sums);
        } else if let Some(note) = self.notes.get(&copy.group) {
            known.clone_from(&note.source_sums);
        }

        // Without a history, only an offset that is higher at the source shows that the group has moved on there.
        for offset in held.iter().filter(|offset| offset.here < Some(offset.source)) {
            known.entry(offset.partition.topic_id).or_insert(EARLIER_SUM);
        }
        let held_topics: HashSet<Uuid> = held.iter().map(|offset| offset.partition.topic_id).collect();
        let mut source_sums = sums(&copy);
        source_sums.extend(known);
        source_sums.retain(|topic, _| held_topics.contains(topic));

        self.delivered.insert(copy.group.clone(), Delivery { copy, held, source_sums });
    }

    /// Decides in which topics each group is uncopied.
    pub(crate) fn update_notes(&mut self, latest: &Reading) {
        for group in &latest.groups.all {
            let Some(delivery) = self.delivered.get(&*group.id) else { continue };
            if delivery.held.is_empty() && !self.notes.contains_key(&*group.id) {
                continue;
            }

            let current = sums(&delivery.copy);
            let mut uncopied = BTreeSet::new();
            for offset in &delivery.held {
                let topic = offset.partition.topic_id;
                let has_moved_on = delivery.source_sums.get(&topic) != current.get(&topic);
                if group.is_active || has_moved_on || !offset.is_own {
                    uncopied.insert(topic);
                }
            }
            let note = self.notes.entry(group.id.to_string()).or_default();
            *note =
                GroupNote { is_ahead: note.is_ahead, source_sums: delivery.source_sums.clone(), uncopied };
        }
    }
}

/// The sum of a group's offsets in each topic.
fn sums(copy: &GroupOffsets) -> BTreeMap<Uuid, i64> {
    let mut sums = BTreeMap::new();
    for offset in &copy.offsets {
        let sum: &mut i64 = sums.entry(offset.partition.topic_id).or_default();
        *sum = sum.wrapping_add(offset.offset);
    }
    sums
}

/// The topics that the mirror wants, and in which `copy` lacks one of the group's offsets.
pub(crate) fn differing_topics(
    group: &Group,
    mirror: &Mirror,
    copy: Option<&GroupOffsets>,
) -> BTreeSet<Arc<str>> {
    let copied = copy.map_or(&[][..], |copy| &copy.offsets);
    let mut differing = BTreeSet::new();
    for ((name, index), offset, metadata) in &group.offsets {
        let found = mirror.topics.get(name).and_then(|topic| {
            let partition = PartitionId::new(topic.id(), *index);
            copied.get(copied.binary_search_by_key(&partition, |copied| copied.partition).ok()?)
        });
        let is_equal = found.is_some_and(|found| found.offset == *offset && *found.metadata == **metadata);
        if !is_equal && mirror.wants(name) {
            differing.insert(Arc::clone(name));
        }
    }
    differing
}

/// A group's offsets in the copied topics, sorted by partition, if it has any and all could be read.
fn copy_of(group: &Group, reading: &Reading, progress: &Progress) -> Option<GroupOffsets> {
    if reading.groups.unread.contains(&*group.id) {
        return None;
    }
    let offsets = group.offsets.iter().filter_map(|((name, index), offset, metadata)| {
        let topic = reading.mirror.topics.get(name)?;
        // In a log that has diverged, the source's offsets mean other records.
        let source = reading.cluster.topics.get(name);
        let is_recreated =
            source.is_some_and(|source| !topic.source_id.is_nil() && source.id != topic.source_id);
        if !topic.state.is_copying() || is_recreated || topic.divergence(*index).is_some() {
            return None;
        }

        let partition = PartitionId::new(topic.id(), *index);
        let local = progress.get(&partition)?;
        let end = reading.ends.get(&(Arc::clone(name), *index));
        let is_complete = end.is_some_and(|end| local.high_watermark >= *end);
        // While records are missing, the offset must not lie beyond those that are here.
        let offset = if is_complete { *offset } else { local.last_stable.min(*offset) };
        Some(GroupOffset { partition, offset, metadata: metadata.to_string() })
    });
    let mut offsets: Vec<_> = offsets.collect();
    offsets.sort_unstable_by_key(|offset| offset.partition);
    (!offsets.is_empty()).then(|| GroupOffsets { group: group.id.to_string(), kind: group.kind, offsets })
}
