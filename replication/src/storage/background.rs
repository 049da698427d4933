//! Background work on files: writes segments back at a limited pace, writes checkpoints, seals segments, unlinks files.
//!
//! ```text
//!   syncer   writes the bytes of dirty segments back in pieces, soon after they are written, at a pace that follows
//!            the node's write rate: a sync of the write-ahead log has to wait for everything that the disk got before.
//!            Syncs a segment once the node has written so much since it became dirty. For a checkpoint, syncs all dirty
//!            segments, then writes the checkpoint and its copy. New files of the ring are zeroed slowly, if there is time.
//!            While the node is busy it does not touch segments until a checkpoint is due: the disk then writes only the ring
//!   worker   writes indexes of rolled segments and seals them, unlinks files, removes directories of deleted partitions
//!   check    checks batches from before the node's start when a reader uses their segment, and reads that seem to fail; runs only
//!            while there are any
//!   (and one thread for each new file of the ring while it is made)
//! ```

use std::{
    collections::VecDeque,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, OnceLock, Weak},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use log_store::{
    GroupStates, LogStoreError, ReplicaId, Segment,
    disk::{Access, Disk, DiskFile, write_cache_file, write_file_atomically},
    producer_state::ProducerState,
    sync_directory,
    wal::{
        NewWalFile, WalFile, WalPosition,
        checkpoint::{Checkpoint, DamagedGroup, sync_segments},
    },
};

use super::flusher::{Fatal, Indispensable};
use crate::{Partition, lock, wait, wait_for};

/// Bytes that the node writes between a segment's first unsynced byte and its sync. Each sync of a file that grew costs a
/// commit of the file system's journal, however few bytes it writes: with 64 busy partitions, a third of this value caused
/// three times as many commits.
const SYNC_AFTER: u64 = 96 << 20;

/// Bytes that the node writes between two checks of a dirty segment; each check writes the segment's unsynced bytes back.
/// Linux itself writes back a file that has been dirty for 30 s, all at once: 77 MB of 12 segments that waited for their
/// sync delayed each sync of the write-ahead log by 170 ms.
const WRITE_BACK_AFTER: u64 = 8 << 20;

/// Smallest piece that is written back before the pace is checked again; less than that is left to a segment's sync.
/// Without a pace, 16 MiB of each of six segments were written at once every nine seconds at 100,000 records/s. On a disk
/// that makes 260 MB/s durable, each sync of the write-ahead log then took 10 ms for half a second, and the p99 from end to
/// end was 180 ms.
const LEAST_PIECE: u64 = 256 << 10;

/// Largest piece.
const LARGEST_PIECE: u64 = 4 << 20;

/// Bytes written back for each byte that the node writes meanwhile. More than one, because the unsynced bytes would
/// otherwise never become fewer.
const CATCH_UP: u64 = 2;

/// Write rate, in bytes per second, above which segments are not written back early. At this rate the largest ring takes no
/// more than 30 s until its checkpoint is due, and Linux writes dirty files back by itself only after 30 s. A disk that
/// gets each byte twice makes only half as many durable in the same time: on a disk that makes 250 MB/s, batches of 16 KiB
/// came to 100 MB/s instead of 160.
const BUSY: u64 = 64 << 20;

/// How often the write rate is compared with [`BUSY`].
const LOOK: Duration = Duration::from_millis(500);

/// Longest wait before the next piece is written back, if the node writes little.
const REST: Duration = Duration::from_millis(10);

/// The same after a burst: the sooner that is done, the sooner the node is ready for the next one.
const SHORT_REST: Duration = Duration::from_millis(1);

/// The pause between two pieces of zeros for a new file of the ring. With a pause of 1 ms, three nodes on one disk had a p99 of
/// 37 ms at 1,000 records/s, and 7 ms while they made no file.
const ZEROS_REST: Duration = Duration::from_millis(25);

/// Background work on the disk.
pub(crate) type DiskWork = Box<dyn FnOnce(&dyn Disk) + Send>;

/// A job for the worker.
pub(crate) enum Job {
    /// Write indexes of closed segments, and seal them.
    FinishRolled(Arc<Partition>),
    /// Unlink files that a durable record made needless.
    Unlink(Vec<PathBuf>),
    /// Write the producer state at the start of a segment. It is a cache.
    ProducerSnapshot(PathBuf, Vec<u8>),
    /// Anything else.
    Run(DiskWork),
}

/// Batches whose CRCs are to be checked.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    /// A segment, by its base offset.
    Segment(i64),
    /// What a reader got. If that is corrupt, its whole segment is checked.
    Read { offset: i64, bytes: usize },
}

/// Most checks of reads that wait. A reader that is stuck causes another one.
const QUEUED_READS: usize = 16;

/// What has to be checked, reads first. The thread that does it runs only while there are any.
#[derive(Default)]
struct Checks {
    queue: VecDeque<(Weak<Partition>, Check)>,
    running: bool,
    stopping: bool,
}

/// After checking so many bytes the thread sleeps, to leave the processor and the disk to others.
const CHECKED_AT_A_TIME: usize = 4 << 20;
const CHECK_REST: Duration = Duration::from_millis(10);

/// A checkpoint to be written.
struct Request {
    checkpoint: Checkpoint,
    touched: Vec<Arc<Partition>>,
    done: Box<dyn FnOnce(bool) + Send>,
}

/// A segment with unsynced bytes, in the syncer's list.
struct Dirty {
    segment: Arc<Segment>,
    /// Total bytes that the node had written when the segment became dirty.
    since: u64,
    /// The segment is due once the node has written so many bytes in total.
    due: u64,
}

struct Syncing {
    idle_after: Duration,
    /// The syncer's list of dirty segments, sorted by when they are due.
    dirty: VecDeque<Dirty>,
    written: u64,
    /// Time of the last check whether the node is busy, the bytes written until then, and the result.
    looked: Instant,
    written_then: u64,
    busy: bool,
    /// Bytes written until the node became busy.
    written_before_load: u64,
    /// When the last load ended, and how many bytes it wrote.
    load: Option<(Instant, u64)>,
    /// A load ended, and `Files::rested` was not called yet.
    rests: bool,
    /// When to check next whether the node is idle.
    look_at: Option<Instant>,
    /// Bytes that may be written back before the pace is checked again, and the total bytes written at the last check.
    allowance: u64,
    written_at_look: u64,
    /// Longest wait before the next piece is written back, if the node writes little.
    rest: Duration,
    /// The syncer sleeps until the node has written so many bytes in total.
    wake_at: Option<u64>,
    request: Option<Request>,
    /// The flusher waits for the checkpoint, or for the next file of the ring: work without a pace.
    hurry: bool,
    stopping: bool,
}

impl Syncing {
    fn new(idle_after: Duration) -> Self {
        Self {
            idle_after,
            dirty: VecDeque::new(),
            written: 0,
            looked: Instant::now(),
            written_then: 0,
            busy: false,
            written_before_load: 0,
            load: None,
            rests: false,
            look_at: None,
            allowance: 0,
            written_at_look: 0,
            rest: REST,
            wake_at: None,
            request: None,
            hurry: false,
            stopping: false,
        }
    }

    fn is_due(&mut self) -> bool {
        self.request.is_some()
            || self.stopping
            || self.due_at().is_some_and(|due| self.written >= due) && !self.is_busy()
    }

    fn is_busy(&mut self) -> bool {
        let passed = self.looked.elapsed();
        if passed >= LOOK {
            let before = self.busy;
            self.busy = (self.written - self.written_then) as f64 > BUSY as f64 * passed.as_secs_f64();
            if self.busy && !before && self.load.is_none_or(|(ended, _)| ended.elapsed() >= self.idle_after) {
                self.written_before_load = self.written_then;
            }
            if before && !self.busy {
                self.load = Some((Instant::now(), self.written - self.written_before_load));
                self.rests = true;
            }
            (self.looked, self.written_then) = (Instant::now(), self.written);
        }
        self.busy
    }

    /// Whether `Files::rested` has to be called: a load ended, or it is time to check whether the node is idle.
    fn is_looked_at(&mut self) -> bool {
        let is_time = self.look_at.take_if(|at| Instant::now() >= *at).is_some();
        std::mem::take(&mut self.rests) || is_time
    }

    /// The first segment is due once the node has written so many bytes in total.
    fn due_at(&self) -> Option<u64> {
        self.dirty.front().map(|dirty| dirty.due)
    }

    /// Starts measuring the pace now. Otherwise everything that the node wrote while there was nothing to write back would
    /// allow one large piece.
    fn begin_pace(&mut self) {
        self.written_at_look = self.written;
    }

    fn is_in_hurry(&self) -> bool {
        self.hurry || self.stopping
    }

    fn wake_at(&mut self, written: u64) {
        self.wake_at = Some(self.wake_at.map_or(written, |at| at.min(written)));
    }
}

#[derive(Default)]
struct Jobs {
    queue: VecDeque<Job>,
    stopping: bool,
}

/// The threads that do background work on files.
pub(crate) struct Files {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    /// Groups whose state recovery could not read.
    damaged: Mutex<Vec<DamagedGroup>>,
    fatal: Fatal,
    syncing: Mutex<Syncing>,
    sync: Condvar,
    /// Called when a load ends, and when it is time to check whether the node is idle.
    rested: OnceLock<Box<dyn Fn() + Send + Sync>>,
    jobs: Mutex<Jobs>,
    job: Condvar,
    checks: Mutex<Checks>,
    /// Notified when a file is found to be unreadable.
    pub(crate) corruption: Arc<tokio::sync::Notify>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// A planted bug.
    #[cfg(test)]
    checkpoint_first: std::sync::atomic::AtomicBool,
    /// A simulation has jobs done at once, on its only thread.
    #[cfg(test)]
    pub(crate) at_once: std::sync::atomic::AtomicBool,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

impl Files {
    /// Starts the threads. `damaged`: groups whose state recovery could not read. Each checkpoint keeps their bytes until
    /// [`Files::forget_damaged`].
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        data_dir: PathBuf,
        damaged: Vec<DamagedGroup>,
        idle_after: Duration,
        fatal: Fatal,
    ) -> std::io::Result<Arc<Self>> {
        let files = Arc::new(Self {
            disk,
            data_dir,
            damaged: Mutex::new(damaged),
            fatal,
            syncing: Mutex::new(Syncing::new(idle_after)),
            sync: Condvar::new(),
            rested: OnceLock::new(),
            jobs: Mutex::default(),
            job: Condvar::new(),
            checks: Mutex::default(),
            corruption: Arc::default(),
            threads: Mutex::default(),
            #[cfg(test)]
            checkpoint_first: Default::default(),
            #[cfg(test)]
            at_once: Default::default(),
        });
        let syncer = Arc::clone(&files);
        files.spawn("segment-sync", move || syncer.run_syncer())?;
        let worker = Arc::clone(&files);
        files.spawn("file-worker", move || worker.run_worker())?;
        Ok(files)
    }

    /// Drops the unreadable state of a group that is no longer needed; returns whether there was one.
    pub(crate) fn forget_damaged(&self, replica: ReplicaId) -> bool {
        lock(&self.damaged).extract_if(.., |group| group.replica == replica).count() > 0
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let indispensable = Indispensable(Arc::clone(&self.fatal));
        let run = move || {
            let _indispensable = indispensable;
            run();
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
        let mut threads = lock(&self.threads);
        // remove the threads that made a file of the ring and have ended
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread);
        Ok(())
    }

    /// Ends the threads, after all queued work is done.
    pub(crate) fn stop(&self) {
        lock(&self.syncing).stopping = true;
        self.sync.notify_all();
        lock(&self.jobs).stopping = true;
        self.job.notify_all();
        lock(&self.checks).stopping = true;
        let threads = std::mem::take(&mut *lock(&self.threads));
        for thread in threads {
            // a thread that panicked has logged it
            let _ = thread.join();
        }
    }

    /// Queues a job.
    pub(crate) fn add(&self, job: Job) {
        test_hook! {
            if self.at_once.load(std::sync::atomic::Ordering::Relaxed) {
                return self.run(job);
            }
        }
        lock(&self.jobs).queue.push_back(job);
        self.job.notify_one();
    }

    /// Reads a cache in a partition's directory; an unreadable one counts as missing.
    pub(crate) fn read(&self, directory: &str, name: &str) -> Option<Vec<u8>> {
        self.disk.open(&self.data_dir.join(directory).join(name), Access::Read).ok()?.read_all().ok()
    }

    /// Replaces a file in a partition's directory, so that a power cut leaves the old or the new one.
    pub(crate) fn replace(&self, directory: &str, name: &str, bytes: &[u8]) -> std::io::Result<()> {
        write_file_atomically(&*self.disk, &self.data_dir.join(directory).join(name), bytes)
    }

    /// Reads the producer state at the start of a segment; `None` if it was not written.
    pub(crate) fn producer_snapshot(&self, directory: &str, base_offset: i64) -> Option<Vec<u8>> {
        self.read(directory, &snapshot_name(base_offset))
    }

    /// Has the worker write the producer state at the start of a segment.
    pub(crate) fn write_producer_snapshot(&self, directory: &str, base_offset: i64, bytes: Vec<u8>) {
        self.add(Job::ProducerSnapshot(self.snapshot_path(directory, base_offset), bytes));
    }

    /// Makes the producer state at an offset durable: the file that the worker wrote, or else one with `bytes`.
    pub(crate) fn keep_producer_snapshot(
        &self,
        directory: &str,
        base_offset: i64,
        bytes: &[u8],
    ) -> std::io::Result<()> {
        let path = self.snapshot_path(directory, base_offset);
        match self.whole_snapshot(&path) {
            Some(file) => file.sync()?,
            None => write_file_atomically(&*self.disk, &path, bytes)?,
        }
        // the directory of a replica that just came here may be new
        sync_directory(&*self.disk, &self.data_dir.join(directory))
    }

    /// The file with the producer state at an offset, if it is there and not damaged. Its content never changes, because
    /// only batches before the offset count, and these are committed.
    fn whole_snapshot(&self, path: &Path) -> Option<Arc<dyn DiskFile>> {
        let file = self.disk.open(path, Access::Existing).ok()?;
        ProducerState::from_snapshot(&file.read_all().ok()?, 0).ok()?;
        Some(file)
    }

    pub(crate) fn snapshot_path(&self, directory: &str, base_offset: i64) -> PathBuf {
        self.data_dir.join(directory).join(snapshot_name(base_offset))
    }

    /// Notes that segments became dirty, and that `bytes` were written.
    pub(crate) fn wrote(&self, dirty: Vec<Arc<Segment>>, bytes: u64) {
        let mut syncing = lock(&self.syncing);
        let since = syncing.written;
        let due = since + WRITE_BACK_AFTER;
        syncing.dirty.extend(dirty.into_iter().map(|segment| Dirty { segment, since, due }));
        syncing.written += bytes;
        if syncing.wake_at.is_some_and(|at| syncing.written >= at) {
            syncing.wake_at = None;
            drop(syncing);
            self.sync.notify_all();
        }
    }

    /// Sets the function that is called when a load ends, and at the time set by [`Files::look_after`]. Called once.
    pub(crate) fn when_rested(&self, rested: impl Fn() + Send + Sync + 'static) {
        // only the flusher calls this
        let _ = self.rested.set(Box::new(rested));
    }

    /// Whether the node writes so much that segments are not written back early.
    pub(crate) fn is_busy(&self) -> bool {
        lock(&self.syncing).is_busy()
    }

    /// Calls the function of [`Files::when_rested`] after this time, unless a call is already planned.
    pub(crate) fn look_after(&self, time: Duration) {
        let mut syncing = lock(&self.syncing);
        if syncing.look_at.is_none() {
            syncing.look_at = Some(Instant::now() + time);
            drop(syncing);
            self.sync.notify_all();
        }
    }

    /// Bytes of the last load, if it ended a short time ago, so that another one may follow.
    pub(crate) fn last_load(&self) -> Option<u64> {
        let mut syncing = lock(&self.syncing);
        let is_busy = syncing.is_busy();
        syncing
            .load
            .filter(|(ended, _)| !is_busy && ended.elapsed() < syncing.idle_after)
            .map(|(_, bytes)| bytes)
    }

    /// Tells the syncer whether the flusher is waiting for the checkpoint that is being written, or for the file of the
    /// ring that is being made. The flusher resets this itself, because the work may end just before it begins to wait.
    pub(crate) fn hurry(&self, hurry: bool) {
        lock(&self.syncing).hurry = hurry;
        self.sync.notify_all();
    }

    /// Writes a checkpoint, after syncing the segments with batches of its rounds. `done` is called with whether the
    /// checkpoint was written. On a full disk it was not, and the previous one stays valid. `soon` speeds it up, after a
    /// burst or a crash.
    pub(crate) fn checkpoint(
        &self,
        salt: u64,
        position: WalPosition,
        groups: GroupStates,
        touched: Vec<Arc<Partition>>,
        soon: bool,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        let checkpoint = Checkpoint { salt, position, groups, damaged: lock(&self.damaged).clone() };
        let mut syncing = lock(&self.syncing);
        syncing.rest = if soon { SHORT_REST } else { REST };
        syncing.request = Some(Request { checkpoint, touched, done: Box::new(done) });
        drop(syncing);
        self.sync.notify_all();
    }

    /// Makes the next file of the ring on a thread of its own, while the flusher goes on. A file that is `for_bursts` gets
    /// no zeros, see [`Files::wants_zeros`].
    ///
    /// # Errors
    /// The thread could not be started; `done` is not called then.
    pub(crate) fn make_wal_file(
        self: &Arc<Self>,
        file: NewWalFile,
        for_bursts: bool,
        done: impl FnOnce(Result<WalFile, LogStoreError>) + Send + 'static,
    ) -> std::io::Result<()> {
        let this = Arc::clone(self);
        self.spawn("wal-file", move || {
            done(file.make(&*this.disk, &|| !for_bursts && this.wants_zeros()));
        })
    }

    /// Has the batches of a segment checked that a reader just began to use.
    pub(crate) fn check(self: &Arc<Self>, partition: &Arc<Partition>, check: Check) {
        let mut checks = lock(&self.checks);
        let place = match check {
            Check::Segment(_) => checks.queue.len(),
            Check::Read { .. } => {
                match checks.queue.partition_point(|(_, it)| matches!(it, Check::Read { .. })) {
                    QUEUED_READS.. => return,
                    reads => reads,
                }
            }
        };
        checks.queue.insert(place, (Arc::downgrade(partition), check));
        if checks.stopping || std::mem::replace(&mut checks.running, true) {
            return;
        }
        drop(checks);
        let this = Arc::clone(self);
        if let Err(error) = self.spawn("segment-check", move || this.run_checks()) {
            tracing::debug!(%error, "segments are checked when the next one is read");
            lock(&self.checks).running = false;
        }
    }

    /// Checks segments until there are none left. It need not hurry, because clients check the CRC of each batch
    /// themselves.
    fn run_checks(&self) {
        loop {
            let mut checks = lock(&self.checks);
            let next = checks.queue.pop_front().filter(|_| !checks.stopping);
            let Some((partition, check)) = next else {
                checks.running = false;
                return;
            };
            drop(checks);
            let Some(partition) = partition.upgrade() else { continue };
            let segment = match check {
                Check::Segment(segment) => Some(segment),
                Check::Read { offset, bytes } => {
                    partition.open_log().and_then(|log| log.find_corrupt_segment(offset, bytes))
                }
            };
            let Some(segment) = segment else { continue };
            let mut bytes = 0;
            partition.check_segment(segment, |batch| {
                bytes += batch;
                if bytes >= CHECKED_AT_A_TIME {
                    bytes = 0;
                    std::thread::sleep(CHECK_REST);
                }
                !lock(&self.checks).stopping
            });
        }
    }

    /// Removes files at once, on this thread.
    pub(crate) fn remove(&self, files: &[PathBuf]) {
        for file in files {
            remove(&*self.disk, file);
        }
    }

    fn run_syncer(&self) {
        loop {
            let mut syncing = lock(&self.syncing);
            loop {
                let is_due = syncing.is_due();
                if syncing.is_looked_at()
                    && let Some(rested) = self.rested.get()
                {
                    drop(syncing);
                    rested();
                    syncing = lock(&self.syncing);
                    continue;
                }
                if is_due {
                    break;
                }
                if syncing.due_at().is_some_and(|due| syncing.written >= due) {
                    syncing = wait_for(&self.sync, syncing, LOOK);
                    continue;
                }
                // without a dirty segment, wake up when there is one
                let due = syncing.due_at().unwrap_or(0);
                syncing.wake_at(due);
                syncing = match syncing.look_at {
                    Some(at) => wait_for(&self.sync, syncing, at.saturating_duration_since(Instant::now())),
                    None => wait(&self.sync, syncing),
                };
            }
            if let Some(request) = syncing.request.take() {
                let dirty: Vec<Arc<Segment>> = syncing.dirty.drain(..).map(|dirty| dirty.segment).collect();
                drop(syncing);
                let written = self.write_checkpoint(&request, &dirty);
                lock(&self.syncing).rest = REST;
                match written {
                    Ok(written) => (request.done)(written),
                    Err(error) => return (self.fatal)(&error),
                }
            } else if let Some(dirty) = syncing.dirty.pop_front().filter(|_| !syncing.stopping) {
                let is_synced = syncing.written >= dirty.since + SYNC_AFTER;
                drop(syncing);
                let mut done = self.write_back(&dirty.segment);
                if is_synced {
                    done = done.and_then(|()| dirty.segment.sync());
                } else {
                    let mut syncing = lock(&self.syncing);
                    let due = syncing.written + WRITE_BACK_AFTER;
                    syncing.dirty.push_back(Dirty { due, ..dirty });
                }
                if let Err(error) = done {
                    return (self.fatal)(&error);
                }
            } else {
                return;
            }
        }
    }

    /// Writes the unsynced bytes of a segment back, at the limited pace. The segment still has to be synced later.
    fn write_back(&self, segment: &Segment) -> Result<(), LogStoreError> {
        lock(&self.syncing).begin_pace();
        let mut unsynced = segment.unsynced_bytes();
        while unsynced >= LEAST_PIECE {
            let mut left = unsynced;
            while left > 0 {
                let Some(piece) = self.next_piece(left) else { return Ok(()) };
                segment.write_back(piece)?;
                left -= piece;
            }
            let written_meanwhile = segment.unsynced_bytes();
            if written_meanwhile > unsynced / 4 * 3 {
                // the node writes faster than the disk, and other segments are due
                break;
            }
            unsynced = written_meanwhile;
        }
        Ok(())
    }

    /// Waits until the next piece of zeros is due. Zeros make the first sync of small rounds cheaper. Large rounds gain less than
    /// the zeros cost, so a busy node does without, and so does a flusher that waits for the file.
    fn wants_zeros(&self) -> bool {
        let (mut syncing, due) = (lock(&self.syncing), Instant::now() + ZEROS_REST);
        while !syncing.is_in_hurry() && !syncing.is_busy() {
            let Some(rest) = due.checked_duration_since(Instant::now()) else { return true };
            syncing = wait_for(&self.sync, syncing, rest);
        }
        false
    }

    /// Waits until the pace allows a piece of the remaining `left` bytes to be written; returns its size. `None` if the
    /// flusher is waiting, because the pace does not apply then.
    pub(crate) fn next_piece(&self, left: u64) -> Option<u64> {
        let mut syncing = lock(&self.syncing);
        let rested = Instant::now() + syncing.rest;
        while syncing.allowance == 0 {
            let at = syncing.written_at_look + LEAST_PIECE / CATCH_UP;
            let rest = rested.saturating_duration_since(Instant::now());
            if syncing.written < at && !rest.is_zero() && !syncing.is_in_hurry() {
                syncing.wake_at(at);
                syncing = wait_for(&self.sync, syncing, rest);
                continue;
            }
            let written = syncing.written - syncing.written_at_look;
            syncing.allowance = (CATCH_UP * written).clamp(LEAST_PIECE, LARGEST_PIECE);
            syncing.written_at_look = syncing.written;
        }
        let piece = left.min(syncing.allowance);
        syncing.allowance -= piece;
        (!syncing.is_in_hurry()).then_some(piece)
    }

    fn write_checkpoint(&self, request: &Request, dirty: &[Arc<Segment>]) -> Result<bool, LogStoreError> {
        request.touched.iter().for_each(|partition| write_indexes(partition));
        test_hook! {
            if self.checkpoint_first.load(std::sync::atomic::Ordering::SeqCst) {
                request.checkpoint.write(&*self.disk, &self.data_dir)?;
            }
        }
        sync_segments(&*self.disk, &self.data_dir, dirty, |segment| self.write_back(segment))?;
        match request.checkpoint.write(&*self.disk, &self.data_dir) {
            Ok(()) => Ok(true),
            // the previous checkpoint is not touched until the new one is complete
            Err(error) if error.is_out_of_space() => {
                tracing::warn!(%error, "the checkpoint is tried again: free space on this disk");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// The bug: checkpoints are written before their segments are synced.
    #[cfg(test)]
    pub(crate) fn write_checkpoints_first(&self) {
        self.checkpoint_first.store(true, std::sync::atomic::Ordering::SeqCst);
    }

    fn run_worker(&self) {
        loop {
            let mut jobs = lock(&self.jobs);
            let job = loop {
                if let Some(job) = jobs.queue.pop_front() {
                    break job;
                }
                if jobs.stopping {
                    return;
                }
                jobs = wait(&self.job, jobs);
            };
            drop(jobs);
            self.run(job);
        }
    }

    fn run(&self, job: Job) {
        match job {
            Job::FinishRolled(partition) => {
                if let Some(Err(error)) = partition.in_directory(|log| log.finish_rolled()) {
                    tracing::warn!(%error, ?partition, "a closed segment is sealed later");
                }
            }
            Job::Unlink(files) => self.remove(&files),
            Job::ProducerSnapshot(path, bytes) => {
                // a file that is durable must not be replaced by one that is not
                if self.whole_snapshot(&path).is_none()
                    && let Err(error) = write_cache_file(&*self.disk, &path, &bytes)
                {
                    tracing::debug!(%error, path = %path.display(), "producer state is rebuilt from headers");
                }
            }
            Job::Run(run) => run(&*self.disk),
        }
    }
}

fn snapshot_name(base_offset: i64) -> String {
    format!("{base_offset:020}.snapshot")
}

pub(crate) fn write_indexes(partition: &Partition) {
    if let Some(Err(error)) = partition.in_directory(|log| log.write_indexes()) {
        tracing::warn!(%error, ?partition, "indexes are rebuilt at the next start");
    }
}

fn remove(disk: &dyn Disk, path: &Path) {
    match disk.remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        // recovery removes it at the next start
        Err(error) => tracing::warn!(%error, path = %path.display(), "a needless file could not be removed"),
    }
}
