//! The time that a request may take, including its wait for a turn.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

pub(crate) const BASE: Duration = Duration::from_secs(10);
const SECONDS_PER_MIB: f64 = 2.0;
/// Ends a transfer that only trickles.
const MAX_TRANSFER: Duration = Duration::from_secs(3600);

pub(crate) struct Deadline {
    start: Instant,
    extension_micros: AtomicU64,
    /// From the start to the last progress.
    progress_micros: AtomicU64,
}

impl Deadline {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            extension_micros: AtomicU64::new(0),
            progress_micros: AtomicU64::new(0),
        }
    }

    pub(crate) fn extend(&self, by: Duration) {
        self.extension_micros.fetch_add(by.as_micros() as u64, Ordering::Relaxed);
    }

    /// Adds the time for a transfer.
    pub(crate) fn allow_bytes(&self, bytes: usize) {
        self.extend(Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) * SECONDS_PER_MIB));
    }

    /// Allows at least `BASE` from now. A deadline that has passed stays so, because its request has been reported as failed.
    pub(crate) fn note_progress(&self) {
        let elapsed = self.start.elapsed();
        if elapsed < self.allowed().min(MAX_TRANSFER) {
            self.progress_micros.fetch_max(elapsed.as_micros() as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn allowed(&self) -> Duration {
        let progress = self.progress_micros.load(Ordering::Relaxed);
        BASE + Duration::from_micros(self.extension_micros.load(Ordering::Relaxed).max(progress))
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.start.elapsed() >= self.allowed()
    }

    pub(crate) async fn passed(&self) {
        while !self.has_passed() {
            tokio::time::sleep_until((self.start + self.allowed()).into()).await;
        }
    }
}
