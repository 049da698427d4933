//! What is stored of a group: one record for each member, and one for the group itself.
//!
//! A large change takes several batches, of which only the first may survive. Each member's record says what it owns, so no partition
//! gets two owners by that. The group's record comes last, so targets that were stored in part are computed again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AssignedGroup, Assignor, Kind, PartitionId};
use crate::{
    Record, RecordError,
    classic::Turn,
    own_record::{Part, value_of},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) epoch: i32,
    /// The epoch for which the targets were computed.
    pub(super) target_epoch: i32,
    /// The subscribed topics at that time, with their numbers of partitions.
    pub(super) topics: BTreeMap<Uuid, i32>,
    /// When the epoch was raised last.
    pub(super) changed_ms: i64,
}

/// A member of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The name of a static member.
    pub instance_id: Option<String>,
    /// The client's rack.
    pub rack: Option<String>,
    /// The client's id.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// What it wants to read.
    pub subscription: Subscription,
    /// The epoch of the last target that it has taken up.
    pub epoch: i32,
    /// What it is to read now, each with the epoch since which.
    pub assigned: BTreeMap<PartitionId, i32>,
    /// What it is to read in the end.
    pub target: BTreeSet<PartitionId>,
    pub(super) revoking: BTreeMap<PartitionId, i32>,
    pub(super) previous_epoch: i32,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) classic: Option<Classic>,
    /// The catalog's version and the time when its pattern was matched.
    #[serde(skip)]
    pub(super) matched_at: Option<(i64, i64)>,
}

impl Member {
    /// Whether it speaks the classic protocol.
    pub fn is_classic(&self) -> bool {
        self.classic.is_some()
    }
}

/// What a member wants to read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// Topics by name.
    pub names: BTreeSet<String>,
    /// Topics by pattern.
    pub pattern: Option<String>,
    pub(super) matched: BTreeSet<String>,
    pub(super) assignor: Option<Assignor>,
}

impl Subscription {
    pub(super) fn topics(&self) -> impl Iterator<Item = &String> {
        self.names.union(&self.matched)
    }
}

/// What a member of the classic protocol joined with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Classic {
    pub(super) session_timeout_ms: i32,
    /// (name, metadata), preferred first.
    pub(super) protocols: Vec<(String, Vec<u8>)>,
}

/// The live records of a group, and what has changed since they were written.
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

    /// Notes a record. Returns it unless it says what is stored already.
    fn put(&mut self, record: Record) -> Option<Record> {
        let before = match &record.value {
            Some(value) => self.records.insert(record.key.clone(), value.clone()),
            None => self.records.remove(&record.key),
        };
        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, |value| record.key.len() + value.len());
        self.bytes = self.bytes + size(&record.value) - size(&before);
        (before != record.value).then_some(record)
    }
}

impl AssignedGroup {
    /// Writes the records of what has changed.
    pub(crate) fn store(&mut self, records: &mut Vec<Record>) {
        let touched = std::mem::take(&mut self.stored.touched);
        let is_changed = self.stored.head.as_ref() != Some(&self.head);
        if is_changed && !touched.is_empty() {
            let unfinished =
                Head { target_epoch: self.head.target_epoch.min(self.head.epoch - 1), ..self.head.clone() };
            records.extend(self.stored.put(Part::Head.record(&self.id, Some(&unfinished))));
        }
        let (gone, present): (Vec<_>, Vec<_>) =
            touched.into_iter().partition(|id| !self.members.contains_key(id));
        for id in gone.into_iter().chain(present) {
            records.extend(
                self.stored.put(Part::Member(id.to_string()).record(&self.id, self.members.get(&id))),
            );
        }
        if is_changed {
            records.extend(self.stored.put(Part::Head.record(&self.id, Some(&self.head))));
            self.stored.head = Some(self.head.clone());
        }
    }

    /// Ends the group's timeouts and removes its records.
    pub(crate) fn end(mut self, turn: &mut Turn<'_>) {
        while let Some(id) = self.members.keys().next().cloned() {
            self.take(&id, turn);
        }
        turn.outcome.records.extend(self.stored.records.into_keys().rev().map(|key| Record::new(key, None)));
    }

    /// Applies a record of the group itself or of a member.
    pub(crate) fn replay(&mut self, part: &Part, value: Option<&[u8]>) -> Result<(), RecordError> {
        let record = if let Part::Member(id) = part {
            match value_of(value)? {
                Some(member) => self.members.insert(id.as_str().into(), member),
                None => self.members.remove(id.as_str()),
            };
            part.record(&self.id, self.members.get(id.as_str()))
        } else {
            self.stored.head = value_of(value)?;
            self.head = self.stored.head.clone().unwrap_or_else(|| self.head.clone());
            part.record(&self.id, self.stored.head.as_ref())
        };
        self.stored.put(record);
        Ok(())
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        self.stored.bytes
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.stored.records.iter().map(|(key, value)| Record::new(key.clone(), Some(value.clone())))
    }
}
