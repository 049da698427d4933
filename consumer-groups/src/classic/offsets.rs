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
        let is_anonymous = member_id.is_empty() && instance_id.is_none();
        if generation < 0 && (self.state == State::Empty || is_anonymous) {
            return Ok(());
        }

        self.check_member(member_id, instance_id)?;
        self.check_generation(generation)
    }

    /// Checks that this client may commit offsets now. A member's commit also resets its session timeout.
    pub(crate) fn admit_commit(
        &mut self,
        member_id: &Arc<str>,
        instance_id: Option<&Arc<str>>,
        generation: i32,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }
        let is_anonymous = member_id.is_empty() && instance_id.is_none();
        if generation < 0 && is_anonymous {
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

    /// The subscribed topics, as far as the coordinator could parse them.
    pub(crate) fn known_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.subscribed.iter().flatten()
    }

    /// Whether the group's offsets may be deleted. Deletion requires knowing which topics the group subscribes to. The
    /// group must therefore be empty or have the protocol type `consumer`.
    pub(crate) fn allows_offset_deletion(&self) -> bool {
        self.state == State::Empty || self.uses_consumer_protocol()
    }

    /// When the retention period starts for an offset committed at `commit_ms`; `None` if the offset cannot currently
    /// expire.
    pub(crate) fn retention_start_ms(&self, commit_ms: i64) -> Option<i64> {
        // A group without a protocol type only stores the offsets of standalone consumers.
        if self.protocol_type.is_none() {
            return Some(commit_ms);
        }

        let knows_subscriptions = self.uses_consumer_protocol() && self.subscribed.is_some();
        match self.state {
            State::Empty => Some(self.state_timestamp_ms.unwrap_or(commit_ms)),
            State::Stable if knows_subscriptions => Some(commit_ms),
            _ => None,
        }
    }

    /// The members' subscribed topics, if the protocol type is `consumer` and every subscription can be parsed.
    pub(super) fn subscribed_topics(&self) -> Option<HashSet<Arc<str>>> {
        if !self.uses_consumer_protocol() {
            return None;
        }
        if self.members.is_empty() {
            return Some(HashSet::new());
        }

        let protocol = self.protocol.as_ref()?;
        let mut topics = HashSet::new();
        for member in self.members.values() {
            topics.extend(subscribed_topics(&member.metadata(protocol))?);
        }
        Some(topics)
    }
}
