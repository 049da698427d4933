//! Offsets in partitions that lose their last records: in a recovery, or in a power cut with `write.caching`.
//!
//! New records then reuse the lost offsets, so comparing an offset with the log's end does not show whether it is still
//! right. Each offset and each queue therefore notes a leader epoch, and the partition's leader tells how much of that
//! epoch's log has survived.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Coordinator, Outcome, offset_record};
use crate::{
    assigned::PartitionId,
    request::{CommittedOffset, PartitionCommit},
};

/// A partition, and the leader epoch in which an offset in it was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EpochPosition {
    pub partition: PartitionId,
    pub leader_epoch: i32,
}

/// What a loss has left of the log of a `EpochPosition`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivors {
    /// The offsets from here on belong to new records.
    pub end_offset: i64,
    /// The partition's current epoch.
    pub leader_epoch: i32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lowered {
    pub group_id: Arc<str>,
    pub partition: PartitionId,
    pub from: i64,
    pub to: i64,
}

impl CommittedOffset {
    /// Moves the offset into the current epoch, and back to the first new record if it is beyond that.
    pub fn fit_to(&mut self, survivors: Survivors) {
        self.log_epoch = Some(survivors.leader_epoch);
        self.offset = self.offset.min(survivors.end_offset);
        if let Some(seek) = &mut self.carried.seek {
            seek.from = seek.from.min(survivors.end_offset);
        }
        // Some clients commit the epoch that they have fetched with every later offset, which would then be lowered too.
        self.leader_epoch = -1;
    }
}

impl Coordinator {
    /// The epoch to store with a commit. A node that has just started may know none.
    pub(super) fn log_epoch(&self, group_id: &str, commit: &PartitionCommit) -> Option<i32> {
        let leader_epoch = self.catalog.leader_epoch(PartitionId::new(commit.topic_id, commit.partition));
        let of_last_commit = || self.find_offset(group_id, &commit.topic, commit.partition)?.log_epoch;
        // Go clients send 0 for an unknown epoch.
        let of_client = (commit.leader_epoch > 0).then_some(commit.leader_epoch);
        let latest = leader_epoch.or_else(of_last_commit);

        // A consumer that has not noticed a loss yet commits an offset of the old log.
        if let (Some(of_client), Some(latest)) = (of_client, latest)
            && self.catalog.has_jumped(of_client, latest)
        {
            return Some(of_client);
        }
        latest.or(of_client)
    }

    /// Notes the current leader epoch in a queue's partitions that have none. Call this after setting start offsets:
    /// records may be lost before a leader loads the queue, and only an offset with an epoch can then be lowered.
    pub fn note_start_epochs(&mut self, group_id: &str, topic: Uuid, outcome: &mut Outcome) {
        let stored: Vec<_> = self.ledger.leader_epochs(group_id).collect();
        for (partition, stored_epoch) in stored {
            if partition.topic_id == topic
                && stored_epoch.is_none()
                && let Some(epoch) = self.catalog.leader_epoch(partition)
            {
                let no_max_end = i64::MAX;
                self.ledger.set_epoch(group_id, partition, epoch, no_max_end, &mut outcome.records);
            }
        }
    }

    /// The positions of all offsets and queues in these partitions.
    pub fn epoch_positions(&self, partitions: &HashSet<PartitionId>) -> BTreeSet<EpochPosition> {
        let mut positions = BTreeSet::new();
        for stored in self.offsets() {
            if let Some(position) = self.position_of(stored.topic, stored.partition, stored.committed)
                && partitions.contains(&position.partition)
            {
                positions.insert(position);
            }
        }
        for group_id in self.ledger.groups() {
            let of_queue = self.positions_of_queue(group_id).into_iter();
            positions.extend(of_queue.filter(|position| partitions.contains(&position.partition)));
        }
        positions
    }

    /// Lowers the offsets and queues that are beyond the surviving records.
    pub fn lower_after_losses(
        &mut self,
        losses: &BTreeMap<EpochPosition, Survivors>,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Vec<Lowered> {
        let mut lowered = self.lower_groups(losses, now_ms, outcome);
        lowered.extend(self.lower_queues(losses, outcome));
        lowered
    }

    fn lower_groups(
        &mut self,
        losses: &BTreeMap<EpochPosition, Survivors>,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Vec<Lowered> {
        let mut lowered = Vec::new();
        let mut fitted = Vec::new();
        for stored in self.offsets() {
            let position = self.position_of(stored.topic, stored.partition, stored.committed);
            let Some((position, survivors)) = position.and_then(|position| losses.get_key_value(&position))
            else {
                continue;
            };
            // A write would supersede the offset of an open transaction, so wait for that to end.
            let key = stored.key();
            if self.pending.has(&key) {
                continue;
            }

            let mut committed = stored.committed.clone();
            committed.fit_to(*survivors);
            if committed.offset < stored.committed.offset {
                lowered.push(Lowered {
                    group_id: Arc::clone(stored.group_id),
                    partition: position.partition,
                    from: stored.committed.offset,
                    to: committed.offset,
                });
            }
            fitted.push((key, committed));
        }

        for (key, committed) in fitted {
            outcome.records.push(offset_record(key.clone(), &committed));
            self.put_offset(&key, committed, now_ms);
        }
        lowered
    }

    fn lower_queues(
        &mut self,
        losses: &BTreeMap<EpochPosition, Survivors>,
        outcome: &mut Outcome,
    ) -> Vec<Lowered> {
        let mut lowered = Vec::new();
        let group_ids: Vec<_> = self.ledger.groups().cloned().collect();
        for group_id in group_ids {
            for position in self.positions_of_queue(&group_id) {
                let Some(&Survivors { end_offset: to, leader_epoch }) = losses.get(&position) else {
                    continue;
                };
                let partition = position.partition;
                let former_end =
                    self.ledger.set_epoch(&group_id, partition, leader_epoch, to, &mut outcome.records);
                if let Some(from) = former_end
                    && from > to
                {
                    lowered.push(Lowered { group_id: Arc::clone(&group_id), partition, from, to });
                }
            }
        }
        lowered
    }

    fn position_of(&self, topic: &str, index: i32, committed: &CommittedOffset) -> Option<EpochPosition> {
        let leader_epoch = committed.log_epoch?;
        // The record of an offset with an expiry time has no topic ID.
        let topic_id =
            if committed.topic_id.is_nil() { self.catalog.topic(topic)?.id } else { committed.topic_id };
        Some(EpochPosition { partition: PartitionId::new(topic_id, index), leader_epoch })
    }

    fn positions_of_queue(&self, group_id: &str) -> Vec<EpochPosition> {
        let mut positions = Vec::new();
        for (partition, epoch) in self.ledger.leader_epochs(group_id) {
            if let Some(leader_epoch) = epoch {
                positions.push(EpochPosition { partition, leader_epoch });
            }
        }
        positions
    }
}
