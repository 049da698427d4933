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
use crate::{Partition, storage::write_behind::WriteBehind};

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

    /// The CPU time of the writes, as a number of bytes to copy.
    fn cost(&self) -> usize {
        self.writes.iter().map(write_bytes).sum::<usize>() + CALL_BYTES
    }

    fn write(&mut self, write_behind: &WriteBehind) {
        if !self.partition.is_broken() {
            self.result = Some(write_behind.write(&self.partition, &self.writes));
        }
    }
}

/// The part of a group commit's writes that one helper performs.
struct Share {
    groups: Vec<Writes>,
    /// Returns `groups` with their results.
    done: Sender<Vec<Writes>>,
}

pub(super) struct SegmentWriter {
    threads: usize,
    write_behind: Arc<WriteBehind>,
    fatal: Fatal,
    /// Started on first use. They exit when `self` is dropped.
    helpers: OnceLock<Vec<Sender<Share>>>,
}

impl SegmentWriter {
    /// `threads` includes the calling thread.
    pub(super) fn new(threads: usize, write_behind: Arc<WriteBehind>, fatal: Fatal) -> Self {
        Self { threads, write_behind, fatal, helpers: OnceLock::new() }
    }

    /// Performs all writes. Returns them with their results, in the same order.
    pub(super) fn write(&self, mut groups: Vec<Writes>) -> Vec<Writes> {
        let total_cost: usize = groups.iter().map(Writes::cost).sum();
        let threads = self.threads.min(groups.len()).min(total_cost / SHARE_BYTES.get());

        let mut results = Vec::new();
        if threads > 1 {
            for helper in self.helpers().iter().take(threads - 1) {
                let share = split_off_share(&mut groups, total_cost / threads);
                let (done, result) = mpsc::channel();
                if share.is_empty() {
                    continue;
                }

                // A helper exits only by a panic, which is fatal.
                let sent = helper.send(Share { groups: share, done });
                if sent.is_ok() {
                    results.push(result);
                }
            }
        }

        for group in &mut groups {
            group.write(&self.write_behind);
        }

        // The shares were taken from the end, so the last one comes first.
        for result in results.into_iter().rev() {
            groups.extend(result.recv().expect("a segment writer panicked"));
        }
        groups
    }

    fn helpers(&self) -> &[Sender<Share>] {
        self.helpers
            .get_or_init(|| (1..self.threads).filter_map(|number| self.start_helper(number)).collect())
    }

    /// Returns `None` if the thread cannot be started. There are then fewer helpers.
    fn start_helper(&self, number: usize) -> Option<Sender<Share>> {
        let (sender, shares) = mpsc::channel();
        let panic_guard = FatalOnPanic(Arc::clone(&self.fatal));
        let write_behind = Arc::clone(&self.write_behind);
        let run = move || {
            let _panic_guard = panic_guard;
            for Share { mut groups, done } in shares {
                for group in &mut groups {
                    group.write(&write_behind);
                }
                _ = done.send(groups);
            }
        };

        std::thread::Builder::new().name(format!("segment-write-{number}")).spawn(run).ok()?;
        Some(sender)
    }
}

/// Takes groups from the end until they cost at least `min_cost`, or none is left.
fn split_off_share(groups: &mut Vec<Writes>, min_cost: usize) -> Vec<Writes> {
    let mut start = groups.len();
    let mut cost = 0;
    while start > 0 && cost < min_cost {
        start -= 1;
        cost += groups[start].cost();
    }
    groups.split_off(start)
}
