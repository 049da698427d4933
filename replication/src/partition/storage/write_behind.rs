//! Collects a busy partition's batches, and writes them to its segment in large pieces after they are acknowledged.
//!
//! The WAL makes a batch durable, and reads find it in the log's in-memory tail, so nothing waits for the segment. A
//! write of 16 KiB to the page cache costs more than twice as much per byte as one of 512 KiB.
//!
//! A partition's backlog is written before anything that relies on its files: a checkpoint, a barrier, a WAL record
//! that changes its log, a later write, and a sync that lets batches bypass the WAL. If that fails, the backlog is
//! kept, and the replica stays offline until a retry has written it. Meanwhile it is saved in a `.rescued` file, so
//! that checkpoints go on. To make this rare, disk space is reserved first, and a segment's first write is never
//! delayed, nor any on a disk that is short of space.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use log_store::{
    LogStoreError, ReplicaId, Threshold, coverage,
    log::{QueuedWrite, write_to_segments},
    recovery,
};

use super::{
    background::{Files, Job},
    space::Space,
};
use crate::{Partition, lock, wait, wait_for};

/// A backlog of this size is due. A partition's writes are no longer delayed at four times this size.
const PIECE_BYTES: Threshold<usize> = Threshold::new("delayed piece", 1024..=512 << 10);
/// The memory of all backlogs. From half of it on, they are written whatever their size.
const MAX_BYTES: Threshold<usize> = Threshold::new("delayed bytes", 8192..=32 << 20);
/// The memory that describes an entry, here and in the log's tail.
const ENTRY_BYTES: usize = 384;
/// A backlog that two sweeps have seen is due.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// A partition is busy after this many writes in a row, each within `SWEEP_INTERVAL` of the one before.
const BUSY_WRITES: Threshold<u32> = Threshold::new("writes of a busy partition", 0..=16);

/// The entries of a partition that have been passed to the WAL, but not to their segment.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Held during a write of the partition, so that its writes stay in order.
    writing: Mutex<Rescue>,
    queued: Mutex<Queued>,
    /// A WAL record was dropped because the backlog could not be written. The later ones depend on it.
    drops_records: AtomicBool,
}

#[derive(Debug, Default)]
struct Rescue {
    /// Whether a `.rescued` file may exist.
    is_begun: bool,
    saved_writes: usize,
}

#[derive(Debug, Default)]
struct Queued {
    writes: Vec<QueuedWrite>,
    bytes: usize,
    is_swept: bool,
    last_write: Duration,
    writes_in_a_row: u32,
}

impl Backlog {
    /// Call this before a stopped replica's log is opened again. Returns whether its files are complete.
    pub(crate) fn resume(&self) -> bool {
        let is_written = lock(&self.queued).bytes == 0;
        self.drops_records.fetch_and(!is_written, Ordering::Relaxed);
        is_written
    }
}

#[derive(Default)]
struct Pending {
    /// A partition stays here until its backlog is written and its segments are reported as dirty.
    partitions: BTreeMap<ReplicaId, Arc<Partition>>,
    due: Vec<Arc<Partition>>,
    is_sweep_due: bool,
    /// Whether the writer waits without a timeout.
    is_asleep: bool,
    is_stopping: bool,
}

/// All of a node's writes to segments. Lock order: `Backlog::writing`, `Backlog::queued`, `pending`.
pub(crate) struct WriteBehind {
    files: Arc<Files>,
    space: Arc<Space>,
    pending: Mutex<Pending>,
    changed: Condvar,
    bytes: AtomicUsize,
    max_bytes: usize,
    #[cfg(test)]
    simulated: tokio::sync::Notify,
}

fn memory_of(writes: &[QueuedWrite]) -> usize {
    writes.iter().map(|write| ENTRY_BYTES + write.size()).sum()
}

/// Stops one Raft group after a segment write failed. Other groups are unaffected.
pub(crate) fn stop_after(partition: &Partition, error: &LogStoreError) {
    match error {
        LogStoreError::Corrupt { .. } => partition.corrupt(&error.to_string()),
        _ => partition.stop_after_write_error(&error.to_string()),
    }
}

impl WriteBehind {
    pub(crate) fn new(files: &Arc<Files>, space: &Arc<Space>, max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            files: Arc::clone(files),
            space: Arc::clone(space),
            pending: Mutex::default(),
            changed: Condvar::new(),
            bytes: AtomicUsize::new(0),
            max_bytes: max_bytes.min(MAX_BYTES.get()),
            #[cfg(test)]
            simulated: tokio::sync::Notify::new(),
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds `writes` to the partition's backlog. Returns `false` if the caller must write them now.
    pub(crate) fn delay(
        &self,
        partition: &Arc<Partition>,
        writes: &mut [QueuedWrite],
        now: Duration,
    ) -> bool {
        let bytes = memory_of(writes);
        let mut queued = lock(&partition.backlog().queued);
        let is_prompt = now <= std::mem::replace(&mut queued.last_write, now) + SWEEP_INTERVAL;
        queued.writes_in_a_row = if is_prompt { queued.writes_in_a_row.saturating_add(1) } else { 0 };
        let may_wait = queued.writes_in_a_row >= BUSY_WRITES.get()
            && queued.bytes + bytes <= 4 * PIECE_BYTES.get()
            && self.bytes.load(Ordering::Relaxed) + bytes <= self.max_bytes
            && self.space.is_ample()
            && !partition.is_internal()
            && !partition.is_broken()
            && !writes.iter().any(|write| matches!(write, QueuedWrite::Batch { position: 0, .. }));
        drop(queued);
        let Some(log) = may_wait.then(|| partition.log()).filter(|log| log.reserve(writes)) else {
            return false;
        };
        log.detach(writes);
        let mut queued = lock(&partition.backlog().queued);

        queued.writes.extend_from_slice(writes);
        let crosses = |before: usize, limit: usize| before < limit && before + bytes >= limit;
        let is_first = queued.bytes == 0;
        let is_due = crosses(queued.bytes, PIECE_BYTES.get());
        let is_crowded = crosses(self.bytes.fetch_add(bytes, Ordering::Relaxed), self.max_bytes / 2);
        queued.bytes += bytes;
        if is_first || is_due || is_crowded {
            let mut pending = lock(&self.pending);
            pending.partitions.insert(partition.replica(), Arc::clone(partition));
            pending.due.extend(is_due.then(|| Arc::clone(partition)));
            pending.is_sweep_due |= is_crowded;
            let wakes = std::mem::take(&mut pending.is_asleep) || is_due || is_crowded;
            drop((pending, queued));
            if wakes {
                self.wake();
            }
        }
        true
    }

    /// Writes the partition's backlog, and then `writes`.
    pub(crate) fn write(
        &self,
        partition: &Arc<Partition>,
        writes: &[QueuedWrite],
    ) -> Result<(), LogStoreError> {
        let backlog = partition.backlog();
        let mut rescue = lock(&backlog.writing);
        let delayed = std::mem::take(&mut lock(&backlog.queued).writes);
        if !delayed.is_empty() {
            let mut written = self.write_now(partition, &delayed);
            if written.is_ok() && rescue.is_begun {
                let (disk, data) = self.files.directory();
                rescue.saved_writes = 0;
                written = recovery::end_rescue(disk, data, partition.replica(), &delayed)
                    .inspect_err(|error| (self.files.fatal)(error));
            }
            if let Err(error) = written {
                lock(&backlog.queued).writes.splice(..0, delayed);
                stop_after(partition, &error);
                return Err(error);
            }
            rescue.is_begun = false;
            self.release(partition, &delayed);
        }
        self.write_now(partition, writes)
    }

    fn write_now(&self, partition: &Arc<Partition>, writes: &[QueuedWrite]) -> Result<(), LogStoreError> {
        let Some(last) = writes.last() else { return Ok(()) };
        let mut dirty = Vec::new();
        let written = write_to_segments(writes, &mut dirty);
        if !dirty.is_empty() {
            self.files.wrote(dirty, 0);
        }
        if written.as_ref().is_err_and(LogStoreError::is_out_of_space) {
            self.space.mark_full();
        }
        written?;
        if let Some(segment) = last.segment() {
            segment.set_unread(partition.is_unread());
        }
        let log = partition.log();
        log.written(last.last_entry().index);
        if log.has_rolled() {
            self.files.add(Job::FinishRolled(Arc::clone(partition)));
        }
        Ok(())
    }

    /// Accounts for writes that have left a backlog.
    fn release(&self, partition: &Arc<Partition>, writes: &[QueuedWrite]) {
        let bytes = memory_of(writes);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        let mut queued = lock(&partition.backlog().queued);
        queued.bytes -= bytes;
        queued.is_swept = false;
        if queued.bytes == 0 {
            lock(&self.pending).partitions.remove(&partition.replica());
        } else if queued.bytes >= PIECE_BYTES.get() {
            lock(&self.pending).due.push(Arc::clone(partition));
        }
    }

    fn pending(&self, replica: ReplicaId) -> Option<Arc<Partition>> {
        lock(&self.pending).partitions.get(&replica).cloned()
    }

    fn all_pending(&self) -> Vec<Arc<Partition>> {
        lock(&self.pending).partitions.values().cloned().collect()
    }

    /// Writes a replica's backlog. Returns whether that succeeded.
    pub(crate) fn write_replica(&self, replica: ReplicaId) -> bool {
        self.pending(replica).is_none_or(|partition| self.write(&partition, &[]).is_ok())
    }

    /// Prepares for a WAL record that changes the partition's log. Returns `false` if the record must be dropped; the
    /// partition is then stopped, and restarts from its durable state.
    pub(crate) fn admits_record(&self, partition: &Partition) -> bool {
        coverage::mark_if("a change of a log waits for delayed writes", || {
            self.pending(partition.replica()).is_some()
        });
        let has_failed = !self.write_replica(partition.replica());
        !partition.backlog().drops_records.fetch_or(has_failed, Ordering::Relaxed) && !has_failed
    }

    /// Ends the writes of a replica that is being removed.
    pub(crate) fn remove(&self, replica: ReplicaId) {
        if let Some(partition) = self.pending(replica)
            && self.write(&partition, &[]).is_err()
        {
            let _writing = lock(&partition.backlog().writing);
            let dropped = std::mem::take(&mut lock(&partition.backlog().queued).writes);
            self.release(&partition, &dropped);
        }
    }

    /// Writes a replica's backlog to its segment, or else to its `.rescued` file.
    pub(crate) fn save(&self, replica: ReplicaId) -> Result<(), LogStoreError> {
        let Some(partition) = self.pending(replica) else { return Ok(()) };
        coverage::mark("a checkpoint or a barrier waits for delayed writes");
        if self.write(&partition, &[]).is_ok() {
            return Ok(());
        }
        let mut rescue = lock(&partition.backlog().writing);
        let writes = lock(&partition.backlog().queued).writes.clone();
        if writes.len() > rescue.saved_writes {
            let (disk, data) = self.files.directory();
            rescue.is_begun = true;
            recovery::rescue(disk, data, replica, &writes)?;
            rescue.saved_writes = writes.len();
        }
        Ok(())
    }

    /// [`WriteBehind::save`] for all replicas. After an error, the WAL is still needed.
    pub(crate) fn save_all(&self) -> Result<(), LogStoreError> {
        self.all_pending().iter().try_for_each(|it| self.save(it.replica()))
    }

    /// Writes the backlogs that are due.
    fn write_due(&self, sweeps: bool) {
        let mut due = std::mem::take(&mut lock(&self.pending).due);
        if sweeps {
            let is_crowded = self.bytes.load(Ordering::Relaxed) >= self.max_bytes / 2;
            let is_old = |it: &Partition| std::mem::replace(&mut lock(&it.backlog().queued).is_swept, true);
            due.extend(self.all_pending().into_iter().filter(|it| is_crowded || is_old(it)));
        }
        // A failure stops the partition, whose restart tries again.
        for partition in due.iter().filter(|it| !it.is_broken()) {
            let _ = self.write(partition, &[]);
        }
    }

    /// The writer's loop, until [`WriteBehind::stop`].
    pub(crate) fn run(&self) {
        let mut swept = Instant::now();
        let mut pending = lock(&self.pending);
        while !pending.is_stopping {
            let left = SWEEP_INTERVAL.saturating_sub(swept.elapsed());
            let sweeps = std::mem::take(&mut pending.is_sweep_due) || left.is_zero();
            if !sweeps && pending.due.is_empty() {
                pending = wait_for(&self.changed, pending, left);
            } else if pending.partitions.is_empty() {
                pending.due.clear();
                pending.is_asleep = true;
                pending = wait(&self.changed, pending);
            } else {
                drop(pending);
                swept = if sweeps { Instant::now() } else { swept };
                self.write_due(sweeps);
                pending = lock(&self.pending);
            }
        }
    }

    /// [`WriteBehind::run`] on virtual time.
    #[cfg(test)]
    pub(crate) async fn simulate(self: Arc<Self>) {
        while !lock(&self.pending).is_stopping {
            if self.bytes.load(Ordering::Relaxed) == 0 {
                lock(&self.pending).is_asleep = true;
                self.simulated.notified().await;
            } else {
                let sweeps = tokio::time::timeout(SWEEP_INTERVAL, self.simulated.notified()).await.is_err();
                self.write_due(sweeps);
            }
        }
    }

    fn wake(&self) {
        test_hook! { self.simulated.notify_one(); }
        self.changed.notify_one();
    }

    /// Ends the writer's loop. Call this once no checkpoint can follow: what is still unwritten stays in the WAL.
    pub(crate) fn stop(&self) {
        *lock(&self.pending) = Pending { is_stopping: true, ..Pending::default() };
        self.wake();
    }
}
