//! Finishes a group commit (`Round`). First applies its records to the in-memory copy of the durable state. Then writes
//! the records to the WAL, syncs the WAL, and runs the callbacks.

use std::{
    collections::HashMap,
    fmt, io,
    sync::{Arc, atomic::Ordering},
};

use log_store::{LogId, LogStoreError, ReplicaId};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::{Durable, Flusher, RETRY_BACKOFF, checkpoint::IDLE_WAL_FILES, queue::AfterDurable, round::Round};
use crate::{
    Partition, lock,
    partition::storage::{background::Job, lane::Lane},
    raft::entry::TypeConfig,
    wait_for,
};

/// A completion to run on the submitter's runtime once a group commit is durable.
pub(crate) enum Finished {
    /// Completes all of a Raft group's appends in the group commit. Only the last openraft callback is needed, because
    /// it covers all earlier entries.
    Appended {
        partition: Arc<Partition>,
        last: LogId,
        /// The offset after the entries; `None` if they are only in the page cache.
        synced_offset: Option<i64>,
        callback: Option<IOFlushed<TypeConfig>>,
    },
    /// Notifies a caller that is waiting for the group commit.
    Signal(oneshot::Sender<()>),
    /// Wakes another lane on the same thread. From the flusher, that would cost a system call.
    Wake(Arc<Lane>),
}

impl fmt::Debug for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appended { partition, last, .. } => write!(f, "{partition:?} up to {last:?}"),
            Self::Signal(_) => f.write_str("a record"),
            Self::Wake(_) => f.write_str("a wakeup"),
        }
    }
}

impl Finished {
    /// Makes this completion replace `before`, an earlier completion for the same Raft group. If an append is split
    /// across group commits, this completion may have no callback. It then takes over the callback of `before`.
    pub(super) fn inherit(&mut self, before: Self) {
        if let (Self::Appended { callback: callback @ None, .. }, Self::Appended { callback: earlier, .. }) =
            (self, before)
        {
            *callback = earlier;
        }
    }

    pub(crate) fn complete(self) {
        match self {
            Self::Appended { partition, last, synced_offset, callback } => {
                let completion_results = partition.durable(last, synced_offset).map_err(|violation| {
                    partition.fail(&violation.to_string());
                    io::Error::other(violation)
                });
                if let Some(callback) = callback {
                    callback.io_completed(completion_results);
                }
            }
            // The receiver may have been dropped.
            Self::Signal(sender) => _ = sender.send(()),
            Self::Wake(lane) => lane.wake(),
        }
    }
}

impl Flusher {
    /// Writes and fsyncs a group commit (`round`), then runs its callbacks in order. Returns `false` if the WAL is full
    /// and the node is stopping.
    pub(super) fn sync(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        round.steps.begin();
        self.place(round)?;
        round.steps.end("segment syncs");
        test_hook! {
            if self.faults.mutation == super::Mutation::AckBeforeSync {
                self.respond(round);
            }
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::FailedSyncIgnored {
                let _ = self.write(round);
                self.respond(round);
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
            self.respond(round);
            round.steps.end("truncating and removing files");
            self.slow_writes.report("group commit", &mut round.steps);
        }
        Ok(written)
    }

    /// Applies a group commit's records to the in-memory copy of the durable state (`shadow`). This is safe to do
    /// before the WAL write, because a failed write aborts the process. A record that is inconsistent with its Raft
    /// group's state would make every recovery fail. Such a record is therefore dropped, along with that Raft group's
    /// later records. Only that Raft group goes offline.
    pub(super) fn fold(&self, durable: &mut Durable, round: &mut Round) {
        let mut rejected: HashMap<ReplicaId, String> = HashMap::new();
        round.records.retain(|record| {
            let replica = record.replica();
            durable.touched.insert(replica);
            if !rejected.is_empty() && rejected.contains_key(&replica) {
                return false;
            }
            match durable.shadow.fold(record) {
                Ok(()) => true,
                Err(error) => {
                    rejected.insert(replica, error.to_string());
                    false
                }
            }
        });
        if rejected.is_empty() {
            return;
        }
        round.builder.reset();
        for record in &round.records {
            round.builder.push(record);
        }
        // Dropping a completion tells its waiter that the Raft group has stopped.
        round.finished.retain(|(_, finished)| match finished {
            Finished::Appended { partition, .. } => !rejected.contains_key(&partition.replica()),
            Finished::Signal(_) | Finished::Wake(_) => true,
        });
        round.after.retain(|(_, replica, _)| replica.is_none_or(|replica| !rejected.contains_key(&replica)));
        for (replica, reason) in rejected {
            match self.partition(replica) {
                Some(partition) => partition.corrupt(&reason),
                None => {
                    tracing::error!(%replica, reason, "dropped an invalid WAL record of a replica that is not open")
                }
            }
        }
    }

    /// Makes a group commit (`round`) durable and applies its records to the in-memory copy of the durable state.
    /// Returns `false` if the WAL is full and the node is stopping.
    fn write(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        if round.builder.is_empty() {
            return Ok(true);
        }
        let mut durable = lock(&self.durable);
        round.steps.end("the WAL's lock, held for a checkpoint or for wiping");
        let bytes = round.builder.padded_len();
        let mut waited = false;
        while !durable.wal.has_room(bytes) {
            durable.waits_for_space = true;
            self.ensure_space(&mut durable);
            let wal = &durable.wal;
            if !wal.is_growing() && wal.has_full_file() && self.may_checkpoint(&durable) {
                // The WAL cannot grow, so force a checkpoint to free a file.
                self.begin_checkpoint(&mut durable, false);
            }
            if durable.checkpoint_after.is_some() && self.queue.is_stopping() {
                // The disk is full and the node is stopping. This group commit was never acknowledged, so it may be
                // dropped.
                return Ok(false);
            }
            self.files.set_unthrottled(true);
            waited = true;
            // Wait for a new file or a finished checkpoint. On timeout, try again to grow the WAL.
            durable = wait_for(&self.space_available, durable, RETRY_BACKOFF);
        }
        if waited {
            durable.waits_for_space = false;
            self.files.set_unthrottled(false);
            round.steps.end("a new WAL file or a checkpoint");
        }
        self.fold(&mut durable, round);
        if round.builder.is_empty() {
            return Ok(true);
        }
        let whole_bytes = bytes as u64 + round.builder.placed_bytes();
        let begun = (self.monotonic)();
        durable.wal.write(&mut round.builder)?;
        round.steps.end("the WAL write");
        let written = (self.monotonic)();
        durable.wal.sync()?;
        round.steps.end("the WAL sync");
        self.durable_round.store(durable.wal.position().round, Ordering::Release);
        let synced = (self.monotonic)();
        (self.synced)(synced.saturating_sub(written));
        let took = synced.saturating_sub(begun) + std::mem::take(&mut round.placing);
        self.segment_syncer.note_round(whole_bytes, took);
        self.rounds.fetch_add(1, Ordering::Relaxed);
        self.round_total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        round.records.clear();
        self.ensure_space(&mut durable);
        if durable.wal.files() > IDLE_WAL_FILES {
            self.files.schedule_idle_check(self.tuning.idle_after);
        }
        Ok(true)
    }

    /// Runs the follow-up actions of a durable group commit (`round`), and passes each completion to the flush queue
    /// (`Lane`) that submitted the work.
    pub(super) fn respond(&self, round: &mut Round) {
        let completion_results = &mut round.by_lane;
        completion_results.resize_with(lock(&self.lanes).len(), Vec::new);
        for (lane, finished) in round.finished.drain(..) {
            if let Finished::Appended { partition, last, .. } = &finished {
                partition.log().durable(*last);
            }
            test_hook! {
                let Some(finished) = self.plant_late(lane, finished, completion_results) else { continue };
            }
            completion_results[lane].push(finished);
        }
        round.completion_index.clear();
        for (lane, _, after) in round.after.drain(..) {
            match after {
                AfterDurable::Nothing => {}
                AfterDurable::Signal(sender) => completion_results[lane].push(Finished::Signal(sender)),
                AfterDurable::CutFiles(partition, sender) => {
                    let mut dirty = Vec::new();
                    match partition.log().truncate_files(&mut dirty) {
                        Ok(()) => completion_results[lane].push(Finished::Signal(sender)),
                        // Dropping the sender stops the Raft task.
                        Err(error) => partition.stop_after_write_error(&error.to_string()),
                    }
                    self.files.wrote(dirty, 0);
                }
                AfterDurable::Remove(files, sender) => {
                    self.files.remove(&files);
                    completion_results[lane].push(Finished::Signal(sender));
                }
                AfterDurable::Unlink(files) => self.files.add(Job::Unlink(files)),
                AfterDurable::Then(action) => self.files.add(Job::Run(action)),
                AfterDurable::Inline(action) => action(),
            }
        }
        deliver(&lock(&self.lanes), completion_results);
    }
}

/// Passes each lane its completions, with one wakeup for each thread.
pub(super) fn deliver(lanes: &[Arc<Lane>], completions: &mut [Vec<Finished>]) {
    let mut first: Option<&Arc<Lane>> = None;
    for (lane, finished) in lanes.iter().zip(completions).filter(|(_, it)| !it.is_empty()) {
        lane.finish(finished.drain(..));
        match first {
            Some(first) if first.runtime().shares_thread_with(lane.runtime()) => {
                first.finish([Finished::Wake(Arc::clone(lane))])
            }
            _ => first.replace(lane).into_iter().for_each(|it| it.wake()),
        }
    }
    first.into_iter().for_each(|it| it.wake());
}
