//! Keeps paused partitions out of the leader's assignment, and tells when the members have given them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{ClassicGroup, GroupContext, Member};
use crate::{
    Record, RecordError, State,
    consumer_protocol::{decode_assignment, decode_subscription, with_partitions},
    own_record::{Part, value_of},
    pause::{FILTERED_ASSIGNORS, Holder, KAFKAJS_ASSIGNOR, Pauses, Release},
    request::RebalanceCause,
    transactions::Partitions,
};

/// The partitions that were removed from the current assignment. They are stored, so that the next coordinator knows
/// that the end of the pause calls for a rebalance.
#[derive(Debug, Default)]
pub(crate) struct Withheld {
    partitions: BTreeMap<String, BTreeSet<i32>>,
    /// `None` if there are no partitions.
    record: Option<Record>,
}

impl Withheld {
    fn new(group_id: &str, partitions: BTreeMap<String, BTreeSet<i32>>) -> Self {
        if partitions.is_empty() {
            return Self::default();
        }
        Self { record: Some(Part::Withheld.record(group_id, Some(&partitions))), partitions }
    }

    /// Decodes the value of a record. `None` is a tombstone.
    pub(crate) fn decode(group_id: &str, value: Option<&[u8]>) -> Result<Self, RecordError> {
        Ok(Self::new(group_id, value_of(value)?.unwrap_or_default()))
    }

    pub(crate) fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    pub(crate) fn contains(&self, topic: &str, partition: i32) -> bool {
        self.partitions.get(topic).is_some_and(|partitions| partitions.contains(&partition))
    }

    /// Replaces the partitions, and writes their record if they have changed.
    pub(crate) fn replace(&mut self, next: Self, group_id: &str, records: &mut Vec<Record>) {
        if next.partitions != self.partitions {
            let tombstone = || Part::Withheld.record(group_id, None::<&()>);
            records.push(next.record.clone().unwrap_or_else(tombstone));
            *self = next;
        }
    }
}

/// When an assignment was last compared with the pauses.
#[derive(Clone, Copy, Debug)]
pub(super) struct PauseCheck {
    catalog_version: i64,
    next_expiry_ms: Option<i64>,
}

impl ClassicGroup {
    /// The protocol type or assignor that keeps the members from being paused.
    pub(crate) fn unsupported_protocol(&self) -> Option<&str> {
        if self.members.is_empty() {
            return None;
        }
        if !self.uses_consumer_protocol() {
            return self.protocol_type.as_deref();
        }
        self.protocol.as_deref().filter(|assignor| !FILTERED_ASSIGNORS.contains(assignor))
    }

    /// Removes the paused partitions from the members' new assignments, and returns them.
    pub(super) fn withhold_paused(&mut self, context: &GroupContext<'_>) -> Withheld {
        self.pause_check = None;
        let pauses = context.catalog.pauses(&self.group_id);
        if pauses.is_empty() || self.unsupported_protocol().is_some() {
            return Withheld::default();
        }

        let mut withheld: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
        for member in self.members.values_mut() {
            let Some((mut topics, _)) = decode_assignment(&member.assignment) else { continue };
            for (topic, partitions) in &mut topics {
                let paused: Vec<i32> =
                    partitions.extract_if(.., |index| pauses.covers(topic, *index, context.now_ms)).collect();
                if !paused.is_empty() {
                    withheld.entry(topic.to_string()).or_default().extend(paused);
                }
            }

            // A topic stays listed without partitions. KafkaJS crashes if it finishes a record of a topic that is not.
            if let Some(filtered) = with_partitions(&member.assignment, &topics) {
                member.assignment = filtered;
            }
        }
        Withheld::new(&self.group_id, withheld)
    }

    /// Starts a rebalance if a stable group's assignment has a paused partition, or lacks one that was resumed.
    pub(super) fn follow_pauses(&mut self, context: &mut GroupContext<'_>) {
        let now_ms = context.now_ms;
        let catalog_version = context.catalog.version();
        let is_checked = self.pause_check.is_some_and(|check| {
            check.catalog_version == catalog_version && check.next_expiry_ms.is_none_or(|ms| now_ms < ms)
        });
        if is_checked || self.state != State::Stable {
            return;
        }

        let pauses = context.catalog.pauses(&self.group_id);
        self.pause_check = Some(PauseCheck { catalog_version, next_expiry_ms: pauses.next_expiry(now_ms) });
        if self.assigns_paused(&pauses, now_ms) || self.withholds_resumed(&pauses, now_ms) {
            self.prepare_rebalance(RebalanceCause::PausesChanged, context);
        }
    }

    fn assigns_paused(&self, pauses: &Pauses, now_ms: i64) -> bool {
        if pauses.is_empty() || self.unsupported_protocol().is_some() {
            return false;
        }
        let is_paused = |topic: &str, partition| pauses.covers(topic, partition, now_ms);
        self.members.values().any(|member| has_any(&member.assigned(), &is_paused))
    }

    fn withholds_resumed(&self, pauses: &Pauses, now_ms: i64) -> bool {
        self.withheld
            .partitions
            .iter()
            .any(|(topic, partitions)| partitions.iter().any(|&index| !pauses.covers(topic, index, now_ms)))
    }

    /// The partitions that a member may be reading; with `None`, those of all members.
    pub(crate) fn held_by(&self, member_id: Option<&str>) -> Partitions {
        let mut held = Partitions::new();
        for member in self.members.values() {
            if member_id.is_none_or(|member_id| *member_id == *member.member_id) {
                add_all(&mut held, self.held(member));
            }
        }
        held
    }

    /// A cooperative member keeps what its subscription lists as owned until it rejoins, whatever it was assigned.
    fn held(&self, member: &Member) -> Partitions {
        let mut held = member.assigned();
        let subscription = member.metadata(self.protocol.as_deref().unwrap_or_default());
        if let Some((_, owned)) = decode_subscription(&subscription) {
            add_all(&mut held, owned);
        }
        held
    }

    /// Whether the members have given up the partitions that `is_wanted` selects.
    ///
    /// Some clients keep their position in a partition that two assignments in a row contain. So each member must also have
    /// seen the assignment that lacks it, which its heartbeat proves.
    pub(crate) fn release(&self, is_wanted: &dyn Fn(&str, i32) -> bool) -> Release {
        if let Some(protocol) = self.unsupported_protocol() {
            return Release { unsupported: Some(protocol.to_owned()), ..Release::default() };
        }

        // KafkaJS forgets its positions in every rebalance, and without partitions takes five seconds to send a heartbeat.
        let needs_proof = self.protocol.as_deref() != Some(KAFKAJS_ASSIGNOR);

        let mut waiting_for = Vec::new();
        for member in self.members.values() {
            let holds_up = match self.state {
                State::PreparingRebalance => member.awaiting_join.is_none(),
                State::CompletingRebalance => member.awaiting_sync.is_none(),
                _ => (needs_proof && !member.has_seen_assignment) || has_any(&self.held(member), is_wanted),
            };
            if holds_up {
                waiting_for.push(Holder {
                    member_id: member.member_id.to_string(),
                    client_id: member.client_id.to_string(),
                    client_host: member.client_host.to_string(),
                });
            }
        }

        let is_complete = matches!(self.state, State::Stable | State::Empty) && waiting_for.is_empty();
        Release { is_complete, waiting_for, unsupported: None }
    }
}

impl Member {
    fn assigned(&self) -> Partitions {
        let mut assigned = Partitions::new();
        if let Some((topics, _)) = decode_assignment(&self.assignment) {
            add_all(&mut assigned, topics);
        }
        assigned
    }
}

fn add_all(
    all: &mut Partitions,
    topics: impl IntoIterator<Item = (Arc<str>, impl IntoIterator<Item = i32>)>,
) {
    for (topic, partitions) in topics {
        all.entry(topic).or_default().extend(partitions);
    }
}

fn has_any(topics: &Partitions, is_wanted: &dyn Fn(&str, i32) -> bool) -> bool {
    topics.iter().any(|(topic, partitions)| partitions.iter().any(|&index| is_wanted(topic, index)))
}
