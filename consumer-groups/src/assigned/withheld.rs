//! Keeps paused partitions out of a consumer group's target assignment, and tells when its members have revoked them.
//!
//! A share group's members keep their partitions. The partition leaders hand them no records instead.

use std::collections::{BTreeMap, HashSet};

use uuid::Uuid;

use super::{AssignedGroup, Catalog, Kind, PartitionId};
use crate::{
    classic::GroupContext,
    pause::{Holder, Release},
    transactions::Partitions,
};

/// The partitions of a group's topics that were paused when it last looked.
#[derive(Debug, Default)]
pub(super) struct Paused {
    pub(super) partitions: HashSet<PartitionId>,
    next_expiry_ms: Option<i64>,
}

impl Paused {
    pub(super) fn has_expired(&self, now_ms: i64) -> bool {
        self.next_expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms)
    }
}

impl AssignedGroup {
    /// Looks up which partitions are paused now. `topics` has the partition count of each subscribed topic.
    pub(super) fn read_pauses(&mut self, topics: &BTreeMap<Uuid, i32>, context: &GroupContext<'_>) {
        if self.head.kind == Kind::Share {
            return;
        }

        let now_ms = context.now_ms;
        let pauses = context.catalog.pauses(&self.id);
        let mut partitions = HashSet::new();
        if !pauses.is_empty() {
            for (&topic_id, &partition_count) in topics {
                let Some(name) = context.catalog.name(topic_id) else { continue };
                let paused = (0..partition_count).filter(|&index| pauses.covers(&name, index, now_ms));
                partitions.extend(paused.map(|index| PartitionId::new(topic_id, index)));
            }
        }

        self.paused = Paused { partitions, next_expiry_ms: pauses.next_expiry(now_ms) };
    }

    /// Whether the targets are exactly the partitions of `topics` that are not paused. This is derived from the stored
    /// targets, so it also holds after a failover.
    pub(super) fn targets_follow_pauses(&self, topics: &BTreeMap<Uuid, i32>) -> bool {
        if self.head.kind == Kind::Share {
            return true;
        }

        let paused = &self.paused.partitions;
        let subscribed: usize = topics.values().map(|&count| count as usize).sum();
        let targeted: usize = self.members.values().map(|member| member.target.len()).sum();
        let mut targets = self.members.values().flat_map(|member| &member.target);
        targeted + paused.len() == subscribed
            && (paused.is_empty() || !targets.any(|partition| paused.contains(partition)))
    }

    /// The partitions that a member owns; with `None`, those of all members.
    pub(crate) fn held_by(&self, member_id: Option<&str>, catalog: &dyn Catalog) -> Partitions {
        let mut by_id: BTreeMap<Uuid, Vec<i32>> = BTreeMap::new();
        let members: Vec<_> = match member_id {
            Some(member_id) => self.members.get(member_id).into_iter().collect(),
            None => self.members.values().collect(),
        };
        for partition in members.into_iter().flat_map(|member| member.owned()) {
            by_id.entry(partition.topic_id).or_default().push(partition.index);
        }

        let mut held = Partitions::new();
        for (topic_id, partitions) in by_id {
            if let Some(name) = catalog.name(topic_id) {
                held.entry(name).or_default().extend(partitions);
            }
        }
        held
    }

    /// Whether the members have revoked the partitions that `is_wanted` selects, and cannot be given them either.
    pub(crate) fn release(&self, is_wanted: &dyn Fn(&str, i32) -> bool, catalog: &dyn Catalog) -> Release {
        if self.head.kind == Kind::Share {
            return Release { is_complete: true, ..Release::default() };
        }

        let mut waiting_for = Vec::new();
        for (member_id, member) in &self.members {
            let mut partitions = member.owned().chain(member.target.iter().copied());
            let holds_up = partitions.any(|partition| {
                catalog.name(partition.topic_id).is_some_and(|name| is_wanted(&name, partition.index))
            });
            if holds_up {
                waiting_for.push(Holder {
                    member_id: member_id.to_string(),
                    client_id: member.client_id.clone(),
                    client_host: member.client_host.clone(),
                });
            }
        }
        Release { is_complete: waiting_for.is_empty(), waiting_for, unsupported: None }
    }
}
