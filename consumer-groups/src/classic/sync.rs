//! SyncGroup: distributes the leader's assignment.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;

use super::{ClassicGroup, GroupContext};
use crate::{
    GroupError, State,
    request::{RebalanceCause, SyncGroup, SyncedGroup, Token},
};

impl ClassicGroup {
    /// Handles SyncGroup.
    pub(crate) fn sync(&mut self, request: SyncGroup, token: Token, context: &mut GroupContext<'_>) {
        if let Err(error) = self.check_sync(&request) {
            context.reply_to_sync(token, Err(error));
            return;
        }

        self.pending_sync.remove(&request.member_id);
        if self.state == State::Stable {
            self.cancel_sync_timeout_if_done(context);
            let assignment = self.members.get(&request.member_id).map(|member| member.assignment.clone());
            context.reply_to_sync(token, Ok(self.sync_response(assignment.unwrap_or_default())));
            return;
        }

        // Every member waits for the leader's assignment.
        if let Some(member) = self.members.get_mut(&request.member_id)
            && let Some(superseded) = member.awaiting_sync.replace(token)
        {
            context.reply_to_sync(superseded, Err(GroupError::RebalanceInProgress));
        }
        if self.leader.as_ref() == Some(&request.member_id) {
            self.assign(request.assignments, context);
        }
    }

    fn check_sync(&self, request: &SyncGroup) -> Result<(), GroupError> {
        self.check_member(&request.member_id, request.instance_id.as_ref())?;
        self.check_generation(request.generation)?;

        let differs = |theirs: &Option<Arc<str>>, ours: &Option<Arc<str>>| match (theirs, ours) {
            (Some(theirs), Some(ours)) => theirs != ours,
            _ => false,
        };
        if differs(&request.protocol_type, &self.protocol_type) || differs(&request.protocol, &self.protocol)
        {
            return Err(GroupError::InconsistentProtocol);
        }

        match self.state {
            State::PreparingRebalance => Err(GroupError::RebalanceInProgress),
            State::CompletingRebalance | State::Stable => Ok(()),
            State::Empty | State::Dead | State::Assigning | State::Reconciling => {
                Err(GroupError::UnknownMember)
            }
        }
    }

    /// Applies the leader's assignment and moves the group to `Stable`.
    fn assign(&mut self, assignments: Vec<(Arc<str>, Bytes)>, context: &mut GroupContext<'_>) {
        let mut assignments: HashMap<_, _> = assignments.into_iter().collect();
        for member in self.members.values_mut() {
            member.assignment = assignments.remove(&member.member_id).unwrap_or_default();
            member.has_seen_assignment = false;
        }
        let withheld = self.withhold_paused(context);

        let stored = self.metadata().encode();
        let bytes = self.record_bytes(&stored);
        if bytes > context.config.max_record_bytes {
            self.cancel_syncs(&GroupError::GroupTooLarge { bytes }, context);
            self.prepare_rebalance(RebalanceCause::AssignmentTooLarge, context);
            return;
        }

        self.transition(State::Stable, context);
        // This comes first, so that the log never has an assignment without the partitions that it lacks.
        self.withheld.replace(withheld, &self.group_id, &mut context.outcome.records);
        self.store(stored, context);
        self.send_assignments(context);
        self.cancel_sync_timeout_if_done(context);
    }

    /// Responds to every pending SyncGroup with its member's assignment.
    fn send_assignments(&mut self, context: &mut GroupContext<'_>) {
        let mut waiting = Vec::new();
        for member in self.members.values_mut() {
            if let Some(token) = member.awaiting_sync.take() {
                waiting.push((token, member.member_id.clone(), member.assignment.clone()));
            }
        }

        for (token, member_id, assignment) in waiting {
            context.reply_to_sync(token, Ok(self.sync_response(assignment)));
            // The session timer may have fired while the member was waiting for this response. Such an expiry is
            // ignored but leaves no timer running, so restart the timer.
            self.restart_session(&member_id, context);
        }
    }

    fn cancel_sync_timeout_if_done(&self, context: &mut GroupContext<'_>) {
        if self.pending_sync.is_empty() {
            context.deadlines.cancel(&self.sync_deadline());
        }
    }

    /// Handles expiry of the sync phase: removes the members that sent no SyncGroup, and rebalances.
    pub(crate) fn sync_expired(&mut self, context: &mut GroupContext<'_>) {
        if !matches!(self.state, State::CompletingRebalance | State::Stable) || self.pending_sync.is_empty() {
            return;
        }

        let member_ids: Vec<_> = self.pending_sync.iter().cloned().collect();
        for member_id in &member_ids {
            self.remove(member_id, context);
        }
        self.prepare_rebalance(RebalanceCause::SyncExpired { member_ids }, context);
    }

    /// Fails every pending SyncGroup with `error` and discards this generation's assignment.
    pub(super) fn cancel_syncs(&mut self, error: &GroupError, context: &mut GroupContext<'_>) {
        let mut responded = Vec::new();
        for member in self.members.values_mut() {
            member.assignment = Bytes::new();
            if let Some(token) = member.awaiting_sync.take() {
                context.reply_to_sync(token, Err(error.clone()));
                responded.push(member.member_id.clone());
            }
        }

        for member_id in responded {
            self.restart_session(&member_id, context);
        }
    }

    fn sync_response(&self, assignment: Bytes) -> SyncedGroup {
        SyncedGroup { protocol_type: self.protocol_type.clone(), protocol: self.protocol.clone(), assignment }
    }
}
