//! Write caching: acknowledges batches once they are in their segment's page cache, and makes them durable later.
//!
//! ```text
//!   lanes ──> inbox ──> cache-write: writes the segments, runs the callbacks ──> tails
//!                                                                                 │ once flush.ms is nearly over
//!   flusher's queue <── cache-sync: syncs a large tail, or reads a small one <────┘
//! ```
//! The group commits know nothing of this. They get ordinary WAL records for the batches, only later. The two paths
//! never have work of one replica in flight together, because `partition::caching` waits for each switch between them.

mod sync;
mod tails;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use log_store::{LogId, ReplicaId, log::QueuedWrite};
use openraft::storage::IOFlushed;

pub(crate) use self::tails::{Switch, Tails};
use super::{
    FatalOnPanic, Finished, Flusher, commit::deliver, queue::write_bytes, segment_write::Writes, slow::Steps,
};
use crate::{Partition, lock, raft::entry::TypeConfig, wait};

/// Entries that are in the log's memory, and have yet to be written.
pub(crate) struct Append {
    pub(crate) partition: Arc<Partition>,
    pub(crate) writes: Vec<QueuedWrite>,
    pub(crate) last: LogId,
    /// The offset after the entries.
    pub(crate) next_offset: i64,
    /// openraft's callback. If the append is split, the part with the last entry carries it. Calling it reports that
    /// entry and all earlier entries as durable.
    pub(crate) callback: Option<IOFlushed<TypeConfig>>,
}

impl Append {
    pub(super) fn bytes(&self) -> u64 {
        self.writes.iter().map(write_bytes).sum::<usize>() as u64
    }
}

/// Work for the writer. A switch follows the appends before it.
#[derive(Default)]
struct Inbox {
    appends: Vec<Append>,
    switches: Vec<Switch>,
    is_writer_waiting: bool,
    is_stopping: bool,
}

impl Inbox {
    fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.switches.is_empty()
    }
}

/// The cached appends of all replicas of a node.
#[derive(Default)]
pub(crate) struct Cache {
    inbox: Mutex<Inbox>,
    arrived: Condvar,
    pub(crate) tails: Arc<Tails>,
    written_bytes: AtomicU64,
    #[cfg(test)]
    pub(super) simulated_arrival: tokio::sync::Notify,
}

impl Cache {
    /// Adds an append. It may wait until [`Cache::submit`]. A stopping node drops it unacknowledged.
    pub(super) fn push(&self, append: Append) {
        let mut inbox = lock(&self.inbox);
        if !inbox.is_stopping {
            inbox.appends.push(append);
        }
    }

    pub(crate) fn switch(&self, switch: Switch) {
        let mut inbox = lock(&self.inbox);
        if !inbox.is_stopping {
            inbox.switches.push(switch);
        }
        drop(inbox);
        self.submit();
    }

    /// Makes sure that the writer will take the queued work.
    pub(crate) fn submit(&self) {
        let mut inbox = lock(&self.inbox);
        if inbox.is_empty() {
            return;
        }
        test_hook! { self.simulated_arrival.notify_one(); }

        // A thread that is woken while the lock is held would block again at once.
        if inbox.is_writer_waiting {
            inbox.is_writer_waiting = false;
            drop(inbox);
            self.arrived.notify_one();
        }
    }

    /// Waits for work. Returns `false` if the node is stopping instead.
    fn wait_for_work(&self) -> bool {
        let mut inbox = lock(&self.inbox);
        while inbox.is_empty() && !inbox.is_stopping {
            inbox.is_writer_waiting = true;
            inbox = wait(&self.arrived, inbox);
        }
        !inbox.is_stopping
    }

    /// Ends both threads. The queued appends are dropped: none of them has been acknowledged.
    pub(super) fn stop(&self) {
        // The appends are dropped outside the lock, because that runs other code.
        let dropped =
            std::mem::replace(&mut *lock(&self.inbox), Inbox { is_stopping: true, ..Inbox::default() });
        drop(dropped);

        self.arrived.notify_all();
        test_hook! { self.simulated_arrival.notify_one(); }
        self.tails.stop();
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }
}

impl Flusher {
    /// The loop of the thread `cache-write`.
    pub(super) fn run_cache_writer(self: Arc<Self>) {
        let _panic_guard = FatalOnPanic(Arc::clone(&self.faults.fatal));
        let cache = &self.queue.cache;
        let mut steps = Steps::default();

        while cache.wait_for_work() {
            steps.begin();
            cache.tails.wait_for_disk();
            steps.end("the sync of earlier cached batches");

            self.write_cached();
            steps.end("segment writes");
            self.slow_writes.report("cached write", &mut steps);
        }
    }

    /// Writes and acknowledges all appends in the inbox, and passes its switches on.
    pub(super) fn write_cached(&self) {
        let cache = &self.queue.cache;
        let mut inbox = lock(&cache.inbox);
        let appends = std::mem::take(&mut inbox.appends);
        let switches = std::mem::take(&mut inbox.switches);
        drop(inbox);

        let bytes = appends.iter().map(Append::bytes).sum();
        let failed = self.write_segments(&appends);
        // After a fatal error, nothing may be acknowledged.
        if !self.queue.is_ended() {
            self.acknowledge(appends, &failed);
        }
        for switch in switches {
            cache.tails.switch(switch);
        }

        cache.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.queue.end_cache_work(bytes);
        self.files.wrote(Vec::new(), bytes);
        self.space.wrote(bytes);
    }

    /// Returns the replicas whose writes failed.
    fn write_segments(&self, appends: &[Append]) -> HashSet<ReplicaId> {
        let mut by_replica = BTreeMap::new();
        for Append { partition, writes, .. } in appends {
            let group =
                by_replica.entry(partition.replica()).or_insert_with(|| Writes::new(Arc::clone(partition)));
            group.writes.extend_from_slice(writes);
        }

        self.segments_written(&self.segment_writer.write(by_replica.into_values().collect()))
    }

    /// Adds the appends to their tails, and passes their completions to the lanes. Drops those of `failed` replicas.
    fn acknowledge(&self, appends: Vec<Append>, failed: &HashSet<ReplicaId>) {
        let mut by_lane: Vec<Vec<Finished>> = Vec::new();
        for append in appends {
            if failed.contains(&append.partition.replica()) {
                continue;
            }
            self.queue.cache.tails.add(&append);

            let Append { partition, last, callback, .. } = append;
            partition.log().durable(last);
            let lane = partition.lane().number();
            if by_lane.len() <= lane {
                by_lane.resize_with(lane + 1, Vec::new);
            }
            by_lane[lane].push(Finished::Appended { partition, last, synced_offset: None, callback });
        }
        deliver(&lock(&self.lanes), &mut by_lane);
    }
}
