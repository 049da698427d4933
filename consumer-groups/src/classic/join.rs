//! JoinGroup: admits new, known and static members.

use std::sync::Arc;

use bytes::Bytes;

use super::{ClassicGroup, GroupContext, MAX_PROTOCOLS_SIZE_FACTOR, Member};
use crate::{
    GroupError, State,
    request::{JoinGroup, JoinedGroup, JoinedMember, RebalanceCause, Token},
};

impl ClassicGroup {
    /// Handles JoinGroup. `new_member_id` is used if the request has no member ID.
    pub(crate) fn join(
        &mut self,
        request: JoinGroup,
        token: Token,
        new_member_id: Arc<str>,
        context: &mut GroupContext<'_>,
    ) {
        let max_size = context.config.max_size;
        if !self.has_room_for(&request.member_id, max_size) {
            self.remove(&request.member_id, context);
            context.reply_to_join(token, Err(GroupError::GroupFull { max_size }));
            self.complete_join_if_ready(context);
            return;
        }

        let bytes: usize = request.protocols.iter().map(|(_, metadata)| metadata.len()).sum();
        if bytes > context.config.max_record_bytes.saturating_mul(MAX_PROTOCOLS_SIZE_FACTOR) {
            context.reply_to_join(token, Err(GroupError::GroupTooLarge { bytes }));
            return;
        }
        if !self.supports(&request.protocol_type, &request.protocols) {
            context.reply_to_join(token, Err(GroupError::InconsistentProtocol));
            return;
        }

        if request.member_id.is_empty() {
            self.join_new(request, token, new_member_id, context);
        } else {
            self.join_known(request, token, context);
        }
    }

    fn join_new(
        &mut self,
        request: JoinGroup,
        token: Token,
        new_member_id: Arc<str>,
        context: &mut GroupContext<'_>,
    ) {
        if let Some(instance_id) = &request.instance_id {
            match self.static_members.get(instance_id).cloned() {
                Some(old_id) => self.replace_static(&old_id, new_member_id, request, token, context),
                None => self.add_and_rebalance(request, token, new_member_id, context),
            }
        } else if request.requires_known_member_id {
            self.pending_join.insert(new_member_id.clone());
            context.set_timeout(self.session_deadline(&new_member_id), i64::from(request.session_timeout_ms));
            context.reply_to_join(token, Err(GroupError::MemberIdRequired { member_id: new_member_id }));
        } else {
            self.add_and_rebalance(request, token, new_member_id, context);
        }
    }

    fn join_known(&mut self, request: JoinGroup, token: Token, context: &mut GroupContext<'_>) {
        let member_id = request.member_id.clone();
        if self.pending_join.contains(&member_id) {
            match request.instance_id {
                None => self.add_and_rebalance(request, token, member_id, context),
                // Only dynamic members are asked to rejoin with an assigned member ID, so a pending ID cannot belong to
                // this static member.
                Some(_) => context.reply_to_join(token, Err(GroupError::UnknownMember)),
            }
            return;
        }

        if let Err(error) = self.check_member(&member_id, request.instance_id.as_ref()) {
            context.reply_to_join(token, Err(error));
            return;
        }

        let unchanged =
            self.members.get(&member_id).is_some_and(|member| member.protocols == request.protocols);
        let is_leader = self.leader.as_ref() == Some(&member_id);
        match self.state {
            State::CompletingRebalance if unchanged => {
                // The member missed its last JoinGroup response. Nothing has changed since, so send the same response
                // again.
                context.reply_to_join(token, Ok(self.join_response(&member_id)));
            }
            State::Stable if unchanged && !is_leader => {
                let joined = JoinedGroup { members: Vec::new(), ..self.join_response(&member_id) };
                context.reply_to_join(token, Ok(joined));
            }
            State::PreparingRebalance | State::CompletingRebalance | State::Stable => {
                let reason = request.reason.clone();
                let cause = if unchanged && is_leader {
                    RebalanceCause::LeaderRejoined { member_id: member_id.clone(), reason }
                } else {
                    RebalanceCause::MetadataChanged { member_id: member_id.clone(), reason }
                };
                self.update(&member_id, request, token, context);
                self.rebalance_or_complete(cause, context);
            }
            State::Empty | State::Dead | State::Assigning | State::Reconciling => {
                context.reply_to_join(token, Err(GroupError::UnknownMember))
            }
        }
    }

    /// Whether the group size limit allows this member to join.
    fn has_room_for(&self, member_id: &Arc<str>, max_size: usize) -> bool {
        match self.state {
            State::Empty | State::Dead | State::Assigning | State::Reconciling => true,
            // During a rebalance, only members that have already rejoined count toward the size limit. A group that is
            // over the limit therefore drops the members that rejoin last.
            State::PreparingRebalance => {
                self.awaiting_join < max_size
                    || self.members.get(member_id).is_some_and(|member| member.awaiting_join.is_some())
            }
            State::CompletingRebalance | State::Stable => {
                self.members.len() < max_size || self.members.contains_key(member_id)
            }
        }
    }

    /// Whether a joining member has the protocol type of the group, and a protocol in common with all of its members.
    fn supports(&self, protocol_type: &Arc<str>, protocols: &[(Arc<str>, Bytes)]) -> bool {
        if self.state == State::Empty {
            return !protocol_type.is_empty() && !protocols.is_empty();
        }

        let all_support =
            |name: &Arc<str>| self.supported.get(name).copied().unwrap_or(0) == self.members.len();
        self.protocol_type.as_ref() == Some(protocol_type)
            && protocols.iter().any(|(name, _)| all_support(name))
    }

    fn add_and_rebalance(
        &mut self,
        request: JoinGroup,
        token: Token,
        member_id: Arc<str>,
        context: &mut GroupContext<'_>,
    ) {
        if let Some(initial) = &mut self.initial_delay {
            initial.member_added = true;
        }
        if self.members.is_empty() {
            self.protocol_type = Some(request.protocol_type);
        }

        self.add(Member {
            member_id: member_id.clone(),
            instance_id: request.instance_id,
            client_id: request.client_id,
            client_host: request.client_host,
            rebalance_timeout_ms: request.rebalance_timeout_ms,
            session_timeout_ms: request.session_timeout_ms,
            protocols: request.protocols,
            assignment: Bytes::new(),
            awaiting_join: Some(token),
            awaiting_sync: None,
            is_new: true,
            has_seen_assignment: false,
        });
        context.set_timeout(self.session_deadline(&member_id), context.config.new_member_join_timeout_ms);

        let cause = RebalanceCause::MemberJoined { member_id, reason: request.reason };
        self.rebalance_or_complete(cause, context);
    }

    /// Handles a restarted static member, which joins without a member ID and replaces its previous incarnation.
    fn replace_static(
        &mut self,
        old_id: &Arc<str>,
        new_id: Arc<str>,
        request: JoinGroup,
        token: Token,
        context: &mut GroupContext<'_>,
    ) {
        if self.state == State::Stable {
            let bytes = self.record_bytes(&self.metadata_with(old_id, &new_id, &request).encode());
            if bytes > context.config.max_record_bytes {
                context.reply_to_join(token, Err(GroupError::GroupTooLarge { bytes }));
                return;
            }
        }

        let old_leader = self.leader.clone();
        let supports_skip_assignment = request.supports_skip_assignment;
        let instance_id = request.instance_id.clone().unwrap_or_default();

        self.rename(old_id, &new_id, context);
        if let Some(member) = self.members.get_mut(&new_id) {
            member.client_id = request.client_id.clone();
            member.client_host = request.client_host.clone();
        }
        self.update(&new_id, request, token, context);
        self.restart_session(&new_id, context);

        let cause = RebalanceCause::StaticMemberReplaced { member_id: new_id.clone(), instance_id };
        match self.state {
            State::Stable if self.protocol == self.select_protocol() => {
                // The assignment is still valid, so the member resumes without a rebalance.
                self.subscribed = self.subscribed_topics();
                let stored = self.metadata().encode();
                self.store(stored, context);

                // `update` has parked the JoinGroup request for a rebalance, but it is answered below.
                self.take_awaiting_join(&new_id);
                let mut joined = self.join_response(&new_id);
                if supports_skip_assignment {
                    joined.skip_assignment = self.leader.as_ref() == Some(&new_id);
                } else {
                    // If the restarted member is the group leader, it must not compute a new assignment. This client
                    // does not support `skip_assignment`. Instead, the response gives the leader's member ID from
                    // before the restart. That ID differs from the client's new one, so the client acts as a follower.
                    joined.leader = old_leader.unwrap_or_default();
                    joined.members = Vec::new();
                }
                context.reply_to_join(token, Ok(joined));
            }
            State::Stable => self.rebalance_or_complete(cause, context),
            // The group leader may already be computing an assignment that uses the old member ID. The new member ID
            // would get no partitions, so start another rebalance.
            State::CompletingRebalance => self.prepare_rebalance(cause, context),
            State::PreparingRebalance => self.complete_join_if_ready(context),
            State::Empty | State::Dead | State::Assigning | State::Reconciling => {
                unreachable!("group {} has a member and is {}", self.group_id, self.state)
            }
        }
    }

    /// The JoinGroup response for a member. Only the leader is told who the members are.
    pub(super) fn join_response(&self, member_id: &Arc<str>) -> JoinedGroup {
        let protocol = self.protocol.clone().unwrap_or_default();
        let members = if self.leader.as_ref() == Some(member_id) {
            let joined_member = |member: &Member| JoinedMember {
                member_id: member.member_id.clone(),
                instance_id: member.instance_id.clone(),
                metadata: member.metadata(&protocol),
            };
            self.members.values().map(joined_member).collect()
        } else {
            Vec::new()
        };

        JoinedGroup {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone().unwrap_or_default(),
            skip_assignment: false,
            member_id: member_id.clone(),
            members,
        }
    }
}
