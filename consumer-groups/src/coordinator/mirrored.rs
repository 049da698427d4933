//! Offsets that a mirror copies from another cluster. They never replace the progress of a consumer in this one.

use std::{collections::BTreeMap, sync::Arc};

use super::{Coordinator, MAX_STRING_BYTES, Outcome, offset_record};
use crate::{
    GroupError,
    assigned::{Kind, PartitionId},
    pending::OffsetKey,
    request::{CommittedOffset, PartitionCommit},
};

/// An unchanged offset is written again after this share of the retention time, so that it does not expire.
const REFRESHES_PER_RETENTION: i64 = 4;

impl Coordinator {
    /// Stores the offsets that are absent or were copied too. Does nothing if the group has members.
    ///
    /// # Errors
    /// The ID is invalid, or is that of a share group.
    pub fn commit_mirrored(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        if group_id.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId);
        }
        if let Some(group) = self.groups.get(group_id) {
            if group.assigned.as_ref().is_some_and(|assigned| assigned.kind() == Kind::Share) {
                return Err(GroupError::OtherKind);
            }
            if group.members() > 0 {
                return Ok(());
            }
        }

        let refresh_ms = self.config.offsets_retention_ms / REFRESHES_PER_RETENTION;
        for commit in offsets {
            let PartitionCommit { topic, topic_id, partition, offset, metadata, .. } = commit;
            let metadata: Arc<str> = Arc::from(&metadata[..metadata.floor_char_boundary(MAX_STRING_BYTES)]);

            if let Some(stored) = self.find_offset(group_id, topic, *partition) {
                if !stored.is_mirrored {
                    continue;
                }
                let is_same =
                    stored.offset == *offset && stored.metadata == metadata && stored.topic_id == *topic_id;
                if is_same && now_ms - stored.commit_timestamp_ms < refresh_ms {
                    continue;
                }
            }

            // A write would supersede the offset of an open transaction.
            let key = OffsetKey::new(group_id, topic, *partition);
            if self.pending.has(&key) {
                continue;
            }

            let committed = CommittedOffset {
                offset: *offset,
                // The source's epochs mean nothing here. With a higher one, Java's consumer would read nothing.
                leader_epoch: -1,
                metadata,
                commit_timestamp_ms: now_ms,
                expire_timestamp_ms: None,
                topic_id: *topic_id,
                is_mirrored: true,
                log_epoch: self.log_epoch(group_id, commit),
                carried: crate::Carried::default(),
            };
            outcome.records.push(offset_record(key.clone(), &committed));
            self.put_offset(&key, committed, now_ms);
        }

        self.schedule_expiry(now_ms);
        Ok(())
    }

    /// Whether a consumer in this cluster has committed the group's offset of that partition.
    pub fn has_own_offset(&self, group_id: &str, commit: &PartitionCommit) -> bool {
        self.find_offset(group_id, &commit.topic, commit.partition).is_some_and(|stored| !stored.is_mirrored)
    }

    /// Marks the group's offsets of these partitions as copies, so that [`Self::commit_mirrored`] replaces them.
    ///
    /// # Errors
    /// The group has members, or an open transaction commits one of the offsets.
    pub fn release_to_mirror(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        let key_of = |commit: &PartitionCommit| OffsetKey::new(group_id, &commit.topic, commit.partition);
        let has_members = self.groups.get(group_id).is_some_and(|group| group.members() > 0);
        if has_members || offsets.iter().any(|commit| self.pending.has(&key_of(commit))) {
            return Err(GroupError::NonEmptyGroup);
        }

        for commit in offsets {
            let stored = self.find_offset(group_id, &commit.topic, commit.partition);
            let Some(own) = stored.filter(|stored| !stored.is_mirrored) else { continue };
            let released = CommittedOffset { is_mirrored: true, expire_timestamp_ms: None, ..own.clone() };
            outcome.records.push(offset_record(key_of(commit), &released));
            self.put_offset(&key_of(commit), released, now_ms);
        }
        Ok(())
    }

    /// Whether the group's offset in a partition is a copy that no consumer has replaced.
    pub fn has_mirrored_offset(&self, group_id: &str, topic: &str, partition: i32) -> bool {
        self.find_offset(group_id, topic, partition).is_some_and(|stored| stored.is_mirrored)
    }

    /// Moves the start offsets of a share group forward, and creates the group if necessary. What lies below them is
    /// finished at the source. Does nothing while the group has consumers. Returns whether an offset has moved.
    ///
    /// # Errors
    /// The ID is invalid, or is that of another kind of group.
    pub fn advance_mirrored(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<bool, GroupError> {
        self.make(group_id, Kind::Share, now_ms, outcome)?;
        if self.has_share_consumers(group_id) {
            return Ok(false);
        }
        Ok(self.move_starts(group_id, offsets, |current, copied| current < copied, outcome))
    }

    /// Like [`Self::advance_mirrored`], but also moves start offsets back.
    ///
    /// # Errors
    /// Also if the group has consumers.
    pub fn reset_mirrored(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<bool, GroupError> {
        if self.has_share_consumers(group_id) {
            return Err(GroupError::NonEmptyGroup);
        }
        self.make(group_id, Kind::Share, now_ms, outcome)?;
        Ok(self.move_starts(group_id, offsets, |current, copied| current != copied, outcome))
    }

    fn has_share_consumers(&self, group_id: &str) -> bool {
        self.groups.get(group_id).is_some_and(|group| group.members() > 0) || self.ledger.is_active(group_id)
    }

    /// `should_move` gets the current start offset and the copied one.
    fn move_starts(
        &mut self,
        group_id: &Arc<str>,
        offsets: &[PartitionCommit],
        should_move: fn(i64, i64) -> bool,
        outcome: &mut Outcome,
    ) -> bool {
        let progress = self.ledger.progress_by_partition(group_id);
        let mut moved: BTreeMap<_, BTreeMap<i32, i64>> = BTreeMap::new();
        for offset in offsets {
            let partition = PartitionId::new(offset.topic_id, offset.partition);
            if progress.get(&partition).is_none_or(|current| should_move(current.start, offset.offset)) {
                self.ledger.reset(group_id, partition, offset.offset, &mut outcome.records);
                moved.entry(offset.topic_id).or_default().insert(offset.partition, offset.offset);
            }
        }

        // Once a topic has begun, a partition without an offset starts at its first record instead of at `latest`.
        for (topic, starts) in &moved {
            self.ledger.begin(group_id, *topic, starts, &mut outcome.records);
            self.note_start_epochs(group_id, *topic, outcome);
        }
        !moved.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{GroupConfig, Request, Token, request::OffsetCommit};

    fn at(offsets: &[(i32, i64)]) -> Vec<PartitionCommit> {
        let commit = |(partition, offset): &(i32, i64)| PartitionCommit {
            topic: "orders".into(),
            topic_id: Uuid::from_u128(1),
            partition: *partition,
            offset: *offset,
            leader_epoch: 50,
            metadata: "m".into(),
        };
        offsets.iter().map(commit).collect()
    }

    #[test]
    fn a_copied_offset_follows_the_source_until_a_consumer_commits() {
        let mut coordinator = Coordinator::new(GroupConfig::default());
        let copy = |coordinator: &mut Coordinator, offsets: &[(i32, i64)], now_ms| {
            let mut outcome = Outcome::default();
            coordinator.commit_mirrored(&"g".into(), &at(offsets), now_ms, &mut outcome).unwrap();
            coordinator.check_invariants();
            outcome.records.len()
        };
        assert_eq!(copy(&mut coordinator, &[(0, 700), (1, 700)], 0), 2);
        assert_eq!(copy(&mut coordinator, &[(0, 700), (1, 3)], 1), 1, "a rewind is copied, and nothing else");
        let commit = OffsetCommit {
            group_id: "g".into(),
            member_id: "".into(),
            instance_id: None,
            generation: -1,
            supports_group_not_found: true,
            retention_ms: None,
            offsets: at(&[(0, 800)]),
        };
        coordinator.handle(Request::OffsetCommit(commit), Token(1), 7, 2);
        let mut reloaded = Coordinator::new(GroupConfig::default());
        for record in coordinator.snapshot_records() {
            reloaded.replay(&record.key, record.value.as_deref()).unwrap();
        }
        assert_eq!(copy(&mut reloaded, &[(0, 701), (1, 4)], 3), 1);
        let stored = reloaded.offsets().map(|it| (it.committed.offset, it.committed.leader_epoch));
        assert_eq!(Vec::from_iter(stored), [(800, 50), (4, -1)]);
        let later_ms = GroupConfig::default().offsets_retention_ms / 2;
        assert_eq!(copy(&mut reloaded, &[(0, 701), (1, 4)], later_ms), 1, "it must not expire");
    }

    #[test]
    fn a_share_group_only_moves_forward() {
        let mut coordinator = Coordinator::new(GroupConfig::default());
        let moved = [40, 30, 50].map(|start| {
            coordinator.advance_mirrored(&"q".into(), &at(&[(0, start)]), 0, &mut Outcome::default()).unwrap()
        });
        assert_eq!(moved, [true, false, true]);
        assert_eq!(
            coordinator.ledger().progress_by_partition("q")[&PartitionId::new(Uuid::from_u128(1), 0)].start,
            50
        );
        assert!(coordinator.ledger().has_begun("q", Uuid::from_u128(1)));
    }
}
