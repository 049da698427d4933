//! Limits the bytes that the leaders of one worker pipeline. On a slow link, a fixed limit would queue requests until
//! they time out, and their retries would use up the bandwidth.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

const MIN_BYTES: u64 = 128 << 10;
const MAX_BYTES: u64 = 32 << 20;
/// A request that takes longer halves the window. A faster one enlarges it by its own size.
const TARGET_LATENCY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Window {
    /// The bytes in flight.
    used: AtomicU64,
    /// The current limit for `used`, between `MIN_BYTES` and `MAX_BYTES`.
    size: AtomicU64,
}

impl Default for Window {
    fn default() -> Self {
        Self { used: AtomicU64::new(0), size: AtomicU64::new(MIN_BYTES) }
    }
}

impl Window {
    /// Whether a leader may send a request to a follower that has not responded to the previous one yet.
    pub(crate) fn has_room(&self) -> bool {
        self.used.load(Relaxed) < self.size.load(Relaxed)
    }

    /// Counts a request of `bytes` as in flight, even if the window has no room.
    pub(crate) fn take(self: &Arc<Self>, bytes: u64) -> Pipelined {
        self.used.fetch_add(bytes, Relaxed);
        Pipelined { window: Arc::clone(self), bytes, sent: Instant::now() }
    }
}

/// Counts a request against its window until it is dropped. Its latency then adjusts the window's size.
pub(crate) struct Pipelined {
    window: Arc<Window>,
    bytes: u64,
    sent: Instant,
}

impl Drop for Pipelined {
    fn drop(&mut self) {
        let Window { used, size } = &*self.window;
        let old_used = used.fetch_sub(self.bytes, Relaxed);
        let old_size = size.load(Relaxed);
        // A window that was hardly used says nothing about the link, so it does not grow.
        let was_half_full = 2 * old_used >= old_size;

        if self.sent.elapsed() > TARGET_LATENCY {
            size.store((old_size / 2).max(MIN_BYTES), Relaxed);
        } else if was_half_full {
            size.store((old_size + self.bytes).min(MAX_BYTES), Relaxed);
        }
    }
}
