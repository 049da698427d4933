//! The rate at which this node's clients publish to each exchange, or through each binding, as an exponential moving average.

use std::{collections::HashMap, hash::Hash, sync::Mutex, time::Duration};

use alluvium_service_core::lock;
use tokio::time::Instant;

const TIME_CONSTANT_SECONDS: f64 = 10.0;
/// A lower rate counts as 0.
const MIN_RATE: f64 = 0.01;
/// Messages within this time count as simultaneous.
const RESOLUTION: Duration = Duration::from_millis(10);

pub(crate) struct Rates<K>(Mutex<HashMap<K, (f64, Instant)>>);

impl<K> Default for Rates<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

fn decayed((rate, at): (f64, Instant), now: Instant) -> f64 {
    rate * (-(now - at).as_secs_f64() / TIME_CONSTANT_SECONDS).exp()
}

impl<K: Clone + Eq + Hash> Rates<K> {
    /// Counts one message for each key.
    pub(crate) fn count<'a>(&self, keys: impl IntoIterator<Item = &'a K>)
    where
        K: 'a,
    {
        let (mut all, now) = (lock(&self.0), Instant::now());
        for key in keys {
            if let Some(known) = all.get_mut(key) {
                if now - known.1 > RESOLUTION {
                    *known = (decayed(*known, now), now);
                }
                known.0 += 1.0 / TIME_CONSTANT_SECONDS;
                continue;
            }
            if all.len() == all.capacity() {
                all.retain(|_, it| decayed(*it, now) >= MIN_RATE);
                let count = all.len();
                all.reserve(count + 1);
            }
            all.insert(key.clone(), (1.0 / TIME_CONSTANT_SECONDS, now));
        }
    }

    /// Messages per second.
    pub(super) fn all(&self) -> Vec<(K, f64)> {
        let (all, now) = (lock(&self.0), Instant::now());
        all.iter()
            .map(|(key, it)| (key.clone(), decayed(*it, now)))
            .filter(|(_, rate)| *rate >= MIN_RATE)
            .collect()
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
