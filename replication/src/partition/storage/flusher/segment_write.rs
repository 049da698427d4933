//! Copies a group commit's batches into their segments. This is most of the flusher's CPU time, so large amounts are
//! shared with helper threads.
//!
//! The partitions' own threads do not write. A write can block for as long as the disk is stalled, and those threads
//! must keep replicating and answering clients meanwhile.

use std::sync::{
    Arc, OnceLock,
    mpsc::{self, Sender},
};

use log_store::{LogStoreError, Threshold, log::QueuedWrite};

use super::{
    faults::{Fatal, FatalOnPanic},
    queue::write_bytes,
};
use crate::{Partition, partition::storage::write_behind::WriteBehind};

/// A thread is given at least this much work. Less would not be worth waking it.
const SHARE_BYTES: Threshold<usize> = Threshold::new("share of a segment writer", 4096..=256 << 10);
/// A write system call costs about as much as copying this many bytes.
const CALL_BYTES: usize = 4 << 10;

/// One partition's writes in a group commit.
pub(super) struct Writes {
    pub(super) partition: Arc<Partition>,
    pub(super) writes: Vec<QueuedWrite>,
    /// `None` if nothing was written because the partition is stopped.
    pub(super) result: Option<Result<(), LogStoreError>>,
}

impl Writes {
    pub(super) fn new(partition: Arc<Partition>) -> Self {
        Self { partition, writes: Vec::new(), result: None }
    }

    pub(super) fn bytes(&self) -> usize {
        self.writes.iter().map(write_bytes).sum()
    }

    fn write(&mut self, write_behind: &WriteBehind) {
        if !self.partition.is_broken() {
            self.result = Some(write_behind.write(&self.partition, &self.writes));
        }
    }
}

/// Work for a helper, and the channel on which it returns the work.
type Job = (Vec<Writes>, Sender<Vec<Writes>>);

pub(super) struct SegmentWriter {
    threads: usize,
    write_behind: Arc<WriteBehind>,
    fatal: Fatal,
    /// Started on first use. They exit when `self` is dropped.
    helpers: OnceLock<Vec<Sender<Job>>>,
}

impl SegmentWriter {
    /// `threads` includes the calling thread.
    pub(super) fn new(threads: usize, write_behind: Arc<WriteBehind>, fatal: Fatal) -> Self {
        Self { threads, write_behind, fatal, helpers: OnceLock::new() }
    }

    /// Performs all writes. Returns them with their results, in the same order.
    pub(super) fn write(&self, mut all: Vec<Writes>) -> Vec<Writes> {
        let cost = |writes: &Writes| writes.bytes() + CALL_BYTES;
        let total: usize = all.iter().map(cost).sum();
        let threads = self.threads.min(all.len()).min(total / SHARE_BYTES.get());
        let mut results = Vec::new();
        if threads > 1 {
            for helper in self.helpers().iter().take(threads - 1) {
                let mut taken = 0;
                let count = all.iter().rev().take_while(|writes| {
                    let wants_more = taken < total / threads;
                    taken += cost(writes);
                    wants_more
                });
                let share = all.split_off(all.len() - count.count());
                let (sender, result) = mpsc::channel();
                // A helper exits only by a panic, which is fatal.
                if !share.is_empty() && helper.send((share, sender)).is_ok() {
                    results.push(result);
                }
            }
        }
        all.iter_mut().for_each(|it| it.write(&self.write_behind));
        for result in results.into_iter().rev() {
            all.extend(result.recv().expect("a segment writer panicked"));
        }
        all
    }

    fn helpers(&self) -> &[Sender<Job>] {
        let start = |number| {
            let (sender, jobs) = mpsc::channel::<Job>();
            let panic_guard = FatalOnPanic(Arc::clone(&self.fatal));
            let write_behind = Arc::clone(&self.write_behind);
            let run = move || {
                let _panic_guard = panic_guard;
                for (mut share, result) in jobs {
                    share.iter_mut().for_each(|it| it.write(&write_behind));
                    _ = result.send(share);
                }
            };
            // If a thread cannot be started, there are fewer helpers.
            std::thread::Builder::new()
                .name(format!("segment-write-{number}"))
                .spawn(run)
                .ok()
                .map(|_| sender)
        };
        self.helpers.get_or_init(|| (1..self.threads).filter_map(start).collect())
    }
}
