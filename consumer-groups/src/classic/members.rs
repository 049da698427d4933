//! Heartbeat, LeaveGroup and session timeouts, and the bookkeeping of members.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;

use super::{ClassicGroup, GroupContext, Member};
use crate::{
    GroupError, State,
    request::{Heartbeat, JoinGroup, LeaveGroup, LeavingMember, RebalanceCause, Token},
};

impl ClassicGroup {
    pub(crate) fn heartbeat(
        &mut self,
        request: &Heartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        self.check_member(&request.member_id, request.instance_id.as_ref())?;
        self.check_generation(request.generation)?;

        self.restart_session(&request.member_id, context);
        self.follow_pauses(context);
        match self.state {
            State::PreparingRebalance => Err(GroupError::RebalanceInProgress),
            State::CompletingRebalance => Ok(()),
            State::Stable => {
                if let Some(member) = self.members.get_mut(&request.member_id) {
                    member.has_seen_assignment = !self.pending_sync.contains(&request.member_id);
                }
                Ok(())
            }
            State::Empty | State::Dead | State::Assigning | State::Reconciling => {
                Err(GroupError::UnknownMember)
            }
        }
    }

    /// Handles LeaveGroup. Returns one result per member in the request.
    pub(crate) fn leave(
        &mut self,
        request: &LeaveGroup,
        context: &mut GroupContext<'_>,
    ) -> Vec<Result<(), GroupError>> {
        let mut cause = None;
        let mut results = Vec::with_capacity(request.members.len());
        for leaving in &request.members {
            let members_before = self.members.len();
            match self.leave_one(leaving, context) {
                Ok(member_id) => {
                    // A pending member (given an ID, but not yet joined) is not in the generation, so its departure
                    // triggers no rebalance.
                    if self.members.len() < members_before {
                        cause =
                            Some(RebalanceCause::MemberLeft { member_id, reason: leaving.reason.clone() });
                    }
                    results.push(Ok(()));
                }
                Err(error) => results.push(Err(error)),
            }
        }

        match cause {
            Some(cause) if self.state != State::Empty => self.rebalance_or_complete(cause, context),
            _ => self.complete_join_if_ready(context),
        }
        results
    }

    /// Removes one member or pending member, and returns its member ID.
    fn leave_one(
        &mut self,
        leaving: &LeavingMember,
        context: &mut GroupContext<'_>,
    ) -> Result<Arc<str>, GroupError> {
        let member_id = if leaving.member_id.is_empty() {
            // Admin clients remove static members by instance ID alone.
            let named =
                leaving.instance_id.as_ref().and_then(|instance_id| self.static_members.get(instance_id));
            named.cloned().ok_or(GroupError::UnknownMember)?
        } else if self.pending_join.contains(&leaving.member_id) {
            leaving.member_id.clone()
        } else {
            self.check_member(&leaving.member_id, leaving.instance_id.as_ref())?;
            leaving.member_id.clone()
        };

        self.remove(&member_id, context);
        Ok(member_id)
    }

    /// Handles the session timeout of a member or pending member.
    pub(crate) fn session_expired(&mut self, member_id: &Arc<str>, context: &mut GroupContext<'_>) {
        if self.pending_join.contains(member_id) {
            self.remove(member_id, context);
            self.complete_join_if_ready(context);
            return;
        }

        // A member cannot send heartbeats while it waits for a JoinGroup or SyncGroup response, so a waiting member
        // does not expire. Its session restarts with the response. New members are the exception: their client may be
        // long gone, so they expire even while waiting.
        let expired = self.members.get(member_id).is_some_and(|member| {
            member.is_new || (member.awaiting_join.is_none() && member.awaiting_sync.is_none())
        });
        if expired {
            self.remove(member_id, context);
            let cause = RebalanceCause::SessionExpired { member_id: member_id.clone() };
            self.rebalance_or_complete(cause, context);
        }
    }

    pub(super) fn restart_session(&self, member_id: &Arc<str>, context: &mut GroupContext<'_>) {
        if let Some(member) = self.members.get(member_id) {
            context.set_timeout(self.session_deadline(member_id), i64::from(member.session_timeout_ms));
        }
    }

    pub(super) fn add(&mut self, member: Member) {
        let member_id = member.member_id.clone();
        if let Some(instance_id) = &member.instance_id {
            let earlier = self.static_members.insert(instance_id.clone(), member_id.clone());
            assert!(earlier.is_none(), "static member {instance_id} is added twice to {}", self.group_id);
        }
        if self.leader.is_none() {
            self.leader = Some(member_id.clone());
        }
        self.add_support(&member.protocols);
        if member.awaiting_join.is_some() {
            self.awaiting_join += 1;
        }

        self.pending_join.remove(&member_id);
        let earlier = self.members.insert(member_id, member);
        assert!(earlier.is_none(), "a member is added twice to {}", self.group_id);
    }

    /// Removes a member or pending member, fails its pending requests, and picks a new leader if it was the leader.
    pub(super) fn remove(&mut self, member_id: &Arc<str>, context: &mut GroupContext<'_>) {
        self.pending_join.remove(member_id);
        self.pending_sync.remove(member_id);
        context.deadlines.cancel(&self.session_deadline(member_id));

        let Some(member) = self.members.remove(member_id) else { return };
        self.remove_support(&member.protocols);
        if let Some(instance_id) = &member.instance_id {
            self.static_members.remove(instance_id);
        }

        if let Some(token) = member.awaiting_join {
            self.awaiting_join -= 1;
            context.reply_to_join(token, Err(GroupError::UnknownMember));
        }
        if let Some(token) = member.awaiting_sync {
            context.reply_to_sync(token, Err(GroupError::UnknownMember));
        }

        if self.leader.as_ref() == Some(member_id) {
            self.leader = self.members.keys().next().cloned();
        }
    }

    /// Counts a member as a supporter of each of these protocols.
    fn add_support(&mut self, protocols: &[(Arc<str>, Bytes)]) {
        for name in distinct_names(protocols) {
            *self.supported.entry(name.clone()).or_default() += 1;
        }
    }

    /// Reverses `add_support`.
    fn remove_support(&mut self, protocols: &[(Arc<str>, Bytes)]) {
        for name in distinct_names(protocols) {
            let count = self.supported.entry(name.clone()).or_default();
            *count -= 1;
            if *count == 0 {
                self.supported.remove(name);
            }
        }
    }

    /// Updates a rejoining member, whose metadata may have changed.
    pub(super) fn update(
        &mut self,
        member_id: &Arc<str>,
        request: JoinGroup,
        token: Token,
        context: &mut GroupContext<'_>,
    ) {
        let Some(member) = self.members.get_mut(member_id) else { return };
        let old_protocols = std::mem::replace(&mut member.protocols, request.protocols);
        let new_protocols = member.protocols.clone();
        member.rebalance_timeout_ms = request.rebalance_timeout_ms;
        member.session_timeout_ms = request.session_timeout_ms;

        match member.awaiting_join.replace(token) {
            // Fail the member's earlier JoinGroup, which is still pending on a connection that the client has
            // abandoned.
            Some(superseded) => context.reply_to_join(superseded, Err(GroupError::RebalanceInProgress)),
            None => self.awaiting_join += 1,
        }

        self.remove_support(&old_protocols);
        self.add_support(&new_protocols);
    }

    /// Changes a static member's ID. Pending requests under the old ID fail with FENCED_INSTANCE_ID.
    pub(super) fn rename(&mut self, old_id: &Arc<str>, new_id: &Arc<str>, context: &mut GroupContext<'_>) {
        let Some(mut member) = self.members.remove(old_id) else { return };
        if let Some(token) = member.awaiting_join.take() {
            self.awaiting_join -= 1;
            context.reply_to_join(token, Err(GroupError::FencedInstance));
        }
        if let Some(token) = member.awaiting_sync.take() {
            context.reply_to_sync(token, Err(GroupError::FencedInstance));
        }
        context.deadlines.cancel(&self.session_deadline(old_id));

        member.member_id = new_id.clone();
        member.is_new = false;
        if let Some(instance_id) = &member.instance_id {
            self.static_members.insert(instance_id.clone(), new_id.clone());
        }
        if self.pending_sync.remove(old_id) {
            self.pending_sync.insert(new_id.clone());
        }
        if self.leader.as_ref() == Some(old_id) {
            self.leader = Some(new_id.clone());
        }
        self.members.insert(new_id.clone(), member);
    }

    pub(super) fn take_awaiting_join(&mut self, member_id: &Arc<str>) -> Option<Token> {
        let token = self.members.get_mut(member_id)?.awaiting_join.take()?;
        self.awaiting_join -= 1;
        Some(token)
    }
}

/// A member that lists a protocol twice counts once.
fn distinct_names(protocols: &[(Arc<str>, Bytes)]) -> BTreeSet<&Arc<str>> {
    protocols.iter().map(|(name, _)| name).collect()
}
