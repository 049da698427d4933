//! Manages WAL space: starts checkpoints, and adds or removes WAL files.

use std::{
    fmt,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use log_store::Threshold;

use super::{Durable, Flusher, RETRY_BACKOFF, round::STORED_TO_WAL_RATIO};
use crate::{lock, partition::storage::background::Job, read, wait};

/// Unless the node is busy, a checkpoint starts once recovery would have to replay this many bytes, even if the WAL has
/// space left.
const CHECKPOINT_AFTER: Threshold<u64> = Threshold::new("checkpoint interval", 64 << 10..=256 << 20);

/// Minimum number of WAL files that an idle node shrinks to: the current one and a spare.
pub(super) const IDLE_WAL_FILES: usize = 2;

/// How full the current WAL file must be, in percent, before the next file is created. An idle node therefore needs
/// only one file.
const RESERVE_AT: u64 = 12;

/// Replaces `RESERVE_AT` while a running checkpoint is about to free a WAL file for reuse. The next WAL file is then
/// created only once the current one is this percent full.
const RESERVE_BESIDE_CHECKPOINT_AT: u64 = 50;

impl Flusher {
    /// Starts creating the next WAL file and starts a checkpoint, if either is due.
    pub(super) fn ensure_space(self: &Arc<Self>, durable: &mut Durable) {
        let may_grow = durable.grow_after.is_none_or(|after| (self.monotonic)() >= after);
        // After a write burst larger than the WAL, grow the WAL to fit a similar burst.
        let load = self.files.last_burst_bytes().filter(|bytes| *bytes > durable.wal.baseline_bytes());
        if let Some(bytes) = load {
            durable.wal.expect_load(bytes);
        }
        let whole = load.is_some()
            && !durable.wal.is_whole()
            && !durable.wal.is_growing()
            && self.space.has_space_for_wal_growth();
        let is_light = (self.monotonic)().saturating_sub(durable.checkpoint_begun) >= self.tuning.idle_after;
        if is_light && durable.wal.has_full_file() && self.may_checkpoint(durable) && !self.files.is_busy() {
            // Checkpoint regularly even under light load, so that WAL files are reused.
            self.begin_checkpoint(durable, false);
        }
        let reserve_at = match durable.checkpointing && durable.wal.has_full_file() {
            true => RESERVE_BESIDE_CHECKPOINT_AT,
            false => RESERVE_AT,
        };
        let grows = whole || durable.waits_for_space || durable.wal.needs_reserve(reserve_at);
        if grows
            && may_grow
            && let Some(file) = durable.wal.next_file(whole)
        {
            let this = Arc::clone(self);
            let creating = self.files.create_wal_file(file, whole, move |made| {
                let mut durable = lock(&this.durable);
                match made {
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
            if let Err(error) = creating {
                self.growth_failed(durable, &error);
            }
        }
        let much = durable.wal.uncovered_bytes() >= CHECKPOINT_AFTER.get() && !self.files.is_busy();
        if (much || durable.wal.checkpoint_due()) && self.may_checkpoint(durable) {
            let large = durable.wal.uncovered_bytes() >= 2 * CHECKPOINT_AFTER.get();
            self.begin_checkpoint(durable, large);
        }
    }

    /// Shrinks the WAL if the node is idle, meaning that it has written little since the last check. Takes a checkpoint
    /// first if that would free WAL files. If the node is not idle, schedules another check.
    pub(super) fn shrink_if_idle(self: &Arc<Self>, durable: &mut Durable) {
        let written = self.round_total_bytes.load(Ordering::Relaxed);
        let since = written - std::mem::replace(&mut durable.bytes_at_idle_check, written);
        let file_bytes = durable.wal.file_bytes();
        durable.is_idle =
            since < file_bytes && !self.files.is_busy() && self.files.last_burst_bytes().is_none();
        if !durable.is_idle {
            self.files.schedule_idle_check(self.tuning.idle_after / 3);
        } else if durable.wal.has_full_file() && self.may_checkpoint(durable) {
            self.begin_checkpoint(durable, false);
        } else {
            self.shrink(durable);
        }
    }

    /// Removes WAL files on an idle node, keeping a number proportional to the stored data.
    fn shrink(&self, durable: &mut Durable) {
        let stored: u64 = read(&self.partitions).values().map(|partition| partition.size()).sum();
        let kept = stored / STORED_TO_WAL_RATIO / durable.wal.file_bytes();
        let kept = usize::try_from(kept).unwrap_or(usize::MAX).max(IDLE_WAL_FILES);
        let obsolete = durable.wal.shrink_to(kept);
        if !obsolete.is_empty() {
            tracing::debug!(files = obsolete.len(), "node is idle; shrinking the write-ahead log");
            self.files.add(Job::Unlink(obsolete));
        }
    }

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

    /// Starts a checkpoint, unless the node is busy. A busy node will start a checkpoint soon anyway.
    pub(crate) fn cover(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) && !self.files.is_busy() && !self.is_ending() {
            self.begin_checkpoint(&mut durable, false);
        }
        test_hook! { self.keep_in_lockstep(durable); }
    }

    /// Once the partitions are open, starts an expedited checkpoint that covers the recovered WAL records. Until that
    /// checkpoint completes, every restart has to replay those records again.
    pub(crate) fn checkpoint_recovered(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) {
            self.begin_checkpoint(&mut durable, true);
        }
        test_hook! { self.keep_in_lockstep(durable); }
    }

    /// Starts a checkpoint in the background. It covers the state as of the last complete group commit. If `soon` is
    /// set, the checkpoint's I/O is throttled less.
    pub(super) fn begin_checkpoint(self: &Arc<Self>, durable: &mut Durable, soon: bool) {
        durable.checkpointing = true;
        durable.checkpoint_begun = (self.monotonic)();
        let position = durable.wal.position();
        let salt = durable.wal.salt();
        let mut states = durable.shadow.clone();
        let mut touched = Vec::new();
        let mut saves = Vec::new();
        let mut ends = Vec::new();
        let mut hollowable = Vec::new();
        {
            let partitions = read(&self.partitions);
            for state in states.iter_mut() {
                if let Some(partition) = partitions.get(&state.replica) {
                    // Capture these first, so that they are not ahead of the checkpoint's commit index.
                    ends.push((Arc::clone(partition), partition.coverable(state.end.segment)));
                    hollowable.extend(partition.hollowable(state));
                    saves.extend(partition.save_producers(state.end.last, &self.tuning));
                    let (committed, log_start) = partition.checkpoint_marks();
                    test_hook! {
                        if self.faults.mutation == super::Mutation::CheckpointUnclamped {
                            state.committed = committed;
                            continue;
                        }
                    }
                    state.clamp(committed, log_start);
                }
            }
            for replica in durable.touched.drain() {
                touched.extend(partitions.get(&replica).cloned());
            }
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::ReleaseBeforeCheckpoint {
                durable.wal.release(position.round);
            }
        }
        let this = Arc::clone(self);
        let write_behind = Arc::clone(&self.write_behind);
        self.files.checkpoint((salt, position), states, write_behind, touched, soon, move |written| {
            if written {
                ends.into_iter().for_each(|(partition, offset)| partition.covered(offset));
                hollowable.into_iter().for_each(|(log, covered)| log.set_checkpointed(covered));
                saves.into_iter().for_each(|job| this.files.add(job));
            }
            let mut durable = lock(&this.durable);
            durable.checkpointing = false;
            durable.checkpoint_after = (!written).then(|| (this.monotonic)() + RETRY_BACKOFF);
            match written {
                true => {
                    durable.wal.release_to(position);
                    if !this.is_ending() {
                        // Re-evaluate the WAL size: the load may have changed during the checkpoint.
                        this.ensure_space(&mut durable);
                        if std::mem::take(&mut durable.is_idle) && !this.files.is_busy() {
                            this.shrink(&mut durable);
                        }
                    }
                }
                false => {
                    // Mark the disk full even if the OS reports free space: a quota may be exhausted.
                    this.space.mark_full();
                    // Delete an unused WAL file to make room for the checkpoint. Without a checkpoint the WAL would
                    // fill up. A full WAL would block even the topic deletions that could free disk space.
                    let files = durable.wal.files();
                    this.files.remove(&durable.wal.shrink_to(files - 1));
                }
            }
            this.space_available.notify_all();
        });
    }

    /// Waits until no checkpoint is being written.
    pub(super) fn checkpointed<'a>(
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
