//! Commits a round: applies it to the shadow state, writes and syncs it, and runs its callbacks.

use std::{
    collections::HashMap,
    fmt, io,
    sync::{Arc, atomic::Ordering},
};

use log_store::{LogId, LogStoreError, ReplicaId};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::{Durable, Flusher, TRY_AGAIN, checkpoint::RESTING_FILES, queue::AfterDurable, round::Round};
use crate::{Partition, lock, raft::entry::TypeConfig, storage::background::Job, wait_for};

/// What a lane has to do once a round is durable.
pub(crate) enum Finished {
    /// Answers all appends of a group in the round. openraft's callback reports the last durable entry, so the last
    /// callback is enough.
    Appended {
        partition: Arc<Partition>,
        last: LogId,
        next_offset: i64,
        callback: Option<IOFlushed<TypeConfig>>,
    },
    /// Notifies a caller that waits for the round.
    Tell(oneshot::Sender<()>),
}

impl fmt::Debug for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appended { partition, last, .. } => write!(f, "{partition:?} up to {last:?}"),
            Self::Tell(_) => f.write_str("a record"),
        }
    }
}

impl Finished {
    /// Takes the place of an earlier answer for the same group. If this one has no callback, because it is only a part of
    /// an append, it takes over the earlier one's.
    pub(super) fn inherit(&mut self, before: Self) {
        if let (Self::Appended { callback: callback @ None, .. }, Self::Appended { callback: earlier, .. }) =
            (self, before)
        {
            *callback = earlier;
        }
    }

    pub(crate) fn complete(self) {
        match self {
            Self::Appended { partition, last, next_offset, callback } => {
                let told = partition.durable(last, next_offset).map_err(|violation| {
                    partition.fail(&violation.to_string());
                    io::Error::other(violation)
                });
                if let Some(callback) = callback {
                    callback.io_completed(told);
                }
            }
            // the caller may no longer wait
            Self::Tell(sender) => _ = sender.send(()),
        }
    }
}

impl Flusher {
    /// Writes and syncs the round, then runs its callbacks in order. `false`: the node is stopping, and the ring has no
    /// room for the round.
    pub(super) fn sync(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        self.place(round)?;
        test_hook! {
            if self.faults.mutation == super::Mutation::AnswerBeforeSync {
                self.answer(round);
            }
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::FailedSyncIgnored {
                let _ = self.write(round);
                self.answer(round);
                return Ok(true);
            }
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::RoundBeforeRound {
                return self.sync_late(round).map(|()| true);
            }
        }
        let written = self.write(round)?;
        if written {
            self.answer(round);
        }
        Ok(written)
    }

    /// Folds the records of a round into the shadow, just before the round is written: if that fails, the process ends, and
    /// nobody reads the shadow. A record that does not fit its group's state would keep the group offline after each start,
    /// so it is left out, and everything after it of the same group. Only this group goes offline.
    pub(super) fn fold(&self, durable: &mut Durable, round: &mut Round) {
        let mut refused: HashMap<ReplicaId, String> = HashMap::new();
        round.records.retain(|record| {
            let replica = record.replica();
            durable.touched.insert(replica);
            if !refused.is_empty() && refused.contains_key(&replica) {
                return false;
            }
            match durable.shadow.fold(record) {
                Ok(()) => true,
                Err(error) => {
                    refused.insert(replica, error.to_string());
                    false
                }
            }
        });
        if refused.is_empty() {
            return;
        }
        round.builder.reset();
        for record in &round.records {
            round.builder.push(record);
        }
        // dropping an answer tells its caller that the group ended
        round.finished.retain(|(_, finished)| match finished {
            Finished::Appended { partition, .. } => !refused.contains_key(&partition.replica()),
            Finished::Tell(_) => true,
        });
        round.after.retain(|(_, replica, _)| replica.is_none_or(|replica| !refused.contains_key(&replica)));
        for (replica, reason) in refused {
            match self.partition(replica) {
                Some(partition) => partition.damaged(&reason),
                None => {
                    tracing::error!(%replica, reason, "a record of a replica that is not open was left out")
                }
            }
        }
    }

    /// Makes the round durable and folds its records into the shadow. `false`: the node is stopping, and the ring has no
    /// room for the round.
    fn write(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        if round.builder.is_empty() {
            return Ok(true);
        }
        let mut durable = lock(&self.durable);
        let bytes = round.builder.padded_len();
        let mut waited = false;
        while !durable.wal.has_room(bytes) {
            durable.waits_for_room = true;
            self.make_room(&mut durable);
            let wal = &durable.wal;
            if !wal.is_growing() && wal.has_full_file() && self.may_checkpoint(&durable) {
                // the ring cannot grow, so only a checkpoint can free a file, even if none is due
                self.begin_checkpoint(&mut durable, false);
            }
            if durable.checkpoint_after.is_some() && self.queue.is_stopping() {
                // the disk is full: the waiting round was never acknowledged, so it may be dropped
                return Ok(false);
            }
            self.files.hurry(true);
            waited = true;
            // a new file or a finished checkpoint ends the wait; without either, another attempt to grow is made after a
            // while
            durable = wait_for(&self.room, durable, TRY_AGAIN);
        }
        if waited {
            durable.waits_for_room = false;
            self.files.hurry(false);
        }
        self.fold(&mut durable, round);
        if round.builder.is_empty() {
            return Ok(true);
        }
        let whole_bytes = bytes as u64 + round.builder.placed_bytes();
        let begun = (self.monotonic)();
        durable.wal.write(&mut round.builder)?;
        let written = (self.monotonic)();
        durable.wal.sync()?;
        self.durable_round.store(durable.wal.position().round, Ordering::Release);
        let synced = (self.monotonic)();
        (self.synced)(synced.saturating_sub(written));
        let took = synced.saturating_sub(begun) + std::mem::take(&mut round.placing);
        self.segment_syncer.note_round(whole_bytes, took);
        self.rounds.fetch_add(1, Ordering::Relaxed);
        self.round_total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        round.records.clear();
        self.make_room(&mut durable);
        if durable.wal.files() > RESTING_FILES {
            self.files.look_after(self.tuning.idle_after);
        }
        Ok(true)
    }

    /// Runs everything that had to wait for the round to be durable, and hands the results to the lanes.
    pub(super) fn answer(&self, round: &mut Round) {
        let lanes = lock(&self.lanes).clone();
        let mut told: Vec<Vec<Finished>> = lanes.iter().map(|_| Vec::new()).collect();
        for (lane, finished) in round.finished.drain(..) {
            if let Finished::Appended { partition, last, .. } = &finished {
                partition.log().durable(*last);
            }
            test_hook! {
                let Some(finished) = self.plant_late(lane, finished, &mut told) else { continue };
            }
            told[lane].push(finished);
        }
        round.answers.clear();
        for (lane, _, after) in round.after.drain(..) {
            match after {
                AfterDurable::Nothing => {}
                AfterDurable::Tell(sender) => told[lane].push(Finished::Tell(sender)),
                AfterDurable::CutFiles(partition, sender) => {
                    let mut dirty = Vec::new();
                    match partition.log().cut_files(&mut dirty) {
                        Ok(()) => told[lane].push(Finished::Tell(sender)),
                        // dropping the sender makes openraft's core end
                        Err(error) => partition.break_off(&error.to_string()),
                    }
                    self.files.wrote(dirty, 0);
                }
                AfterDurable::Remove(files, sender) => {
                    self.files.remove(&files);
                    told[lane].push(Finished::Tell(sender));
                }
                AfterDurable::Unlink(files) => self.files.add(Job::Unlink(files)),
                AfterDurable::Then(action) => self.files.add(Job::Run(action)),
            }
        }
        for (lane, mut finished) in lanes.iter().zip(told) {
            if !finished.is_empty() {
                lane.finish(&mut finished);
            }
        }
    }
}
