//! Background file I/O: throttled segment writeback, checkpoints, sealing segments and unlinking files.
//!
//! ```text
//!   syncer   Writes dirty segments back early, in chunks, throttled in proportion to the node's write rate, because a WAL
//!            fsync waits for all I/O queued before it. Fsyncs a segment once the node has written a fixed amount since it
//!            became dirty. For a checkpoint, fsyncs all dirty segments, then writes the checkpoint and its copy.
//!            Under heavy load it skips writeback until a checkpoint is due, so that the disk writes only the WAL.
//!   worker   Writes the indexes of rolled segments and seals them, unlinks files, removes deleted partitions' directories.
//!   check    Verifies the CRCs of segments from before startup when they are read, and of reads that appear to fail.
//!            Runs only while it has work.
//!   Each new WAL file is created on a temporary thread, and slowly zero-filled if there is time.
//! ```

mod checks;
mod syncer;

use std::{
    collections::VecDeque,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use log_store::{
    LogStoreError, ReplicaId,
    disk::{Access, Disk, DiskFile, write_cache_file, write_file_atomically},
    producer_state::ProducerState,
    sync_directory, threshold,
    wal::{NewWalFile, WalFile, checkpoint::CorruptGroup},
};
use uuid::Uuid;

pub(crate) use self::{
    checks::Check,
    syncer::{CheckpointPlan, Urgency},
};
use self::{checks::Checks, syncer::SyncerState};
use super::{
    flusher::{Fatal, FatalOnPanic},
    pacer::Pacer,
};
use crate::{Partition, lock, wait};

pub(crate) type DiskWork = Box<dyn FnOnce(&dyn Disk) + Send>;

/// A job for the background file worker thread.
pub(crate) enum Job {
    /// Write indexes of closed segments, and seal them.
    FinishRolled(Arc<Partition>),
    /// Unlink files that a durable WAL record has made obsolete.
    Unlink(Vec<PathBuf>),
    /// Write a producer state snapshot for a segment's base offset. The file is only a cache.
    ProducerSnapshot { path: PathBuf, bytes: Vec<u8> },
    /// Run an arbitrary closure.
    Run(DiskWork),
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
    /// See [`Disk::page_cache_id`]. It cannot change while files are open.
    pub(crate) page_cache_id: Uuid,
    /// Raft groups whose state was unreadable during recovery.
    corrupt: Mutex<Vec<CorruptGroup>>,
    pub(super) fatal: Fatal,
    pub(crate) pacer: Arc<Pacer>,
    syncer: Mutex<SyncerState>,
    syncer_changed: Condvar,
    /// The idle callback: runs when a write burst ends, and for scheduled idle checks.
    idle_callback: OnceLock<Box<dyn Fn() + Send + Sync>>,
    jobs: Mutex<Jobs>,
    job_added: Condvar,
    checks: Mutex<Checks>,
    /// Notified when a file is found to be unreadable.
    pub(crate) corruption: Arc<tokio::sync::Notify>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Planted bug: write the checkpoint before syncing its segments.
    #[cfg(test)]
    checkpoint_first: std::sync::atomic::AtomicBool,
    /// Run jobs inline, for single-threaded simulations.
    #[cfg(test)]
    pub(crate) at_once: std::sync::atomic::AtomicBool,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

impl Files {
    /// Starts the background threads. `corrupt` lists the Raft groups whose state was unreadable during recovery.
    /// Checkpoints preserve the raw bytes of that state until `Files::forget_corrupt` is called.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        data_dir: PathBuf,
        corrupt: Vec<CorruptGroup>,
        idle_after: Duration,
        fatal: Fatal,
    ) -> std::io::Result<Arc<Self>> {
        let files = Arc::new(Self {
            page_cache_id: disk.page_cache_id(&data_dir),
            disk,
            data_dir,
            corrupt: Mutex::new(corrupt),
            fatal,
            pacer: Arc::default(),
            syncer: Mutex::new(SyncerState::new(idle_after)),
            syncer_changed: Condvar::new(),
            idle_callback: OnceLock::new(),
            jobs: Mutex::default(),
            job_added: Condvar::new(),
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

    /// Drops the unreadable checkpoint state of a replica that is no longer needed. Returns whether the replica had
    /// such state.
    pub(crate) fn forget_corrupt(&self, replica: ReplicaId) -> bool {
        lock(&self.corrupt).extract_if(.., |group| group.replica == replica).count() > 0
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let panic_guard = FatalOnPanic(Arc::clone(&self.fatal));
        let seed = threshold::seed();
        let run = move || {
            let _panic_guard = panic_guard;
            threshold::draw_for_thread(seed);
            run();
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run)?;

        let mut threads = lock(&self.threads);
        // Drop the handles of finished threads, such as those that created WAL files.
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread);
        Ok(())
    }

    /// Finishes the queued jobs and a queued checkpoint, and stops the threads. Writeback and CRC checks are abandoned.
    pub(crate) fn stop(&self) {
        lock(&self.syncer).stopping = true;
        self.syncer_changed.notify_all();
        lock(&self.jobs).stopping = true;
        self.job_added.notify_all();
        lock(&self.checks).stopping = true;

        let threads = std::mem::take(&mut *lock(&self.threads));
        for thread in threads {
            // A panic has already been logged.
            let _ = thread.join();
        }
    }

    pub(crate) fn add(&self, job: Job) {
        test_hook! {
            if self.at_once.load(std::sync::atomic::Ordering::Relaxed) {
                return self.run(job);
            }
        }
        lock(&self.jobs).queue.push_back(job);
        self.job_added.notify_one();
    }

    /// The disk and the data directory.
    pub(crate) fn directory(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, &self.data_dir)
    }

    /// Reads a cache file in a partition's directory; an unreadable one counts as missing.
    pub(crate) fn read(&self, directory: &str, name: &str) -> Option<Vec<u8>> {
        self.disk.open(&self.data_dir.join(directory).join(name), Access::Read).ok()?.read_all().ok()
    }

    /// Atomically replaces a file in a partition's directory.
    pub(crate) fn replace(&self, directory: &str, name: &str, bytes: &[u8]) -> std::io::Result<()> {
        write_file_atomically(&*self.disk, &self.data_dir.join(directory).join(name), bytes)
    }

    /// Reads the producer state at the start of a segment; `None` if it was not written.
    pub(crate) fn producer_snapshot(&self, directory: &str, base_offset: i64) -> Option<Vec<u8>> {
        self.read(directory, &snapshot_name(base_offset))
    }

    /// Queues a job that writes a snapshot of the producer state as of a segment's base offset.
    pub(crate) fn write_producer_snapshot(&self, directory: &str, base_offset: i64, bytes: Vec<u8>) {
        self.add(Job::ProducerSnapshot { path: self.snapshot_path(directory, base_offset), bytes });
    }

    /// Makes the producer snapshot at an offset durable: fsyncs the existing file if it is still right, otherwise writes
    /// `bytes`.
    pub(crate) fn keep_producer_snapshot(
        &self,
        directory: &str,
        base_offset: i64,
        bytes: &[u8],
    ) -> std::io::Result<()> {
        let path = self.snapshot_path(directory, base_offset);
        // A reset of the producers takes no offset, and is the only entry that changes the state at one.
        let has_producers = |state: &ProducerState| state.iter().next().is_some();
        let is_reset = || ProducerState::from_snapshot(bytes, 0).is_ok_and(|state| !has_producers(&state));
        match self.open_valid_snapshot(&path) {
            Some((file, state)) if !has_producers(&state) || !is_reset() => file.sync()?,
            _ => write_file_atomically(&*self.disk, &path, bytes)?,
        }

        // The directory itself may be new, if the replica was just added.
        sync_directory(&*self.disk, &self.data_dir.join(directory))
    }

    /// Opens a producer snapshot if it exists and is valid.
    fn open_valid_snapshot(&self, path: &Path) -> Option<(Arc<dyn DiskFile>, ProducerState)> {
        let file = self.disk.open(path, Access::Existing).ok()?;
        let state = ProducerState::from_snapshot(&file.read_all().ok()?, 0).ok()?;
        Some((file, state))
    }

    pub(crate) fn snapshot_path(&self, directory: &str, base_offset: i64) -> PathBuf {
        self.data_dir.join(directory).join(snapshot_name(base_offset))
    }

    /// Creates the next WAL file on a separate thread. If `for_bursts` is true, the file is not filled with zeros (see
    /// `Files::wait_to_zero_fill`).
    ///
    /// # Errors
    /// The thread could not be started; `done` is not called then.
    pub(crate) fn create_wal_file(
        self: &Arc<Self>,
        file: NewWalFile,
        for_bursts: bool,
        done: impl FnOnce(Result<WalFile, LogStoreError>) + Send + 'static,
    ) -> std::io::Result<()> {
        let this = Arc::clone(self);
        self.spawn("wal-file", move || {
            done(file.make(&*this.disk, &|| !for_bursts && this.wait_to_zero_fill()));
        })
    }

    /// Removes files synchronously.
    pub(crate) fn remove(&self, files: &[PathBuf]) {
        for file in files {
            remove(&*self.disk, file);
        }
    }

    fn run_worker(&self) {
        while let Some(job) = self.next_job() {
            self.run(job);
        }
    }

    /// Waits for a job. Returns `None` once the node is stopping and no job is left.
    fn next_job(&self) -> Option<Job> {
        let mut jobs = lock(&self.jobs);
        while jobs.queue.is_empty() && !jobs.stopping {
            jobs = wait(&self.job_added, jobs);
        }
        jobs.queue.pop_front()
    }

    fn run(&self, job: Job) {
        match job {
            Job::FinishRolled(partition) => {
                if let Some(Err(error)) = partition.in_directory(|log| log.finish_rolled()) {
                    tracing::warn!(%error, ?partition, "failed to seal a closed segment; will retry");
                }
            }
            Job::Unlink(files) => self.remove(&files),
            Job::ProducerSnapshot { path, bytes } => {
                // Never replace a durable snapshot with an unsynced one.
                if self.open_valid_snapshot(&path).is_none()
                    && let Err(error) = write_cache_file(&*self.disk, &path, &bytes)
                {
                    tracing::debug!(%error, path = %path.display(), "failed to write a producer snapshot; the state will be rebuilt from batch headers");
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
        tracing::warn!(%error, ?partition, "failed to write indexes; they will be rebuilt at the next start");
    }
}

fn remove(disk: &dyn Disk, path: &Path) {
    match disk.remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        // Recovery removes the file at the next start.
        Err(error) => tracing::warn!(%error, path = %path.display(), "failed to remove an obsolete file"),
    }
}
