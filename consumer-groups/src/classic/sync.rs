//! SyncGroup: distributes the leader's assignment.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;

use super::{ClassicGroup, Turn};
use crate::{
    GroupError, State,
    deadlines::Deadline,
    request::{RebalanceCause, SyncGroup, SyncedGroup, Token},
};

impl ClassicGroup {
    /// SyncGroup.
    pub(crate) fn sync(&mut self, request: SyncGroup, token: Token, turn: &mut Turn<'_>) {
        if let Err(error) = self.check_sync(&request) {
            turn.synced(token, Err(error));
            return;
        }
        self.pending_sync.remove(&request.member_id);
        if self.state == State::Stable {
            self.sync_expectations_met(turn);
            let assignment = self.members.get(&request.member_id).map(|member| member.assignment.clone());
            turn.synced(token, Ok(self.synced(assignment.unwrap_or_default())));
            return;
        }
        if let Some(member) = self.members.get_mut(&request.member_id)
            && let Some(superseded) = member.awaiting_sync.replace(token)
        {
            turn.synced(superseded, Err(GroupError::RebalanceInProgress));
        }
        if self.leader.as_ref() == Some(&request.member_id) {
            self.assign(request.assignments, turn);
        }
    }

    fn check_sync(&self, request: &SyncGroup) -> Result<(), GroupError> {
        let differs = |theirs: &Option<Arc<str>>, ours: &Option<Arc<str>>| matches!((theirs, ours), (Some(theirs), Some(ours)) if theirs != ours);
        self.check_member(&request.member_id, request.instance_id.as_ref())?;
        self.check_generation(request.generation)?;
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

    /// The leader's assignment makes the group stable.
    fn assign(&mut self, assignments: Vec<(Arc<str>, Bytes)>, turn: &mut Turn<'_>) {
        let mut assignments: HashMap<_, _> = assignments.into_iter().collect();
        for member in self.members.values_mut() {
            member.assignment = assignments.remove(&member.member_id).unwrap_or_default();
        }
        let stored = self.metadata().encode();
        let bytes = self.record_bytes(&stored);
        if bytes > turn.config.max_record_bytes {
            self.cancel_syncs(&GroupError::GroupTooLarge { bytes }, turn);
            self.prepare_rebalance(RebalanceCause::AssignmentTooLarge, turn);
            return;
        }
        self.transition(State::Stable, turn);
        self.store(stored, turn);
        let mut synced = Vec::new();
        for member in self.members.values_mut() {
            if let Some(token) = member.awaiting_sync.take() {
                synced.push((token, member.member_id.clone(), member.assignment.clone()));
            }
        }
        for (token, member_id, assignment) in synced {
            turn.synced(token, Ok(self.synced(assignment)));
            // Its session may have ended unnoticed while it waited.
            self.restart_session(&member_id, turn);
        }
        self.sync_expectations_met(turn);
    }

    fn sync_expectations_met(&self, turn: &mut Turn<'_>) {
        if self.pending_sync.is_empty() {
            turn.deadlines.cancel(&Deadline::Sync { group_id: self.group_id.clone() });
        }
    }

    /// The time for members to sync is over.
    pub(crate) fn sync_expired(&mut self, turn: &mut Turn<'_>) {
        if !matches!(self.state, State::CompletingRebalance | State::Stable) || self.pending_sync.is_empty() {
            return;
        }
        let member_ids: Vec<_> = self.pending_sync.iter().cloned().collect();
        for member_id in &member_ids {
            self.remove(member_id, turn);
        }
        self.prepare_rebalance(RebalanceCause::SyncExpired { member_ids }, turn);
    }

    /// Answers every waiting SyncGroup with `error`: this generation gets no assignment.
    pub(super) fn cancel_syncs(&mut self, error: &GroupError, turn: &mut Turn<'_>) {
        let mut answered = Vec::new();
        for member in self.members.values_mut() {
            member.assignment = Bytes::new();
            if let Some(token) = member.awaiting_sync.take() {
                turn.synced(token, Err(error.clone()));
                answered.push(member.member_id.clone());
            }
        }
        for member_id in answered {
            self.restart_session(&member_id, turn);
        }
    }

    pub(super) fn synced(&self, assignment: Bytes) -> SyncedGroup {
        SyncedGroup { protocol_type: self.protocol_type.clone(), protocol: self.protocol.clone(), assignment }
    }
}
