//! Decides whether the workers share one thread or use all.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use log_store::Threshold;

use super::Worker;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Replaces that while the workers are idle.
const IDLE_SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
/// The workers spread when their threads together are busy for this part of one thread's time.
const SPREAD_PERCENT: Threshold<u64> = Threshold::new("load that spreads the workers", 2..=80);
/// They return to one thread after this many samples in a row below that. Spread work costs more, so the load is then
/// lower still.
const CALM_SAMPLES: Threshold<u32> = Threshold::new("calm samples", 1..=10);

#[derive(Default)]
pub(super) struct Load {
    /// The workers are spread while this is above 0.
    samples_left: u32,
}

impl Load {
    /// Returns whether the workers should be spread.
    pub(super) fn sample(&mut self, busy: Duration, elapsed: Duration) -> bool {
        let is_high = busy.as_micros() * 100 >= elapsed.as_micros() * u128::from(SPREAD_PERCENT.get());
        self.samples_left = if is_high { CALM_SAMPLES.get() } else { self.samples_left.saturating_sub(1) };
        self.samples_left > 0
    }
}

/// Moves a node's workers between their own threads and the first, for ever. Without it, they stay on their own.
pub async fn follow_load(workers: Vec<Worker>) {
    let busy =
        || workers.iter().map(|it| it.thread().metrics().worker_total_busy_duration(0)).sum::<Duration>();
    let mut load = Load::default();
    let mut is_spread = true;
    let mut interval = SAMPLE_INTERVAL;
    while workers.len() > 1 {
        let begun = Instant::now();
        let busy_before = busy();
        tokio::time::sleep(interval).await;
        if is_spread {
            // A blocked thread looks idle, and must not attract the other workers.
            let _ = workers[0].spawn(Box::pin(async {})).await;
        }
        let worked = busy().saturating_sub(busy_before);
        interval = if is_spread || worked * 50 > interval { SAMPLE_INTERVAL } else { IDLE_SAMPLE_INTERVAL };
        if load.sample(worked, begun.elapsed()) != is_spread {
            is_spread = !is_spread;
            tracing::debug!(is_spread, "moving the workers");
            join_all(workers.iter().map(|it| it.set_spread(is_spread))).await;
        }
    }
}
