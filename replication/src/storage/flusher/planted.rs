//! Planted bugs for mutation testing: one per durability rule that the flusher enforces, to check that the tests detect
//! them.

use std::sync::Arc;

use log_store::LogStoreError;
use tokio::sync::oneshot;

use super::{Flusher, commit::Finished, queue::AfterDurable, round::Round};
use crate::{lock, storage::background::Job, wait};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    None,
    AckBeforeSync,
    AcksOutOfOrder,
    RoundBeforeRound,
    RoundBeforeItsSegments,
    VotePastTheQueue,
    InstalledBeforeItsRound,
    FileCutBeforeItsRecord,
    CheckpointUnclamped,
    PurgedBeyondEnd,
    UnlinkedBeforePurge,
    MovedAsideBeforeDropped,
    InstalledBeforeFilesAreGone,
    ErrorSpreads,
    FailedSyncIgnored,
    CheckpointBeforeSegments,
    ReleaseBeforeCheckpoint,
}

impl Flusher {
    /// Planted bug: writes a group commit but defers its fsync while more work is queued.
    pub(super) fn sync_late(self: &Arc<Self>, round: &mut Round) -> Result<(), LogStoreError> {
        let mut durable = lock(&self.durable);
        while !durable.wal.has_room(round.builder.padded_len()) {
            self.ensure_space(&mut durable);
            durable = wait(&self.space_available, durable);
        }
        durable.wal.write_overtaking(&mut round.builder)?;
        let written = std::mem::replace(round, Round::new(durable.wal.builder()));
        lock(&self.overtaken).push(written);
        if !self.queue.is_empty() {
            return Ok(());
        }
        durable.wal.sync()?;
        for mut written in std::mem::take(&mut *lock(&self.overtaken)) {
            for record in written.records.drain(..) {
                durable.touched.insert(record.replica());
                durable.shadow.fold(&record)?;
            }
            self.respond(&mut written);
        }
        self.ensure_space(&mut durable);
        Ok(())
    }

    /// Planted bug: swaps the order of two completions.
    pub(super) fn plant_late(
        &self,
        lane: usize,
        finished: Finished,
        by_lane: &mut [Vec<Finished>],
    ) -> Option<Finished> {
        let is_ours = match &finished {
            Finished::Appended { partition, .. } => &**partition.topic() == "orders" && partition.is_leader(),
            Finished::Signal(_) | Finished::Wake(_) => false,
        };
        if self.faults.mutation != Mutation::AcksOutOfOrder || !is_ours {
            return Some(finished);
        }
        let mut late = lock(&self.late);
        let Some(earlier) = late.take() else {
            *late = Some(finished);
            return None;
        };
        by_lane[lane].push(finished);
        Some(earlier)
    }

    /// Planted bug: runs an `AfterDurable` action before its record is durable.
    pub(super) fn plant(&self, lane: usize, after: AfterDurable) -> AfterDurable {
        match (self.faults.mutation, after) {
            (Mutation::VotePastTheQueue, AfterDurable::Signal(sender)) => {
                let lane = &lock(&self.lanes)[lane];
                lane.finish([Finished::Signal(sender)]);
                lane.wake();
                AfterDurable::Nothing
            }
            (Mutation::FileCutBeforeItsRecord, AfterDurable::CutFiles(partition, sender)) => {
                partition.log().truncate_files(&mut Vec::new()).unwrap();
                AfterDurable::Signal(sender)
            }
            (Mutation::UnlinkedBeforePurge, AfterDurable::Unlink(files)) => {
                self.files.remove(&files);
                AfterDurable::Nothing
            }
            (Mutation::MovedAsideBeforeDropped, AfterDurable::Then(action)) => {
                self.files.add(Job::Run(action));
                AfterDurable::Nothing
            }
            (Mutation::InstalledBeforeFilesAreGone, AfterDurable::Remove(_, sender)) => {
                AfterDurable::Signal(sender)
            }
            (Mutation::InstalledBeforeItsRound, AfterDurable::Remove(files, sender)) => {
                let lane = &lock(&self.lanes)[lane];
                lane.finish([Finished::Signal(sender)]);
                lane.wake();
                AfterDurable::Remove(files, oneshot::channel().0)
            }
            (_, after) => after,
        }
    }
}
