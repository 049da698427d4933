//! `max.bytes.per.second`, shared by a node's sessions of one mirror.

use std::{sync::Mutex, time::Duration};

use alluvium_client::lock;
use tokio::time::Instant;

pub(crate) struct Throttle {
    rate: Option<u64>,
    /// When the bytes fetched so far are within the rate.
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub(crate) fn new(rate: Option<u64>) -> Self {
        Self { rate, free_at: Mutex::new(Instant::now()) }
    }

    /// A quarter of a second's bytes, so that the flow is even.
    pub(crate) fn max_fetch_bytes(&self) -> usize {
        self.rate.map_or(usize::MAX, |rate| (rate / 4) as usize)
    }

    /// Returns when the next fetch may be sent.
    pub(crate) fn charge(&self, bytes: usize) -> Instant {
        let mut free_at = lock(&self.free_at);
        let cost =
            self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64));
        *free_at = Instant::now().max(*free_at) + cost;
        *free_at
    }
}
