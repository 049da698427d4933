//! One segment: a `.log` file with its indexes and its `.raft` file. Also the pool of open segments.
//!
//! ```text
//!   active   batches are appended; its file stays open, its indexes are in memory
//!     │ roll
//!   rolled   no more batches are appended, but the flusher may still have to write the last ones to the file
//!     │ all bytes written: a worker writes .index .timeindex .raft
//!   sealed   file, map and indexes are in the pool while they are used
//! ```
//! A segment is created in memory; its files are created when its first batch is written.
//!
//! `pool` caches open segments (`mapped`), `walk` iterates over their batches, and `sync` makes them durable. `index` maintains
//! the files that [`offset_index`], [`time_index`] and [`raft_file`] define.

mod index;
mod mapped;
pub mod offset_index;
mod pool;
pub mod raft_file;
mod sync;
pub mod time_index;
mod walk;

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use self::{
    index::Persisted,
    raft_file::{RaftHead, SegmentOwner},
};
pub(crate) use self::{
    index::{SegmentIndex, relative},
    mapped::OpenSegment,
    walk::{Found, HeaderWalk, WalkError},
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

/// A segment of a log, as the flusher and the readers share it.
#[derive(Debug)]
pub struct Segment {
    base_offset: i64,
    dir: Arc<Path>,
    owner: SegmentOwner,
    pool: Arc<SegmentPool>,
    key: u64,
    /// Open for as long as batches are written to it.
    pinned: Mutex<Option<Arc<OpenSegment>>>,
    /// Already in the flusher's list of segments to sync.
    dirty: AtomicBool,
    /// Written or cut since the last sync began.
    changed: AtomicBool,
    /// The names of its files may be unsynced, or the content of its `.raft` file.
    names: AtomicBool,
    /// The name of its `.log`, or of the log's directory, may be unsynced.
    unnamed: AtomicBool,
    /// Whether its bytes could not be written back or synced. Locked while that is tried: a second thread then finds the
    /// bytes durable, or learns here of the first thread's error, which the system reports only once.
    failed: Mutex<bool>,
    /// Its files are being removed: it is closed as soon as the last reader is done.
    gone: AtomicBool,
    /// A compaction wrote its file, which does not have its name yet: no index may be written beside the old one.
    unnamed_yet: AtomicBool,
    /// The range of bytes written since the last sync.
    unsynced: Mutex<Range<u64>>,
    /// Batches that recovery found at their place in the file. They are written again before they are synced: after a
    /// failed write-back the page cache has good bytes, but the disk has bad ones. Locked while some of them are written,
    /// and while the file is cut.
    found: Mutex<Range<u64>>,
    persisted: Mutex<Persisted>,
    /// This process created it, or its batches were checked when a reader first used it.
    checked: AtomicBool,
    /// Positions of damaged batches, from the last check.
    damaged: Mutex<Vec<u64>>,
}

/// The files that can be made again from the `.log`.
const INDEXES: [&str; 3] = ["index", "timeindex", "raft"];

/// The name of a segment's file.
fn file_name(base_offset: i64, extension: &str) -> String {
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
            names: AtomicBool::new(false),
            // a process that created the file may have ended before it synced it
            unnamed: AtomicBool::new(true),
            failed: Mutex::default(),
            changed: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            unnamed_yet: AtomicBool::new(false),
            unsynced: Mutex::default(),
            found: Mutex::default(),
            persisted: Mutex::default(),
            checked: AtomicBool::new(false),
            damaged: Mutex::default(),
        })
    }

    /// A segment that takes the place of others; `file` gets its name later, see [`Segment::has_its_name`].
    pub(crate) fn in_place_of_others(
        pool: &Arc<SegmentPool>,
        dir: &Arc<Path>,
        owner: SegmentOwner,
        base_offset: i64,
        file: Arc<dyn DiskFile>,
    ) -> Arc<Self> {
        let segment = Self::new(pool, dir, owner, base_offset);
        *lock(&segment.pinned) = Some(OpenSegment::new(file));
        segment.checked.store(true, Ordering::Relaxed);
        segment.unnamed_yet.store(true, Ordering::SeqCst);
        segment
    }

    /// Notes that its file has its name.
    pub(crate) fn has_its_name(&self) {
        self.unnamed_yet.store(false, Ordering::SeqCst);
    }

    pub(crate) fn lacks_its_name(&self) -> bool {
        self.unnamed_yet.load(Ordering::SeqCst)
    }

    /// Offset of its first record; the files are named after it.
    pub fn base_offset(&self) -> i64 {
        self.base_offset
    }

    /// The `.log` file.
    pub fn path(&self) -> PathBuf {
        self.file("log")
    }

    /// Whether its batches have to be checked, because a reader uses it for the first time since the node started and an
    /// earlier process wrote it. True only once.
    pub(crate) fn wants_check(&self) -> bool {
        !self.checked.load(Ordering::Relaxed) && !self.checked.swap(true, Ordering::Relaxed)
    }

    /// Sets the positions of damaged batches that a check found.
    pub(crate) fn set_damaged(&self, positions: Vec<u64>) {
        *lock(&self.damaged) = positions;
    }

    /// The position of the first damaged batch at or after `position`.
    pub(crate) fn damaged_from(&self, position: u64) -> Option<u64> {
        lock(&self.damaged).iter().copied().find(|damaged| *damaged >= position)
    }

    /// All names that its files can have.
    pub(crate) fn files(&self) -> impl Iterator<Item = PathBuf> + '_ {
        EXTENSIONS.iter().map(|extension| self.file(extension))
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(file_name(self.base_offset, extension))
    }

    /// The open file.
    ///
    /// # Errors
    /// Those of the system; [`io::ErrorKind::NotFound`] where its files are being removed (see `is_missing`).
    pub(crate) fn handle(&self) -> Result<Arc<OpenSegment>, LogStoreError> {
        let open = self.opened()?;
        // checked after opening: the name may already belong to a segment of the partition's next replica
        if self.is_gone() {
            return Err(LogStoreError::io("open", self.path())(io::ErrorKind::NotFound.into()));
        }
        Ok(open)
    }

    /// The file with the segment's name, open for reading.
    fn opened(&self) -> Result<Arc<OpenSegment>, LogStoreError> {
        if let Some(open) = &*lock(&self.pinned) {
            return Ok(Arc::clone(open));
        }
        if let Some(open) = self.pool.find(self.key) {
            return Ok(open);
        }
        let path = self.path();
        let file = self.pool.disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let open = OpenSegment::new(file);
        self.keep(Arc::clone(&open));
        Ok(open)
    }

    /// Puts the open file into the pool, unless the segment's files are being removed: the disk space of an unlinked file
    /// becomes free only when it is closed.
    fn keep(&self, open: Arc<OpenSegment>) {
        self.pool.insert(self.key, open);
        // `forget` first sets the flag and then removes the file from the pool. Here the order is reversed, so one of the
        // two always removes it.
        if self.is_gone() {
            self.pool.remove(self.key);
        }
    }

    /// Whether its files are being removed.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::SeqCst)
    }

    /// The file, open for writing. `first` is set if the segment's first batch is about to be written: its entry then goes
    /// into a new `.raft` file.
    fn handle_for_writing(&self, first: Option<LogId>) -> Result<Arc<OpenSegment>, LogStoreError> {
        let mut pinned = lock(&self.pinned);
        if let Some(open) = &*pinned {
            return Ok(Arc::clone(open));
        }
        let path = self.path();
        let file = self.pool.disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
        if let Some(first) = first {
            self.names.store(true, Ordering::SeqCst);
            self.unnamed.store(true, Ordering::SeqCst);
            self.checked.store(true, Ordering::Relaxed);
            self.write_head(first)?;
        }
        let open = OpenSegment::new(file);
        *pinned = Some(Arc::clone(&open));
        drop(pinned);
        self.pool.remove(self.key);
        Ok(open)
    }

    fn write_head(&self, first: LogId) -> Result<(), LogStoreError> {
        let path = self.file("raft");
        let head = RaftHead { owner: self.owner, first, base_offset: self.base_offset };
        let file = self.pool.disk.open(&path, Access::Replace).map_err(LogStoreError::io("open", &path))?;
        file.write_all_at(&[IoSlice::new(&head.encode())], 0).map_err(LogStoreError::io("write", &path))
    }

    /// Writes pieces, one after another; returns whether the segment had no unsynced bytes before.
    pub(crate) fn write(
        &self,
        first: Option<LogId>,
        pieces: &[IoSlice<'_>],
        position: u64,
    ) -> Result<bool, LogStoreError> {
        let open = self.handle_for_writing(first)?;
        // another program may have cut the file: writing after its end would leave a hole of zeros
        let len = open.file.len().map_err(LogStoreError::io("measure", self.path()))?;
        if len < position {
            return Err(LogStoreError::cut_short(&self.path(), len, position));
        }
        if let Err(error) = open.file.write_all_at(pieces, position) {
            // undo what was written: it was never promised, and the log is opened again at its durable end
            if let Err(error) = open.file.set_len(position) {
                tracing::warn!(%error, path = %self.path().display(), "a write that failed could not be undone");
            }
            return Err(LogStoreError::io("write", self.path())(error));
        }
        let end = position + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        let mut unsynced = lock(&self.unsynced);
        *unsynced = match unsynced.is_empty() {
            true => position..end,
            false => unsynced.start.min(position)..unsynced.end.max(end),
        };
        drop(unsynced);
        Ok(self.make_dirty())
    }

    /// Puts the file into the pool, because no more batches are written to it.
    pub(crate) fn unpin(&self) {
        if let Some(open) = lock(&self.pinned).take() {
            self.keep(open);
        }
    }

    /// Closes the files of a segment that is about to be removed. Readers that still use it can go on.
    pub(crate) fn forget(&self) {
        self.gone.store(true, Ordering::SeqCst);
        lock(&self.pinned).take();
        self.pool.remove(self.key);
    }

    /// Cuts the file and removes the index files, which may cover more than what is left.
    pub(crate) fn cut(&self, bytes: u64) -> Result<(), LogStoreError> {
        self.discard_indexes()?;
        self.shorten(bytes)
    }

    /// Cuts the file.
    pub(crate) fn shorten(&self, bytes: u64) -> Result<(), LogStoreError> {
        let path = self.path();
        if self.pool.disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
            let mut found = lock(&self.found);
            let file = self.pool.disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
            file.set_len(bytes).map_err(LogStoreError::io("cut", &path))?;
            found.end = found.end.min(bytes);
        }
        Ok(())
    }
}

impl Drop for Segment {
    /// Removes the segment from the pool: nobody can look it up any more.
    fn drop(&mut self) {
        self.pool.remove(self.key);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// The facts about a segment that retention needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentSummary {
    /// Offset of its first record.
    pub base_offset: i64,
    /// Offset after its last record.
    pub end_offset: i64,
    /// Raft index of its first batch above the floor, if it has one.
    pub first_index: Option<u64>,
    /// Bytes in its `.log`.
    pub size: u64,
    /// Largest record timestamp, -1 without one.
    pub largest_timestamp: i64,
    /// When its last batch was appended, milliseconds.
    pub last_append_ms: i64,
    /// Whether batches are still appended to it.
    pub active: bool,
}
