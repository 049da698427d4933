//! A fault-injecting disk for tests. It wraps the real disk or another `Disk`, can block syncs and fail writes, and
//! records all operations in order.

use std::{
    io::{self, IoSlice},
    ops::Range,
    os::fd::BorrowedFd,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, PoisonError, RwLock, RwLockReadGuard},
};

use bytes::Bytes;
use log_store::disk::{Access, Advice, DirEntry, Disk, DiskFile, RealDisk};
use uuid::Uuid;

use super::planted::{self, Bug};
use crate::lock;

/// An operation on a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Wrote(PathBuf),
    WroteBack(PathBuf, Range<u64>),
    Synced(PathBuf),
    Cut(PathBuf),
    Removed(PathBuf),
    Evicted(Range<u64>),
}

#[derive(Debug, Default)]
struct Rules {
    /// Syncs of files with this suffix are blocked.
    held: Option<&'static str>,
    /// Number of blocked syncs that are allowed to proceed.
    passes: usize,
    /// Number of syncs that are blocked now.
    waiting: usize,
    /// Write failure to inject: (file suffix, error, number of writes that succeed first).
    failing_writes: Option<(&'static str, io::ErrorKind, usize)>,
    /// Number of injected write failures so far.
    rejected_writes: usize,
    /// Reads of files with this suffix fail.
    failing_reads: Option<&'static str>,
    /// The next sync of a file with this suffix fails; later ones succeed.
    failing_sync: Option<&'static str>,
    /// Preallocation fails for files with this suffix.
    failing_reservations: Option<&'static str>,
    /// No directory can be created.
    failing_dirs: bool,
    /// Renames to a name with this suffix fail.
    failing_renames: Option<&'static str>,
    /// Removals of files are blocked.
    held_removals: bool,
    free: Option<u64>,
    /// Writes to the write-ahead log since the last sync of their file: file, position, bytes.
    unsynced: Vec<(PathBuf, u64, Vec<u8>)>,
    events: Vec<Event>,
}

#[derive(Debug, Default)]
struct Shared {
    rules: Mutex<Rules>,
    changed: Condvar,
    /// Each disk modification holds the read lock. A test holds the write lock to get a consistent view of the disk.
    /// Acquire this lock before `rules`.
    changing: RwLock<()>,
}

impl Shared {
    fn change(&self) -> RwLockReadGuard<'_, ()> {
        self.changing.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A `Disk` wrapper that injects faults and records operations.
#[derive(Clone, Debug)]
pub(crate) struct TestDisk {
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
}

impl Default for TestDisk {
    fn default() -> Self {
        Self::over(Arc::new(RealDisk))
    }
}

impl TestDisk {
    pub(crate) fn over(disk: Arc<dyn Disk>) -> Self {
        Self { disk, shared: Arc::default() }
    }

    /// Unblocks one sync and waits until it has resumed.
    pub(crate) fn let_one_pass(&self) {
        let mut rules = lock(&self.shared.rules);
        rules.passes += 1;
        self.shared.changed.notify_all();
        while rules.passes > 0 {
            rules = self.shared.changed.wait(rules).unwrap();
        }
    }

    /// Pauses all disk changes and calls `look`, which therefore sees what a power cut would leave. If a sync is
    /// currently blocked, `look` does not see its effects.
    pub(crate) fn at_one_instant<R>(&self, look: impl FnOnce() -> R) -> R {
        let _nothing_changes = self.shared.changing.write().unwrap_or_else(PoisonError::into_inner);
        look()
    }

    /// Writes to the write-ahead log that were not synced.
    pub(crate) fn unsynced(&self) -> Vec<(PathBuf, u64, Vec<u8>)> {
        lock(&self.shared.rules).unsynced.clone()
    }

    /// Blocks syncs of files with this suffix from now on.
    pub(crate) fn hold_syncs(&self, suffix: &'static str) {
        lock(&self.shared.rules).held = Some(suffix);
    }

    /// Waits until a sync is blocked.
    pub(crate) fn await_held_sync(&self) {
        let mut rules = lock(&self.shared.rules);
        while rules.waiting == 0 {
            rules = self.shared.changed.wait(rules).unwrap();
        }
    }

    /// Unblocks all syncs.
    pub(crate) fn release_syncs(&self) {
        lock(&self.shared.rules).held = None;
        self.shared.changed.notify_all();
    }

    /// Makes writes to files with this suffix fail from now on.
    pub(crate) fn fail_writes(&self, suffix: &'static str, kind: io::ErrorKind) {
        self.fail_writes_after(0, suffix, kind);
    }

    /// Makes writes to files with this suffix fail after `writes` more have succeeded.
    pub(crate) fn fail_writes_after(&self, writes: usize, suffix: &'static str, kind: io::ErrorKind) {
        lock(&self.shared.rules).failing_writes = Some((suffix, kind, writes));
    }

    /// Number of writes that failed so far.
    pub(crate) fn rejected_writes(&self) -> usize {
        lock(&self.shared.rules).rejected_writes
    }

    /// Makes reads of files with this suffix fail from now on.
    pub(crate) fn fail_reads(&self, suffix: &'static str) {
        lock(&self.shared.rules).failing_reads = Some(suffix);
    }

    pub(crate) fn heal_reads(&self) {
        lock(&self.shared.rules).failing_reads = None;
    }

    /// Makes writes succeed again.
    pub(crate) fn heal_writes(&self) {
        lock(&self.shared.rules).failing_writes = None;
    }

    /// Makes the next sync of a file with this suffix fail.
    pub(crate) fn fail_next_sync(&self, suffix: &'static str) {
        lock(&self.shared.rules).failing_sync = Some(suffix);
    }

    /// Makes preallocation fail for files with this suffix; `None` clears the fault.
    pub(crate) fn fail_reservations(&self, suffix: Option<&'static str>) {
        lock(&self.shared.rules).failing_reservations = suffix;
    }

    /// Sets whether creating directories fails.
    pub(crate) fn fail_dirs(&self, fail: bool) {
        lock(&self.shared.rules).failing_dirs = fail;
    }

    /// Makes renames to a name with this suffix fail; `None` clears the fault.
    pub(crate) fn fail_renames(&self, suffix: Option<&'static str>) {
        lock(&self.shared.rules).failing_renames = suffix;
    }

    /// Sets whether removals of files are blocked.
    pub(crate) fn hold_removals(&self, hold: bool) {
        lock(&self.shared.rules).held_removals = hold;
        self.shared.changed.notify_all();
    }

    /// Overrides the reported free space, in bytes.
    pub(crate) fn set_free(&self, free: u64) {
        lock(&self.shared.rules).free = Some(free);
    }

    /// The events since the last call.
    pub(crate) fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut lock(&self.shared.rules).events)
    }
}

fn ends_with(path: &Path, suffix: &str) -> bool {
    path.to_string_lossy().ends_with(suffix)
}

impl Disk for TestDisk {
    fn page_cache_id(&self, dir: &Path) -> Uuid {
        if planted::has(Bug::BootIgnored) { Uuid::max() } else { self.disk.page_cache_id(dir) }
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let _change = self.shared.change();
        let file = self.disk.open(path, access)?;
        Ok(Arc::new(TestFile { file, path: path.to_owned(), shared: Arc::clone(&self.shared) }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _change = self.shared.change();
        if lock(&self.shared.rules).failing_renames.is_some_and(|suffix| ends_with(to, suffix)) {
            return Err(io::Error::other("planted"));
        }
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut rules = lock(&self.shared.rules);
        while rules.held_removals && path.to_string_lossy().contains("-delete/") {
            rules = self.shared.changed.wait(rules).unwrap();
        }
        drop(rules);
        let _change = self.shared.change();
        lock(&self.shared.rules).events.push(Event::Removed(path.to_owned()));
        self.disk.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let _change = self.shared.change();
        self.disk.remove_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let _change = self.shared.change();
        if lock(&self.shared.rules).failing_dirs {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        self.disk.create_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let _change = self.shared.change();
        self.disk.sync_dir(dir)
    }

    fn sync_file_system(&self, path: &Path) -> io::Result<()> {
        let _change = self.shared.change();
        self.disk.sync_file_system(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        match lock(&self.shared.rules).free {
            Some(free) => Ok(free),
            None => self.disk.free_bytes(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let _change = self.shared.change();
        self.disk.lock(path)
    }
}

#[derive(Debug)]
struct TestFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    shared: Arc<Shared>,
}

impl TestFile {
    fn check_read(&self) -> io::Result<()> {
        if lock(&self.shared.rules).failing_reads.is_some_and(|suffix| ends_with(&self.path, suffix)) {
            return Err(io::Error::other("planted"));
        }
        Ok(())
    }
}

impl DiskFile for TestFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.check_read()?;
        self.file.read_at(buffer, position)
    }

    fn read_resident_at(&self, buffer: &mut [u8], position: u64) -> io::Result<bool> {
        self.file.read_resident_at(buffer, position)
    }

    fn write_all_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        let _change = self.shared.change();
        {
            let mut rules = lock(&self.shared.rules);
            if let Some((suffix, kind, behind)) = &mut rules.failing_writes
                && ends_with(&self.path, suffix)
            {
                match behind.checked_sub(1) {
                    Some(rest) => *behind = rest,
                    None => {
                        let error = io::Error::from(*kind);
                        rules.rejected_writes += 1;
                        return Err(error);
                    }
                }
            }
            rules.events.push(Event::Wrote(self.path.clone()));
            if ends_with(&self.path, ".wal") {
                let bytes = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
                rules.unsynced.push((self.path.clone(), position, bytes));
            }
        }
        self.file.write_all_at(slices, position)
    }

    fn sync(&self) -> io::Result<()> {
        let mut rules = lock(&self.shared.rules);
        while rules.held.is_some_and(|suffix| ends_with(&self.path, suffix)) {
            rules.waiting += 1;
            self.shared.changed.notify_all();
            while rules.passes == 0 && rules.held.is_some() {
                rules = self.shared.changed.wait(rules).unwrap();
            }
            rules.waiting -= 1;
            if rules.passes > 0 {
                rules.passes -= 1;
                self.shared.changed.notify_all();
                break;
            }
        }
        if rules.failing_sync.is_some_and(|suffix| ends_with(&self.path, suffix)) {
            rules.failing_sync = None;
            return Err(io::Error::other("planted"));
        }
        drop(rules);
        let _change = self.shared.change();
        self.file.sync()?;
        let mut rules = lock(&self.shared.rules);
        rules.events.push(Event::Synced(self.path.clone()));
        rules.unsynced.retain(|(path, ..)| *path != self.path);
        Ok(())
    }

    fn write_back(&self, range: Range<u64>) -> io::Result<()> {
        lock(&self.shared.rules).events.push(Event::WroteBack(self.path.clone(), range.clone()));
        self.file.write_back(range)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _change = self.shared.change();
        lock(&self.shared.rules).events.push(Event::Cut(self.path.clone()));
        self.file.set_len(len)
    }

    fn preallocate(&self, len: u64, wants_zeros: &dyn Fn() -> bool) -> io::Result<()> {
        let _change = self.shared.change();
        if lock(&self.shared.rules).failing_reservations.is_some_and(|suffix| ends_with(&self.path, suffix)) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        self.file.preallocate(len, wants_zeros)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn map(&self, range: Range<u64>) -> io::Result<Option<Bytes>> {
        self.check_read()?;
        self.file.map(range)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.file.descriptor()
    }

    fn advise(&self, range: Range<u64>, advice: Advice) -> io::Result<()> {
        if advice == Advice::DontNeed {
            lock(&self.shared.rules).events.push(Event::Evicted(range.clone()));
        }
        self.file.advise(range, advice)
    }
}
