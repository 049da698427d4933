//! Decides whether the workers share one thread or use all.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use log_store::Threshold;

use super::Worker;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Replaces `SAMPLE_INTERVAL` while the workers share one thread and are idle.
const IDLE_SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
/// The workers are idle if they are busy for at most one part in this many of an interval.
const IDLE_DIVISOR: u32 = 50;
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
    if workers.len() <= 1 {
        return;
    }

    let mut load = Load::default();
    let mut is_spread = true;
    let mut interval = SAMPLE_INTERVAL;
    loop {
        let started_at = Instant::now();
        let busy_before = total_busy_time(&workers);
        tokio::time::sleep(interval).await;
        if is_spread {
            // A blocked thread looks idle, and must not attract the other workers. Wait until it runs a task.
            let _ = workers[0].spawn(Box::pin(async {})).await;
        }
        let busy = total_busy_time(&workers).saturating_sub(busy_before);

        let is_idle = !is_spread && busy * IDLE_DIVISOR <= interval;
        interval = if is_idle { IDLE_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };

        let should_spread = load.sample(busy, started_at.elapsed());
        if should_spread != is_spread {
            is_spread = should_spread;
            tracing::debug!(is_spread, "moving the workers");
            join_all(workers.iter().map(|worker| worker.set_spread(is_spread))).await;
        }
    }
}

/// How long the workers' threads have been busy since they started, added up.
fn total_busy_time(workers: &[Worker]) -> Duration {
    // Each runtime has one thread, whose index is 0.
    workers.iter().map(|worker| worker.thread().metrics().worker_total_busy_duration(0)).sum()
}
