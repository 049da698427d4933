//! Estimates how much memory groups use, and how much a request would add.

use super::{Coordinator, MAX_COMMIT_BYTES};
use crate::{
    assigned::MemberHeartbeat,
    offsets,
    request::{OffsetCommit, PartitionCommit, Request},
};

/// Bytes of memory per byte of group state. There are up to three copies: the in-memory structures, the encoded record,
/// and a snapshot while the log is compacted.
pub const MEMORY_PER_BYTE: usize = 3;
/// Estimated fixed memory overhead of a group or member, excluding strings. If an existing member sends a request of at
/// most this size, the request is assumed to add no memory, because this estimate covers it.
pub const ENTRY_BYTES: usize = 1024;
/// Fixed overhead of an offset, excluding its key and metadata.
const OFFSET_BYTES: usize = 64;

/// Estimated memory growth from a member's request of `bytes` bytes.
fn member_growth(is_new: bool, bytes: usize) -> usize {
    if is_new || bytes > ENTRY_BYTES { MEMORY_PER_BYTE * (ENTRY_BYTES + bytes) } else { 0 }
}

impl MemberHeartbeat {
    /// Estimates how much memory this heartbeat may add to the coordinator.
    pub fn growth(&self) -> usize {
        let texts = self
            .names
            .iter()
            .flatten()
            .chain([&self.pattern, &self.rack, &self.instance_id].into_iter().flatten());
        let bytes = texts.chain([&self.client_id]).map(String::len).sum::<usize>()
            + self.group_id.len()
            + self.member_id.len();
        if self.epoch < 0 { 0 } else { member_growth(self.epoch == 0, bytes) }
    }
}

impl Coordinator {
    /// Estimated memory use of all groups. Takes time linear in the number of members.
    pub fn memory(&self) -> usize {
        let groups = self
            .groups
            .iter()
            .map(|(id, it)| id.len() + (1 + it.members()) * ENTRY_BYTES + it.classic.unstored_bytes());
        MEMORY_PER_BYTE * (self.live_bytes() + groups.sum::<usize>())
    }

    /// Estimates how much memory a request may add. Zero for routine requests to an existing group.
    pub fn growth(&self, request: &Request) -> usize {
        match request {
            Request::JoinGroup(join) => {
                let texts = [&join.group_id, &join.client_id, &join.protocol_type]
                    .into_iter()
                    .chain(&join.instance_id);
                let bytes =
                    texts.map(|it| it.len()).sum::<usize>() + crate::classic::protocol_bytes(&join.protocols);
                member_growth(join.member_id.is_empty(), bytes)
            }
            Request::SyncGroup(sync) => {
                sync.assignments.iter().map(|(_, it)| member_growth(false, it.len())).sum()
            }
            // An oversized commit will be rejected, so it adds nothing.
            Request::OffsetCommit(commit) | Request::TransactionalCommit(commit, _)
                if commit.bytes() > MAX_COMMIT_BYTES =>
            {
                0
            }
            Request::OffsetCommit(commit) => self.growth_of_offsets(commit),
            Request::TransactionalCommit(commit, _) => {
                let pending = commit.offsets.iter().map(|it| offset_bytes(commit, it)).sum();
                self.growth_of_offsets(commit).max(member_growth(false, pending))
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
        member_growth(group.is_none(), 0) + MEMORY_PER_BYTE * commit.offsets.iter().map(added).sum::<usize>()
    }
}

fn offset_bytes(commit: &OffsetCommit, offset: &PartitionCommit) -> usize {
    OFFSET_BYTES + offsets::key_bytes(&commit.group_id, &offset.topic) + offset.metadata.len()
}
