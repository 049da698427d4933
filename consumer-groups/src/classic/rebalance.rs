//! The join phase of a rebalance: waits for the members, picks the leader and protocol, and starts a generation.

use std::{collections::BTreeMap, sync::Arc};

use super::{ClassicGroup, GroupContext, InitialDelay, MIN_JOIN_WAIT_MS, Member, Withheld};
use crate::{
    GroupError, State,
    request::{Rebalance, RebalanceCause},
};

impl ClassicGroup {
    pub(super) fn rebalance_or_complete(&mut self, cause: RebalanceCause, context: &mut GroupContext<'_>) {
        match self.state {
            State::PreparingRebalance => self.complete_join_if_ready(context),
            State::Empty | State::CompletingRebalance | State::Stable => {
                self.prepare_rebalance(cause, context)
            }
            State::Dead | State::Assigning | State::Reconciling => {
                unreachable!("a group in memory is never dead")
            }
        }
    }

    pub(super) fn prepare_rebalance(&mut self, cause: RebalanceCause, context: &mut GroupContext<'_>) {
        if self.state == State::CompletingRebalance {
            self.cancel_syncs(&GroupError::RebalanceInProgress, context);
        }
        self.pending_sync.clear();
        context.deadlines.cancel(&self.sync_deadline());
        Rebalance { started_ms: context.now_ms, generation: self.generation, cause }
            .append_to(&mut self.rebalances);

        let was_empty = self.state == State::Empty;
        self.transition(State::PreparingRebalance, context);

        let delay_ms = i64::from(context.config.initial_rebalance_delay_ms);
        if was_empty && delay_ms > 0 {
            let remaining_ms = (self.rebalance_timeout_ms() - delay_ms).max(0);
            self.initial_delay = Some(InitialDelay { delay_ms, remaining_ms, member_added: false });
            context.set_timeout(self.join_deadline(), delay_ms);
        } else if was_empty || self.all_joined() {
            self.complete_join(context);
        } else {
            self.wait_for_joins(0, context);
        }
    }

    fn all_joined(&self) -> bool {
        self.members.len() == self.awaiting_join && self.pending_join.is_empty()
    }

    fn wait_for_joins(&self, at_least_ms: i64, context: &mut GroupContext<'_>) {
        context.set_timeout(self.join_deadline(), self.rebalance_timeout_ms().max(at_least_ms));
    }

    /// The longest rebalance timeout of any member.
    fn rebalance_timeout_ms(&self) -> i64 {
        self.members.values().map(|member| i64::from(member.rebalance_timeout_ms)).max().unwrap_or(0)
    }

    /// Handles expiry of the join phase: extends the initial delay or completes the join.
    pub(crate) fn join_expired(&mut self, context: &mut GroupContext<'_>) {
        if self.state != State::PreparingRebalance {
            return;
        }

        if let Some(initial) = &mut self.initial_delay
            && initial.member_added
            && initial.remaining_ms > 0
        {
            initial.member_added = false;
            let next_ms = i64::from(context.config.initial_rebalance_delay_ms).min(initial.remaining_ms);
            initial.remaining_ms = (initial.remaining_ms - initial.delay_ms).max(0);
            initial.delay_ms = next_ms;
            context.set_timeout(self.join_deadline(), next_ms);
        } else {
            self.complete_join(context);
        }
    }

    pub(super) fn complete_join_if_ready(&mut self, context: &mut GroupContext<'_>) {
        if self.state == State::PreparingRebalance && self.initial_delay.is_none() && self.all_joined() {
            self.complete_join(context);
        }
    }

    /// Begins the next generation with the members that joined.
    fn complete_join(&mut self, context: &mut GroupContext<'_>) {
        context.deadlines.cancel(&self.join_deadline());
        self.initial_delay = None;
        self.remove_absent_dynamic_members(context);

        if self.members.is_empty() {
            self.begin_empty_generation(context);
        } else if self.try_elect_joined_leader() {
            self.begin_generation(context);
        } else {
            // Only static members remain and none has rejoined. They stay in the group until their sessions expire.
            self.wait_for_joins(MIN_JOIN_WAIT_MS, context);
        }
    }

    fn remove_absent_dynamic_members(&mut self, context: &mut GroupContext<'_>) {
        let absent: Vec<_> = self
            .members
            .values()
            .filter(|member| member.awaiting_join.is_none() && member.instance_id.is_none())
            .map(|member| member.member_id.clone())
            .collect();
        for member_id in &absent {
            self.remove(member_id, context);
        }
    }

    /// Ensures that the leader is a member that has rejoined. Returns `false` if none has.
    fn try_elect_joined_leader(&mut self) -> bool {
        let has_rejoined = |member: &Member| member.awaiting_join.is_some();
        let leader = self.leader.as_ref().and_then(|leader_id| self.members.get(leader_id));
        if leader.is_some_and(has_rejoined) {
            return true;
        }

        let Some(successor) = self.members.values().find(|member| has_rejoined(member)) else { return false };
        self.leader = Some(successor.member_id.clone());
        true
    }

    /// Wraps around to 1, so that a generation is never negative.
    fn next_generation(&self) -> i32 {
        self.generation.checked_add(1).unwrap_or(1)
    }

    fn begin_empty_generation(&mut self, context: &mut GroupContext<'_>) {
        self.generation = self.next_generation();
        self.protocol = None;
        self.leader = None;
        self.subscribed = self.subscribed_topics();
        self.transition(State::Empty, context);

        let stored = self.metadata().encode();
        self.store(stored, context);
        self.withheld.replace(Withheld::default(), &self.group_id, &mut context.outcome.records);
    }

    /// Responds to the members' JoinGroup requests, and starts waiting for their SyncGroup requests.
    fn begin_generation(&mut self, context: &mut GroupContext<'_>) {
        self.generation = self.next_generation();
        self.protocol = self.select_protocol();
        self.subscribed = self.subscribed_topics();
        self.transition(State::CompletingRebalance, context);

        self.pending_sync = self.members.keys().cloned().collect();
        for member_id in self.pending_sync.clone() {
            if let Some(token) = self.take_awaiting_join(&member_id) {
                context.reply_to_join(token, Ok(self.join_response(&member_id)));
            }
            self.restart_session(&member_id, context);
            if let Some(member) = self.members.get_mut(&member_id) {
                member.is_new = false;
            }
        }

        context.set_timeout(self.sync_deadline(), self.rebalance_timeout_ms());
    }

    /// Each member votes for its preferred protocol among those that all members support. Ties go to the name that
    /// sorts first.
    pub(super) fn select_protocol(&self) -> Option<Arc<str>> {
        let all_support = |name: &Arc<str>| self.supported.get(name) == Some(&self.members.len());
        let mut votes: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for member in self.members.values() {
            if let Some((name, _)) = member.protocols.iter().find(|(name, _)| all_support(name)) {
                *votes.entry(name).or_default() += 1;
            }
        }

        // `max_by_key` returns the last of several maxima, hence the reversal.
        votes.into_iter().rev().max_by_key(|&(_, count)| count).map(|(name, _)| name.clone())
    }
}
