//! Counts and logs what clients were denied because a pool, or their share of it, was full.

use std::sync::atomic::{AtomicU64, Ordering};

use alluvium_security::log_limit::WarningLimiter;
use tokio::time::Instant;

use super::pools::{POOL_COUNT, Pool};

#[derive(Debug)]
pub struct Rejections {
    begun: Instant,
    counts: [AtomicU64; POOL_COUNT],
    warnings: [WarningLimiter; POOL_COUNT],
}

impl Rejections {
    pub(crate) fn new() -> Self {
        Self { begun: Instant::now(), counts: Default::default(), warnings: Default::default() }
    }

    /// Counts a rejection, and logs at most one in ten seconds for each pool. `reason` names the limit.
    pub fn record(&self, pool: Pool, user: &str, reason: &str) {
        self.count(pool);
        if let Some(suppressed) = self.warnings[pool as usize].try_log(self.begun.elapsed()) {
            tracing::warn!(pool = pool.name(), ?user, suppressed, "rejected for lack of memory: {reason}");
        }
    }

    /// For a rejection that has a log line of its own.
    pub(crate) fn count(&self, pool: Pool) {
        self.counts[pool as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn total(&self, pool: Pool) -> u64 {
        self.counts[pool as usize].load(Ordering::Relaxed)
    }
}
