//! Removes the offsets of abandoned groups when the coordinators need their memory.

use std::sync::Arc;

use super::{
    Coordinator, Outcome,
    memory::{ENTRY_BYTES, MEMORY_PER_BYTE},
};
use crate::{Idle, offsets, pending::OffsetKey};

impl Coordinator {
    /// The groups with offsets that are past their retention period, which Kafka would have deleted.
    pub fn abandoned(&self, now_ms: i64) -> Vec<Idle> {
        let mut abandoned = Vec::new();
        for (id, group) in &self.groups {
            let mut since_ms = i64::MIN;
            let mut bytes = 0;
            for (topic, partition) in self.overdue_offsets(id, now_ms) {
                let Some(committed) = group.offset(&topic, partition) else { continue };
                since_ms =
                    since_ms.max(group.retention_start_ms(committed.commit_timestamp_ms).unwrap_or(now_ms));
                bytes += offsets::key_bytes(id, &topic) + committed.encoded_len();
            }

            if bytes > 0 {
                let own_bytes = if group.is_removable() { ENTRY_BYTES } else { 0 };
                abandoned.push(Idle {
                    since_ms,
                    id: Arc::clone(id),
                    bytes: MEMORY_PER_BYTE * (bytes + own_bytes),
                });
            }
        }
        abandoned
    }

    /// Removes the offsets that make a group one of the `abandoned`. Returns whether it still had any.
    pub fn evict(&mut self, group_id: &Arc<str>, now_ms: i64, outcome: &mut Outcome) -> bool {
        let overdue = self.overdue_offsets(group_id, now_ms);
        if overdue.is_empty() {
            return false;
        }

        for (topic, partition) in overdue {
            self.remove_offset(OffsetKey { group_id: Arc::clone(group_id), topic, partition }, outcome);
        }
        if self.groups.get(group_id).is_some_and(|group| group.offsets.is_empty() && group.is_removable()) {
            self.remove_group(group_id, outcome);
        }
        true
    }

    fn overdue_offsets(&self, group_id: &str, now_ms: i64) -> Vec<(Arc<str>, i32)> {
        let Some(group) = self.groups.get(group_id) else { return Vec::new() };
        offsets::expired(
            group,
            &group.offsets,
            now_ms - self.expiry_delay_ms,
            self.config.offsets_retention_ms,
        )
    }
}
