//! Estimates of the memory that groups take, and that a request adds to it.

use super::{Coordinator, MAX_COMMIT_BYTES};
use crate::{
    assigned::MemberHeartbeat,
    offsets,
    request::{OffsetCommit, PartitionCommit, Request},
};

/// Bytes of memory for each byte of state: its structures, its stored record, and a copy while the log is rewritten.
pub const MEMORY_PER_BYTE: usize = 3;
/// What a group or a member takes beside its texts. That includes room for requests up to this size, which therefore add nothing.
pub const ENTRY_BYTES: usize = 1024;
/// What an offset takes beside its key and metadata.
const OFFSET_BYTES: usize = 64;

/// What a member's request of this size may add.
fn of_member(is_new: bool, bytes: usize) -> usize {
    if is_new || bytes > ENTRY_BYTES { MEMORY_PER_BYTE * (ENTRY_BYTES + bytes) } else { 0 }
}

impl MemberHeartbeat {
    /// See [`Coordinator::growth`].
    pub fn growth(&self) -> usize {
        let texts = self
            .names
            .iter()
            .flatten()
            .chain([&self.pattern, &self.rack, &self.instance_id].into_iter().flatten());
        let bytes = texts.chain([&self.client_id]).map(String::len).sum::<usize>()
            + self.group_id.len()
            + self.member_id.len();
        if self.epoch < 0 { 0 } else { of_member(self.epoch == 0, bytes) }
    }
}

impl Coordinator {
    /// About how much memory the groups take. It looks at every member.
    pub fn memory(&self) -> usize {
        let groups = self
            .groups
            .iter()
            .map(|(id, it)| id.len() + (1 + it.members()) * ENTRY_BYTES + it.classic.unstored_bytes());
        MEMORY_PER_BYTE * (self.live_bytes() + groups.sum::<usize>())
    }

    /// About how much memory a request may add. That is nothing for the ordinary requests of a group that exists.
    pub fn growth(&self, request: &Request) -> usize {
        match request {
            Request::JoinGroup(join) => {
                let texts = [&join.group_id, &join.client_id, &join.protocol_type]
                    .into_iter()
                    .chain(&join.instance_id);
                let bytes =
                    texts.map(|it| it.len()).sum::<usize>() + crate::classic::protocol_bytes(&join.protocols);
                of_member(join.member_id.is_empty(), bytes)
            }
            Request::SyncGroup(sync) => {
                sync.assignments.iter().map(|(_, it)| of_member(false, it.len())).sum()
            }
            // it is rejected for its size
            Request::OffsetCommit(commit) | Request::TransactionalCommit(commit, _)
                if commit.bytes() > MAX_COMMIT_BYTES =>
            {
                0
            }
            Request::OffsetCommit(commit) => self.growth_of_offsets(commit),
            Request::TransactionalCommit(commit, _) => {
                let pending = commit.offsets.iter().map(|it| offset_bytes(commit, it)).sum();
                self.growth_of_offsets(commit).max(of_member(false, pending))
            }
            _ => 0,
        }
    }

    fn growth_of_offsets(&self, commit: &OffsetCommit) -> usize {
        let group = self.groups.get(&commit.group_id);
        let added = |new: &PartitionCommit| match group
            .and_then(|it| it.offsets.get(&new.topic)?.get(&new.partition))
        {
            Some(old) => new.metadata.len().saturating_sub(old.metadata.len()),
            None => offset_bytes(commit, new),
        };
        of_member(group.is_none(), 0) + MEMORY_PER_BYTE * commit.offsets.iter().map(added).sum::<usize>()
    }
}

fn offset_bytes(commit: &OffsetCommit, offset: &PartitionCommit) -> usize {
    OFFSET_BYTES + offsets::key_bytes(&commit.group_id, &offset.topic) + offset.metadata.len()
}
