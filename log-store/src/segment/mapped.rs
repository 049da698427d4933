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

use super::{
    index::SegmentIndex,
    lock,
    raft_file::{Fingerprint, SegmentStats},
};
use crate::disk::{Advice, DiskFile};

/// How many bytes of a segment are memory-mapped as one window. A read of more bytes gets a larger window.
const MAP_WINDOW: u64 = 8 << 20;

/// Memory maps kept per open segment: one for reads at the tail and one for reads of older records.
pub const MAP_WINDOWS: usize = 2;

/// A memory-mapped range of a file.
struct Window {
    start: u64,
    bytes: Bytes,
}

impl Window {
    fn covers(&self, start: u64, end: u64) -> bool {
        self.start <= start && end <= self.start + self.bytes.len() as u64
    }
}

/// A memory map that is counted in [`OpenSegment::maps`].
struct CountedMap {
    bytes: Bytes,
    _count: Arc<()>,
}

impl AsRef<[u8]> for CountedMap {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// An open `.log` file with its lazily created memory maps and, for a sealed segment, its lazily loaded indexes.
pub(crate) struct OpenSegment {
    pub(crate) file: Arc<dyn DiskFile>,
    /// Each map holds a reference, because it keeps a removed file on the disk even after `file` is closed.
    pub(super) maps: Arc<()>,
    /// The most recently used maps, newest first.
    windows: Mutex<VecDeque<Window>>,
    pub(super) index: Mutex<Option<CachedIndex>>,
    /// Memory used by `index`. The mutex of `index` is held while an index loads, so the size is kept outside it, where
    /// the segment pool can read it without blocking.
    pub(super) index_bytes: AtomicUsize,
}

impl fmt::Debug for OpenSegment {
    /// Omits the memory maps, which may extend past the end of the file and must not be read there.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("OpenSegment").field("file", &self.file).finish_non_exhaustive()
    }
}

impl OpenSegment {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Arc<Self> {
        // Disable read-ahead. With read-ahead, reading one batch header would load megabytes and delay the next
        // commit's `fdatasync`. Code that sends a file range requests its own read-ahead. Ignore a failure here,
        // because it only makes reads slower.
        _ = file.advise(0..1, Advice::Random);
        Arc::new(Self {
            file,
            maps: Arc::default(),
            windows: Mutex::default(),
            index: Mutex::default(),
            index_bytes: AtomicUsize::new(0),
        })
    }

    pub(super) fn index_bytes(&self) -> usize {
        self.index_bytes.load(Ordering::Relaxed)
    }

    /// The cached index that matches `stats`, without blocking. `None` if it is absent or another thread is loading it.
    pub(crate) fn index_in_memory(&self, stats: &SegmentStats) -> Option<Arc<SegmentIndex>> {
        let cached = self.index.try_lock().ok()?;
        cached.as_ref()?.matching(stats)
    }

    /// Returns written bytes as a slice of a memory map, or as a copy if the disk does not support mapping.
    ///
    /// Each memory map covers one window of the file. A map may extend beyond the end of the file, so that readers at
    /// the tail can keep using it while the file grows. Mapped windows count towards the process's memory, so an old
    /// window is unmapped once no reader uses it.
    pub(crate) fn bytes(&self, position: u64, len: usize) -> io::Result<Bytes> {
        let end = position + len as u64;

        // Take the window out of the list, or map a new one. Either way, it becomes the newest below.
        let mut windows = lock(&self.windows);
        let covering = windows.iter().position(|window| window.covers(position, end));
        let window = match covering.and_then(|index| windows.remove(index)) {
            Some(window) => window,
            None => {
                let start = position - position % MAP_WINDOW;
                let Some(bytes) = self.file.map(start..end.next_multiple_of(MAP_WINDOW))? else {
                    drop(windows);
                    return self.read_copy(position, len);
                };

                windows.truncate(MAP_WINDOWS - 1);
                let map = CountedMap { bytes, _count: Arc::clone(&self.maps) };
                Window { start, bytes: Bytes::from_owner(map) }
            }
        };

        let start = usize::try_from(position - window.start).map_err(io::Error::other)?;
        let slice = window.bytes.slice(start..start + len);
        windows.push_front(window);
        Ok(slice)
    }

    fn read_copy(&self, position: u64, len: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, position)?;
        Ok(bytes.into())
    }

    /// Whether the first and the last byte of a range are in the page cache.
    pub(crate) fn is_resident(&self, position: u64, len: usize) -> io::Result<bool> {
        let Some(last) = len.checked_sub(1) else { return Ok(true) };
        let mut byte = [0];
        Ok(self.file.read_resident_at(&mut byte, position)?
            && self.file.read_resident_at(&mut byte, position + last as u64)?)
    }
}

/// A cached index, and a fingerprint of the segment contents that it describes. A segment may be truncated and then
/// sealed again with different batches. The fingerprint then shows that the index is stale.
pub(super) struct CachedIndex {
    pub(super) content: Fingerprint,
    pub(super) index: Arc<SegmentIndex>,
}

impl CachedIndex {
    /// The index, unless it is stale for a segment with these `stats`.
    pub(super) fn matching(&self, stats: &SegmentStats) -> Option<Arc<SegmentIndex>> {
        (self.content == stats.content()).then(|| Arc::clone(&self.index))
    }
}
