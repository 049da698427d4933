//! Checks a request against the limits before the coordinator takes it.

use std::sync::Arc;

use super::{GroupConfig, MAX_STRING_BYTES};
use crate::{
    error::GroupError,
    offsets,
    request::{JoinGroup, OffsetCommit, Request, Response},
};

impl Request {
    /// Returns the error response for a request that is invalid regardless of group state. `Coordinator::handle` runs
    /// this check first. Callers also run the check before looking up the coordinator. As in Kafka, the client then
    /// gets this error even if the coordinator is on another broker or still loading.
    pub fn rejection(&self, config: &GroupConfig) -> Option<Response> {
        match self {
            Self::JoinGroup(join) => join.check(config).err().map(|error| Response::JoinGroup(Err(error))),
            Self::SyncGroup(sync) if sync.group_id.is_empty() => {
                Some(Response::SyncGroup(Err(GroupError::InvalidGroupId)))
            }
            Self::Heartbeat(heartbeat) if heartbeat.group_id.is_empty() => {
                Some(Response::Heartbeat(Err(GroupError::InvalidGroupId)))
            }
            Self::LeaveGroup(leave) if leave.group_id.is_empty() => {
                Some(Response::LeaveGroup(Err(GroupError::InvalidGroupId)))
            }
            Self::OffsetDelete(delete) if delete.group_id.is_empty() => {
                Some(Response::OffsetDelete(Err(GroupError::InvalidGroupId)))
            }
            Self::OffsetCommit(commit) | Self::TransactionalCommit(commit, _)
                if commit.group_id.len() > MAX_STRING_BYTES =>
            {
                Some(Response::OffsetCommit(Err(GroupError::InvalidGroupId)))
            }
            _ => None,
        }
    }
}

impl OffsetCommit {
    /// Total size of the commit's record keys and metadata strings.
    pub(super) fn bytes(&self) -> usize {
        self.offsets
            .iter()
            .map(|offset| offsets::key_bytes(&self.group_id, &offset.topic) + offset.metadata.len())
            .sum()
    }
}

impl JoinGroup {
    fn check(&self, config: &GroupConfig) -> Result<(), GroupError> {
        if self.group_id.is_empty() || self.group_id.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId);
        }

        let timeout_ms = self.session_timeout_ms;
        let min_ms = config.min_session_timeout_ms;
        let max_ms = config.max_session_timeout_ms;
        if !(min_ms..=max_ms).contains(&timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout { timeout_ms, min_ms, max_ms });
        }
        Ok(())
    }

    /// Rejects strings that are too long for the group's record.
    pub(super) fn check_lengths(&self) -> Result<(), GroupError> {
        let too_long = |text: &Arc<str>| text.len() > MAX_STRING_BYTES;
        if too_long(&self.protocol_type) || self.protocols.iter().any(|(name, _)| too_long(name)) {
            return Err(GroupError::InconsistentProtocol);
        }
        if too_long(&self.member_id)
            || self.instance_id.as_ref().is_some_and(too_long)
            || too_long(&self.client_id)
        {
            return Err(GroupError::UnknownMember);
        }
        Ok(())
    }
}
