//! Gives back the page cache of a segment that nobody reads, which leaves it to the partitions that are read.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use super::Segment;
use crate::{Threshold, disk::Advice};

/// The end of a segment stays cached: after a failover, consumers and the other follower continue there.
const KEPT_BYTES: Threshold<u64> = Threshold::new("cached tail", 0..=8 << 20);
/// Evicted ranges are multiples of this, because the kernel keeps a large page that is only partly in the range.
pub(crate) const STEP_BYTES: Threshold<u64> = Threshold::new("cached tail", 4096..=4 << 20);

#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// Whether this replica is unlikely to be read.
    is_unread: AtomicBool,
    /// The end of the bytes that have been written back. Dirty pages cannot be evicted.
    clean: AtomicU64,
    /// The end of the bytes that `take_evictable` has returned or passed over.
    evicted: AtomicU64,
}

impl Eviction {
    pub(super) fn note_clean(&self, end: u64) {
        self.clean.fetch_max(end, Relaxed);
    }
}

impl Segment {
    pub fn set_unread(&self, is_unread: bool) {
        self.eviction.is_unread.store(is_unread, Relaxed);
    }

    /// The next range to pass to [`Segment::evict`], if there is one. Bytes that become evictable while the
    /// segment is not marked as unread are passed over, and not returned later.
    pub fn take_evictable(&self) -> Option<Range<u64>> {
        let Eviction { is_unread, clean, evicted } = &self.eviction;
        let tail_start = clean.load(Relaxed).saturating_sub(KEPT_BYTES.get());
        let end = tail_start / STEP_BYTES.get() * STEP_BYTES.get();

        let start = evicted.fetch_max(end, Relaxed);
        (start < end && is_unread.load(Relaxed)).then_some(start..end)
    }

    /// Drops a range from the page cache. A failure only costs memory.
    pub fn evict(&self, range: Range<u64>) {
        if let Ok(open) = self.handle() {
            _ = open.file.advise(range, Advice::DontNeed);
        }
    }
}
