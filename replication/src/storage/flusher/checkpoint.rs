//! Manages WAL space: starts checkpoints, and grows or shrinks the ring.

use std::{
    fmt,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use super::{Durable, Flusher, TRY_AGAIN, round::PART_OF_STORED};
use crate::{lock, storage::background::Job, wait};

/// On a node that is not busy, a checkpoint is written once recovery would have to read so many bytes, even if the ring
/// could take more.
const CHECKPOINT_AFTER: u64 = 256 << 20;

/// Number of files that the write-ahead log keeps on an idle node: the current one, and one in reserve.
pub(super) const RESTING_FILES: usize = 2;

/// The next file of the ring is made once the current one is used to this percentage. So an idle node needs no second file.
const RESERVE_AT: u64 = 12;

/// The same while a checkpoint is being written that will free a file.
const RESERVE_BESIDE_CHECKPOINT_AT: u64 = 50;

impl Flusher {
    /// Starts making the next file of the ring, and a checkpoint, if they are due.
    pub(super) fn make_room(self: &Arc<Self>, durable: &mut Durable) {
        let may_grow = durable.grow_after.is_none_or(|after| (self.monotonic)() >= after);
        // After a load that was larger than the ring, prepare the ring for another one like it.
        let load = self.files.last_load().filter(|bytes| *bytes > durable.wal.fewest_bytes());
        if let Some(bytes) = load {
            durable.wal.expect_load(bytes);
        }
        let whole =
            load.is_some() && !durable.wal.is_whole() && !durable.wal.is_growing() && self.space.is_ample();
        let is_light = (self.monotonic)().saturating_sub(durable.checkpoint_begun) >= self.tuning.idle_after;
        if is_light && durable.wal.has_full_file() && self.may_checkpoint(durable) && !self.files.is_busy() {
            // even with little load, regular checkpoints let the ring use the same files again and again
            self.begin_checkpoint(durable, false);
        }
        let reserve_at = match durable.checkpointing && durable.wal.has_full_file() {
            true => RESERVE_BESIDE_CHECKPOINT_AT,
            false => RESERVE_AT,
        };
        let grows = whole || durable.waits_for_room || durable.wal.needs_reserve(reserve_at);
        if grows
            && may_grow
            && let Some(file) = durable.wal.next_file(whole)
        {
            let this = Arc::clone(self);
            let making = self.files.make_wal_file(file, whole, move |made| {
                let mut durable = lock(&this.durable);
                match made {
                    Ok(file) => {
                        durable.grow_after = None;
                        durable.wal.add(Some(file));
                        if !this.is_ending() {
                            this.make_room(&mut durable);
                        }
                    }
                    Err(error) => this.not_grown(&mut durable, &error),
                }
                this.room.notify_all();
            });
            if let Err(error) = making {
                self.not_grown(durable, &error);
            }
        }
        let much = durable.wal.uncovered_bytes() >= CHECKPOINT_AFTER && !self.files.is_busy();
        if (much || durable.wal.checkpoint_due()) && self.may_checkpoint(durable) {
            let large = durable.wal.uncovered_bytes() >= 2 * CHECKPOINT_AFTER;
            self.begin_checkpoint(durable, large);
        }
    }

    /// Checks whether the node wrote little since the last check. If so, the ring gives up files, after a checkpoint if
    /// that frees some. If not, checks again later.
    pub(super) fn look_whether_it_rests(self: &Arc<Self>, durable: &mut Durable) {
        let written = self.round_total_bytes.load(Ordering::Relaxed);
        let since = written - std::mem::replace(&mut durable.bytes_at_look, written);
        let file_bytes = durable.wal.file_bytes();
        durable.rests = since < file_bytes && !self.files.is_busy() && self.files.last_load().is_none();
        if !durable.rests {
            self.files.look_after(self.tuning.idle_after / 3);
        } else if durable.wal.has_full_file() && self.may_checkpoint(durable) {
            self.begin_checkpoint(durable, false);
        } else {
            self.shrink(durable);
        }
    }

    /// Removes files of the ring on an idle node, except for a number that depends on how much is stored.
    fn shrink(&self, durable: &mut Durable) {
        let stored: u64 = lock(&self.partitions).values().map(|partition| partition.size()).sum();
        let kept = stored / PART_OF_STORED / durable.wal.file_bytes();
        let kept = usize::try_from(kept).unwrap_or(usize::MAX).max(RESTING_FILES);
        let needless = durable.wal.shrink_to(kept);
        if !needless.is_empty() {
            tracing::debug!(files = needless.len(), "the node rests: the write-ahead log gives up files");
            self.files.add(Job::Unlink(needless));
        }
    }

    pub(super) fn may_checkpoint(&self, durable: &Durable) -> bool {
        !durable.checkpointing && durable.checkpoint_after.is_none_or(|after| (self.monotonic)() >= after)
    }

    /// Notes that no file could be added to the ring. Logged only once, because a full disk stays full for a while.
    fn not_grown(&self, durable: &mut Durable, error: &dyn fmt::Display) {
        durable.wal.add(None);
        if durable.grow_after.is_none() {
            tracing::warn!(%error, "no further file of the write-ahead log could be made, the ring stays smaller until one can");
        }
        durable.grow_after = Some((self.monotonic)() + TRY_AGAIN);
    }

    /// Begins a checkpoint, unless the node is busy: then there is one soon.
    pub(crate) fn cover(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) && !self.files.is_busy() && !self.is_ending() {
            self.begin_checkpoint(&mut durable, false);
        }
    }

    /// Called when the partitions are open. Starts a checkpoint of the rounds that recovery left, without the usual pace:
    /// until it is written, each start has to do the same work again.
    pub(crate) fn cover_recovered(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) {
            self.begin_checkpoint(&mut durable, true);
        }
    }

    /// Takes the state as of the last complete round and has it written as a checkpoint: as fast as possible with `soon`,
    /// else at the usual pace.
    pub(super) fn begin_checkpoint(self: &Arc<Self>, durable: &mut Durable, soon: bool) {
        durable.checkpointing = true;
        durable.checkpoint_begun = (self.monotonic)();
        let position = durable.wal.position();
        let salt = durable.wal.salt();
        let mut states = durable.shadow.clone();
        let (mut touched, mut saves) = (Vec::new(), Vec::new());
        {
            let partitions = lock(&self.partitions);
            for state in states.iter_mut() {
                if let Some(partition) = partitions.get(&state.replica) {
                    // first this, so that the checkpoint has at least as much committed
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
        let ends: Vec<_> = {
            let partitions = lock(&self.partitions);
            let open =
                states.iter().filter_map(|state| Some((Arc::clone(partitions.get(&state.replica)?), state)));
            open.map(|(partition, state)| (partition, state.end.segment)).collect()
        };
        let this = Arc::clone(self);
        self.files.checkpoint(salt, position, states, touched, soon, move |written| {
            if written {
                ends.into_iter().for_each(|(partition, segment)| partition.covered(segment));
                saves.into_iter().for_each(|job| this.files.add(job));
            }
            let mut durable = lock(&this.durable);
            durable.checkpointing = false;
            durable.checkpoint_after = (!written).then(|| (this.monotonic)() + TRY_AGAIN);
            match written {
                true => {
                    durable.wal.release_to(position);
                    if !this.is_ending() {
                        // much may have been written meanwhile, or the node may be idle by now
                        this.make_room(&mut durable);
                        if std::mem::take(&mut durable.rests) && !this.files.is_busy() {
                            this.shrink(&mut durable);
                        }
                    }
                }
                false => {
                    // set it even if the system reports free space: a quota may be exhausted
                    this.space.met_full_disk();
                    // remove a free file of the ring to make room for the checkpoint: without a checkpoint the ring would
                    // fill up, and then no topic could be deleted to make room
                    let files = durable.wal.files();
                    this.files.remove(&durable.wal.shrink_to(files - 1));
                }
            }
            this.room.notify_all();
        });
    }

    /// Waits until no checkpoint is being written.
    pub(super) fn checkpointed<'a>(
        &'a self,
        mut durable: MutexGuard<'a, Durable>,
    ) -> MutexGuard<'a, Durable> {
        while durable.checkpointing {
            self.files.hurry(true);
            durable = wait(&self.room, durable);
        }
        self.files.hurry(false);
        durable
    }

    /// Whether a checkpoint is being written.
    #[cfg(test)]
    pub(crate) fn is_checkpointing(&self) -> bool {
        lock(&self.durable).checkpointing
    }

    /// Whether a round of this many bytes would have to wait for a file or a checkpoint.
    #[cfg(test)]
    pub(crate) fn is_full(&self, bytes: usize) -> bool {
        !lock(&self.durable).wal.has_room(bytes)
    }
}
