//! Waits for released records, which a partition downloads from the bucket when they are first read.

use std::{sync::Arc, time::Duration};

use replication::{FetchWaiter, Partition, Readiness};
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::ServiceError;

/// How long a read waits for one download before it fails with a retriable error. A call between nodes may take twice
/// as long.
pub const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Nothing wakes a reader whose download could not start because the cache was full.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Turns a pending read into `ServiceError::downloading`, which the client gets unless a caller reads again.
pub fn require_ready<T>(read: Readiness<T>) -> Result<T, ServiceError> {
    read.ready().ok_or_else(ServiceError::downloading)
}

/// Tells a reader whose read was pending when to read again.
pub struct DownloadWait {
    /// Set by the first wait, with its time.
    waiter: Option<(Arc<FetchWaiter>, Instant)>,
    limit: Duration,
}

impl DownloadWait {
    pub fn new(limit: Duration) -> Self {
        Self { waiter: None, limit }
    }

    /// Returns `false` once the time is up.
    pub async fn next(&mut self, partitions: &[Arc<Partition>]) -> bool {
        let Some((waiter, begun)) = &self.waiter else {
            let (waiter, _) = self.waiter.insert((Arc::default(), Instant::now()));
            for partition in partitions {
                partition.wait(waiter);
            }
            // The download may have ended before the registration.
            return !self.limit.is_zero();
        };

        let deadline = *begun + self.limit;
        if Instant::now() >= deadline {
            return false;
        }

        // Each append wakes the waiter too, so pause first, and for longer as the wait goes on.
        sleep((begun.elapsed() / 16).min(POLL_INTERVAL)).await;
        let next_poll = deadline.min(Instant::now() + POLL_INTERVAL);
        let _ = timeout_at(next_poll, waiter.wake.notified()).await;
        true
    }
}
