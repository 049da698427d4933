//! The flusher: writes the queued work of all Raft groups to the write-ahead log (WAL) and runs the callbacks once it
//! is durable. A *round* is one WAL group commit. The *ring* is the set of reused WAL files. A *lane* is one runtime's
//! flush queue.
//!
//! ```text
//!   lanes ──submit──> queue ──> gather: write or delay the segment writes, encode the round    (<= 8 MiB)
//!                                 │
//!                                 v  only once the previous round is durable
//!                               apply the records to the shadow state, write and fsync the round, run callbacks in order
//! ```
//!
//! One thread gathers a group commit and syncs it. A second one wakes only if much work arrives meanwhile, and gathers the
//! next. A busy partition's batches reach their segment later (see `write_behind`); others are first written there, but
//! only to the page cache. If a group commit has many bytes for one segment, that segment is fsynced first, and the WAL
//! gets only pointers to those batches. Large batches on a busy node therefore reach the disk only once (see
//! `SegmentSyncer`). After a group commit acknowledges some producers, the next group commit waits briefly for their new
//! batches (see `Queue`).
//!
//! The *shadow* is an in-memory copy of every Raft group's durable state as of the last completed group commit. A
//! checkpoint writes the shadow to disk. The checkpoint also stores each running partition's commit index, but never an
//! index beyond the durable log end (durability rule 4).
//!
//! Any failed fsync, WAL write or checkpoint write is fatal: the process aborts, and recovery determines what is
//! durable at the next start (durability rule 6). A failed segment write stops only that Raft group.
//!
//! Submodules: `round` builds a group commit, `segment_write` writes its segments and `commit` makes it durable.
//! `checkpoint` frees WAL space, `zeroing` erases old records, and `faults` handles fatal errors. `slow` logs what
//! a long group commit waited for. `cache` is the path of topics with write caching.

mod cache;
mod checkpoint;
mod commit;
mod faults;
#[cfg(test)]
mod planted;
mod queue;
mod round;
mod segment_sync;
mod segment_write;
#[cfg(test)]
mod simulated;
mod slow;
mod zeroing;

pub(crate) use self::zeroing::Swept;

use std::{
    collections::HashSet,
    fmt,
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use log_store::{
    GroupState, GroupStates, ReplicaId, Segment,
    disk::Disk,
    wal::{WalWriter, checkpoint::CorruptGroup},
};

#[cfg(test)]
pub(crate) use self::planted::Mutation;
pub(crate) use self::queue::{AfterDurable, Queue, Work};
pub(crate) use self::{
    cache::{Append, Cache, Switch},
    commit::Finished,
    faults::{Fatal, FatalOnPanic, Faults},
};
use self::{
    commit::RoundOutcome, queue::RECORD_BYTES, round::Round, segment_sync::SegmentSyncer,
    segment_write::SegmentWriter, slow::SlowWrites,
};
use super::{
    background::{Files, Urgency},
    lane::Lane,
    space::Space,
    write_behind::WriteBehind,
};
use crate::{Partition, Tuning, lock, read, write};

/// Retry backoff after failing to create a WAL file or to write a checkpoint.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// One thread syncs a group commit while the other gathers the next.
const FLUSHER_THREADS: usize = 2;

/// The write-ahead log, and the state that is durable in it. Used by one thread at a time.
struct Durable {
    wal: WalWriter,
    /// Every Raft group's state as of the last group commit.
    shadow: GroupStates,
    /// Replicas with entries since the last checkpoint.
    touched: HashSet<ReplicaId>,
    checkpointing: bool,
    /// Set after a checkpoint failed because the disk was full: no new one is begun before this time.
    checkpoint_after: Option<Duration>,
    /// The earliest time to retry after a failed attempt to create a WAL file.
    grow_after: Option<Duration>,
    /// When the last checkpoint was begun.
    checkpoint_begun: Duration,
    /// A group commit is waiting for a new or reusable WAL file.
    waits_for_space: bool,
    /// The total bytes written to the WAL as of the last idle check.
    bytes_at_idle_check: u64,
    /// Whether the last idle check found the node idle. If so, the next checkpoint to finish shrinks the WAL.
    is_idle: bool,
}

/// Arguments of `Flusher::start`.
pub(crate) struct FlusherSetup {
    pub(crate) wal: WalWriter,
    pub(crate) states: GroupStates,
    /// Raft groups whose state was unreadable during recovery.
    pub(crate) corrupt: Vec<CorruptGroup>,
    /// The segments and replicas affected by the WAL records that recovery replayed.
    pub(crate) dirty: Vec<Arc<Segment>>,
    pub(crate) touched: HashSet<ReplicaId>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) data_dir: PathBuf,
    pub(crate) space: Arc<Space>,
    pub(crate) monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    pub(crate) on_sync: Arc<dyn Fn(Duration) + Send + Sync>,
    pub(crate) tuning: Tuning,
    /// The number of threads that may write segments at the same time.
    pub(crate) threads: usize,
    pub(crate) faults: Faults,
}

/// Performs WAL group commits for all of a node's Raft groups.
pub(crate) struct Flusher {
    queue: Arc<Queue>,
    durable: Mutex<Durable>,
    /// Notified when a WAL file is created or a checkpoint makes old ones reusable.
    space_available: Condvar,
    lanes: Mutex<Vec<Arc<Lane>>>,
    partitions: RwLock<crate::SeedlessMap<ReplicaId, Arc<Partition>>>,
    files: Arc<Files>,
    space: Arc<Space>,
    monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Receives the duration of each fsync that a group commit or a cached tail waits for.
    on_sync: Arc<dyn Fn(Duration) + Send + Sync>,
    tuning: Tuning,
    faults: Faults,
    /// The size limit of a group commit.
    round_bytes: usize,
    max_record_bytes: usize,
    segment_syncer: SegmentSyncer,
    segment_writer: SegmentWriter,
    write_behind: Arc<WriteBehind>,
    write_behind_thread: Mutex<Option<JoinHandle<()>>>,
    /// Why the last WAL file could not be created. It is not in `durable`, which a stalled disk keeps locked.
    growth_error: Mutex<Option<String>>,
    rounds: AtomicU64,
    round_total_bytes: AtomicU64,
    /// Sequence number of the last durable group commit.
    durable_round: AtomicU64,
    threads: Mutex<Vec<JoinHandle<()>>>,
    cache_threads: Mutex<Vec<JoinHandle<()>>>,
    slow_writes: SlowWrites,
    /// Group commits left unsynced by a planted bug.
    #[cfg(test)]
    overtaken: Mutex<Vec<Round>>,
    /// A completion that a planted bug delays.
    #[cfg(test)]
    late: Mutex<Option<Finished>>,
}

impl fmt::Debug for Flusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flusher").field("queue", &self.queue).finish_non_exhaustive()
    }
}

/// Flusher statistics since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlusherStats {
    /// Number of WAL group commits.
    pub rounds: u64,
    /// Total bytes written to the WAL.
    pub bytes: u64,
    /// Bytes queued and not yet durable.
    pub queued_bytes: u64,
    /// Total bytes acknowledged without a sync.
    pub cached_bytes: u64,
}

impl Flusher {
    /// Takes over the recovered WAL, and starts all storage threads.
    pub(crate) fn start(setup: FlusherSetup) -> std::io::Result<Arc<Self>> {
        let FlusherSetup {
            wal,
            states,
            corrupt,
            dirty,
            touched,
            disk,
            data_dir,
            space,
            monotonic,
            on_sync,
            tuning,
            threads,
            faults,
        } = setup;

        let options = wal.options();
        let round_bytes = options.round_bytes();
        let max_record_bytes = options.max_record_bytes();

        let segment_syncer = SegmentSyncer::new(Arc::clone(&faults.fatal));
        test_hook! {
            // A simulation stays deterministic only on one thread.
            let threads = if faults.simulated.is_some() { 1 } else { threads };
        }
        let files = Files::start(disk, data_dir, corrupt, tuning.idle_after, Arc::clone(&faults.fatal))?;
        let write_behind = WriteBehind::new(&files, &space, tuning.caches.write_behind);
        let segment_writer =
            SegmentWriter::new(threads, Arc::clone(&write_behind), Arc::clone(&faults.fatal));

        let checkpoint_begun = monotonic();
        let durable_round = AtomicU64::new(wal.position().round);
        let flusher = Arc::new(Self {
            queue: Arc::default(),
            durable: Mutex::new(Durable {
                wal,
                shadow: states,
                touched,
                checkpointing: false,
                checkpoint_after: None,
                grow_after: None,
                checkpoint_begun,
                waits_for_space: false,
                bytes_at_idle_check: 0,
                is_idle: false,
            }),
            space_available: Condvar::new(),
            lanes: Mutex::default(),
            partitions: RwLock::default(),
            files,
            write_behind,
            write_behind_thread: Mutex::default(),
            space,
            monotonic,
            on_sync,
            tuning,
            faults,
            round_bytes,
            max_record_bytes,
            segment_syncer,
            segment_writer,
            growth_error: Mutex::default(),
            rounds: AtomicU64::new(0),
            round_total_bytes: AtomicU64::new(0),
            durable_round,
            threads: Mutex::default(),
            cache_threads: Mutex::default(),
            slow_writes: SlowWrites::default(),
            #[cfg(test)]
            overtaken: Mutex::default(),
            #[cfg(test)]
            late: Mutex::default(),
        });

        test_hook! {
            if flusher.faults.mutation == Mutation::CheckpointBeforeSegments {
                flusher.files.write_checkpoints_first();
            }
        }
        flusher.files.wrote(dirty, 0);
        let weak = Arc::downgrade(&flusher);
        flusher.files.set_idle_callback(move || {
            if let Some(flusher) = weak.upgrade()
                && !flusher.is_ending()
            {
                let mut durable = lock(&flusher.durable);
                flusher.ensure_space(&mut durable);
                flusher.shrink_if_idle(&mut durable);
            }
        });

        test_hook! {
            if let Some(sync_takes) = flusher.faults.simulated.clone() {
                flusher.simulate(sync_takes);
                return Ok(flusher);
            }
        }
        flusher.start_threads()?;
        Ok(flusher)
    }

    fn start_threads(self: &Arc<Self>) -> std::io::Result<()> {
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name("write-behind".to_owned()).spawn(move || {
            let _panic_guard = FatalOnPanic(Arc::clone(&this.faults.fatal));
            this.write_behind.run();
        })?;
        *lock(&self.write_behind_thread) = Some(thread);

        for number in 0..FLUSHER_THREADS {
            let this = Arc::clone(self);
            let thread =
                std::thread::Builder::new().name(format!("flusher-{number}")).spawn(move || this.run())?;
            lock(&self.threads).push(thread);
        }

        self.start_cache_thread("cache-write", Self::run_cache_writer)?;
        self.start_cache_thread("cache-sync", Self::run_cache_syncer)
    }

    fn start_cache_thread(self: &Arc<Self>, name: &str, run: fn(Arc<Self>)) -> std::io::Result<()> {
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || run(this))?;
        lock(&self.cache_threads).push(thread);
        Ok(())
    }

    fn stop_cache_threads(&self) {
        self.queue.cache.stop();
        for thread in std::mem::take(&mut *lock(&self.cache_threads)) {
            // A panic has already been logged.
            let _ = thread.join();
        }
    }

    /// The background file I/O threads.
    pub(crate) fn files(&self) -> &Arc<Files> {
        &self.files
    }

    pub(crate) fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// The largest batch that fits in a WAL file.
    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.max_record_bytes - RECORD_BYTES
    }

    /// Adds a flush queue (`Lane`). `make` receives the new queue's index, which is used to route completions back to
    /// that queue.
    pub(crate) fn add_lane(&self, make: impl FnOnce(usize) -> Arc<Lane>) -> Arc<Lane> {
        let mut lanes = lock(&self.lanes);
        let lane = make(lanes.len());
        lanes.push(Arc::clone(&lane));
        lane
    }

    /// Registers a partition, so that checkpoints can read its commit index.
    pub(crate) fn add_partition(&self, partition: &Arc<Partition>) {
        write(&self.partitions).insert(partition.replica(), Arc::clone(partition));
    }

    /// The state of a replica as of the last durable group commit.
    pub(crate) fn durable_state(&self, replica: ReplicaId) -> Option<GroupState> {
        lock(&self.durable).shadow.get(replica).cloned()
    }

    /// The partition of a replica, while it is open.
    pub(crate) fn partition(&self, replica: ReplicaId) -> Option<Arc<Partition>> {
        read(&self.partitions).get(&replica).cloned()
    }

    /// All open replicas, including the metadata replica.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        read(&self.partitions).values().cloned().collect()
    }

    /// Removes a partition that was deleted.
    pub(crate) fn remove_partition(&self, replica: ReplicaId) {
        write(&self.partitions).remove(&replica);
    }

    /// Sequence number of the last durable group commit.
    pub(crate) fn durable_round(&self) -> u64 {
        self.durable_round.load(Ordering::Acquire)
    }

    pub(crate) fn stats(&self) -> FlusherStats {
        FlusherStats {
            rounds: self.rounds.load(Ordering::Relaxed),
            bytes: self.round_total_bytes.load(Ordering::Relaxed),
            queued_bytes: self.queue.queued_bytes(),
            cached_bytes: self.queue.cache.written_bytes(),
        }
    }

    /// The memory of the batches that wait to be written to their segments.
    pub(crate) fn delayed_bytes(&self) -> usize {
        self.write_behind.bytes()
    }

    /// The memory of the entries that leaders keep for their followers.
    pub(crate) fn unsent_bytes(&self) -> usize {
        lock(&self.lanes).iter().map(|lane| lane.unsent_bytes()).sum()
    }

    /// Makes all queued work durable, writes a checkpoint, and stops the threads.
    pub(crate) fn stop(self: &Arc<Self>) {
        self.stop_cache_threads();
        self.end_caching();

        self.queue.stop();
        for thread in std::mem::take(&mut *lock(&self.threads)) {
            // A panic has already been logged.
            let _ = thread.join();
        }

        if self.queue.is_ended() {
            // After a failure, the shadow may be ahead of what is durable, so no checkpoint is written.
            self.stop_file_threads();
            return;
        }

        // Wait for any checkpoint in progress, then write a final checkpoint.
        let mut durable = lock(&self.durable);
        durable = self.wait_for_checkpoint(durable);
        self.begin_checkpoint(&mut durable, Urgency::Normal);
        let mut durable = self.wait_for_checkpoint(durable);

        // No WAL record is needed after this checkpoint, so shrink the WAL to one file to keep backups small.
        let obsolete = durable.wal.shrink_to(1);
        while zeroing::wipe_chunk(&mut durable) {}
        drop(durable);

        self.stop_file_threads();
        self.files.remove(&obsolete);
    }

    fn stop_file_threads(&self) {
        self.files.stop();
        self.write_behind.stop();

        if let Some(thread) = lock(&self.write_behind_thread).take() {
            // A panic has already been logged.
            let _ = thread.join();
        }
    }

    /// Simulates the instant of a crash: nothing more is written or acknowledged.
    #[cfg(test)]
    pub(crate) fn halt(&self) {
        self.queue.end();
        self.stop_cache_threads();
    }

    /// Simulates a kill: queued work is lost, and no checkpoint is written.
    #[cfg(test)]
    pub(crate) fn abandon(&self) {
        self.halt();
        self.forget_tails();
        for thread in std::mem::take(&mut *lock(&self.threads)) {
            thread.join().unwrap();
        }
        self.stop_file_threads();
        for lane in lock(&self.lanes).iter() {
            lane.forget();
        }
        write(&self.partitions).clear();
    }

    /// The loop of a flusher thread.
    fn run(self: Arc<Self>) {
        let _panic_guard = FatalOnPanic(Arc::clone(&self.faults.fatal));
        let mut round = Round::new(lock(&self.durable).wal.builder());

        while let Some(gathered) = self.queue.gather(self.round_bytes, |work| self.encode(work, &mut round)) {
            let begun = Instant::now();
            match self.sync(&mut round) {
                Ok(RoundOutcome::Durable) => self.queue.synced(&gathered, begun.elapsed()),
                Ok(RoundOutcome::Abandoned) => {
                    self.queue.end();
                    return;
                }
                Err(error) => {
                    self.queue.end();
                    (self.faults.fatal)(&error);
                    return;
                }
            }
        }
    }

    /// Whether the node is stopping, so that nothing new should be started.
    fn is_ending(&self) -> bool {
        self.queue.is_stopping() || self.queue.is_ended()
    }
}
