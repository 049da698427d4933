//! Persistent state of a group: one record per member and one for the group itself.
//!
//! A large change spans several batches, and a crash may preserve only a prefix of them. Each member's record lists the
//! partitions that it owns, so a partial write cannot give a partition two owners. The group's record is written last,
//! so a partly stored target assignment is recomputed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AssignedGroup, Assignor, Catalog, Kind, PartitionId};
use crate::{
    Record, RecordError,
    classic::GroupContext,
    own_record::{Part, value_of},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) epoch: i32,
    /// The group epoch for which the target assignment was computed.
    pub(super) target_epoch: i32,
    /// The subscribed topics and their partition counts at `target_epoch`.
    pub(super) topics: BTreeMap<Uuid, i32>,
    /// When the group epoch was last bumped.
    pub(super) changed_ms: i64,
}

/// A member of a consumer group or share group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    pub rack: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub subscription: Subscription,
    /// The member epoch: the epoch of the last target assignment that the member moved to.
    pub epoch: i32,
    /// The current assignment, with the epoch at which each partition was assigned.
    pub assigned: BTreeMap<PartitionId, i32>,
    /// The target assignment, which `assigned` converges to.
    pub target: BTreeSet<PartitionId>,
    /// Partitions that the member must give up but still owns, with the epoch at which each was assigned.
    pub(super) revoking: BTreeMap<PartitionId, i32>,
    pub(super) previous_epoch: i32,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) classic: Option<Classic>,
    #[serde(skip)]
    pub(super) matched_at: Option<MatchedAt>,
}

/// When a member's subscription regex was last evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MatchedAt {
    pub(super) catalog_version: i64,
    pub(super) time_ms: i64,
}

impl Member {
    /// Whether the member uses the classic protocol.
    pub fn is_classic(&self) -> bool {
        self.classic.is_some()
    }
}

/// A member's topic subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// Subscribed topic names.
    pub names: BTreeSet<String>,
    /// Subscribed topic regex.
    pub pattern: Option<String>,
    /// The topics that matched `pattern`.
    pub(super) matched: BTreeSet<String>,
    pub(super) assignor: Option<Assignor>,
}

impl Subscription {
    /// The IDs and partition counts of the subscribed topics that exist.
    pub(super) fn resolve(&self, catalog: &dyn Catalog) -> BTreeMap<Uuid, i32> {
        let topics = self.names.union(&self.matched).filter_map(|name| catalog.topic(name));
        topics.map(|topic| (topic.id, topic.partition_count)).collect()
    }
}

/// The JoinGroup parameters of a classic protocol member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Classic {
    pub(super) session_timeout_ms: i32,
    /// (name, metadata) pairs, in order of preference.
    pub(super) protocols: Vec<(String, Vec<u8>)>,
}

/// The latest stored records of a group, and the members changed since they were written.
#[derive(Debug, Default)]
pub(super) struct Stored {
    records: BTreeMap<Bytes, Bytes>,
    bytes: usize,
    head: Option<Head>,
    touched: BTreeSet<Arc<str>>,
}

impl Stored {
    pub(super) fn touch(&mut self, member: &Arc<str>) {
        self.touched.insert(Arc::clone(member));
    }

    /// Updates the in-memory copy of the stored records. Returns whether the record's value has changed.
    fn put(&mut self, record: &Record) -> bool {
        let old_value = match &record.value {
            Some(value) => self.records.insert(record.key.clone(), value.clone()),
            None => self.records.remove(&record.key),
        };

        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, |value| record.key.len() + value.len());
        self.bytes = self.bytes + size(&record.value) - size(&old_value);
        old_value != record.value
    }

    /// Like `put`, and appends the record to `records` if its value has changed.
    fn write_if_changed(&mut self, record: Record, records: &mut Vec<Record>) {
        if self.put(&record) {
            records.push(record);
        }
    }
}

impl AssignedGroup {
    /// Appends a record to `records` for each change since the last call.
    pub(crate) fn store(&mut self, records: &mut Vec<Record>) {
        let touched = std::mem::take(&mut self.stored.touched);
        let head_changed = self.stored.head.as_ref() != Some(&self.head);

        // Until all members are written, the stored target epoch lags, so that a crash causes a new target assignment.
        if head_changed && !touched.is_empty() {
            let target_epoch = self.head.target_epoch.min(self.head.epoch - 1);
            let unfinished = Head { target_epoch, ..self.head.clone() };
            self.stored.write_if_changed(Part::Head.record(&self.id, Some(&unfinished)), records);
        }

        // Tombstones come first, because another member may have taken over a removed member's partitions.
        let (removed, present): (Vec<_>, Vec<_>) =
            touched.into_iter().partition(|id| !self.members.contains_key(id));
        for id in removed.into_iter().chain(present) {
            let record = Part::Member(id.to_string()).record(&self.id, self.members.get(&id));
            self.stored.write_if_changed(record, records);
        }

        if head_changed {
            self.stored.write_if_changed(Part::Head.record(&self.id, Some(&self.head)), records);
            self.stored.head = Some(self.head.clone());
        }
    }

    /// Cancels the group's timeouts and writes tombstones for its records.
    pub(crate) fn end(mut self, context: &mut GroupContext<'_>) {
        while let Some(id) = self.members.keys().next().cloned() {
            self.take(&id, context);
        }

        // The head's key sorts first, so its tombstone is written last.
        for key in self.stored.records.into_keys().rev() {
            context.outcome.records.push(Record::new(key, None));
        }
    }

    /// Replays a stored group record or member record.
    pub(crate) fn replay(&mut self, part: &Part, value: Option<&[u8]>) -> Result<(), RecordError> {
        let record = if let Part::Member(id) = part {
            match value_of(value)? {
                Some(member) => self.members.insert(id.as_str().into(), member),
                None => self.members.remove(id.as_str()),
            };
            part.record(&self.id, self.members.get(id.as_str()))
        } else {
            self.stored.head = value_of(value)?;
            if let Some(head) = &self.stored.head {
                self.head = head.clone();
            }
            part.record(&self.id, self.stored.head.as_ref())
        };

        self.stored.put(&record);
        Ok(())
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        self.stored.bytes
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.stored.records.iter().map(|(key, value)| Record::new(key.clone(), Some(value.clone())))
    }
}
