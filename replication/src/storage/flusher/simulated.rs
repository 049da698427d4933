//! Runs the flusher as an async task on virtual time, with the same steps in the same order.

use std::{
    sync::{Arc, MutexGuard, atomic::Ordering},
    time::Duration,
};

use super::{Durable, Flusher, Mutation, round::Round};
use crate::{lock, storage::background::Urgency, tasks, tests::cluster::rare::is_in_lockstep};

impl Flusher {
    /// Writes a checkpoint that covers the whole WAL. This call blocks, because the thread that writes checkpoints does
    /// not run on virtual time.
    pub(crate) fn checkpoint_now(self: &Arc<Self>) {
        let mut durable = self.wait_for_checkpoint(lock(&self.durable));
        self.begin_checkpoint(&mut durable, Urgency::Expedited);
        drop(self.wait_for_checkpoint(durable));
    }

    /// In a simulation that runs in lockstep, waits for a checkpoint that has just begun.
    pub(super) fn keep_in_lockstep<'a>(&'a self, durable: MutexGuard<'a, Durable>) {
        if is_in_lockstep() {
            drop(self.wait_for_checkpoint(durable));
        }
    }

    async fn simulate_cache_writer(self: Arc<Self>) {
        let cache = &self.queue.cache;
        while !self.queue.is_ended() {
            cache.simulated_arrival.notified().await;
            cache.tails.simulate_wait_for_disk().await;
            self.write_cached();
        }
    }

    async fn simulate_cache_syncer(self: Arc<Self>) {
        while self.queue.cache.tails.simulate_wait_until_due().await {
            self.sync_due_tails();
        }
    }

    /// Spawns the flusher on the current runtime. It runs until the queue is aborted.
    pub(super) fn simulate(self: &Arc<Self>, sync_takes: Arc<dyn Fn() -> Duration + Send + Sync>) {
        self.files.at_once.store(true, Ordering::Relaxed);
        tasks::spawn(Arc::clone(&self.write_behind).simulate());
        tasks::spawn(Arc::clone(self).simulate_cache_writer());
        tasks::spawn(Arc::clone(self).simulate_cache_syncer());

        let this = Arc::clone(self);
        tasks::spawn(async move {
            let mut round = Round::new(lock(&this.durable).wal.builder());
            while !this.queue.is_ended() {
                let Some(gathered) =
                    this.queue.gather_now(this.round_bytes, |work| this.encode(work, &mut round))
                else {
                    this.queue.arrived.notified().await;
                    continue;
                };

                if this.faults.mutation == Mutation::AckBeforeSync {
                    this.respond(&mut round);
                }
                tokio::time::sleep(sync_takes()).await;
                if this.queue.is_ended() {
                    return;
                }

                if let Err(error) = this.sync(&mut round) {
                    this.queue.end();
                    return (this.faults.fatal)(&error);
                }
                this.keep_in_lockstep(lock(&this.durable));
                this.queue.synced(&gathered, Duration::ZERO);
            }
        });
    }
}
