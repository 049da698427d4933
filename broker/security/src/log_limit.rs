//! Rate limits for log lines that clients can trigger.

use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

/// Rate-limits a warning to once every ten seconds, and counts the suppressed occurrences.
#[derive(Debug, Default)]
pub struct WarningLimiter {
    /// When the next warning may be logged, in milliseconds on the caller's clock.
    next_ms: AtomicU64,
    suppressed_count: AtomicU64,
}

impl WarningLimiter {
    const INTERVAL: Duration = Duration::from_secs(10);

    /// If a warning may be logged at `now`, returns how many were suppressed since the last one.
    pub fn try_log(&self, now: Duration) -> Option<u64> {
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let next_ms = self.next_ms.load(Ordering::Relaxed);
        let after = now_ms.saturating_add(Self::INTERVAL.as_millis() as u64);
        let is_ours = now_ms >= next_ms
            && self.next_ms.compare_exchange(next_ms, after, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if !is_ours {
            self.suppressed_count.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed_count.swap(0, Ordering::Relaxed))
    }
}

/// Limits the number of log lines per second.
pub struct LineLimit {
    max: u64,
    second: AtomicI64,
    lines: AtomicU64,
    suppressed: AtomicU64,
}

impl LineLimit {
    pub const fn new(max: u64) -> Self {
        Self { max, second: AtomicI64::new(0), lines: AtomicU64::new(0), suppressed: AtomicU64::new(0) }
    }

    /// Returns `None` if the log line must be suppressed. Otherwise returns the number of lines suppressed since the
    /// last one that was logged.
    pub fn allow(&self, now_ms: i64) -> Option<u64> {
        let second = now_ms / 1_000;
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.lines.store(0, Ordering::Relaxed);
        }
        if self.lines.fetch_add(1, Ordering::Relaxed) < self.max {
            Some(self.suppressed.swap(0, Ordering::Relaxed))
        } else {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_rate_limited() {
        let limiter = WarningLimiter::default();
        let passes = |seconds| limiter.try_log(Duration::from_secs(seconds));
        assert_eq!(
            (passes(3), passes(4), passes(12), passes(13), passes(14)),
            (Some(0), None, None, Some(2), None)
        );
    }
}
