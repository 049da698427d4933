//! The LRU cache of open segments, bounded by their number and by the memory of their indexes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{lock, mapped::OpenSegment, written::WrittenSegments};
use crate::{
    disk::{Disk, DiskFile},
    mutation::Mutation,
};

/// Limits on the resources that the segment pool keeps.
#[derive(Clone, Copy, Debug)]
pub struct PoolLimits {
    /// Maximum number of sealed segments kept open and memory-mapped.
    pub open_segments: usize,
    /// Maximum number of segments kept open for writing.
    pub written_segments: usize,
    /// Maximum memory for the indexes of sealed segments.
    pub index_bytes: usize,
}

impl Default for PoolLimits {
    fn default() -> Self {
        Self { open_segments: 4096, written_segments: usize::MAX, index_bytes: 32 << 20 }
    }
}

/// A node-wide LRU cache of the open files, memory maps and indexes of sealed segments. Also provides access to the
/// disk. Reads that hold an evicted segment can keep using it.
#[derive(Debug)]
pub struct SegmentPool {
    pub(super) disk: Arc<dyn Disk>,
    limits: PoolLimits,
    pub(super) next_key: AtomicU64,
    open: Mutex<OpenSegments>,
    pub(super) written: WrittenSegments,
    /// Removed files that a read may still hold open, with their sizes.
    removed: Mutex<Vec<Removed>>,
    mutation: OnceLock<Mutation>,
}

/// A segment's file that is removed or replaced.
#[derive(Debug)]
struct Removed {
    file: Weak<dyn DiskFile>,
    maps: Weak<()>,
    bytes: u64,
}

impl Removed {
    fn is_held(&self) -> bool {
        self.file.strong_count() + self.maps.strong_count() > 0
    }
}

impl SegmentPool {
    pub fn new(disk: Arc<dyn Disk>, limits: PoolLimits) -> Arc<Self> {
        Arc::new(Self {
            disk,
            limits,
            next_key: AtomicU64::new(0),
            open: Mutex::default(),
            written: WrittenSegments::new(limits.written_segments),
            removed: Mutex::default(),
            mutation: OnceLock::new(),
        })
    }

    /// Enables a deliberate bug for mutation testing.
    pub(crate) fn plant(&self, bug: Mutation) {
        // Only the node's first recovery sets the mutation; later calls are ignored.
        _ = self.mutation.set(bug);
    }

    pub(crate) fn mutation(&self) -> Mutation {
        self.mutation.get().copied().unwrap_or_default()
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// How many segments are open in the pool (the active ones are not in it).
    pub fn open_segments(&self) -> usize {
        lock(&self.open).by_key.len()
    }

    /// The memory of the open segments' indexes.
    pub fn index_bytes(&self) -> usize {
        lock(&self.open).index_bytes
    }

    /// How many segments are open for writing.
    pub fn written_segments(&self) -> usize {
        self.written.len()
    }

    /// The disk space of removed segments that becomes free when the reads in progress end.
    pub fn held_bytes(&self) -> u64 {
        lock(&self.removed).iter().filter(|it| it.is_held()).map(|it| it.bytes).sum()
    }

    pub(super) fn note_removed(&self, open: &OpenSegment, bytes: u64) {
        let mut removed = lock(&self.removed);
        removed.retain(Removed::is_held);
        removed.push(Removed { file: Arc::downgrade(&open.file), maps: Arc::downgrade(&open.maps), bytes });
    }

    pub(super) fn find(&self, key: u64) -> Option<Arc<OpenSegment>> {
        let mut open = lock(&self.open);
        open.clock += 1;
        let now = open.clock;
        let (segment, age) = open.by_key.get_mut(&key)?;
        let before = std::mem::replace(age, now);
        let segment = Arc::clone(segment);
        open.by_age.remove(&before);
        open.by_age.insert(now, key);
        Some(segment)
    }

    pub(super) fn insert(&self, key: u64, segment: Arc<OpenSegment>) {
        self.remove(key);
        let mut open = lock(&self.open);
        open.clock += 1;
        let now = open.clock;
        open.index_bytes += segment.index_bytes();
        open.by_key.insert(key, (segment, now));
        open.by_age.insert(now, key);
        self.shrink(&mut open, key);
    }

    pub(super) fn remove(&self, key: u64) {
        let mut open = lock(&self.open);
        if let Some((segment, age)) = open.by_key.remove(&key) {
            open.by_age.remove(&age);
            open.index_bytes = open.index_bytes.saturating_sub(segment.index_bytes());
        }
    }

    /// Accounts for the memory of a newly loaded index, evicting other segments if needed.
    pub(super) fn account_index_memory(&self, key: u64, segment: &OpenSegment, bytes: usize) {
        let mut open = lock(&self.open);
        let before = segment.index_bytes.swap(bytes, Ordering::Relaxed);
        if open.by_key.get(&key).is_some_and(|(pooled, _)| std::ptr::eq(&**pooled, segment)) {
            open.index_bytes = open.index_bytes.saturating_sub(before) + bytes;
            self.shrink(&mut open, key);
        }
    }

    fn shrink(&self, open: &mut OpenSegments, newest: u64) {
        while open.by_key.len() > self.limits.open_segments || open.index_bytes > self.limits.index_bytes {
            let Some((age, key)) = open.by_age.first_key_value().map(|(age, key)| (*age, *key)) else {
                return;
            };
            if key == newest {
                return;
            }
            open.by_age.remove(&age);
            if let Some((segment, _)) = open.by_key.remove(&key) {
                open.index_bytes = open.index_bytes.saturating_sub(segment.index_bytes());
            }
        }
    }
}

#[derive(Debug, Default)]
struct OpenSegments {
    by_key: HashMap<u64, (Arc<OpenSegment>, u64)>,
    by_age: BTreeMap<u64, u64>,
    clock: u64,
    index_bytes: usize,
}
