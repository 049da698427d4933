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
        lock(&self.removed).iter().filter(|file| file.is_held()).map(|file| file.bytes).sum()
    }

    pub(super) fn note_removed(&self, open: &OpenSegment, bytes: u64) {
        let mut removed = lock(&self.removed);
        removed.retain(Removed::is_held);
        removed.push(Removed { file: Arc::downgrade(&open.file), maps: Arc::downgrade(&open.maps), bytes });
    }

    /// Looks up an open segment, and makes it the most recently used.
    pub(super) fn find(&self, key: u64) -> Option<Arc<OpenSegment>> {
        let mut open = lock(&self.open);
        let now = open.tick();

        let pooled = open.by_key.get_mut(&key)?;
        let previous_use = std::mem::replace(&mut pooled.last_use, now);
        let segment = Arc::clone(&pooled.segment);

        open.by_last_use.remove(&previous_use);
        open.by_last_use.insert(now, key);
        Some(segment)
    }

    /// Adds or replaces an open segment, evicting other segments if needed.
    pub(super) fn insert(&self, key: u64, segment: Arc<OpenSegment>) {
        self.remove(key);

        let mut open = lock(&self.open);
        let now = open.tick();
        open.index_bytes += segment.index_bytes();
        open.by_key.insert(key, Pooled { segment, last_use: now });
        open.by_last_use.insert(now, key);

        self.shrink(&mut open, key);
    }

    pub(super) fn remove(&self, key: u64) {
        let mut open = lock(&self.open);
        if let Some(pooled) = open.by_key.remove(&key) {
            open.by_last_use.remove(&pooled.last_use);
            open.index_bytes = open.index_bytes.saturating_sub(pooled.segment.index_bytes());
        }
    }

    /// Accounts for the memory of a newly loaded index, evicting other segments if needed.
    pub(super) fn account_index_memory(&self, key: u64, segment: &OpenSegment, bytes: usize) {
        let mut open = lock(&self.open);
        let previous_bytes = segment.index_bytes.swap(bytes, Ordering::Relaxed);

        let is_pooled = open.by_key.get(&key).is_some_and(|pooled| std::ptr::eq(&*pooled.segment, segment));
        if is_pooled {
            open.index_bytes = open.index_bytes.saturating_sub(previous_bytes) + bytes;
            self.shrink(&mut open, key);
        }
    }

    /// Evicts the least recently used segments until the pool is within its limits, or until `kept` would be next.
    fn shrink(&self, open: &mut OpenSegments, kept: u64) {
        while open.by_key.len() > self.limits.open_segments || open.index_bytes > self.limits.index_bytes {
            let Some((&last_use, &key)) = open.by_last_use.first_key_value() else { return };
            if key == kept {
                return;
            }

            open.by_last_use.remove(&last_use);
            if let Some(evicted) = open.by_key.remove(&key) {
                open.index_bytes = open.index_bytes.saturating_sub(evicted.segment.index_bytes());
            }
        }
    }
}

#[derive(Debug, Default)]
struct OpenSegments {
    by_key: HashMap<u64, Pooled>,
    /// The segments' keys, least recently used first.
    by_last_use: BTreeMap<u64, u64>,
    /// A logical clock, which advances with each lookup and insertion.
    clock: u64,
    index_bytes: usize,
}

impl OpenSegments {
    /// Advances the clock, and returns the new time.
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }
}

#[derive(Debug)]
struct Pooled {
    segment: Arc<OpenSegment>,
    /// A time of `OpenSegments::clock`.
    last_use: u64,
}
