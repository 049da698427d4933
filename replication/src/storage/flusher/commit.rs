//! Finishes a group commit (`Round`). First applies its records to the in-memory copy of the durable state. Then writes
//! the records to the WAL, syncs the WAL, and runs the callbacks.

use std::{
    collections::HashMap,
    fmt, io,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use log_store::{LogId, LogStoreError, ReplicaId};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::{
    Durable, Flusher, RETRY_BACKOFF,
    checkpoint::IDLE_WAL_FILES,
    queue::AfterDurable,
    round::{AppendCompletion, FollowUp, Round},
};
use crate::{
    Partition, lock,
    raft::entry::TypeConfig,
    storage::{
        background::{Job, Urgency},
        lane::Lane,
    },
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
        if let Self::Appended { callback, .. } = self
            && callback.is_none()
            && let Self::Appended { callback: earlier, .. } = before
        {
            *callback = earlier;
        }
    }

    pub(crate) fn complete(self) {
        match self {
            Self::Appended { partition, last, synced_offset, callback } => {
                let result = partition.durable(last, synced_offset);
                if let Err(violation) = &result {
                    partition.fail(&violation.to_string());
                }

                if let Some(callback) = callback {
                    callback.io_completed(result.map_err(io::Error::other));
                }
            }
            // The receiver may have been dropped.
            Self::Signal(sender) => _ = sender.send(()),
            Self::Wake(lane) => lane.wake(),
        }
    }
}

/// How a group commit ended, unless with an I/O error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundOutcome {
    Durable,
    /// The WAL is full and the node is stopping. Nothing was written or acknowledged.
    Abandoned,
}

impl Flusher {
    /// Writes and fsyncs a group commit (`round`), then runs its callbacks in order.
    pub(super) fn sync(self: &Arc<Self>, round: &mut Round) -> Result<RoundOutcome, LogStoreError> {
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
                return Ok(RoundOutcome::Durable);
            }
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::RoundBeforeRound {
                return self.sync_late(round).map(|()| RoundOutcome::Durable);
            }
        }

        let outcome = self.write(round)?;
        if outcome == RoundOutcome::Durable {
            self.respond(round);
            round.steps.end("truncating and removing files");
            self.slow_writes.report("group commit", &mut round.steps);
        }
        Ok(outcome)
    }

    /// Applies a group commit's records to the in-memory copy of the durable state (`shadow`). This is safe to do
    /// before the WAL write, because a failed write aborts the process. A record that is inconsistent with its Raft
    /// group's state would make every recovery fail. Such a record is therefore dropped, along with that Raft group's
    /// later records. Only that Raft group goes offline.
    pub(super) fn fold(&self, durable: &mut Durable, round: &mut Round) {
        let mut rejected: HashMap<ReplicaId, String> = HashMap::new();
        let mut previous = None;
        round.records.retain(|record| {
            let replica = record.replica();
            if previous.replace(replica) != Some(replica) {
                durable.touched.insert(replica);
            }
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

        if !rejected.is_empty() {
            self.stop_rejected(round, rejected);
        }
    }

    /// Encodes `round` again without the dropped records, and stops their replicas. `rejected` has the reason for each.
    fn stop_rejected(&self, round: &mut Round, rejected: HashMap<ReplicaId, String>) {
        round.builder.reset();
        for record in &round.records {
            round.builder.push(record);
        }

        // Dropping a completion tells its waiter that the Raft group has stopped.
        round.completions.retain(|completion| match &completion.finished {
            Finished::Appended { partition, .. } => !rejected.contains_key(&partition.replica()),
            Finished::Signal(_) | Finished::Wake(_) => true,
        });
        round
            .follow_ups
            .retain(|follow_up| follow_up.replica.is_none_or(|replica| !rejected.contains_key(&replica)));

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
    fn write(self: &Arc<Self>, round: &mut Round) -> Result<RoundOutcome, LogStoreError> {
        if round.builder.is_empty() {
            return Ok(RoundOutcome::Durable);
        }

        let mut durable = lock(&self.durable);
        round.steps.end("the WAL's lock, held for a checkpoint or for wiping");

        let wal_bytes = round.builder.padded_len();
        if !durable.wal.has_room(wal_bytes) {
            let Some(with_room) = self.wait_for_room(durable, wal_bytes) else {
                return Ok(RoundOutcome::Abandoned);
            };
            durable = with_room;
            round.steps.end("a new WAL file or a checkpoint");
        }

        self.fold(&mut durable, round);
        if round.builder.is_empty() {
            // Every record was invalid.
            return Ok(RoundOutcome::Durable);
        }

        let bytes_with_placed = wal_bytes as u64 + round.builder.placed_bytes();
        let begun_at = (self.monotonic)();
        self.files.pacer.begin_sync();
        durable.wal.write(&mut round.builder)?;
        round.steps.end("the WAL write");

        let written_at = (self.monotonic)();
        durable.wal.sync()?;
        round.steps.end("the WAL sync");
        self.durable_round.store(durable.wal.position().round, Ordering::Release);

        let synced_at = (self.monotonic)();
        (self.on_sync)(synced_at.saturating_sub(written_at));
        self.files.pacer.end_sync(synced_at.saturating_sub(begun_at), wal_bytes as u64);
        let disk_time = synced_at.saturating_sub(begun_at) + std::mem::take(&mut round.segment_sync_time);
        self.segment_syncer.note_round(bytes_with_placed, disk_time);
        self.rounds.fetch_add(1, Ordering::Relaxed);
        self.round_total_bytes.fetch_add(wal_bytes as u64, Ordering::Relaxed);
        round.records.clear();

        self.ensure_space(&mut durable);
        if durable.wal.files() > IDLE_WAL_FILES {
            self.files.schedule_idle_check(self.tuning.idle_after);
        }
        Ok(RoundOutcome::Durable)
    }

    /// Waits until a new WAL file or a checkpoint has made room for `bytes`. The lock is released during the wait.
    /// Returns `None` if the disk is full and the node is stopping.
    fn wait_for_room<'a>(
        self: &Arc<Self>,
        mut durable: MutexGuard<'a, Durable>,
        bytes: usize,
    ) -> Option<MutexGuard<'a, Durable>> {
        while !durable.wal.has_room(bytes) {
            durable.waits_for_space = true;
            self.ensure_space(&mut durable);
            if !durable.wal.is_growing() && durable.wal.has_full_file() && self.may_checkpoint(&durable) {
                // The WAL cannot grow, so force a checkpoint to free a file.
                self.begin_checkpoint(&mut durable, Urgency::Normal);
            }

            let is_disk_full = durable.checkpoint_after.is_some();
            if is_disk_full && self.queue.is_stopping() {
                // The group commit was never acknowledged, so it may be dropped.
                return None;
            }

            // The timeout is for another attempt to grow the WAL.
            self.files.set_unthrottled(true);
            durable = wait_for(&self.space_available, durable, RETRY_BACKOFF);
        }

        durable.waits_for_space = false;
        self.files.set_unthrottled(false);
        Some(durable)
    }

    /// Runs the follow-up actions of a durable group commit (`round`), and passes each completion to the flush queue
    /// (`Lane`) that submitted the work.
    pub(super) fn respond(&self, round: &mut Round) {
        let by_lane = &mut round.by_lane;
        by_lane.resize_with(lock(&self.lanes).len(), Vec::new);

        for AppendCompletion { lane, finished } in round.completions.drain(..) {
            if let Finished::Appended { partition, last, .. } = &finished {
                partition.log().durable(*last);
            }
            test_hook! {
                let Some(finished) = self.plant_late(lane, finished, by_lane) else { continue };
            }
            by_lane[lane].push(finished);
        }
        round.completion_index.clear();

        for FollowUp { lane, action, .. } in round.follow_ups.drain(..) {
            match action {
                AfterDurable::Nothing => {}
                AfterDurable::Signal(sender) => by_lane[lane].push(Finished::Signal(sender)),
                AfterDurable::CutFiles(partition, sender) => {
                    let mut dirty = Vec::new();
                    match partition.log().truncate_files(&mut dirty) {
                        Ok(()) => by_lane[lane].push(Finished::Signal(sender)),
                        // Dropping the sender stops the Raft task.
                        Err(error) => partition.stop_after_write_error(&error.to_string()),
                    }
                    self.files.wrote(dirty, 0);
                }
                AfterDurable::Remove(files, sender) => {
                    self.files.remove(&files);
                    by_lane[lane].push(Finished::Signal(sender));
                }
                AfterDurable::Unlink(files) => self.files.add(Job::Unlink(files)),
                AfterDurable::Then(work) => self.files.add(Job::Run(work)),
                AfterDurable::Inline(run) => run(),
            }
        }

        deliver(&lock(&self.lanes), by_lane);
    }
}

/// Passes each lane its completions, with one wakeup for each thread.
pub(super) fn deliver(lanes: &[Arc<Lane>], completions: &mut [Vec<Finished>]) {
    // The first of a run of lanes that share a thread. It wakes the others, so it is woken only once the run has ended.
    let mut first_of_thread: Option<&Arc<Lane>> = None;

    for (lane, finished) in lanes.iter().zip(completions) {
        if finished.is_empty() {
            continue;
        }
        lane.finish(finished.drain(..));

        match first_of_thread {
            Some(first) if first.runtime().shares_thread_with(lane.runtime()) => {
                first.finish([Finished::Wake(Arc::clone(lane))]);
            }
            Some(first) => {
                first.wake();
                first_of_thread = Some(lane);
            }
            None => first_of_thread = Some(lane),
        }
    }

    if let Some(first) = first_of_thread {
        first.wake();
    }
}
