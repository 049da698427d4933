//! Validates offset commits, and decides when a group's offsets may expire or be deleted.

use std::{collections::HashSet, sync::Arc};

use super::{ClassicGroup, GroupContext};
use crate::{GroupError, State, consumer_protocol::subscribed_topics};

impl ClassicGroup {
    /// Whether this client may commit offsets in a transaction now (KIP-447).
    pub(crate) fn check_transactional_commit(
        &self,
        member_id: &Arc<str>,
        instance_id: Option<&Arc<str>>,
        generation: i32,
    ) -> Result<(), GroupError> {
        if generation < 0 && (self.state == State::Empty || member_id.is_empty() && instance_id.is_none()) {
            return Ok(());
        }
        self.check_member(member_id, instance_id)?;
        self.check_generation(generation)
    }

    /// Checks that this client may commit offsets now. A member's commit also resets its session timeout.
    pub(crate) fn check_commit(
        &mut self,
        member_id: &Arc<str>,
        instance_id: Option<&Arc<str>>,
        generation: i32,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }
        if generation < 0 && member_id.is_empty() && instance_id.is_none() {
            return Err(GroupError::UnknownMember);
        }
        self.check_member(member_id, instance_id)?;
        self.check_generation(generation)?;
        match self.state {
            State::CompletingRebalance => Err(GroupError::RebalanceInProgress),
            State::PreparingRebalance | State::Stable => {
                self.restart_session(member_id, context);
                Ok(())
            }
            State::Empty | State::Dead | State::Assigning | State::Reconciling => Ok(()),
        }
    }

    /// Whether stored offsets of `topic` are in use, which keeps them from expiring.
    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        match &self.subscribed {
            Some(topics) => topics.contains(topic),
            None => self.uses_consumer_protocol(),
        }
    }

    /// Whether the group's offsets may be deleted. Deletion requires knowing which topics the group subscribes to. The
    /// group must therefore be empty or have the protocol type `consumer`.
    pub(crate) fn allows_offset_deletion(&self) -> bool {
        self.state == State::Empty || self.uses_consumer_protocol()
    }

    /// When the retention period starts for an offset committed at `commit_ms`; `None` if the offset cannot currently
    /// expire.
    pub(crate) fn retention_start_ms(&self, commit_ms: i64) -> Option<i64> {
        match (&self.protocol_type, self.state) {
            (None, _) => Some(commit_ms),
            (Some(_), State::Empty) => Some(self.state_timestamp_ms.unwrap_or(commit_ms)),
            (Some(_), State::Stable) if self.uses_consumer_protocol() && self.subscribed.is_some() => {
                Some(commit_ms)
            }
            (Some(_), _) => None,
        }
    }

    /// The members' subscribed topics, if the protocol type is `consumer` and every subscription can be parsed.
    pub(super) fn subscribed_topics(&self) -> Option<HashSet<Arc<str>>> {
        if !self.uses_consumer_protocol() {
            return None;
        }
        let protocol = match (&self.protocol, self.members.is_empty()) {
            (_, true) => return Some(HashSet::new()),
            (Some(protocol), false) => protocol,
            (None, false) => return None,
        };
        let mut topics = HashSet::new();
        for member in self.members.values() {
            topics.extend(subscribed_topics(&member.metadata(protocol))?);
        }
        Some(topics)
    }
}
