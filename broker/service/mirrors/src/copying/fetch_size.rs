//! Adapts the size of a session's fetches to its link.
//!
//! A session has one fetch in flight. A link with high latency needs a large one, but on a slow link that delays the
//! session's other partitions. The size is therefore what the link carries in about a second.
//!
//! A fetch should take `TRANSFER_TIME` plus the latency. A slower one can only lower the size, and a quicker one can only
//! raise it. Without latency, 1 MiB in 2 s lowers it to 512 KiB, and 1 MiB in 0.1 s raises it to 4 MiB (`MAX_GROWTH`).

use std::time::Duration;

pub(crate) const MIN_FETCH_BYTES: usize = 64 << 10;
const MAX_FETCH_BYTES: usize = 16 << 20;
const TRANSFER_TIME: Duration = Duration::from_secs(1);
/// A small response says little about the link, so the size grows to at most this multiple of it.
const MAX_GROWTH: usize = 4;

pub(crate) struct FetchSize {
    bytes: usize,
    /// The time of the quickest fetch. It stands for the latency, which a smaller fetch would not reduce.
    quickest: Duration,
}

impl Default for FetchSize {
    fn default() -> Self {
        Self { bytes: MIN_FETCH_BYTES, quickest: Duration::MAX }
    }
}

impl FetchSize {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes that a fetch has brought `received` bytes of records after `elapsed`.
    pub(crate) fn adapt(&mut self, received: usize, elapsed: Duration) {
        self.quickest = self.quickest.min(elapsed);
        if received == 0 {
            return;
        }

        let target_time = TRANSFER_TIME + self.quickest;
        // What the link would carry in the target time, at the rate of this fetch.
        let fitting = (received as f64 * target_time.div_duration_f64(elapsed)) as usize;
        let bytes = if elapsed > target_time {
            self.bytes.min(fitting)
        } else {
            self.bytes.max(fitting.min(MAX_GROWTH * received))
        };
        self.bytes = bytes.clamp(MIN_FETCH_BYTES, MAX_FETCH_BYTES);
    }
}
