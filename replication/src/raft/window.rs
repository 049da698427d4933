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
    used: AtomicU64,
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

    pub(crate) fn take(self: &Arc<Self>, bytes: u64) -> Pipelined {
        self.used.fetch_add(bytes, Relaxed);
        Pipelined { window: Arc::clone(self), bytes, sent: Instant::now() }
    }
}

/// Counts a request against its window until it is dropped.
pub(crate) struct Pipelined {
    window: Arc<Window>,
    bytes: u64,
    sent: Instant,
}

impl Drop for Pipelined {
    fn drop(&mut self) {
        let Window { used, size } = &*self.window;
        let (in_use, before) = (used.fetch_sub(self.bytes, Relaxed), size.load(Relaxed));
        if self.sent.elapsed() > TARGET_LATENCY {
            size.store((before / 2).max(MIN_BYTES), Relaxed);
        } else if 2 * in_use >= before {
            // A window that was hardly used says nothing about the link.
            size.store((before + self.bytes).min(MAX_BYTES), Relaxed);
        }
    }
}
