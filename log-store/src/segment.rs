//! One segment: a `.log` file with its indexes and its `.raft` file. Also the pool of open segments.
//!
//! ```text
//!   active   batches are appended; its file stays open (up to a node-wide limit), its indexes are in memory
//!     │ roll
//!   rolled   no more batches are appended, but the flusher may still have to write the last ones to the file
//!     │ all bytes written: a worker writes .index .timeindex .raft
//!   sealed   file, map and indexes are in the pool while they are used
//! ```
//! A segment is created in memory; its files are created when its first batch is written.
//!
//! Submodules: `mapped` defines an open segment, `pool` caches the segments that are open for reading, and `written`
//! limits those that are open for writing. `walk` iterates over a segment's batches.
//! `sync` makes a segment durable. `index` maintains the index files, whose formats are defined in
//! [`offset_index`], [`time_index`] and [`raft_file`].

pub(crate) mod eviction;
mod index;
mod mapped;
pub mod offset_index;
mod pool;
pub mod raft_file;
mod sync;
pub mod time_index;
mod walk;
mod written;

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use self::raft_file::{IndexSums, RaftHead, SegmentOwner};
pub(crate) use self::{
    index::{SegmentIndex, relative},
    mapped::OpenSegment,
    walk::{HeaderWalk, ScannedBatch, WalkError},
};
pub use self::{
    mapped::MAP_WINDOWS,
    pool::{PoolLimits, SegmentPool},
};
use crate::{
    LogId, LogStoreError,
    disk::{Access, DiskFile},
    partition_files::EXTENSIONS,
};

/// A log segment, shared between the flusher and readers.
#[derive(Debug)]
pub struct Segment {
    base_offset: i64,
    dir: Arc<Path>,
    owner: SegmentOwner,
    pool: Arc<SegmentPool>,
    /// Identifies the segment in the pool.
    key: u64,
    /// Keeps the file open, outside the pool, while batches are being appended.
    pinned: Mutex<Option<Arc<OpenSegment>>>,
    /// Whether the segment is already in the flusher thread's list of segments to sync.
    dirty: AtomicBool,
    /// Written or truncated since the last sync began.
    changed: AtomicBool,
    /// The segment's directory entries or its `.raft` contents may be unsynced.
    dir_dirty: AtomicBool,
    /// The directory entry of the `.log` file or of the partition directory may be unsynced.
    path_unsynced: AtomicBool,
    /// Whether a write-back or sync has failed. The OS reports such a failure only once, so this mutex is held during
    /// both calls. A second thread then either finds the data durable or sees the first thread's failure.
    failed: Mutex<bool>,
    /// The segment is being deleted; its file closes when the last reader finishes.
    gone: AtomicBool,
    /// The compacted file has not been renamed into place yet. Indexes must not be written while the old `.log` is
    /// there.
    rename_pending: AtomicBool,
    /// The range of bytes written since the last sync.
    unsynced: Mutex<Range<u64>>,
    /// The byte range of the batches that recovery found already present in the file. If an earlier write-back failed,
    /// these bytes may be correct in the page cache but not on disk. They are therefore written again before the next
    /// sync. This mutex is held during that write, and while the file is truncated.
    recovered: Mutex<Range<u64>>,
    /// The index entries that have been written to the files.
    persisted: Mutex<IndexSums>,
    eviction: eviction::Eviction,
    /// The end of the disk space that is reserved for delayed writes.
    reserved: AtomicU64,
    /// While this is `false`, the next read triggers a verification of the segment. It is `true` if this process
    /// created the segment, or if an earlier read already triggered the verification.
    checked: AtomicBool,
    /// Positions of the corrupt batches found by the last scrub.
    corrupt: Mutex<Vec<u64>>,
}

/// Extensions of the files that can be rebuilt from the `.log`.
const INDEXES: [&str; 3] = ["index", "timeindex", "raft"];

/// The name of a segment's file.
pub(crate) fn file_name(base_offset: i64, extension: &str) -> String {
    format!("{base_offset:020}.{extension}")
}

impl Segment {
    pub(crate) fn new(
        pool: &Arc<SegmentPool>,
        dir: &Arc<Path>,
        owner: SegmentOwner,
        base_offset: i64,
    ) -> Arc<Self> {
        Arc::new(Self {
            base_offset,
            dir: Arc::clone(dir),
            owner,
            pool: Arc::clone(pool),
            key: pool.next_key.fetch_add(1, Ordering::Relaxed),
            pinned: Mutex::default(),
            dirty: AtomicBool::new(false),
            dir_dirty: AtomicBool::new(false),
            // The process that created the file may have exited before syncing the directory.
            path_unsynced: AtomicBool::new(true),
            failed: Mutex::default(),
            changed: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            rename_pending: AtomicBool::new(false),
            unsynced: Mutex::default(),
            recovered: Mutex::default(),
            persisted: Mutex::default(),
            eviction: Default::default(),
            reserved: AtomicU64::new(0),
            checked: AtomicBool::new(false),
            corrupt: Mutex::default(),
        })
    }

    /// Creates a segment from compaction output. `file` is renamed into place later; see `Segment::mark_renamed`.
    pub(crate) fn from_compaction(
        pool: &Arc<SegmentPool>,
        dir: &Arc<Path>,
        owner: SegmentOwner,
        base_offset: i64,
        file: Arc<dyn DiskFile>,
    ) -> Arc<Self> {
        let segment = Self::new(pool, dir, owner, base_offset);
        *lock(&segment.pinned) = Some(OpenSegment::new(file));
        segment.checked.store(true, Ordering::Relaxed);
        segment.rename_pending.store(true, Ordering::SeqCst);
        segment
    }

    /// Records that the compacted file has been renamed into place.
    pub(crate) fn mark_renamed(&self) {
        self.rename_pending.store(false, Ordering::SeqCst);
    }

    pub(crate) fn is_rename_pending(&self) -> bool {
        self.rename_pending.load(Ordering::SeqCst)
    }

    /// Offset of the first record; also the stem of the file names.
    pub fn base_offset(&self) -> i64 {
        self.base_offset
    }

    /// The `.log` file.
    pub fn path(&self) -> PathBuf {
        self.file("log")
    }

    /// Marks the segment as checked, and returns whether the caller must trigger that verification. Returns `true` only
    /// on the first call, and only if the segment was written before the last restart.
    pub(crate) fn claim_check(&self) -> bool {
        if self.checked.load(Ordering::Relaxed) {
            return false;
        }

        let was_checked = self.checked.swap(true, Ordering::Relaxed);
        !was_checked
    }

    /// Records the positions of the corrupt batches found by a scrub.
    pub(crate) fn set_corrupt(&self, positions: Vec<u64>) {
        *lock(&self.corrupt) = positions;
    }

    /// The position of the first corrupt batch at or after `position`.
    pub(crate) fn corrupt_from(&self, position: u64) -> Option<u64> {
        lock(&self.corrupt).iter().copied().find(|corrupt| *corrupt >= position)
    }

    /// The paths of all files that the segment may have.
    pub(crate) fn files(&self) -> impl Iterator<Item = PathBuf> + '_ {
        EXTENSIONS.iter().map(|extension| self.file(extension))
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(file_name(self.base_offset, extension))
    }

    /// Returns the segment's open file, opening it if necessary.
    ///
    /// # Errors
    /// Returns any I/O error from opening the file. Returns [`io::ErrorKind::NotFound`] if the segment's files are
    /// being removed (see `is_missing`).
    pub(crate) fn handle(&self) -> Result<Arc<OpenSegment>, LogStoreError> {
        let open = self.opened()?;
        // Check after opening: the path may already belong to a newer replica of the partition.
        if self.is_gone() {
            return Err(LogStoreError::io("open", self.path())(io::ErrorKind::NotFound.into()));
        }
        Ok(open)
    }

    /// Like `handle`, but opens no file.
    pub(crate) fn handle_if_open(&self) -> Option<Arc<OpenSegment>> {
        let open = self.pinned_or_pooled()?;
        if self.is_gone() { None } else { Some(open) }
    }

    fn pinned_or_pooled(&self) -> Option<Arc<OpenSegment>> {
        let pinned = lock(&self.pinned).clone();
        pinned.or_else(|| self.pool.find(self.key))
    }

    /// Like `handle`, but does not check whether the segment is being deleted.
    fn opened(&self) -> Result<Arc<OpenSegment>, LogStoreError> {
        if let Some(open) = self.pinned_or_pooled() {
            return Ok(open);
        }

        let open = OpenSegment::new(self.open_file(&self.path(), Access::Read)?);
        self.cache_unless_gone(Arc::clone(&open));
        Ok(open)
    }

    fn open_file(&self, path: &Path, access: Access) -> Result<Arc<dyn DiskFile>, LogStoreError> {
        self.pool.disk.open(path, access).map_err(LogStoreError::io("open", path))
    }

    /// Caches the open file in the pool, unless the segment is being deleted. Keeping a deleted file open would prevent
    /// its disk space from being freed.
    fn cache_unless_gone(&self, open: Arc<OpenSegment>) {
        self.pool.insert(self.key, open);
        // This function can race with `forget`, which sets the `gone` flag and then removes the file from the pool.
        // This function inserts the file first and checks the flag afterwards. At least one of the two functions
        // therefore removes the file.
        if self.is_gone() {
            self.pool.remove(self.key);
        }
    }

    /// Whether the segment is being deleted.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::SeqCst)
    }

    /// Opens the file for writing. If the caller is about to write the segment's first batch, it passes that batch's
    /// log ID as `first`. The ID is then stored in a new `.raft` file.
    fn handle_for_writing(self: &Arc<Self>, first: Option<LogId>) -> Result<Arc<OpenSegment>, LogStoreError> {
        let mut pinned = lock(&self.pinned);
        if let Some(open) = &*pinned {
            return Ok(Arc::clone(open));
        }

        let file = self.open_file(&self.path(), Access::Write)?;
        if let Some(first) = first {
            self.dir_dirty.store(true, Ordering::SeqCst);
            self.path_unsynced.store(true, Ordering::SeqCst);
            self.checked.store(true, Ordering::Relaxed);
            self.write_head(first)?;
        }

        let open = OpenSegment::new(file);
        *pinned = Some(Arc::clone(&open));
        drop(pinned);

        self.pool.remove(self.key);
        self.pool.written.add(self);
        Ok(open)
    }

    /// Closes the file until the next write, if nothing uses it and all its data is synced. Returns whether it is
    /// closed. A file with unsynced data stays open, because the OS may otherwise forget that writing it back failed.
    fn close_if_synced(&self) -> bool {
        let Ok(mut pinned) = self.pinned.try_lock() else { return false };
        let Some(open) = &*pinned else { return true };

        let is_in_use = Arc::strong_count(open) > 1;
        if is_in_use {
            return false;
        }
        let has_unsynced_data = self.dirty.load(Ordering::SeqCst) && self.changed.load(Ordering::SeqCst);
        if has_unsynced_data {
            return false;
        }

        *pinned = None;
        true
    }

    fn write_head(&self, first: LogId) -> Result<(), LogStoreError> {
        let path = self.file("raft");
        let head = RaftHead { owner: self.owner, first, base_offset: self.base_offset };
        let file = self.open_file(&path, Access::Replace)?;
        file.write_all_at(&[IoSlice::new(&head.encode())], 0).map_err(LogStoreError::io("write", &path))
    }

    /// Writes the slices contiguously at `position`. Returns `true` if the segment was clean before.
    pub(crate) fn write(
        self: &Arc<Self>,
        first: Option<LogId>,
        pieces: &[IoSlice<'_>],
        position: u64,
    ) -> Result<bool, LogStoreError> {
        let open = self.handle_for_writing(first)?;

        // Another program may have truncated the file. Check the length, because a write past the end would leave a
        // hole of zeros.
        let len = open.file.len().map_err(|error| LogStoreError::io("measure", self.path())(error))?;
        if len < position {
            return Err(LogStoreError::cut_short(&self.path(), len, position));
        }

        if let Err(error) = open.file.write_all_at(pieces, position) {
            self.undo_failed_write(&open, position);
            return Err(LogStoreError::io("write", self.path())(error));
        }

        let written: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        self.extend_unsynced(position..position + written);
        Ok(self.make_dirty())
    }

    /// Removes whatever a failed write at `position` left in the file. The log will be reopened at its durable end.
    fn undo_failed_write(&self, open: &OpenSegment, position: u64) {
        if let Err(error) = open.file.set_len(position) {
            tracing::warn!(%error, path = %self.path().display(), "failed to truncate the segment after a failed write");
        }

        // Truncation has freed the reserved space, which a retry needs. The caller reports the write's error, even if
        // this fails too.
        let reserved = position..self.reserved.load(Ordering::Relaxed);
        if !reserved.is_empty() {
            _ = open.file.reserve(reserved);
        }
    }

    fn extend_unsynced(&self, written: Range<u64>) {
        let mut unsynced = lock(&self.unsynced);
        if unsynced.is_empty() {
            *unsynced = written;
        } else {
            unsynced.start = unsynced.start.min(written.start);
            unsynced.end = unsynced.end.max(written.end);
        }
    }

    /// Reads bytes that have been written.
    ///
    /// # Errors
    /// I/O errors, also if the segment is being deleted.
    pub fn read_written(&self, range: Range<u64>) -> Result<Bytes, LogStoreError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let file = &self.handle()?.file;
        file.read_exact_at(&mut bytes, range.start)
            .map_err(|error| LogStoreError::io("read", self.path())(error))?;
        Ok(bytes.into())
    }

    /// Moves the open file to the LRU cache of open segments. The cache may then close the file. Called after the
    /// segment's last batch has been written.
    pub(crate) fn unpin(&self) {
        if let Some(open) = lock(&self.pinned).take() {
            self.cache_unless_gone(open);
        }
        self.pool.written.remove(self.key);
    }

    /// Closes the files of a segment that is about to be removed. Reads in progress can finish.
    pub(crate) fn forget(&self) {
        self.gone.store(true, Ordering::SeqCst);
        lock(&self.pinned).take();
        self.pool.remove(self.key);
        self.pool.written.remove(self.key);
    }

    /// Like `forget`, and counts the segment's `bytes` in [`SegmentPool::held_bytes`] while a read keeps it open.
    pub(crate) fn retire(&self, bytes: u64) {
        let pinned = lock(&self.pinned).clone();
        if let Some(open) = pinned.or_else(|| self.pool.find(self.key)) {
            self.pool.note_removed(&open, bytes);
        }
        self.forget();
    }

    /// Truncates the file and deletes the indexes, which may refer to truncated data.
    pub(crate) fn cut(&self, bytes: u64) -> Result<(), LogStoreError> {
        self.discard_indexes()?;
        self.shorten(bytes)
    }

    /// Truncates the `.log` file, leaving the indexes alone.
    pub(crate) fn shorten(&self, bytes: u64) -> Result<(), LogStoreError> {
        let path = self.path();
        let exists = self.pool.disk.exists(&path).map_err(LogStoreError::io("look for", &path))?;
        if !exists {
            return Ok(());
        }

        let mut recovered = lock(&self.recovered);
        let file = self.open_file(&path, Access::Write)?;
        file.set_len(bytes).map_err(LogStoreError::io("cut", &path))?;

        recovered.end = recovered.end.min(bytes);
        self.reserved.store(0, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Segment {
    /// Evicts the segment from the pool of open segments.
    fn drop(&mut self) {
        self.pool.remove(self.key);
        self.pool.written.remove(self.key);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// The facts about a segment that retention needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSummary {
    /// Offset of the first record.
    pub base_offset: i64,
    /// Offset after the last record.
    pub end_offset: i64,
    /// Raft index of the first batch that has not been purged from the Raft log, if any.
    pub first_index: Option<u64>,
    /// Size of the `.log` file in bytes, without the hole at its start.
    pub size: u64,
    /// Largest record timestamp, or -1 if none.
    pub largest_timestamp: i64,
    /// Append time of the last batch, in Unix milliseconds.
    pub last_append_ms: i64,
    /// Whether this is the active segment.
    pub active: bool,
}
