//! The rate at which this node's clients publish to each exchange, as an exponential moving average.

use std::{collections::HashMap, sync::Mutex};

use tokio::time::Instant;

use super::topology::Name;
use crate::lock;

const TIME_CONSTANT_SECONDS: f64 = 10.0;
/// A lower rate counts as 0.
const MIN_RATE: f64 = 0.01;

#[derive(Default)]
pub(crate) struct Rates(Mutex<HashMap<Name, (f64, Instant)>>);

fn decayed((rate, at): (f64, Instant), now: Instant) -> f64 {
    rate * (-(now - at).as_secs_f64() / TIME_CONSTANT_SECONDS).exp()
}

impl Rates {
    pub(crate) fn count(&self, exchange: Name) {
        let (mut all, now) = (lock(&self.0), Instant::now());
        if all.len() == all.capacity() {
            all.retain(|_, it| decayed(*it, now) >= MIN_RATE);
            let count = all.len();
            all.reserve(count + 1);
        }
        let known = all.entry(exchange).or_insert((0.0, now));
        *known = (decayed(*known, now) + 1.0 / TIME_CONSTANT_SECONDS, now);
    }

    /// Messages per second.
    pub(super) fn all(&self) -> Vec<(Name, f64)> {
        let (all, now) = (lock(&self.0), Instant::now());
        all.iter()
            .map(|(name, it)| (name.clone(), decayed(*it, now)))
            .filter(|(_, rate)| *rate >= MIN_RATE)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_steady_rate_is_reached_and_then_forgotten() {
        let rates = Rates::default();
        for _ in 0..3000 {
            tokio::time::advance(Duration::from_millis(20)).await;
            rates.count(Name::default());
        }
        assert_eq!(rates.all()[0].1.round(), 50.0);
        tokio::time::advance(Duration::from_secs(100)).await;
        assert!(rates.all().is_empty());
    }
}
