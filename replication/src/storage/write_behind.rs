//! Collects a busy partition's batches, and writes them to its segment in large pieces after they are acknowledged.
//!
//! The WAL makes a batch durable, and reads find it in the log's in-memory tail, so nothing waits for the segment. A
//! write of 16 KiB to the page cache costs more than twice as much per byte as one of 512 KiB.
//!
//! A partition's delayed writes are performed before anything that relies on its files: a checkpoint, a barrier, a WAL
//! record that changes its log, a later write, and a sync that lets batches bypass the WAL. If that fails, they are
//! kept, and the replica stays offline until a retry has written them. Meanwhile they are saved in a `.rescued` file,
//! so that checkpoints go on. To make this rare, disk space is reserved first, and a segment's first write is never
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
use crate::{Partition, lock, metadata::METADATA_TOPIC_ID, wait, wait_for};

/// A partition's delayed writes are due once they have this size.
const PIECE_BYTES: Threshold<usize> = Threshold::new("delayed piece", 1024..=512 << 10);
/// A write is not delayed if its partition would then have more than this many pieces.
const MAX_PIECES: usize = 4;
/// The memory of all delayed writes. From half of it on, they are written whatever their size.
const MAX_BYTES: Threshold<usize> = Threshold::new("delayed bytes", 8192..=32 << 20);
/// The memory that describes an entry, here and in the log's tail.
const ENTRY_BYTES: usize = 384;
/// Delayed writes that two sweeps have seen are due.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// A partition is busy after this many writes in a row, each within `SWEEP_INTERVAL` of the one before.
const BUSY_WRITES: Threshold<u32> = Threshold::new("writes of a busy partition", 0..=16);

/// The entries of a partition that have been passed to the WAL, but not to their segment.
#[derive(Debug, Default)]
pub(crate) struct DelayedWrites {
    /// Held during a write of the partition, so that its writes stay in order.
    writing: Mutex<Rescue>,
    queued: Mutex<Queued>,
    /// A WAL record was dropped because the delayed writes failed. Later records depend on it, and are dropped too.
    drops_records: AtomicBool,
}

/// The state of the `.rescued` file, which holds delayed writes that their segment could not take.
#[derive(Debug, Default)]
struct Rescue {
    /// Whether the file may exist.
    is_begun: bool,
    /// How many of the queued writes it holds.
    saved_writes: usize,
}

#[derive(Debug, Default)]
struct Queued {
    writes: Vec<QueuedWrite>,
    /// The memory of `writes`, and of those that were taken from it and are still being written.
    bytes: usize,
    /// Whether a sweep has seen these writes.
    is_swept: bool,
    last_write: Duration,
    writes_in_a_row: u32,
}

impl Queued {
    /// Counts a write toward [`BUSY_WRITES`].
    fn note_write(&mut self, now: Duration) {
        let is_in_a_row = now <= self.last_write + SWEEP_INTERVAL;
        self.writes_in_a_row = if is_in_a_row { self.writes_in_a_row.saturating_add(1) } else { 0 };
        self.last_write = now;
    }
}

impl DelayedWrites {
    /// Call this before a stopped replica's log is opened again. If its files are complete, lets its WAL records
    /// pass again. Returns `false` if writes are still delayed; the log must then stay closed.
    pub(crate) fn try_resume(&self) -> bool {
        let is_written = lock(&self.queued).bytes == 0;
        if is_written {
            self.drops_records.store(false, Ordering::Relaxed);
        }
        is_written
    }

    /// Records a sweep. Returns whether an earlier one has already seen these writes.
    fn mark_swept(&self) -> bool {
        std::mem::replace(&mut lock(&self.queued).is_swept, true)
    }
}

/// The work of the writer thread.
#[derive(Default)]
struct Pending {
    /// A partition stays here until its delayed writes are done and its segments are reported as dirty.
    partitions: BTreeMap<ReplicaId, Arc<Partition>>,
    /// The partitions that have a whole piece.
    due: Vec<Arc<Partition>>,
    /// Memory is short, so the next sweep does not wait for its interval.
    is_sweep_due: bool,
    /// Whether the writer waits without a timeout.
    is_asleep: bool,
    is_stopping: bool,
}

/// All of a node's writes to segments. Lock order: `DelayedWrites::writing`, `DelayedWrites::queued`, `pending`.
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

fn starts_segment(write: &QueuedWrite) -> bool {
    matches!(write, QueuedWrite::Batch { position: 0, .. })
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

    /// Queues `writes` for later. Returns `false` if the caller must write them now.
    pub(crate) fn try_delay(
        &self,
        partition: &Arc<Partition>,
        writes: &mut [QueuedWrite],
        now: Duration,
    ) -> bool {
        let bytes = memory_of(writes);
        let mut queued = lock(&partition.delayed_writes().queued);
        queued.note_write(now);
        let may_delay = queued.writes_in_a_row >= BUSY_WRITES.get()
            && queued.bytes + bytes <= MAX_PIECES * PIECE_BYTES.get()
            && self.bytes() + bytes <= self.max_bytes
            && self.space.is_ample()
            && partition.topic_id() != METADATA_TOPIC_ID
            && !partition.is_broken()
            && !writes.iter().any(starts_segment);
        drop(queued);
        if !may_delay {
            return false;
        }

        let log = partition.log();
        let is_reserved = log.reserve(writes);
        if !is_reserved {
            return false;
        }

        log.detach(writes);
        self.enqueue(partition, writes, bytes);
        true
    }

    /// Adds `writes`, which take `bytes` of memory, and tells the writer thread if that changes its work.
    fn enqueue(&self, partition: &Arc<Partition>, writes: &[QueuedWrite], bytes: usize) {
        let mut queued = lock(&partition.delayed_writes().queued);
        queued.writes.extend_from_slice(writes);
        let partition_bytes_before = queued.bytes;
        let node_bytes_before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        queued.bytes += bytes;

        let crosses = |before: usize, limit: usize| before < limit && before + bytes >= limit;
        let is_first = partition_bytes_before == 0;
        let becomes_due = crosses(partition_bytes_before, PIECE_BYTES.get());
        let becomes_crowded = crosses(node_bytes_before, self.max_bytes / 2);
        if !is_first && !becomes_due && !becomes_crowded {
            return;
        }

        let mut pending = lock(&self.pending);
        pending.partitions.insert(partition.replica(), Arc::clone(partition));
        if becomes_due {
            pending.due.push(Arc::clone(partition));
        }
        if becomes_crowded {
            pending.is_sweep_due = true;
        }
        let was_asleep = std::mem::take(&mut pending.is_asleep);
        drop(pending);
        drop(queued);

        if was_asleep || becomes_due || becomes_crowded {
            self.wake();
        }
    }

    /// Performs the partition's delayed writes, and then `writes`.
    pub(crate) fn write(
        &self,
        partition: &Arc<Partition>,
        writes: &[QueuedWrite],
    ) -> Result<(), LogStoreError> {
        let delayed_writes = partition.delayed_writes();
        let mut rescue = lock(&delayed_writes.writing);

        let delayed = std::mem::take(&mut lock(&delayed_writes.queued).writes);
        if !delayed.is_empty() {
            let mut written = self.write_now(partition, &delayed);
            if written.is_ok() && rescue.is_begun {
                let (disk, data_dir) = self.files.directory();
                rescue.saved_writes = 0;
                written = recovery::end_rescue(disk, data_dir, partition.replica(), &delayed)
                    .inspect_err(|error| (self.files.fatal)(error));
            }

            if let Err(error) = written {
                // Put them back for the retry, ahead of any that were delayed meanwhile.
                lock(&delayed_writes.queued).writes.splice(..0, delayed);
                stop_after(partition, &error);
                return Err(error);
            }

            rescue.is_begun = false;
            self.release(partition, &delayed);
        }

        self.write_now(partition, writes)
    }

    /// Writes to the segments, and tells the syncer and the log.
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

    /// Accounts for delayed writes that are done or dropped.
    fn release(&self, partition: &Arc<Partition>, writes: &[QueuedWrite]) {
        let bytes = memory_of(writes);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);

        let mut queued = lock(&partition.delayed_writes().queued);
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

    /// Performs a replica's delayed writes. Returns whether that succeeded.
    pub(crate) fn write_replica(&self, replica: ReplicaId) -> bool {
        self.pending(replica).is_none_or(|partition| self.write(&partition, &[]).is_ok())
    }

    /// Performs the delayed writes that precede a WAL record which changes the partition's log. Returns `false` if the
    /// record must be dropped; the partition is then stopped, and restarts from its durable state.
    pub(crate) fn write_before_record(&self, partition: &Partition) -> bool {
        coverage::mark_if("a change of a log waits for delayed writes", || {
            self.pending(partition.replica()).is_some()
        });

        let drops_records = &partition.delayed_writes().drops_records;
        let is_written = self.write_replica(partition.replica());
        if !is_written {
            drops_records.store(true, Ordering::Relaxed);
            return false;
        }
        !drops_records.load(Ordering::Relaxed)
    }

    /// Ends the writes of a replica that is being removed.
    pub(crate) fn remove(&self, replica: ReplicaId) {
        let Some(partition) = self.pending(replica) else { return };

        let written = self.write(&partition, &[]);
        if written.is_err() {
            // No retry will follow, so free the memory.
            let _writing = lock(&partition.delayed_writes().writing);
            let dropped = std::mem::take(&mut lock(&partition.delayed_writes().queued).writes);
            self.release(&partition, &dropped);
        }
    }

    /// Writes a replica's delayed batches to its segment, or else to its `.rescued` file.
    pub(crate) fn save(&self, replica: ReplicaId) -> Result<(), LogStoreError> {
        let Some(partition) = self.pending(replica) else { return Ok(()) };
        coverage::mark("a checkpoint or a barrier waits for delayed writes");
        let written = self.write(&partition, &[]);
        if written.is_ok() {
            return Ok(());
        }

        let mut rescue = lock(&partition.delayed_writes().writing);
        let writes = lock(&partition.delayed_writes().queued).writes.clone();
        if writes.len() > rescue.saved_writes {
            let (disk, data_dir) = self.files.directory();
            rescue.is_begun = true;
            recovery::rescue(disk, data_dir, replica, &writes)?;
            rescue.saved_writes = writes.len();
        }
        Ok(())
    }

    /// [`WriteBehind::save`] for all replicas. After an error, the WAL is still needed.
    pub(crate) fn save_all(&self) -> Result<(), LogStoreError> {
        for partition in &self.all_pending() {
            self.save(partition.replica())?;
        }
        Ok(())
    }

    /// Performs the delayed writes that are due. A sweep adds the old ones, or all if memory is short.
    fn write_due(&self, is_sweep: bool) {
        let mut due = std::mem::take(&mut lock(&self.pending).due);
        if is_sweep {
            let is_crowded = self.bytes() >= self.max_bytes / 2;
            for partition in self.all_pending() {
                let is_due = is_crowded || partition.delayed_writes().mark_swept();
                if is_due {
                    due.push(partition);
                }
            }
        }

        for partition in &due {
            if !partition.is_broken() {
                // A failure stops the partition, whose restart tries again.
                let _ = self.write(partition, &[]);
            }
        }
    }

    /// The writer's loop, until [`WriteBehind::stop`].
    pub(crate) fn run(&self) {
        let mut swept_at = Instant::now();
        let mut pending = lock(&self.pending);

        while !pending.is_stopping {
            let until_sweep = SWEEP_INTERVAL.saturating_sub(swept_at.elapsed());
            let is_sweep = pending.is_sweep_due || until_sweep.is_zero();
            pending.is_sweep_due = false;

            if !is_sweep && pending.due.is_empty() {
                pending = wait_for(&self.changed, pending, until_sweep);
            } else if pending.partitions.is_empty() {
                // Nothing is delayed, so no sweep is needed before the next delayed write.
                pending.due.clear();
                pending.is_asleep = true;
                pending = wait(&self.changed, pending);
            } else {
                drop(pending);
                if is_sweep {
                    swept_at = Instant::now();
                }
                self.write_due(is_sweep);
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
                let is_sweep = tokio::time::timeout(SWEEP_INTERVAL, self.simulated.notified()).await.is_err();
                self.write_due(is_sweep);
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
