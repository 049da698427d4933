//! Hands a group's progress in a topic over to a mirror that has adopted the topic, so that it follows the source's.

use std::{collections::BTreeMap, sync::Arc};

use uuid::Uuid;

use super::{Coordinator, Outcome, offset_record};
use crate::{
    GroupError,
    assigned::PartitionId,
    pending::OffsetKey,
    request::{CommittedOffset, PartitionCommit},
};

impl Coordinator {
    /// Whether the group has members, or has recently had a consumer that is none.
    pub fn has_consumers(&self, group_id: &str) -> bool {
        self.groups.get(group_id).is_some_and(|group| group.members() > 0) || self.ledger.is_active(group_id)
    }

    /// Stores offsets as copied ones, whoever has committed the current ones.
    ///
    /// # Errors
    /// The group has consumers.
    pub fn adopt_offsets(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        if self.has_consumers(group_id) {
            return Err(GroupError::NonEmptyGroup);
        }

        for commit in offsets {
            let committed = CommittedOffset {
                offset: commit.offset,
                leader_epoch: -1,
                metadata: Arc::clone(&commit.metadata),
                commit_timestamp_ms: now_ms,
                expire_timestamp_ms: None,
                topic_id: commit.topic_id,
                is_mirrored: true,
                log_epoch: self.log_epoch(group_id, commit),
                carried: crate::Carried::default(),
            };
            let key = OffsetKey::new(group_id, &commit.topic, commit.partition);
            outcome.records.push(offset_record(key.clone(), &committed));
            self.put_offset(&key, committed, now_ms);
        }

        self.schedule_expiry(now_ms);
        Ok(())
    }

    /// Sets a share group's start offsets in a topic, by partition, and discards its delivery state there.
    ///
    /// # Errors
    /// The group has consumers.
    pub fn adopt_starts(
        &mut self,
        group_id: &Arc<str>,
        topic: Uuid,
        starts: &BTreeMap<i32, i64>,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        if self.has_consumers(group_id) {
            return Err(GroupError::NonEmptyGroup);
        }

        for (index, start) in starts {
            self.ledger.reset(group_id, PartitionId::new(topic, *index), *start, &mut outcome.records);
        }
        self.ledger.begin(group_id, topic, starts, &mut outcome.records);
        self.note_start_epochs(group_id, topic, outcome);
        Ok(())
    }
}
