//! Bugs that tests plant in the flusher, one for each durability rule that it enforces, to check that they are found.

use std::sync::Arc;

use log_store::LogStoreError;
use tokio::sync::oneshot;

use super::{Flusher, commit::Finished, queue::AfterDurable, round::Round};
use crate::{lock, storage::background::Job, wait};

/// The planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    None,
    AnswerBeforeSync,
    AnswersOutOfOrder,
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
    /// The bug: writes the round, and while more work is queued leaves its sync to the next round.
    pub(super) fn sync_late(self: &Arc<Self>, round: &mut Round) -> Result<(), LogStoreError> {
        let mut durable = lock(&self.durable);
        while !durable.wal.has_room(round.builder.padded_len()) {
            self.make_room(&mut durable);
            durable = wait(&self.room, durable);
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
            self.answer(&mut written);
        }
        self.make_room(&mut durable);
        Ok(())
    }

    /// Delays an answer until after the next one.
    pub(super) fn plant_late(
        &self,
        lane: usize,
        finished: Finished,
        told: &mut [Vec<Finished>],
    ) -> Option<Finished> {
        let is_ours = match &finished {
            Finished::Appended { partition, .. } => {
                &**partition.topic() == "orders" && partition.offsets().is_ok()
            }
            Finished::Tell(_) => false,
        };
        if self.faults.mutation != Mutation::AnswersOutOfOrder || !is_ours {
            return Some(finished);
        }
        let mut late = lock(&self.late);
        let Some(earlier) = late.take() else {
            *late = Some(finished);
            return None;
        };
        told[lane].push(finished);
        Some(earlier)
    }

    /// Does at once what should wait until the round is durable.
    pub(super) fn plant(&self, lane: usize, after: AfterDurable) -> AfterDurable {
        match (self.faults.mutation, after) {
            (Mutation::VotePastTheQueue, AfterDurable::Tell(sender)) => {
                lock(&self.lanes)[lane].finish(&mut vec![Finished::Tell(sender)]);
                AfterDurable::Nothing
            }
            (Mutation::FileCutBeforeItsRecord, AfterDurable::CutFiles(partition, sender)) => {
                partition.log().cut_files(&mut Vec::new()).unwrap();
                AfterDurable::Tell(sender)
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
                AfterDurable::Tell(sender)
            }
            (Mutation::InstalledBeforeItsRound, AfterDurable::Remove(files, sender)) => {
                lock(&self.lanes)[lane].finish(&mut vec![Finished::Tell(sender)]);
                AfterDurable::Remove(files, oneshot::channel().0)
            }
            (_, after) => after,
        }
    }
}
