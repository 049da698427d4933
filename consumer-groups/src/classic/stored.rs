//! Converts a group to and from its record in `__consumer_offsets`.

use std::sync::Arc;

use bytes::Bytes;

use super::{ClassicGroup, GroupContext, Member};
use crate::{
    State,
    record::{GroupMetadata, Key, MemberMetadata, Record},
    request::{JoinGroup, RebalanceCause},
};

/// The rebalance timeout of a member whose record has none.
const NO_REBALANCE_TIMEOUT: i32 = -1;
/// The state timestamp of a group whose record has none.
const NO_TIMESTAMP: i64 = -1;

impl ClassicGroup {
    /// Restores a group from its record. A group with members starts as `Stable`, whatever its state was when the
    /// coordinator stopped.
    pub(crate) fn load(group_id: Arc<str>, metadata: GroupMetadata, stored: Bytes) -> Self {
        let mut group = Self::new(group_id, 0);
        group.stored = Some(stored);
        group.generation = metadata.generation;
        group.state_timestamp_ms = Some(metadata.state_timestamp_ms).filter(|&time| time >= 0);

        let protocol_name = metadata.protocol.clone().unwrap_or_default();
        for member in metadata.members {
            group.add(Member {
                member_id: member.member_id,
                instance_id: member.instance_id,
                client_id: member.client_id,
                client_host: member.client_host,
                rebalance_timeout_ms: match member.rebalance_timeout_ms {
                    NO_REBALANCE_TIMEOUT => member.session_timeout_ms,
                    timeout_ms => timeout_ms,
                },
                session_timeout_ms: member.session_timeout_ms,
                protocols: vec![(protocol_name.clone(), member.subscription)],
                assignment: member.assignment,
                awaiting_join: None,
                awaiting_sync: None,
                is_new: false,
                has_seen_assignment: false,
            });
        }
        if !group.members.is_empty() {
            group.state = State::Stable;
        }

        group.protocol_type = Some(metadata.protocol_type).filter(|name| !name.is_empty());
        group.protocol = metadata.protocol;
        // Without a valid leader in the record, the first member leads, as `add` has arranged.
        if let Some(leader) = metadata.leader
            && group.members.contains_key(&leader)
        {
            group.leader = Some(leader);
        }
        group.subscribed = group.subscribed_topics();
        group
    }

    /// Starts the timeouts of a group that was just loaded.
    pub(crate) fn loaded(&mut self, context: &mut GroupContext<'_>) {
        for member_id in self.members.keys() {
            self.restart_session(member_id, context);
        }
        if self.members.len() > context.config.max_size {
            self.prepare_rebalance(RebalanceCause::OverCapacity, context);
        }
    }

    pub(crate) fn metadata(&self) -> GroupMetadata {
        let protocol = self.protocol.clone().unwrap_or_default();
        let member_metadata = |member: &Member| MemberMetadata {
            member_id: member.member_id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout_ms: member.rebalance_timeout_ms,
            session_timeout_ms: member.session_timeout_ms,
            subscription: member.metadata(&protocol),
            assignment: member.assignment.clone(),
        };

        GroupMetadata {
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            state_timestamp_ms: self.state_timestamp_ms.unwrap_or(NO_TIMESTAMP),
            members: self.members.values().map(member_metadata).collect(),
        }
    }

    /// The group metadata that would be stored after replacing static member `old_id` with `new_id`.
    pub(super) fn metadata_with(
        &self,
        old_id: &Arc<str>,
        new_id: &Arc<str>,
        request: &JoinGroup,
    ) -> GroupMetadata {
        let mut metadata = self.metadata();
        if let Some(member) = metadata.members.iter_mut().find(|member| member.member_id == *old_id) {
            let chosen = request.protocols.iter().find(|(name, _)| Some(name) == self.protocol.as_ref());
            member.subscription = chosen.map(|(_, metadata)| metadata.clone()).unwrap_or_default();
            member.member_id = new_id.clone();
            member.client_id = request.client_id.clone();
            member.client_host = request.client_host.clone();
        }
        metadata
    }

    /// Size of the group's record (key plus `value`).
    pub(crate) fn record_bytes(&self, value: &Bytes) -> usize {
        // The key has a version and the group ID with its length.
        let key_bytes = 2 + 2 + self.group_id.len();
        key_bytes + value.len()
    }

    pub(super) fn store(&mut self, stored: Bytes, context: &mut GroupContext<'_>) {
        let key = Key::Group { group_id: self.group_id.clone() }.encode();
        context.outcome.records.push(Record::new(key, Some(stored.clone())));
        self.stored = Some(stored);
    }
}
