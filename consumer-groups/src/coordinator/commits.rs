//! Commits, fetches, deletes and expires offsets.

use std::collections::{BTreeMap, BTreeSet};

use super::{Coordinator, Group, MAX_COMMIT_BYTES, MAX_STRING_BYTES, Outcome, offset_record};
use crate::{
    Producer,
    deadlines::Deadline,
    error::GroupError,
    offsets,
    pending::{OffsetKey, PendingEntry},
    record::Record,
    request::{CommittedOffset, OffsetCommit, OffsetDelete, OffsetFetch, OffsetsByTopic},
    transactions::Partitions,
};

impl Coordinator {
    pub(super) fn commit_offsets(
        &mut self,
        commit: &OffsetCommit,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        if self.admit_paused_seek(commit, now_ms)? {
            return self.write_offsets(commit, None, &Partitions::new(), now_ms, outcome);
        }

        let ignored = self.ignored_offsets(commit, now_ms);
        let generation = commit.generation;
        match self.groups.get(&commit.group_id) {
            Some(Group { assigned: Some(group), .. }) => {
                let in_transaction = false;
                group.check_commit(commit, &ignored, in_transaction)?;
            }
            Some(_) => {
                let checked = self.with_classic_group(&commit.group_id, now_ms, outcome, |group, context| {
                    group.admit_commit(&commit.member_id, commit.instance_id.as_ref(), generation, context)
                });
                checked.unwrap_or(Ok(()))?;
            }
            // A client that is not a member commits without a generation. Storing its offsets creates the group.
            None if generation < 0 => {}
            None if commit.supports_group_not_found => return Err(GroupError::GroupNotFound),
            None => return Err(GroupError::IllegalGeneration { generation }),
        }

        if !ignored.is_empty() && self.is_reset_by_newcomer(commit, now_ms) {
            return Err(GroupError::IllegalGeneration { generation });
        }

        // A coordinator that has taken over during the pause does not know of an earlier seek.
        self.guard_if_released(&commit.group_id, &ignored);
        self.write_offsets(commit, None, &ignored, now_ms, outcome)
    }

    pub(super) fn commit_in_transaction(
        &mut self,
        commit: &OffsetCommit,
        producer: Producer,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        match self.groups.get(&commit.group_id) {
            Some(Group { assigned: Some(group), .. }) => {
                let in_transaction = true;
                group.check_commit(commit, &Partitions::new(), in_transaction)?;
            }
            Some(group) => group.classic.check_transactional_commit(
                &commit.member_id,
                commit.instance_id.as_ref(),
                commit.generation,
            )?,
            None if commit.generation >= 0 => {
                return Err(GroupError::IllegalGeneration { generation: commit.generation });
            }
            None => {}
        }

        // A transaction must not commit its output without its offsets. This error makes the producer abort it.
        if !self.taken_from_committer(commit, now_ms).is_empty() {
            return Err(GroupError::IllegalGeneration { generation: commit.generation });
        }
        self.write_offsets(commit, Some(producer), &Partitions::new(), now_ms, outcome)
    }

    /// Whether the commit has a topic in which its group has no offset yet.
    pub fn is_first_commit(&self, commit: &OffsetCommit) -> bool {
        let Some(group) = self.groups.get(&commit.group_id) else { return true };
        commit.offsets.iter().any(|partition| !group.offsets.contains_key(&partition.topic))
    }

    /// Stores those of the offsets whose partitions have none, whether or not the group has members.
    ///
    /// # Errors
    /// The commit is too large.
    pub fn commit_if_absent(
        &mut self,
        mut commit: OffsetCommit,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        let group_id = &commit.group_id;
        commit.offsets.retain(|new| {
            let stored = self.find_offset(group_id, &new.topic, new.partition);
            let has_offset = stored.is_some_and(|stored| stored.is_of(new.topic_id) && stored.offset >= 0);
            !has_offset && !self.pending.has(&OffsetKey::new(group_id, &new.topic, new.partition))
        });

        self.write_offsets(&commit, None, &Partitions::new(), now_ms, outcome)?;
        self.schedule_expiry(now_ms);
        Ok(())
    }

    /// Writes the offsets of a validated commit, except for those of the `ignored` partitions.
    fn write_offsets(
        &mut self,
        commit: &OffsetCommit,
        transaction: Option<Producer>,
        ignored: &Partitions,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let bytes = commit.bytes();
        if bytes > MAX_COMMIT_BYTES {
            return Err(GroupError::CommitTooLarge { bytes, max_bytes: MAX_COMMIT_BYTES });
        }

        let max_bytes = self.config.offset_metadata_max_bytes.min(MAX_STRING_BYTES);
        let mut carrier = super::carried::Carrier::new(self, commit, now_ms);
        let mut results = Vec::with_capacity(commit.offsets.len());
        for partition in &commit.offsets {
            let bytes = partition.metadata.len();
            if bytes > max_bytes {
                results.push(Err(GroupError::OffsetMetadataTooLarge { bytes, max_bytes }));
                continue;
            }
            if partition.is_among(ignored) {
                results.push(Ok(()));
                continue;
            }

            let committed = CommittedOffset {
                offset: partition.offset,
                leader_epoch: partition.leader_epoch,
                metadata: partition.metadata.clone(),
                commit_timestamp_ms: now_ms,
                expire_timestamp_ms: commit
                    .retention_ms
                    .map(|retention_ms| now_ms.saturating_add(retention_ms)),
                topic_id: partition.topic_id,
                is_mirrored: false,
                log_epoch: self.log_epoch(&commit.group_id, partition),
                carried: carrier.carry(self, partition),
            };
            let offset_key = OffsetKey::new(&commit.group_id, &partition.topic, partition.partition);
            outcome.records.push(Record { transaction, ..offset_record(offset_key.clone(), &committed) });

            match transaction {
                Some(producer) => self.put_pending(producer, offset_key, committed),
                None => self.put_offset(&offset_key, committed, now_ms),
            }
            results.push(Ok(()));
        }
        Ok(results)
    }

    /// The requested partitions that have pending transactional offsets.
    pub(super) fn unstable(&self, fetch: &OffsetFetch) -> Partitions {
        let mut unstable = Partitions::new();
        if let Some(topics) = &fetch.topics {
            for (topic, partitions) in topics {
                for &partition in partitions {
                    let key = OffsetKey::new(&fetch.group_id, topic, partition);
                    if self.pending.has(&key) {
                        unstable.entry(key.topic).or_default().insert(partition);
                    }
                }
            }
        } else {
            for PendingEntry { key, .. } in self.pending.all() {
                if key.group_id == fetch.group_id {
                    unstable.entry(key.topic.clone()).or_default().insert(key.partition);
                }
            }
        }
        unstable
    }

    pub(super) fn fetch_offsets(&self, fetch: &OffsetFetch) -> OffsetsByTopic {
        let Some(group) = self.groups.get(&fetch.group_id) else { return OffsetsByTopic::new() };
        let Some(topics) = &fetch.topics else { return group.offsets.clone() };

        let mut found = OffsetsByTopic::new();
        for (topic, partitions) in topics {
            let Some(stored) = group.offsets.get(topic) else { continue };
            let wanted =
                partitions.iter().filter_map(|partition| Some((*partition, stored.get(partition)?.clone())));
            found.entry(topic.clone()).or_default().extend(wanted);
        }
        found
    }

    pub(super) fn delete_offsets(
        &mut self,
        delete: &OffsetDelete,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let group = self.groups.get(&delete.group_id).ok_or(GroupError::GroupNotFound)?;
        if !group.classic.allows_offset_deletion() {
            return Err(GroupError::NonEmptyGroup);
        }

        let mut results = Vec::with_capacity(delete.offsets.len());
        let mut deleted = BTreeSet::new();
        for (topic, partition) in &delete.offsets {
            if group.is_subscribed_to(topic) {
                results.push(Err(GroupError::SubscribedToTopic));
                continue;
            }
            if group.offset(topic, *partition).is_some() {
                deleted.insert((topic.clone(), *partition));
            }
            results.push(Ok(()));
        }

        for (topic, partition) in deleted {
            self.remove_offset(OffsetKey { group_id: delete.group_id.clone(), topic, partition }, outcome);
        }
        Ok(results)
    }

    /// Removes the expired offsets, and the empty groups that are left without offsets.
    pub(super) fn expire_offsets(&mut self, now_ms: i64, outcome: &mut Outcome) {
        let delayed_now_ms = now_ms - self.expiry_delay_ms;
        let retention_ms =
            if self.config.keeps_offsets { i64::MAX } else { self.config.offsets_retention_ms };

        let mut expired = Vec::new();
        let mut unused = Vec::new();
        for (group_id, group) in &self.groups {
            let expired_in_group = offsets::expired(group, &group.offsets, delayed_now_ms, retention_ms);
            let offset_count: usize = group.offsets.values().map(BTreeMap::len).sum();
            if expired_in_group.len() == offset_count && group.is_removable() {
                unused.push(group_id.clone());
            }
            for (topic, partition) in expired_in_group {
                expired.push(OffsetKey { group_id: group_id.clone(), topic, partition });
            }
        }

        for offset_key in expired {
            *self.expired.entry(offset_key.group_id.clone()).or_default() += 1;
            self.remove_offset(offset_key, outcome);
        }
        for group_id in unused {
            self.remove_group(&group_id, outcome);
        }
    }

    pub(super) fn schedule_expiry(&mut self, now_ms: i64) {
        if self.groups.is_empty() {
            self.deadlines.cancel(&Deadline::Expiry);
        } else if !self.deadlines.is_set(&Deadline::Expiry) {
            self.deadlines.set(Deadline::Expiry, now_ms + self.config.offsets_retention_check_interval_ms);
        }
    }
}
