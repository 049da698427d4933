//! The rate at which this node's clients publish to each exchange, or through each binding, as an exponential moving average.

use std::{collections::HashMap, hash::Hash, sync::Mutex, time::Duration};

use alluvium_service_core::lock;
use tokio::time::Instant;

const TIME_CONSTANT_SECONDS: f64 = 10.0;
/// A lower rate counts as 0.
const MIN_RATE: f64 = 0.01;
/// Messages within this time count as simultaneous.
const RESOLUTION: Duration = Duration::from_millis(10);

pub(crate) struct Rates<K>(Mutex<HashMap<K, Rate>>);

impl<K> Default for Rates<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Eq + Hash> Rates<K> {
    /// Counts one message for each key.
    pub(crate) fn count<'a>(&self, keys: impl IntoIterator<Item = &'a K>)
    where
        K: 'a,
    {
        let mut rates = lock(&self.0);
        let now = Instant::now();
        for key in keys {
            if let Some(rate) = rates.get_mut(key) {
                if now - rate.as_of > RESOLUTION {
                    *rate = Rate { per_second: rate.decayed(now), as_of: now };
                }
                rate.per_second += 1.0 / TIME_CONSTANT_SECONDS;
                continue;
            }

            // Idle keys are removed only when the map is full. The room that is left keeps those sweeps rare.
            if rates.len() == rates.capacity() {
                rates.retain(|_, rate| rate.decayed(now) >= MIN_RATE);
                let count = rates.len();
                rates.reserve(count + 1);
            }
            rates.insert(key.clone(), Rate { per_second: 1.0 / TIME_CONSTANT_SECONDS, as_of: now });
        }
    }

    /// The messages per second of each key that is not idle.
    pub(super) fn all(&self) -> Vec<(K, f64)> {
        let rates = lock(&self.0);
        let now = Instant::now();
        rates
            .iter()
            .map(|(key, rate)| (key.clone(), rate.decayed(now)))
            .filter(|(_, per_second)| *per_second >= MIN_RATE)
            .collect()
    }
}

struct Rate {
    per_second: f64,
    as_of: Instant,
}

impl Rate {
    fn decayed(&self, now: Instant) -> f64 {
        self.per_second * (-(now - self.as_of).as_secs_f64() / TIME_CONSTANT_SECONDS).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_steady_rate_is_reached_and_then_forgotten() {
        let rates = Rates::default();
        for _ in 0..3000 {
            tokio::time::advance(Duration::from_millis(20)).await;
            rates.count([&"a"]);
        }
        assert_eq!(rates.all()[0].1.round(), 50.0);
        tokio::time::advance(Duration::from_secs(100)).await;
        assert!(rates.all().is_empty());
    }
}
