//! Keeps a cursor from passing unread records silently.

use std::collections::BTreeSet;

use alluvium_protocol::ErrorCode;
use consumer_groups::{EpochPosition, assigned::PartitionId};
use log_store::{LeaderEpoch, config::WRITE_CACHING};

use super::Cursor;
use crate::{
    caller::Caller,
    error::ServiceError,
    partitions::losses::has_jumped,
    read::{
        api::positions::{Epochs, format_with_epochs, locate},
        survivors::find_losses,
    },
};

/// A move of a cursor over offsets that it has not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub partition: i32,
    pub from: i64,
    pub to: i64,
}

impl Gap {
    /// `deleted` if the cursor has moved forward, over records that were deleted before it read them. `lost` if it has
    /// moved back, because the partition does not have the records before it. New ones then get their offsets.
    pub fn reason(&self) -> &'static str {
        if self.to > self.from { "deleted" } else { "lost" }
    }
}

impl Cursor {
    /// The text with which a client continues from here.
    pub fn to_text(&self) -> String {
        format_with_epochs(&self.positions, &self.shown_epochs())
    }

    /// The epochs that a client must pass back. Any other position is from before the partition's first loss.
    pub fn shown_epochs(&self) -> Epochs {
        let caches_writes = self.topic.info.configs.contains_key(WRITE_CACHING);
        let mut shown = self.epochs.clone();
        shown.retain(|_, epoch| caches_writes || has_jumped(LeaderEpoch::ZERO, *epoch));
        shown
    }

    /// Moves the positions into the current leader epochs, and back to the first new record after a loss. A partition without
    /// a leader stays as it is, and its fetch fails.
    pub(super) async fn follow_leaders(&mut self, caller: &Caller) -> Result<(), ServiceError> {
        let mut jumped = BTreeSet::new();
        for &index in self.positions.keys() {
            let Some(leader) = caller.broker.partitions.leader(&self.topic, index) else { continue };
            let epoch = self.epochs.entry(index).or_insert(leader.epoch);
            if has_jumped(*epoch, leader.epoch) {
                let partition = PartitionId::new(self.topic.id(), index);
                jumped.insert(EpochPosition { partition, leader_epoch: epoch.get() });
            } else {
                *epoch = leader.epoch;
            }
        }
        if jumped.is_empty() {
            return Ok(());
        }

        for (position, survivors) in find_losses(&caller.broker, jumped).await.losses {
            let partition = position.partition.index;
            let gap = Gap { partition, from: self.positions[&partition], to: survivors.end_offset };
            if gap.to < gap.from && position.leader_epoch == 0 {
                self.reject_if_ambiguous(caller, gap, survivors.leader_epoch).await?;
            } else if gap.to < gap.from {
                self.cross(gap);
            }
            self.epochs.insert(partition, LeaderEpoch::new(survivors.leader_epoch));
        }
        Ok(())
    }

    /// A position without an epoch may also have been made from the offset of a new record. Going back would then repeat
    /// the same records in each request.
    async fn reject_if_ambiguous(&self, caller: &Caller, gap: Gap, epoch: i32) -> Result<(), ServiceError> {
        let Gap { partition, from, to } = gap;
        if locate(caller, &self.topic, Some(partition), "start").await?[&partition] >= from {
            return Ok(());
        }

        let reason = format!(
            "partition {partition} has lost records, and new ones have their offsets from {to} on: continue at \
             {partition}:{to}@{epoch} if the cursor is older than that loss, and otherwise at {partition}:{from}@{epoch}"
        );
        Err(ServiceError::new(ErrorCode::OffsetOutOfRange, reason))
    }

    /// Handles a position that the partition does not have.
    pub(super) async fn leave_gap(&mut self, caller: &Caller, partition: i32) -> Result<(), ServiceError> {
        let from = self.positions[&partition];
        let start = locate(caller, &self.topic, Some(partition), "start").await?[&partition];
        let end = locate(caller, &self.topic, Some(partition), "end").await?[&partition];
        let to = if self.restarts && from > end { start } else { from.min(end).max(start) };
        if to != from {
            self.cross(Gap { partition, from, to });
        }
        Ok(())
    }

    fn cross(&mut self, gap: Gap) {
        self.positions.insert(gap.partition, gap.to);
        self.gaps.push(gap);
    }
}
