//! Frees the blocks of removed files at a limited rate.
//!
//! Freeing a large file at once blocks the disk, above all on a file system that is mounted with `discard`, and every
//! group commit waits behind it. All of a node's files are removed through its [`PacedDisk`]. That removes the name at
//! once, but keeps the file open, so no reader's close or unmap is the last one either. A thread then truncates the file
//! in steps; `log_store::disk::held` says when that is safe.
//!
//! Nothing waits while space is short, during recovery, or after the node has stopped.

mod disk;

use std::{
    collections::VecDeque,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use log_store::disk::held::{HeldFile, Shrink};

pub(crate) use self::disk::PacedDisk;
use super::flusher::{Fatal, FatalOnPanic};
use crate::{lock, wait_for};

/// The lowest rate, in bytes per second.
const MIN_RATE: u64 = 32 << 20;

/// The rate is high enough to free all waiting files in this many seconds, not counting the time that the steps take. So it
/// rises until it matches the rate at which files are removed.
const DRAIN_SECS: u64 = 60;

/// A higher rate shortens the pauses down to this, and then enlarges the steps.
const MIN_PAUSE: Duration = Duration::from_millis(2);

/// The pause after every waiting file was found in use.
const IN_USE_PAUSE: Duration = Duration::from_millis(100);

/// A value of `Freeing::min_free_bytes` that no disk reaches.
const AT_ONCE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pace {
    step_bytes: u64,
    pause: Duration,
}

impl Pace {
    fn for_waiting(waiting_bytes: u64, min_step_bytes: u64) -> Self {
        let rate = (waiting_bytes / DRAIN_SECS).max(MIN_RATE) as f64;
        let step_bytes = ((rate * MIN_PAUSE.as_secs_f64()) as u64).max(1).next_multiple_of(min_step_bytes);

        Self { step_bytes, pause: Duration::from_secs_f64(step_bytes as f64 / rate) }
    }
}

#[derive(Default)]
struct Waiting {
    files: VecDeque<HeldFile>,
    /// The thread runs only while files wait.
    is_running: bool,
    thread: Option<JoinHandle<()>>,
    is_stopped: bool,
}

/// The removed files that still take disk space.
pub(crate) struct Freeing {
    waiting: Mutex<Waiting>,
    hurry: Condvar,
    max_files: usize,
    bytes: AtomicU64,
    /// A file is freed at once if its file system has less free space.
    min_free_bytes: AtomicU64,
    fatal: Fatal,
}

impl Freeing {
    /// Each of the `max_files` files that may wait takes a descriptor. None waits before a call of `pace_above`.
    pub(crate) fn new(max_files: usize, fatal: Fatal) -> Arc<Self> {
        Arc::new(Self {
            waiting: Mutex::default(),
            hurry: Condvar::new(),
            max_files,
            bytes: AtomicU64::new(0),
            min_free_bytes: AtomicU64::new(AT_ONCE),
            fatal,
        })
    }

    /// The disk space that waits to be freed.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst)
    }

    /// Lets files wait while at least this many bytes are free.
    pub(crate) fn pace_above(&self, min_free_bytes: u64) {
        self.min_free_bytes.store(min_free_bytes, Ordering::Relaxed);
    }

    /// Frees all files at once, until the next call of `pace_above`. Does not wait for the disk.
    pub(crate) fn hurry(&self) {
        self.min_free_bytes.store(AT_ONCE, Ordering::Relaxed);
        self.hurry.notify_all();
    }

    /// Frees the waiting files, and all later ones at once.
    pub(crate) fn stop(&self) {
        let mut waiting = lock(&self.waiting);
        waiting.is_stopped = true;
        let thread = waiting.thread.take();
        drop(waiting);
        self.hurry.notify_all();

        if let Some(thread) = thread {
            // A panic has already been logged.
            let _ = thread.join();
        }
    }

    /// Whether the file must be freed at once.
    fn is_urgent(&self, file: &HeldFile) -> bool {
        let is_stopped = lock(&self.waiting).is_stopped;
        is_stopped || file.free_bytes() < self.min_free_bytes.load(Ordering::Relaxed)
    }

    /// Takes a file whose name was just removed. Dropping it frees it at once, unless it has another name.
    fn add(self: &Arc<Self>, mut file: HeldFile) {
        if !file.is_unlinked() || self.is_urgent(&file) {
            return;
        }

        let mut waiting = lock(&self.waiting);
        let may_wait = waiting.files.len() < self.max_files && self.start_thread(&mut waiting);
        if may_wait {
            self.bytes.fetch_add(file.bytes(), Ordering::SeqCst);
            waiting.files.push_back(file);
            return;
        }
        drop(waiting);

        // Without pauses, this takes about as long as a plain removal. A group commit still waits for only one step.
        while self.shrink(&mut file, HeldFile::min_step_bytes()) == Shrink::Shortened {}
    }

    /// Starts the thread if none runs, unless the node has stopped. Returns whether one runs now.
    fn start_thread(self: &Arc<Self>, waiting: &mut Waiting) -> bool {
        if !waiting.is_running && !waiting.is_stopped {
            let this = Arc::clone(self);
            let builder = std::thread::Builder::new().name("file-freeing".to_owned());
            waiting.thread = builder.spawn(move || this.run()).ok();
            waiting.is_running = waiting.thread.is_some();
        }

        waiting.is_running
    }

    fn run(&self) {
        let _panic_guard = FatalOnPanic(Arc::clone(&self.fatal));
        // The rate follows the peak, because the last files would otherwise be freed ever more slowly.
        let mut peak_bytes = 0;
        let mut files_in_use = 0;

        while let Some(mut file) = self.next_file() {
            peak_bytes = self.bytes().max(peak_bytes);
            let pace = Pace::for_waiting(peak_bytes, HeldFile::min_step_bytes());

            let bytes_before = file.bytes();
            if self.is_urgent(&file) {
                drop(file);
                self.bytes.fetch_sub(bytes_before, Ordering::SeqCst);
                continue;
            }

            let step = self.shrink(&mut file, pace.step_bytes);
            let freed_bytes =
                if step == Shrink::Finished { bytes_before } else { bytes_before - file.bytes() };
            match step {
                Shrink::Shortened => lock(&self.waiting).files.push_front(file),
                Shrink::InUse => lock(&self.waiting).files.push_back(file),
                Shrink::Finished => drop(file),
            }
            self.bytes.fetch_sub(freed_bytes, Ordering::SeqCst);

            files_in_use = if step == Shrink::InUse { files_in_use + 1 } else { 0 };
            let waiting = lock(&self.waiting);
            if waiting.is_stopped {
                continue;
            }

            // A step over a hole frees nothing, and needs no pause.
            if freed_bytes > 0 {
                drop(wait_for(&self.hurry, waiting, pace.pause));
            } else if files_in_use >= waiting.files.len().max(1) {
                files_in_use = 0;
                drop(wait_for(&self.hurry, waiting, IN_USE_PAUSE));
            }
        }
    }

    /// The thread must end if this returns `None`.
    fn next_file(&self) -> Option<HeldFile> {
        let mut waiting = lock(&self.waiting);
        let file = waiting.files.pop_front();
        waiting.is_running = file.is_some();
        file
    }

    fn shrink(&self, file: &mut HeldFile, step_bytes: u64) -> Shrink {
        file.shrink(step_bytes).unwrap_or_else(|error| {
            (self.fatal)(&error);
            Shrink::Finished
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_waiting_bytes_shorten_the_pauses_and_then_enlarge_the_steps() {
        const STEP: u64 = 2 << 20;
        let pace = |waiting_bytes| Pace::for_waiting(waiting_bytes, STEP);

        assert_eq!(pace(0), Pace { step_bytes: STEP, pause: Duration::from_micros(62_500) });
        assert_eq!(pace(1 << 30), pace(0));
        assert_eq!(pace(30 << 30), Pace { step_bytes: STEP, pause: pace(0).pause / 16 });

        for waiting_bytes in [100 << 30, 1 << 40, 1 << 50] {
            let Pace { step_bytes, pause } = pace(waiting_bytes);
            let secs = pause.as_secs_f64() * (waiting_bytes / step_bytes) as f64;
            assert!(step_bytes > STEP && pause >= MIN_PAUSE);
            assert_eq!(secs.round() as u64, DRAIN_SECS);
        }
    }
}
