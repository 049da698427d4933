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
//! `placing`. A round waits a moment for the producers that the previous round answered, see `queue`.
//!
//! The *shadow* is a copy of every group's durable state as of the last complete round. A checkpoint is this copy written
//! to disk, together with what the running partitions know about commits, but never beyond the group's own end (durability
//! rule 4).
//!
//! The first error of a sync, or of a write to the write-ahead log or the checkpoint, is final: the process aborts, and
//! recovery finds out at the next start what is durable (durability rule 6). An error of a write into a segment stops only
//! that group.

#[cfg(test)]
mod planted;
mod queue;
mod segment_sync;
#[cfg(test)]
mod simulated;
mod zeroing;

use std::{
    collections::{HashMap, HashSet},
    fmt, io,
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use log_store::{
    GroupState, GroupStates, LogId, LogStoreError, ReplicaId, Segment,
    disk::Disk,
    log::{QueuedWrite, write_to_segments},
    wal::{RoundBuilder, WalRecord, WalWriter, checkpoint::DamagedGroup},
};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

#[cfg(test)]
pub(crate) use self::planted::Mutation;
pub(crate) use self::queue::{AfterDurable, Queue, Work};
use self::{
    queue::{Kind, RECORD_BYTES, write_bytes},
    segment_sync::{LARGE_BATCH, SegmentSyncer, Synced},
};
use super::{
    background::{Files, Job},
    lane::Lane,
    space::Space,
};
use crate::{Partition, lock, raft::entry::TypeConfig, wait, wait_for};

/// On a node that is not busy, a checkpoint is written once recovery would have to read so many bytes, even if the ring
/// could take more.
const CHECKPOINT_AFTER: u64 = 256 << 20;

/// How long to wait after a failed attempt to make a file of the ring or a checkpoint.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// A node that was not busy for this time counts as idle, and the write-ahead log gives up files. If producers come back
/// earlier, they find the ring as large as before.
pub(crate) const CALM: Duration = Duration::from_millis(if cfg!(test) { 500 } else { 30_000 });

/// Number of files that the write-ahead log keeps on an idle node: the current one, and one in reserve.
const RESTING_FILES: usize = 2;

/// On an idle node the write-ahead log may keep one byte for so many bytes in segments. Where much is stored, the next load
/// then need not wait for new files.
const PART_OF_STORED: u64 = 8;

/// Disk space that is reserved for the next records of each of the broker's own partitions, at least.
const KEPT_SPACE: u64 = 64 << 10;

/// The next file of the ring is made once the current one is used to this percentage. So an idle node needs no second file.
const RESERVE_AT: u64 = 12;

/// The same while a checkpoint is being written that will free a file.
const RESERVE_BESIDE_CHECKPOINT_AT: u64 = 50;

/// What a lane has to do once a round is durable.
pub(crate) enum Finished {
    /// Answers all appends of a group in the round. openraft's callback reports the last durable entry, so the last
    /// callback is enough.
    Appended {
        partition: Arc<Partition>,
        last: LogId,
        next_offset: i64,
        callback: Option<IOFlushed<TypeConfig>>,
    },
    /// Notifies a caller that waits for the round.
    Tell(oneshot::Sender<()>),
}

impl fmt::Debug for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appended { partition, last, .. } => write!(f, "{partition:?} up to {last:?}"),
            Self::Tell(_) => f.write_str("a record"),
        }
    }
}

impl Finished {
    /// Takes the place of an earlier answer for the same group. If this one has no callback, because it is only a part of
    /// an append, it takes over the earlier one's.
    fn inherit(&mut self, before: Self) {
        if let (Self::Appended { callback: callback @ None, .. }, Self::Appended { callback: earlier, .. }) =
            (self, before)
        {
            *callback = earlier;
        }
    }

    pub(crate) fn complete(self) {
        match self {
            Self::Appended { partition, last, next_offset, callback } => {
                let told = partition.durable(last, next_offset).map_err(|violation| {
                    partition.fail(&violation.to_string());
                    io::Error::other(violation)
                });
                if let Some(callback) = callback {
                    callback.io_completed(told);
                }
            }
            // the caller may no longer wait
            Self::Tell(sender) => _ = sender.send(()),
        }
    }
}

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
    pub(crate) faults: Faults,
}

/// Called with an error after which nothing may be acknowledged. In a server it never returns.
pub(crate) type Fatal = Arc<dyn Fn(&LogStoreError) + Send + Sync>;

/// Guards a thread without which the node could not answer any more: if the thread panics, that is treated as a final
/// error, too.
pub(crate) struct Indispensable(pub(crate) Fatal);

impl Drop for Indispensable {
    fn drop(&mut self) {
        let thread = std::thread::current();
        if std::thread::panicking() {
            let name = thread.name().unwrap_or_default();
            (self.0)(&LogStoreError::io("run", name)(std::io::Error::other("the thread panicked")));
        }
    }
}

/// What to do about final errors, and the bug that a test planted.
#[derive(Clone)]
pub(crate) struct Faults {
    pub(crate) fatal: Fatal,
    #[cfg(test)]
    pub(crate) mutation: Mutation,
    /// Runs the flusher as a task of the current runtime, whose syncs take this time.
    #[cfg(test)]
    pub(crate) simulated: Option<Arc<dyn Fn() -> Duration + Send + Sync>>,
}

impl Faults {
    /// `fatal` is called with the first final error.
    pub(crate) fn new(fatal: Fatal) -> Self {
        Self {
            fatal,
            #[cfg(test)]
            mutation: Mutation::None,
            #[cfg(test)]
            simulated: None,
        }
    }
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

/// A round under construction.
struct Round {
    builder: RoundBuilder,
    records: Vec<WalRecord>,
    /// The records from the first large batch on, each with the segment of its batch. They are encoded when the round is
    /// written, because a batch may then be replaced by its position.
    deferred: Vec<(WalRecord, Option<Arc<Segment>>)>,
    finished: Vec<(usize, Finished)>,
    /// For each group, the index in `finished` of the answer to its appends.
    answers: HashMap<ReplicaId, usize>,
    /// What else waits for the round, with the replica whose record it belongs to.
    after: Vec<(usize, Option<ReplicaId>, AfterDurable)>,
    /// How long it took to sync the segments that the round refers to.
    placing: Duration,
}

impl Round {
    fn new(builder: RoundBuilder) -> Self {
        Self {
            builder,
            records: Vec::new(),
            deferred: Vec::new(),
            finished: Vec::new(),
            answers: HashMap::new(),
            after: Vec::new(),
            placing: Duration::ZERO,
        }
    }

    /// Adds a record; `segment` is the one that a batch was written to.
    fn add(&mut self, record: WalRecord, segment: Option<&Arc<Segment>>) {
        let is_large = matches!(&record, WalRecord::Batch { batch, .. } if batch.size() >= LARGE_BATCH);
        if is_large || !self.deferred.is_empty() {
            self.deferred.push((record, segment.cloned()));
        } else {
            self.encode(record);
        }
    }

    fn encode(&mut self, record: WalRecord) {
        self.builder.push(&record);
        self.records.push(record);
    }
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
            files: Files::start(disk, data_dir, damaged, Arc::clone(&faults.fatal))?,
            space,
            monotonic,
            synced,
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
        #[cfg(test)]
        if flusher.faults.mutation == Mutation::CheckpointBeforeSegments {
            flusher.files.write_checkpoints_first();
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
        #[cfg(test)]
        if let Some(sync_takes) = flusher.faults.simulated.clone() {
            flusher.simulate(sync_takes);
            return Ok(flusher);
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

    /// Waits until no checkpoint is being written.
    fn checkpointed<'a>(&'a self, mut durable: MutexGuard<'a, Durable>) -> MutexGuard<'a, Durable> {
        while durable.checkpointing {
            self.files.hurry(true);
            durable = wait(&self.room, durable);
        }
        self.files.hurry(false);
        durable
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

    /// Writes batches into their segments, and encodes all work into the round, in the order in which it was queued.
    fn encode(&self, work: Vec<Work>, round: &mut Round) {
        let mut groups: Vec<(Arc<Partition>, Vec<QueuedWrite>)> = Vec::new();
        let mut at: HashMap<ReplicaId, usize> = HashMap::new();
        let mut ranges = Vec::with_capacity(work.len());
        let mut kinds = Vec::with_capacity(work.len());
        for Work { lane, kind, .. } in work {
            match kind {
                Kind::Append { partition, writes, last, next_offset, callback } => {
                    let group = *at.entry(partition.replica()).or_insert_with(|| {
                        groups.push((Arc::clone(&partition), Vec::new()));
                        groups.len() - 1
                    });
                    let all = &mut groups[group].1;
                    let start = all.len();
                    all.extend(writes);
                    ranges.push((group, start..all.len()));
                    kinds.push((
                        lane,
                        Step::Append(Finished::Appended { partition, last, next_offset, callback }),
                    ));
                }
                Kind::Record { record, after } => {
                    ranges.push((0, 0..0));
                    kinds.push((lane, Step::Record(record, after)));
                }
                Kind::Barrier(sender) => round.after.push((lane, None, AfterDurable::Tell(sender))),
            }
        }
        let failed = self.write_segments(&groups);
        for ((lane, step), (group, range)) in kinds.into_iter().zip(ranges) {
            match step {
                // this group was stopped: its queued work is dropped, and with it every answer
                Step::Append(_) if failed.contains(&group) => {}
                Step::Append(finished) => {
                    let (partition, writes) = &groups[group];
                    for write in &writes[range] {
                        let segment = match write {
                            QueuedWrite::Batch { segment, .. } => Some(segment),
                            QueuedWrite::Control { .. } => None,
                        };
                        round.add(wal_record(partition.replica(), write), segment);
                    }
                    match round.answers.get(&partition.replica()) {
                        Some(answer) => {
                            let (_, before) =
                                std::mem::replace(&mut round.finished[*answer], (lane, finished));
                            round.finished[*answer].1.inherit(before);
                        }
                        None => {
                            round.answers.insert(partition.replica(), round.finished.len());
                            round.finished.push((lane, finished));
                        }
                    }
                }
                Step::Record(record, after) => {
                    let replica = record.replica();
                    round.add(record, None);
                    #[cfg(test)]
                    let after = self.plant(lane, after);
                    round.after.push((lane, Some(replica), after));
                }
            }
        }
    }

    /// Writes the batches of each group into its segments. Returns the groups for which that failed.
    fn write_segments(&self, groups: &[(Arc<Partition>, Vec<QueuedWrite>)]) -> Vec<usize> {
        let mut failed = Vec::new();
        let mut dirty = Vec::new();
        let mut bytes = 0;
        for (number, (partition, writes)) in groups.iter().enumerate() {
            if partition.is_broken() {
                failed.push(number);
                continue;
            }
            if let Err(error) = write_to_segments(writes, &mut dirty) {
                self.stop_group(partition, &error);
                failed.push(number);
                #[cfg(test)]
                if self.faults.mutation == Mutation::ErrorSpreads {
                    failed.extend(0..groups.len());
                }
                continue;
            }
            if partition.is_internal() {
                reserve_space(writes);
            }
            let last = writes.last().map(|write| match write {
                QueuedWrite::Control { log_id, .. } | QueuedWrite::Batch { log_id, .. } => log_id.index,
            });
            if let Some(last) = last {
                partition.log().written(last);
            }
            if partition.log().has_rolled() {
                self.files.add(Job::FinishRolled(Arc::clone(partition)));
            }
            bytes += writes.iter().map(write_bytes).sum::<usize>() as u64;
        }
        self.files.wrote(dirty, bytes);
        self.space.wrote(bytes);
        failed
    }

    /// Stops a group after a write into one of its segments failed. The other groups go on.
    fn stop_group(&self, partition: &Arc<Partition>, error: &LogStoreError) {
        if error.is_out_of_space() {
            self.space.met_full_disk();
        }
        match error {
            LogStoreError::Corrupt { .. } => partition.damaged(&error.to_string()),
            _ => partition.break_off(&error.to_string()),
        }
    }

    /// Encodes the deferred records. Syncs the segments that have enough bytes in this round, and refers to their batches
    /// by position.
    fn place(&self, round: &mut Round) -> Result<(), LogStoreError> {
        if round.deferred.is_empty() {
            return Ok(());
        }
        let segments = self.segment_syncer.choose(&round.deferred);
        let begun = (self.monotonic)();
        let placed = self.sync_placed(&segments)?;
        round.placing = (self.monotonic)().saturating_sub(begun);
        for (record, segment) in std::mem::take(&mut round.deferred) {
            let is_placed = segment.is_some_and(|segment| placed.contains(&Arc::as_ptr(&segment)));
            round.encode(if is_placed { record.placed() } else { record });
        }
        Ok(())
    }

    /// Syncs segments whose batches the round is going to refer to. Returns those for which it may do so.
    fn sync_placed(&self, segments: &[Arc<Segment>]) -> Result<HashSet<*const Segment>, LogStoreError> {
        if segments.is_empty() {
            return Ok(HashSet::new());
        }
        #[cfg(test)]
        if self.faults.mutation == Mutation::RoundBeforeItsSegments {
            return Ok(segments.iter().map(Arc::as_ptr).collect());
        }
        let mut placed = HashSet::new();
        for Synced { at, stays, took } in self.segment_syncer.sync(segments)? {
            (self.synced)(took);
            if stays? {
                placed.insert(Arc::as_ptr(&segments[at]));
            }
        }
        Ok(placed)
    }

    /// Writes and syncs the round, then runs its callbacks in order. `false`: the node is stopping, and the ring has no
    /// room for the round.
    fn sync(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        self.place(round)?;
        #[cfg(test)]
        if self.faults.mutation == Mutation::AnswerBeforeSync {
            self.answer(round);
        }
        #[cfg(test)]
        if self.faults.mutation == Mutation::FailedSyncIgnored {
            let _ = self.write(round);
            self.answer(round);
            return Ok(true);
        }
        #[cfg(test)]
        if self.faults.mutation == Mutation::RoundBeforeRound {
            return self.sync_late(round).map(|()| true);
        }
        let written = self.write(round)?;
        if written {
            self.answer(round);
        }
        Ok(written)
    }

    /// Whether a checkpoint is being written.
    #[cfg(test)]
    pub(crate) fn is_checkpointing(&self) -> bool {
        lock(&self.durable).checkpointing
    }

    /// Whether a round of this many bytes would have to wait for a file or a checkpoint.
    #[cfg(test)]
    pub(crate) fn is_full(&self, bytes: usize) -> bool {
        !lock(&self.durable).wal.has_room(bytes)
    }

    /// Folds the records of a round into the shadow, just before the round is written: if that fails, the process ends, and
    /// nobody reads the shadow. A record that does not fit its group's state would keep the group offline after each start,
    /// so it is left out, and everything after it of the same group. Only this group goes offline.
    fn fold(&self, durable: &mut Durable, round: &mut Round) {
        let mut refused: HashMap<ReplicaId, String> = HashMap::new();
        round.records.retain(|record| {
            let replica = record.replica();
            durable.touched.insert(replica);
            if !refused.is_empty() && refused.contains_key(&replica) {
                return false;
            }
            match durable.shadow.fold(record) {
                Ok(()) => true,
                Err(error) => {
                    refused.insert(replica, error.to_string());
                    false
                }
            }
        });
        if refused.is_empty() {
            return;
        }
        round.builder.reset();
        for record in &round.records {
            round.builder.push(record);
        }
        // dropping an answer tells its caller that the group ended
        round.finished.retain(|(_, finished)| match finished {
            Finished::Appended { partition, .. } => !refused.contains_key(&partition.replica()),
            Finished::Tell(_) => true,
        });
        round.after.retain(|(_, replica, _)| replica.is_none_or(|replica| !refused.contains_key(&replica)));
        for (replica, reason) in refused {
            match self.partition(replica) {
                Some(partition) => partition.damaged(&reason),
                None => {
                    tracing::error!(%replica, reason, "a record of a replica that is not open was left out")
                }
            }
        }
    }

    /// Makes the round durable and folds its records into the shadow. `false`: the node is stopping, and the ring has no
    /// room for the round.
    fn write(self: &Arc<Self>, round: &mut Round) -> Result<bool, LogStoreError> {
        if round.builder.is_empty() {
            return Ok(true);
        }
        let mut durable = lock(&self.durable);
        let bytes = round.builder.padded_len();
        let mut waited = false;
        while !durable.wal.has_room(bytes) {
            durable.waits_for_room = true;
            self.make_room(&mut durable);
            let wal = &durable.wal;
            if !wal.is_growing() && wal.has_full_file() && self.may_checkpoint(&durable) {
                // the ring cannot grow, so only a checkpoint can free a file, even if none is due
                self.begin_checkpoint(&mut durable, false);
            }
            if durable.checkpoint_after.is_some() && self.queue.is_stopping() {
                // the disk is full: the waiting round was never acknowledged, so it may be dropped
                return Ok(false);
            }
            self.files.hurry(true);
            waited = true;
            // a new file or a finished checkpoint ends the wait; without either, another attempt to grow is made after a
            // while
            durable = wait_for(&self.room, durable, TRY_AGAIN);
        }
        if waited {
            durable.waits_for_room = false;
            self.files.hurry(false);
        }
        self.fold(&mut durable, round);
        if round.builder.is_empty() {
            return Ok(true);
        }
        let whole_bytes = bytes as u64 + round.builder.placed_bytes();
        let begun = (self.monotonic)();
        durable.wal.write(&mut round.builder)?;
        let written = (self.monotonic)();
        durable.wal.sync()?;
        self.durable_round.store(durable.wal.position().round, Ordering::Release);
        let synced = (self.monotonic)();
        (self.synced)(synced.saturating_sub(written));
        let took = synced.saturating_sub(begun) + std::mem::take(&mut round.placing);
        self.segment_syncer.note_round(whole_bytes, took);
        self.rounds.fetch_add(1, Ordering::Relaxed);
        self.round_total_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        round.records.clear();
        self.make_room(&mut durable);
        if durable.wal.files() > RESTING_FILES {
            self.files.look_after(CALM);
        }
        Ok(true)
    }

    /// Runs everything that had to wait for the round to be durable, and hands the results to the lanes.
    fn answer(&self, round: &mut Round) {
        let lanes = lock(&self.lanes).clone();
        let mut told: Vec<Vec<Finished>> = lanes.iter().map(|_| Vec::new()).collect();
        for (lane, finished) in round.finished.drain(..) {
            if let Finished::Appended { partition, last, .. } = &finished {
                partition.log().durable(*last);
            }
            #[cfg(test)]
            let Some(finished) = self.plant_late(lane, finished, &mut told) else { continue };
            told[lane].push(finished);
        }
        round.answers.clear();
        for (lane, _, after) in round.after.drain(..) {
            match after {
                AfterDurable::Nothing => {}
                AfterDurable::Tell(sender) => told[lane].push(Finished::Tell(sender)),
                AfterDurable::CutFiles(partition, sender) => {
                    let mut dirty = Vec::new();
                    match partition.log().cut_files(&mut dirty) {
                        Ok(()) => told[lane].push(Finished::Tell(sender)),
                        // dropping the sender makes openraft's core end
                        Err(error) => partition.break_off(&error.to_string()),
                    }
                    self.files.wrote(dirty, 0);
                }
                AfterDurable::Remove(files, sender) => {
                    self.files.remove(&files);
                    told[lane].push(Finished::Tell(sender));
                }
                AfterDurable::Unlink(files) => self.files.add(Job::Unlink(files)),
                AfterDurable::Then(action) => self.files.add(Job::Run(action)),
            }
        }
        for (lane, mut finished) in lanes.iter().zip(told) {
            if !finished.is_empty() {
                lane.finish(&mut finished);
            }
        }
    }

    /// Starts making the next file of the ring, and a checkpoint, if they are due.
    fn make_room(self: &Arc<Self>, durable: &mut Durable) {
        let may_grow = durable.grow_after.is_none_or(|after| (self.monotonic)() >= after);
        // After a load that was larger than the ring, prepare the ring for another one like it.
        let load = self.files.last_load().filter(|bytes| *bytes > durable.wal.fewest_bytes());
        if let Some(bytes) = load {
            durable.wal.expect_load(bytes);
        }
        let whole =
            load.is_some() && !durable.wal.is_whole() && !durable.wal.is_growing() && self.space.is_ample();
        let is_light = (self.monotonic)().saturating_sub(durable.checkpoint_begun) >= CALM;
        if is_light && durable.wal.has_full_file() && self.may_checkpoint(durable) && !self.files.is_busy() {
            // even with little load, regular checkpoints let the ring use the same files again and again
            self.begin_checkpoint(durable, false);
        }
        let reserve_at = match durable.checkpointing && durable.wal.has_full_file() {
            true => RESERVE_BESIDE_CHECKPOINT_AT,
            false => RESERVE_AT,
        };
        let grows = whole || durable.waits_for_room || durable.wal.needs_reserve(reserve_at);
        if grows
            && may_grow
            && let Some(file) = durable.wal.next_file(whole)
        {
            let this = Arc::clone(self);
            let making = self.files.make_wal_file(file, whole, move |made| {
                let mut durable = lock(&this.durable);
                match made {
                    Ok(file) => {
                        durable.grow_after = None;
                        durable.wal.add(Some(file));
                        if !this.is_ending() {
                            this.make_room(&mut durable);
                        }
                    }
                    Err(error) => this.not_grown(&mut durable, &error),
                }
                this.room.notify_all();
            });
            if let Err(error) = making {
                self.not_grown(durable, &error);
            }
        }
        let much = durable.wal.uncovered_bytes() >= CHECKPOINT_AFTER && !self.files.is_busy();
        if (much || durable.wal.checkpoint_due()) && self.may_checkpoint(durable) {
            let large = durable.wal.uncovered_bytes() >= 2 * CHECKPOINT_AFTER;
            self.begin_checkpoint(durable, large);
        }
    }

    /// Checks whether the node wrote little since the last check. If so, the ring gives up files, after a checkpoint if
    /// that frees some. If not, checks again later.
    fn look_whether_it_rests(self: &Arc<Self>, durable: &mut Durable) {
        let written = self.round_total_bytes.load(Ordering::Relaxed);
        let since = written - std::mem::replace(&mut durable.bytes_at_look, written);
        let file_bytes = durable.wal.file_bytes();
        durable.rests = since < file_bytes && !self.files.is_busy() && self.files.last_load().is_none();
        if !durable.rests {
            self.files.look_after(CALM / 3);
        } else if durable.wal.has_full_file() && self.may_checkpoint(durable) {
            self.begin_checkpoint(durable, false);
        } else {
            self.shrink(durable);
        }
    }

    /// Removes files of the ring on an idle node, except for a number that depends on how much is stored.
    fn shrink(&self, durable: &mut Durable) {
        let stored: u64 = lock(&self.partitions).values().map(|partition| partition.size()).sum();
        let kept = stored / PART_OF_STORED / durable.wal.file_bytes();
        let kept = usize::try_from(kept).unwrap_or(usize::MAX).max(RESTING_FILES);
        let needless = durable.wal.shrink_to(kept);
        if !needless.is_empty() {
            tracing::debug!(files = needless.len(), "the node rests: the write-ahead log gives up files");
            self.files.add(Job::Unlink(needless));
        }
    }

    /// Whether the node is stopping, so that nothing new should be started.
    fn is_ending(&self) -> bool {
        self.queue.is_stopping() || self.queue.is_ended()
    }

    fn may_checkpoint(&self, durable: &Durable) -> bool {
        !durable.checkpointing && durable.checkpoint_after.is_none_or(|after| (self.monotonic)() >= after)
    }

    /// Notes that no file could be added to the ring. Logged only once, because a full disk stays full for a while.
    fn not_grown(&self, durable: &mut Durable, error: &dyn fmt::Display) {
        durable.wal.add(None);
        if durable.grow_after.is_none() {
            tracing::warn!(%error, "no further file of the write-ahead log could be made, the ring stays smaller until one can");
        }
        durable.grow_after = Some((self.monotonic)() + TRY_AGAIN);
    }

    /// Begins a checkpoint, unless the node is busy: then there is one soon.
    pub(crate) fn cover(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) && !self.files.is_busy() && !self.is_ending() {
            self.begin_checkpoint(&mut durable, false);
        }
    }

    /// Called when the partitions are open. Starts a checkpoint of the rounds that recovery left, without the usual pace:
    /// until it is written, each start has to do the same work again.
    pub(crate) fn cover_recovered(self: &Arc<Self>) {
        let mut durable = lock(&self.durable);
        if self.may_checkpoint(&durable) {
            self.begin_checkpoint(&mut durable, true);
        }
    }

    /// Takes the state as of the last complete round and has it written as a checkpoint: as fast as possible with `soon`,
    /// else at the usual pace.
    fn begin_checkpoint(self: &Arc<Self>, durable: &mut Durable, soon: bool) {
        durable.checkpointing = true;
        durable.checkpoint_begun = (self.monotonic)();
        let position = durable.wal.position();
        let salt = durable.wal.salt();
        let mut states = durable.shadow.clone();
        let (mut touched, mut saves) = (Vec::new(), Vec::new());
        {
            let partitions = lock(&self.partitions);
            for state in states.iter_mut() {
                if let Some(partition) = partitions.get(&state.replica) {
                    // first this, so that the checkpoint has at least as much committed
                    saves.extend(partition.save_producers(state.end.last));
                    let (committed, log_start) = partition.checkpoint_marks();
                    #[cfg(test)]
                    if self.faults.mutation == Mutation::CheckpointUnclamped {
                        state.committed = committed;
                        continue;
                    }
                    state.clamp(committed, log_start);
                }
            }
            for replica in durable.touched.drain() {
                touched.extend(partitions.get(&replica).cloned());
            }
        }
        #[cfg(test)]
        if self.faults.mutation == Mutation::ReleaseBeforeCheckpoint {
            durable.wal.release(position.round);
        }
        let ends: Vec<_> = {
            let partitions = lock(&self.partitions);
            let open =
                states.iter().filter_map(|state| Some((Arc::clone(partitions.get(&state.replica)?), state)));
            open.map(|(partition, state)| (partition, state.end.segment)).collect()
        };
        let this = Arc::clone(self);
        self.files.checkpoint(salt, position, states, touched, soon, move |written| {
            if written {
                ends.into_iter().for_each(|(partition, segment)| partition.covered(segment));
                saves.into_iter().for_each(|job| this.files.add(job));
            }
            let mut durable = lock(&this.durable);
            durable.checkpointing = false;
            durable.checkpoint_after = (!written).then(|| (this.monotonic)() + TRY_AGAIN);
            match written {
                true => {
                    durable.wal.release_to(position);
                    if !this.is_ending() {
                        // much may have been written meanwhile, or the node may be idle by now
                        this.make_room(&mut durable);
                        if std::mem::take(&mut durable.rests) && !this.files.is_busy() {
                            this.shrink(&mut durable);
                        }
                    }
                }
                false => {
                    // set it even if the system reports free space: a quota may be exhausted
                    this.space.met_full_disk();
                    // remove a free file of the ring to make room for the checkpoint: without a checkpoint the ring would
                    // fill up, and then no topic could be deleted to make room
                    let files = durable.wal.files();
                    this.files.remove(&durable.wal.shrink_to(files - 1));
                }
            }
            this.room.notify_all();
        });
    }
}

/// Reserves disk space for the next records of one of the broker's own topics. So topics can be deleted and offsets
/// committed even when other programs have filled the disk.
fn reserve_space(writes: &[QueuedWrite]) {
    for write in writes {
        let QueuedWrite::Batch { segment, position, batch, .. } = write else { continue };
        let end = position + batch.size() as u64;
        if (*position == 0 || position / KEPT_SPACE != end / KEPT_SPACE)
            && let Err(error) = segment.reserve(end..end + 2 * KEPT_SPACE)
        {
            tracing::debug!(%error, "no space is kept for the broker's own records");
        }
    }
}

enum Step {
    Append(Finished),
    Record(WalRecord, AfterDurable),
}

fn wal_record(replica: ReplicaId, write: &QueuedWrite) -> WalRecord {
    match write {
        QueuedWrite::Control { log_id, offset, payload } => {
            WalRecord::Control { replica, log_id: *log_id, offset: *offset, payload: payload.clone() }
        }
        QueuedWrite::Batch { log_id, segment, position, batch } => WalRecord::Batch {
            replica,
            index: log_id.index,
            segment: segment.base_offset(),
            position: *position,
            batch: batch.clone(),
        },
    }
}
