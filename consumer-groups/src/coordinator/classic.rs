//! Hands the requests of the classic protocol to their group.

use std::sync::Arc;

use super::{Coordinator, Group, Outcome};
use crate::{
    error::GroupError,
    request::{GroupDescription, Heartbeat, JoinGroup, LeaveGroup, Response, SyncGroup, Token},
};

/// Maximum length of the client ID prefix in a generated member ID.
const MAX_MEMBER_ID_PREFIX_BYTES: usize = 1024;

impl Coordinator {
    pub(super) fn join(
        &mut self,
        join: JoinGroup,
        token: Token,
        entropy: u128,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        join.check_lengths()?;

        if !self.groups.contains_key(&join.group_id) {
            if !join.member_id.is_empty() {
                return Err(GroupError::UnknownMember);
            }
            self.groups.insert(join.group_id.clone(), Group::new(&join.group_id, now_ms));
        }

        let group_id = join.group_id.clone();
        let new_member_id = member_id(join.instance_id.as_ref().unwrap_or(&join.client_id), entropy);
        self.downgrade_if_empty(&group_id, now_ms, outcome);

        // A consumer or share group has no join phase, and responds at once.
        let joined = self.with_assigned_group(&group_id, now_ms, outcome, |group, context| {
            group.classic_join(&join, new_member_id.clone(), context)
        });
        if let Some(joined) = joined {
            outcome.replies.push((token, Response::JoinGroup(joined)));
            return Ok(());
        }

        self.with_classic_group(&group_id, now_ms, outcome, |group, context| {
            group.join(join, token, new_member_id, context)
        });
        self.remove_if_unused(&group_id);
        Ok(())
    }

    pub(super) fn sync(
        &mut self,
        sync: SyncGroup,
        token: Token,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        let group_id = sync.group_id.clone();
        self.with_classic_group(&group_id, now_ms, outcome, |group, context| group.sync(sync, token, context))
            .ok_or(GroupError::UnknownMember)
    }

    pub(super) fn classic_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        self.with_classic_group(&heartbeat.group_id, now_ms, outcome, |group, context| {
            group.heartbeat(heartbeat, context)
        })
        .unwrap_or(Err(GroupError::UnknownMember))
    }

    /// Returns one result per member in the request.
    pub(super) fn leave(
        &mut self,
        leave: &LeaveGroup,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Vec<Result<(), GroupError>> {
        let results = self.with_classic_group(&leave.group_id, now_ms, outcome, |group, context| {
            group.leave(leave, context)
        });
        let Some(results) = results else {
            return vec![Err(GroupError::UnknownMember); leave.members.len()];
        };

        self.remove_if_unused(&leave.group_id);
        results
    }

    /// `None` if no classic group has this ID.
    pub(super) fn describe_classic(&self, group_id: &str) -> Option<GroupDescription> {
        let group = self.groups.get(group_id)?;
        if group.assigned.is_some() {
            return None;
        }
        Some(group.classic.describe())
    }
}

/// Builds a member ID in Kafka's format: the client ID (or instance ID) followed by a random UUID.
fn member_id(name: &str, entropy: u128) -> Arc<str> {
    let uuid = uuid::Builder::from_random_bytes(entropy.to_be_bytes()).into_uuid();
    let prefix = &name[..name.floor_char_boundary(MAX_MEMBER_ID_PREFIX_BYTES)];
    format!("{prefix}-{uuid}").into()
}
