//! The flusher: writes the queued work of all groups of the node into rounds of the write-ahead log, and runs the callbacks
//! of each round once it is durable.
//!
//! ```text
//!   lanes ──submit──> queue ──> gather: write batches into their segments, encode the round      (<= 8 MiB)
//!                                 │
//!                                 v  only when the round before is durable
//!                               write the round, sync it, fold its records into the shadow, callbacks in order
//! ```
//!
//! Two threads take turns. While one syncs round k, the other gathers round k+1, and then goes on to sync it itself. So a
//! single batch on an idle node wakes only one thread, and on a busy node no work has to be handed to another thread.
//! Batches are written to their segments before the round, but only into the page cache: nothing of a round is promised
//! until the round is durable. If a round has many bytes for one segment, that segment is synced first, and the round
//! refers to the batches there instead of containing them. So large batches on a busy node go to the disk only once, see
//! `segment_sync`. A round waits a moment for the producers that the previous round answered, see `queue`.
//!
//! The *shadow* is a copy of every group's durable state as of the last complete round. A checkpoint is this copy written
//! to disk, together with what the running partitions know about commits, but never beyond the group's own end (durability
//! rule 4).
//!
//! The first error of a sync, or of a write to the write-ahead log or the checkpoint, is final: the process aborts, and
//! recovery finds out at the next start what is durable (durability rule 6). An error of a write into a segment stops only
//! that group.
//!
//! `round` builds a round and `commit` makes it durable. `checkpoint` frees WAL space, `zeroing` erases old records, and
//! `faults` handles fatal errors.

mod checkpoint;
mod commit;
mod faults;
#[cfg(test)]
mod planted;
mod queue;
mod round;
mod segment_sync;
#[cfg(test)]
mod simulated;
mod zeroing;

use std::{
    collections::{HashMap, HashSet},
    fmt,
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use log_store::{
    GroupState, GroupStates, ReplicaId, Segment,
    disk::Disk,
    wal::{WalWriter, checkpoint::DamagedGroup},
};

#[cfg(test)]
pub(crate) use self::planted::Mutation;
pub(crate) use self::queue::{AfterDurable, Queue, Work};
pub(crate) use self::{
    commit::Finished,
    faults::{Fatal, Faults, Indispensable},
};
use self::{queue::RECORD_BYTES, round::Round, segment_sync::SegmentSyncer};
use super::{background::Files, lane::Lane, space::Space};
use crate::{Partition, Tuning, lock};

/// How long to wait after a failed attempt to make a file of the ring or a checkpoint.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// The write-ahead log, and the state that is durable in it. Used by one thread at a time.
struct Durable {
    wal: WalWriter,
    shadow: GroupStates,
    /// Replicas with entries since the last checkpoint.
    touched: HashSet<ReplicaId>,
    checkpointing: bool,
    /// Set after a checkpoint failed because the disk was full: no new one is begun before this time.
    checkpoint_after: Option<Duration>,
    /// Set after a file of the ring could not be made: none is requested before this time.
    grow_after: Option<Duration>,
    /// When the last checkpoint was begun.
    checkpoint_begun: Duration,
    /// A round is waiting for a free file of the ring.
    waits_for_room: bool,
    /// Total bytes of all rounds at the last check whether the node is idle, and the result of that check.
    bytes_at_look: u64,
    rests: bool,
}

/// Everything that the flusher of a node needs to start.
pub(crate) struct FlusherSetup {
    pub(crate) wal: WalWriter,
    pub(crate) states: GroupStates,
    /// Groups whose state recovery could not read.
    pub(crate) damaged: Vec<DamagedGroup>,
    /// Segments with batches that are still in the rounds of before the start, and the replicas that have records in these
    /// rounds.
    pub(crate) dirty: Vec<Arc<Segment>>,
    pub(crate) touched: HashSet<ReplicaId>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) data_dir: PathBuf,
    pub(crate) space: Arc<Space>,
    pub(crate) monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    pub(crate) synced: Arc<dyn Fn(Duration) + Send + Sync>,
    pub(crate) tuning: Tuning,
    pub(crate) faults: Faults,
}

/// The flusher of a node.
pub(crate) struct Flusher {
    queue: Arc<Queue>,
    durable: Mutex<Durable>,
    /// Notified when a file of the ring was made, or when a checkpoint freed some.
    room: Condvar,
    lanes: Mutex<Vec<Arc<Lane>>>,
    partitions: Mutex<HashMap<ReplicaId, Arc<Partition>>>,
    files: Arc<Files>,
    space: Arc<Space>,
    monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    synced: Arc<dyn Fn(Duration) + Send + Sync>,
    tuning: Tuning,
    faults: Faults,
    round_bytes: usize,
    max_record_bytes: usize,
    segment_syncer: SegmentSyncer,
    rounds: AtomicU64,
    round_total_bytes: AtomicU64,
    /// Number of the last durable round.
    durable_round: AtomicU64,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Rounds that a planted bug wrote but did not sync yet.
    #[cfg(test)]
    overtaken: Mutex<Vec<Round>>,
    /// An answer that a planted bug delays.
    #[cfg(test)]
    late: Mutex<Option<Finished>>,
}

impl fmt::Debug for Flusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flusher").field("queue", &self.queue).finish_non_exhaustive()
    }
}

/// Counters of the flusher since the node's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlusherStats {
    /// Rounds written and synced.
    pub rounds: u64,
    /// Bytes of these rounds.
    pub bytes: u64,
    /// Bytes queued and not yet durable.
    pub queued_bytes: u64,
}

impl Flusher {
    /// Starts the threads.
    pub(crate) fn start(setup: FlusherSetup) -> std::io::Result<Arc<Self>> {
        let FlusherSetup {
            wal,
            states,
            damaged,
            dirty,
            touched,
            disk,
            data_dir,
            space,
            monotonic,
            synced,
            tuning,
            faults,
        } = setup;
        let options = wal.options();
        let (round_bytes, max_record_bytes) = (options.round_bytes(), options.max_record_bytes());
        let segment_syncer = SegmentSyncer::new(Arc::clone(&faults.fatal));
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
                waits_for_room: false,
                bytes_at_look: 0,
                rests: false,
            }),
            room: Condvar::new(),
            lanes: Mutex::default(),
            partitions: Mutex::default(),
            files: Files::start(disk, data_dir, damaged, tuning.idle_after, Arc::clone(&faults.fatal))?,
            space,
            monotonic,
            synced,
            tuning,
            faults,
            round_bytes,
            max_record_bytes,
            segment_syncer,
            rounds: AtomicU64::new(0),
            round_total_bytes: AtomicU64::new(0),
            durable_round,
            threads: Mutex::default(),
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
        let this = Arc::downgrade(&flusher);
        flusher.files.when_rested(move || {
            if let Some(this) = this.upgrade().filter(|this| !this.is_ending()) {
                let mut durable = lock(&this.durable);
                this.make_room(&mut durable);
                this.look_whether_it_rests(&mut durable);
            }
        });
        test_hook! {
            if let Some(sync_takes) = flusher.faults.simulated.clone() {
                flusher.simulate(sync_takes);
                return Ok(flusher);
            }
        }
        for number in 0..2 {
            let this = Arc::clone(&flusher);
            let thread =
                std::thread::Builder::new().name(format!("flusher-{number}")).spawn(move || this.run())?;
            lock(&flusher.threads).push(thread);
        }
        Ok(flusher)
    }

    /// The threads that do the slow work on files.
    pub(crate) fn files(&self) -> &Arc<Files> {
        &self.files
    }

    /// The queue, for a new lane.
    pub(crate) fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// The largest batch whose record fits into a file of the ring.
    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.max_record_bytes - RECORD_BYTES
    }

    /// Adds a lane. `make` gets the lane's number, which all of its work carries.
    pub(crate) fn add_lane(&self, make: impl FnOnce(usize) -> Arc<Lane>) -> Arc<Lane> {
        let mut lanes = lock(&self.lanes);
        let lane = make(lanes.len());
        lanes.push(Arc::clone(&lane));
        lane
    }

    /// Adds a partition, so that checkpoints can ask it what is committed.
    pub(crate) fn add_partition(&self, partition: &Arc<Partition>) {
        lock(&self.partitions).insert(partition.replica(), Arc::clone(partition));
    }

    /// The state of a replica as of the last durable round.
    pub(crate) fn durable_state(&self, replica: ReplicaId) -> Option<GroupState> {
        lock(&self.durable).shadow.get(replica).cloned()
    }

    /// The partition of a replica, while it is open.
    pub(crate) fn partition(&self, replica: ReplicaId) -> Option<Arc<Partition>> {
        lock(&self.partitions).get(&replica).cloned()
    }

    /// Every replica that is open, including that of the metadata.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        lock(&self.partitions).values().cloned().collect()
    }

    /// Removes a partition that was deleted.
    pub(crate) fn remove_partition(&self, replica: ReplicaId) {
        lock(&self.partitions).remove(&replica);
    }

    /// Number of the last durable round.
    pub(crate) fn durable_round(&self) -> u64 {
        self.durable_round.load(Ordering::Acquire)
    }

    /// Counters.
    pub(crate) fn stats(&self) -> FlusherStats {
        FlusherStats {
            rounds: self.rounds.load(Ordering::Relaxed),
            bytes: self.round_total_bytes.load(Ordering::Relaxed),
            queued_bytes: self.queue.queued_bytes(),
        }
    }

    /// Makes all queued work durable, writes a checkpoint, and ends the threads.
    pub(crate) fn stop(self: &Arc<Self>) {
        self.queue.stop();
        for thread in std::mem::take(&mut *lock(&self.threads)) {
            // a thread that panicked has said so
            let _ = thread.join();
        }
        if self.queue.is_ended() {
            self.files.stop();
            return;
        }
        // finish a running checkpoint first, then write the last one
        let mut durable = lock(&self.durable);
        durable = self.checkpointed(durable);
        self.begin_checkpoint(&mut durable, false);
        let mut durable = self.checkpointed(durable);
        // the checkpoint covers all rounds, so backups of the directory need no other files of the ring
        let needless = durable.wal.shrink_to(1);
        while zeroing::wipe_piece(&mut durable) {}
        drop(durable);
        self.files.stop();
        self.files.remove(&needless);
    }

    /// Ends at once, as a killed process does: queued work is lost, and no checkpoint is written.
    #[cfg(test)]
    pub(crate) fn abandon(&self) {
        self.queue.end();
        for thread in std::mem::take(&mut *lock(&self.threads)) {
            thread.join().unwrap();
        }
        self.files.stop();
        for lane in lock(&self.lanes).iter() {
            lane.forget();
        }
        lock(&self.partitions).clear();
    }

    fn run(self: Arc<Self>) {
        let _indispensable = Indispensable(Arc::clone(&self.faults.fatal));
        let mut round = Round::new(lock(&self.durable).wal.builder());
        while let Some(gathered) = self.queue.gather(self.round_bytes, |work| self.encode(work, &mut round)) {
            let begun = Instant::now();
            match self.sync(&mut round) {
                Ok(true) => self.queue.synced(&gathered, begun.elapsed()),
                result => {
                    self.queue.end();
                    if let Err(error) = result {
                        (self.faults.fatal)(&error);
                    }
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
