//! Takes old records out of the write-ahead log, where they would outlive their deletion.

use std::{
    sync::{Arc, MutexGuard},
    thread,
    time::Duration,
};

use super::{Durable, Flusher};
use crate::lock;

/// The pause after each piece, in which rounds are written.
const REST: Duration = Duration::from_millis(5);

impl Flusher {
    /// Has a checkpoint cover all rounds so far, and wipes them. Blocks for seconds.
    pub(crate) fn wipe(self: &Arc<Self>) {
        if !lock(&self.durable).wal.needs_wiping() {
            return;
        }
        // a checkpoint that is being written may be older than the last rounds
        let Some(mut durable) = self.between_checkpoints().filter(|durable| self.may_checkpoint(durable))
        else {
            return;
        };
        self.begin_checkpoint(&mut durable, false);
        drop(durable);
        let pieces = self.between_checkpoints().map_or(0, |durable| durable.wal.pieces());
        for _ in 0..pieces {
            let mut durable = lock(&self.durable);
            if self.is_ending() || !wipe_piece(&mut durable) {
                return;
            }
            drop(durable);
            thread::sleep(REST);
        }
    }

    /// Waits until no checkpoint is being written, without hurrying it. `None` if the node stops.
    fn between_checkpoints(&self) -> Option<MutexGuard<'_, Durable>> {
        loop {
            let durable = lock(&self.durable);
            if self.is_ending() || !durable.checkpointing {
                return Some(durable).filter(|_| !self.is_ending());
            }
            drop(durable);
            thread::sleep(REST);
        }
    }
}

/// Returns whether there may be more to wipe.
pub(super) fn wipe_piece(durable: &mut Durable) -> bool {
    durable.wal.wipe_piece().unwrap_or_else(|error| {
        tracing::warn!(%error, "old records stay in the write-ahead log until the next attempt");
        false
    })
}
