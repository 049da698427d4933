//! An open segment: its file handle, its memory-mapped windows and its cached index.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;

use super::{index::SegmentIndex, lock, raft_file::SegmentStats};
use crate::disk::{Advice, DiskFile};

/// Bytes of a file that one map covers; a longer read gets a longer map.
const MAP_WINDOW: u64 = 8 << 20;

/// Number of maps kept for an open segment: one for readers at the tail, and one for a reader of older records.
pub const MAP_WINDOWS: usize = 2;

/// A map of a part of a file.
struct Window {
    start: u64,
    bytes: Bytes,
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

/// An open `.log` file, with its maps once it was read, and with the indexes of a sealed segment once they were needed.
pub(crate) struct OpenSegment {
    pub(crate) file: Arc<dyn DiskFile>,
    /// The most recently used maps, newest first.
    windows: Mutex<VecDeque<Window>>,
    pub(super) index: Mutex<Option<CachedIndex>>,
    /// Memory of `index`. Stored apart, so that the pool need not wait while an index is being read.
    pub(super) index_bytes: AtomicUsize,
}

impl fmt::Debug for OpenSegment {
    /// Leaves the maps out: they may cover bytes that are not in the file, which must not be touched.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("OpenSegment").field("file", &self.file).finish_non_exhaustive()
    }
}

impl OpenSegment {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Arc<Self> {
        // Without this advice, reading a header would read megabytes ahead, and the `fdatasync` of the next commit would
        // wait for them. Code that sends a range gives its own advice. If the system refuses, reads are only slower.
        _ = file.advise(0..1, Advice::Random);
        Arc::new(Self {
            file,
            windows: Mutex::default(),
            index: Mutex::default(),
            index_bytes: AtomicUsize::new(0),
        })
    }

    pub(super) fn index_bytes(&self) -> usize {
        self.index_bytes.load(Ordering::Relaxed)
    }

    /// The index of this content, if it is in memory and no other thread is reading it from its files.
    pub(crate) fn index_in_memory(&self, stats: &SegmentStats) -> Option<Arc<SegmentIndex>> {
        self.index.try_lock().ok()?.as_ref()?.of(stats)
    }

    /// Reads bytes that are already in the file: a slice of a map, or a copy where the disk has no maps.
    ///
    /// A map covers a window of the file and may reach beyond its end, so that readers at the tail can use it while the
    /// file grows. Old windows are unmapped once no reader uses them, so that they do not count as the process's memory for
    /// ever.
    pub(crate) fn bytes(&self, position: u64, len: usize) -> io::Result<Bytes> {
        let end = position + len as u64;
        let mut windows = lock(&self.windows);
        let found = windows.iter().position(|window| window.start <= position && end <= window.end());
        let window = match found.and_then(|at| windows.remove(at)) {
            Some(window) => window,
            None => {
                let start = position - position % MAP_WINDOW;
                let Some(bytes) = self.file.map(start..end.next_multiple_of(MAP_WINDOW))? else {
                    drop(windows);
                    let mut bytes = vec![0; len];
                    self.file.read_exact_at(&mut bytes, position)?;
                    return Ok(bytes.into());
                };
                windows.truncate(MAP_WINDOWS - 1);
                Window { start, bytes }
            }
        };
        let start = usize::try_from(position - window.start).map_err(io::Error::other)?;
        let slice = window.bytes.slice(start..start + len);
        windows.push_front(window);
        Ok(slice)
    }

    /// Whether the first and the last byte of a range are in the page cache.
    pub(crate) fn is_resident(&self, position: u64, len: usize) -> io::Result<bool> {
        let Some(last) = len.checked_sub(1) else { return Ok(true) };
        let mut byte = [0];
        Ok(self.file.read_resident_at(&mut byte, position)?
            && self.file.read_resident_at(&mut byte, position + last as u64)?)
    }
}

/// An index in memory, and the segment content that it belongs to: a segment may be cut and closed again with other
/// batches.
pub(super) struct CachedIndex {
    pub(super) content: (u64, u32),
    pub(super) index: Arc<SegmentIndex>,
}

impl CachedIndex {
    pub(super) fn of(&self, stats: &SegmentStats) -> Option<Arc<SegmentIndex>> {
        (self.content == stats.content()).then(|| Arc::clone(&self.index))
    }
}
