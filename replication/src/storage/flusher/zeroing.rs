//! Overwrites old WAL records, so that deleted data does not linger in the WAL.

use std::{
    sync::{Arc, MutexGuard},
    thread,
    time::Duration,
};

use super::{Durable, Flusher};
use crate::{ReplicationError, lock, storage::background::Urgency};

/// Pause after each wiped chunk, to let WAL writes proceed.
const WIPE_PAUSE: Duration = Duration::from_millis(5);

/// The result of [`Flusher::sweep`].
pub(crate) enum Swept {
    /// A checkpoint is needed first.
    NotCovered,
    Chunk,
    All,
}

impl Flusher {
    /// Begins to zero all that the WAL has now. Returns the argument for [`Flusher::sweep`]. Blocks.
    pub(crate) fn begin_sweep(&self) -> u64 {
        lock(&self.durable).wal.begin_sweep()
    }

    /// Takes one step. Blocks.
    pub(crate) fn sweep(&self, round: u64) -> Result<Swept, ReplicationError> {
        let mut durable = lock(&self.durable);
        if self.is_ending() {
            return Err(ReplicationError::Stopping);
        }
        if !durable.wal.is_covered(round) {
            return Ok(Swept::NotCovered);
        }
        Ok(if durable.wal.sweep_chunk(round)? { Swept::Chunk } else { Swept::All })
    }

    /// Writes a checkpoint and zeroes the WAL records that precede it. Blocks for seconds.
    pub(crate) fn wipe(self: &Arc<Self>) {
        if !lock(&self.durable).wal.needs_wiping() {
            return;
        }

        // A checkpoint that is already running may not cover the latest records. Wait for it to finish, then start a
        // new checkpoint.
        let Some(mut durable) = self.between_checkpoints() else { return };
        if !self.may_checkpoint(&durable) {
            return;
        }
        self.begin_checkpoint(&mut durable, Urgency::Normal);
        drop(durable);

        let chunks = self.between_checkpoints().map_or(0, |durable| durable.wal.pieces());
        for _ in 0..chunks {
            let mut durable = lock(&self.durable);
            if self.is_ending() {
                return;
            }

            let has_more = wipe_chunk(&mut durable);
            if !has_more {
                return;
            }
            drop(durable);
            thread::sleep(WIPE_PAUSE);
        }
    }

    /// Waits until no checkpoint is running. A running checkpoint stays throttled during the wait. Returns `None` if
    /// the node is stopping.
    fn between_checkpoints(&self) -> Option<MutexGuard<'_, Durable>> {
        loop {
            let durable = lock(&self.durable);
            if self.is_ending() {
                return None;
            }
            if !durable.checkpointing {
                return Some(durable);
            }

            drop(durable);
            thread::sleep(WIPE_PAUSE);
        }
    }
}

/// Zeroes one chunk of checkpointed WAL data. Returns whether more may remain.
pub(super) fn wipe_chunk(durable: &mut Durable) -> bool {
    durable.wal.wipe_chunk().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to wipe old records from the write-ahead log; will retry");
        false
    })
}
