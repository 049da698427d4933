//! Manages WAL space: starts checkpoints, and adds or removes WAL files.

use std::{
    fmt,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use log_store::{GroupStates, ReplicaId, Threshold, wal::WalPosition};

use super::{Durable, Flusher, RETRY_BACKOFF};
use crate::{
    Partition, SeedlessMap, lock,
    partition::{CheckpointMarks, reclaim::CheckpointedLog},
    read,
    storage::background::{CheckpointPlan, Files, Job, Urgency},
    wait,
};

/// Unless the node is busy, a checkpoint starts once recovery would have to replay this many bytes, even if the WAL has
/// space left.
const CHECKPOINT_AFTER: Threshold<u64> = Threshold::new("checkpoint interval", 64 << 10..=256 << 20);

/// An idle node may keep WAL files up to the total size of its segments divided by this ratio. A node with a lot of
/// data then need not create WAL files at the next write burst.
const STORED_TO_WAL_RATIO: u64 = 8;

/// Minimum number of WAL files that an idle node shrinks to: the current one and a spare.
pub(super) const IDLE_WAL_FILES: usize = 2;

/// How full the current WAL file must be, in percent, before the next file is created. An idle node therefore needs
/// only one file.
const RESERVE_AT: u64 = 12;

/// Replaces `RESERVE_AT` while a running checkpoint is about to free a WAL file for reuse. The next WAL file is then
/// created only once the current one is this percent full.
const RESERVE_BESIDE_CHECKPOINT_AT: u64 = 50;

/// What is captured from the open partitions when a checkpoint begins, and takes effect only once it is written.
#[derive(Default)]
struct AfterCheckpoint {
    covered: Vec<CoveredOffset>,
    checkpointed: Vec<CheckpointedLog>,
    /// Jobs that save producer state.
    producer_saves: Vec<Job>,
}

/// Recovery will not replay the batches of `partition` below `offset` from the WAL.
struct CoveredOffset {
    partition: Arc<Partition>,
    offset: i64,
}

impl AfterCheckpoint {
    fn apply(self, files: &Files) {
        for CoveredOffset { partition, offset } in self.covered {
            partition.set_covered_upto(offset);
        }
        for CheckpointedLog { log, offsets } in self.checkpointed {
            log.set_checkpointed(offsets);
        }
        for job in self.producer_saves {
            files.add(job);
        }
    }
}

impl Flusher {
    /// Starts creating the next WAL file and starts a checkpoint, if either is due.
    pub(super) fn ensure_space(self: &Arc<Self>, durable: &mut Durable) {
        let may_grow = durable.grow_after.is_none_or(|after| (self.monotonic)() >= after);
        let for_bursts = self.plan_for_bursts(durable);

        // Checkpoint regularly even under light load, so that WAL files are reused.
        let since_checkpoint = (self.monotonic)().saturating_sub(durable.checkpoint_begun);
        if since_checkpoint >= self.tuning.idle_after
            && durable.wal.has_full_file()
            && self.may_checkpoint(durable)
            && !self.files.is_busy()
        {
            self.begin_checkpoint(durable, Urgency::Normal);
        }

        let will_free_a_file = durable.checkpointing && durable.wal.has_full_file();
        let reserve_at = if will_free_a_file { RESERVE_BESIDE_CHECKPOINT_AT } else { RESERVE_AT };
        let needs_file = for_bursts || durable.waits_for_space || durable.wal.needs_reserve(reserve_at);
        if needs_file && may_grow {
            self.begin_next_file(durable, for_bursts);
        }

        let replay_bytes = durable.wal.uncovered_bytes();
        let should_shorten_replay = replay_bytes >= CHECKPOINT_AFTER.get() && !self.files.is_busy();
        if (should_shorten_replay || durable.wal.checkpoint_due()) && self.may_checkpoint(durable) {
            let is_overdue = replay_bytes >= 2 * CHECKPOINT_AFTER.get();
            self.begin_checkpoint(durable, if is_overdue { Urgency::Expedited } else { Urgency::Normal });
        }
    }

    /// After a write burst larger than the WAL, tells the WAL to expect a similar one. Returns whether a file should
    /// be added for that now.
    fn plan_for_bursts(&self, durable: &mut Durable) -> bool {
        let Some(burst_bytes) = self.files.last_burst_bytes() else { return false };
        if burst_bytes <= durable.wal.baseline_bytes() {
            return false;
        }

        durable.wal.expect_load(burst_bytes);
        !durable.wal.is_whole() && !durable.wal.is_growing() && self.space.has_space_for_wal_growth()
    }

    /// Starts creating a WAL file in the background, if the WAL takes another one.
    fn begin_next_file(self: &Arc<Self>, durable: &mut Durable, for_bursts: bool) {
        let Some(file) = durable.wal.next_file(for_bursts) else { return };

        let this = Arc::clone(self);
        let started = self.files.create_wal_file(file, for_bursts, move |created| {
            let mut durable = lock(&this.durable);
            match created {
                Ok(file) => {
                    durable.grow_after = None;
                    *lock(&this.growth_error) = None;
                    durable.wal.add(Some(file));
                    if !this.is_ending() {
                        this.ensure_space(&mut durable);
                    }
                }
                Err(error) => this.growth_failed(&mut durable, &error),
            }
            this.space_available.notify_all();
        });

        if let Err(error) = started {
            self.growth_failed(durable, &error);
        }
    }

    /// Shrinks the WAL if the node is idle, meaning that it has written little since the last check. Takes a checkpoint
    /// first if that would free WAL files. If the node is not idle, schedules another check.
    pub(super) fn shrink_if_idle(self: &Arc<Self>, durable: &mut Durable) {
        let total_bytes = self.round_total_bytes.load(Ordering::Relaxed);
        let recent_bytes = total_bytes - durable.bytes_at_idle_check;
        durable.bytes_at_idle_check = total_bytes;
        durable.is_idle = recent_bytes < durable.wal.file_bytes()
            && !self.files.is_busy()
            && self.files.last_burst_bytes().is_none();

        if !durable.is_idle {
            self.files.schedule_idle_check(self.tuning.idle_after / 3);
        } else if durable.wal.has_full_file() && self.may_checkpoint(durable) {
            self.begin_checkpoint(durable, Urgency::Normal);
        } else {
            self.shrink(durable);
        }
    }

    /// Removes WAL files on an idle node, keeping a number proportional to the stored data.
    fn shrink(&self, durable: &mut Durable) {
        let stored_bytes: u64 = read(&self.partitions).values().map(|partition| partition.size()).sum();
        let allowed_files = stored_bytes / STORED_TO_WAL_RATIO / durable.wal.file_bytes();
        let kept_files = usize::try_from(allowed_files).unwrap_or(usize::MAX).max(IDLE_WAL_FILES);

        let obsolete = durable.wal.shrink_to(kept_files);
        if !obsolete.is_empty() {
            tracing::debug!(files = obsolete.len(), "node is idle; shrinking the write-ahead log");
            self.files.add(Job::Unlink(obsolete));
        }
    }

    /// Whether no checkpoint is running, and the backoff after a failed one is over.
    pub(super) fn may_checkpoint(&self, durable: &Durable) -> bool {
        !durable.checkpointing && durable.checkpoint_after.is_none_or(|after| (self.monotonic)() >= after)
    }

    /// Records a failure to create a WAL file. Logs only the first of consecutive failures, since a full disk tends to
    /// stay full.
    fn growth_failed(&self, durable: &mut Durable, error: &dyn fmt::Display) {
        durable.wal.add(None);
        if durable.grow_after.is_none() {
            tracing::warn!(%error, "failed to create another write-ahead log file; will retry");
        }

        *lock(&self.growth_error) = Some(error.to_string());
        durable.grow_after = Some((self.monotonic)() + RETRY_BACKOFF);
    }

    /// Why the last attempt to create a WAL file failed, if it did.
    pub(crate) fn growth_error(&self) -> Option<String> {
        lock(&self.growth_error).clone()
    }

    /// Starts or expedites a checkpoint, unless the node is busy. A busy node will start a checkpoint soon anyway.
    pub(crate) fn cover(self: &Arc<Self>) {
        if self.files.is_busy() {
            return;
        }
        let mut durable = lock(&self.durable);
        if self.is_ending() {
            return;
        }

        if self.may_checkpoint(&durable) {
            self.begin_checkpoint(&mut durable, Urgency::Expedited);
        } else if durable.checkpointing {
            self.files.expedite_checkpoint();
        }
        test_hook! { self.keep_in_lockstep(durable); }
    }

    /// Once the partitions are open, starts an expedited checkpoint that covers the recovered WAL records. Until that
    /// checkpoint completes, every restart has to replay those records again.
    pub(crate) fn checkpoint_recovered(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) {
            self.begin_checkpoint(&mut durable, Urgency::Expedited);
        }
        test_hook! { self.keep_in_lockstep(durable); }
    }

    /// Starts a checkpoint in the background. It covers the state as of the last complete group commit.
    pub(super) fn begin_checkpoint(self: &Arc<Self>, durable: &mut Durable, urgency: Urgency) {
        durable.checkpointing = true;
        durable.checkpoint_begun = (self.monotonic)();
        let position = durable.wal.position();
        let salt = durable.wal.salt();
        let mut groups = durable.shadow.clone();

        let partitions = read(&self.partitions);
        let after = self.capture_partitions(&partitions, &mut groups);
        let mut touched = Vec::new();
        for replica in durable.touched.drain() {
            if let Some(partition) = partitions.get(&replica) {
                touched.push(Arc::clone(partition));
            }
        }
        drop(partitions);

        test_hook! {
            if self.faults.mutation == super::Mutation::ReleaseBeforeCheckpoint {
                durable.wal.release(position.round);
            }
        }

        let this = Arc::clone(self);
        let write_behind = Arc::clone(&self.write_behind);
        let plan = CheckpointPlan { salt, position, groups, write_behind, touched, urgency };
        self.files.checkpoint(plan, move |is_written| {
            if is_written {
                after.apply(&this.files);
                this.checkpoint_written(position);
            } else {
                this.checkpoint_failed();
            }
        });
    }

    /// Puts the commit index and the log start of each open partition into `groups`, but neither beyond what is
    /// durable there.
    fn capture_partitions(
        &self,
        partitions: &SeedlessMap<ReplicaId, Arc<Partition>>,
        groups: &mut GroupStates,
    ) -> AfterCheckpoint {
        let mut after = AfterCheckpoint::default();
        for state in groups.iter_mut() {
            let Some(partition) = partitions.get(&state.replica) else { continue };

            // Capture these first, so that they are not ahead of the checkpoint's commit index.
            let offset = partition.coverable(state.end.segment);
            after.covered.push(CoveredOffset { partition: Arc::clone(partition), offset });
            if let Some(log) = partition.hollowable(state) {
                after.checkpointed.push(log);
            }
            if let Some(job) = partition.save_producers(state.end.last, &self.tuning) {
                after.producer_saves.push(job);
            }

            let CheckpointMarks { committed, log_start } = partition.checkpoint_marks();
            test_hook! {
                if self.faults.mutation == super::Mutation::CheckpointUnclamped {
                    state.committed = committed;
                    continue;
                }
            }
            state.clamp(committed, log_start);
        }
        after
    }

    /// Makes the WAL before `position` reusable.
    fn checkpoint_written(self: &Arc<Self>, position: WalPosition) {
        let mut durable = lock(&self.durable);
        durable.checkpointing = false;
        durable.checkpoint_after = None;
        durable.wal.release_to(position);

        if !self.is_ending() {
            // Re-evaluate the WAL size: the load may have changed during the checkpoint.
            self.ensure_space(&mut durable);
            let was_idle = std::mem::take(&mut durable.is_idle);
            if was_idle && !self.files.is_busy() {
                self.shrink(&mut durable);
            }
        }
        self.space_available.notify_all();
    }

    /// Handles a checkpoint for which the disk had no space.
    fn checkpoint_failed(&self) {
        let mut durable = lock(&self.durable);
        durable.checkpointing = false;
        durable.checkpoint_after = Some((self.monotonic)() + RETRY_BACKOFF);

        // Mark the disk full even if the OS reports free space: a quota may be exhausted.
        self.space.mark_full();

        // Delete an unused WAL file to make room for the checkpoint. Without a checkpoint the WAL would fill up. A full
        // WAL would block even the topic deletions that could free disk space.
        let file_count = durable.wal.files();
        self.files.remove(&durable.wal.shrink_to(file_count - 1));
        self.space_available.notify_all();
    }

    /// Waits until no checkpoint is being written. A running one is no longer throttled meanwhile.
    pub(super) fn wait_for_checkpoint<'a>(
        &'a self,
        mut durable: MutexGuard<'a, Durable>,
    ) -> MutexGuard<'a, Durable> {
        while durable.checkpointing {
            self.files.set_unthrottled(true);
            durable = wait(&self.space_available, durable);
        }
        self.files.set_unthrottled(false);
        durable
    }

    /// Whether a checkpoint is being written.
    #[cfg(test)]
    pub(crate) fn is_checkpointing(&self) -> bool {
        lock(&self.durable).checkpointing
    }

    /// Whether a WAL write of this size must wait for a new WAL file or a checkpoint.
    #[cfg(test)]
    pub(crate) fn is_full(&self, bytes: usize) -> bool {
        !lock(&self.durable).wal.has_room(bytes)
    }
}
