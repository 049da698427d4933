//! Estimates how much memory groups use, and how much a request would add.

use super::{Coordinator, MAX_COMMIT_BYTES};
use crate::{
    assigned::{JOIN_GROUP_EPOCH, MemberHeartbeat},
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
        let is_leaving = self.epoch < 0;
        if is_leaving {
            return 0;
        }

        let name_bytes: usize = self.names.iter().flatten().map(String::len).sum();
        let optional_bytes: usize =
            [&self.pattern, &self.rack, &self.instance_id].into_iter().flatten().map(String::len).sum();
        let id_bytes = self.client_id.len() + self.group_id.len() + self.member_id.len();

        let is_new = self.epoch == JOIN_GROUP_EPOCH;
        member_growth(is_new, name_bytes + optional_bytes + id_bytes)
    }
}

impl Coordinator {
    /// Estimated memory use of all groups. Takes time linear in the number of members.
    pub fn memory(&self) -> usize {
        let mut bytes = self.live_bytes();
        for (group_id, group) in &self.groups {
            // One entry for the group, and one for each member.
            let entries = 1 + group.members();
            bytes += group_id.len() + entries * ENTRY_BYTES + group.classic.unstored_bytes();
        }
        MEMORY_PER_BYTE * bytes
    }

    /// Estimates how much memory a request may add. Zero for routine requests to an existing group.
    pub fn growth(&self, request: &Request) -> usize {
        match request {
            Request::JoinGroup(join) => {
                let bytes = join.group_id.len()
                    + join.client_id.len()
                    + join.protocol_type.len()
                    + join.instance_id.as_deref().map_or(0, str::len)
                    + crate::classic::protocol_bytes(&join.protocols);
                member_growth(join.member_id.is_empty(), bytes)
            }
            Request::SyncGroup(sync) => {
                sync.assignments.iter().map(|(_, assignment)| member_growth(false, assignment.len())).sum()
            }
            // An oversized commit will be rejected, so it adds nothing.
            Request::OffsetCommit(commit) | Request::TransactionalCommit(commit, _)
                if commit.bytes() > MAX_COMMIT_BYTES =>
            {
                0
            }
            Request::OffsetCommit(commit) => self.growth_of_offsets(commit),
            Request::TransactionalCommit(commit, _) => {
                let pending_bytes = commit.offsets.iter().map(|offset| offset_bytes(commit, offset)).sum();
                self.growth_of_offsets(commit).max(member_growth(false, pending_bytes))
            }
            _ => 0,
        }
    }

    fn growth_of_offsets(&self, commit: &OffsetCommit) -> usize {
        let group = self.groups.get(&commit.group_id);
        let group_growth = member_growth(group.is_none(), 0);

        let mut added_bytes = 0;
        for new in &commit.offsets {
            let old = group.and_then(|group| group.offset(&new.topic, new.partition));
            added_bytes += match old {
                Some(old) => new.metadata.len().saturating_sub(old.metadata.len()),
                None => offset_bytes(commit, new),
            };
        }
        group_growth + MEMORY_PER_BYTE * added_bytes
    }
}

fn offset_bytes(commit: &OffsetCommit, offset: &PartitionCommit) -> usize {
    OFFSET_BYTES + offsets::key_bytes(&commit.group_id, &offset.topic) + offset.metadata.len()
}
