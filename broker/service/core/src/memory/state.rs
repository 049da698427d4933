//! A limit on state that outlives the requests that create it.
//!
//! Once usage reaches 3/4 of the limit, each user may add only 1/32 of the limit.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use tokio::time::Instant;

use crate::lock;

/// How often the size of the coordinator state is measured. Between measurements, each admitted request adds its
/// estimated size to the last result.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct StateMemory {
    limit: usize,
    usage: Mutex<Usage>,
}

impl StateMemory {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, usage: Mutex::default() }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Accounts for `bytes` of new state if the limits allow it, and returns whether they do. `count` is called
    /// periodically to measure the current total in bytes.
    pub(crate) fn try_add(&self, user: &str, bytes: usize, count: impl FnOnce() -> usize) -> bool {
        let usage = &mut *lock(&self.usage);
        if usage.measured.is_none_or(|last| last.at.elapsed() >= RECOUNT_INTERVAL) {
            usage.recount(count());
        }

        let new_total = usage.bytes + bytes;
        let rationing_threshold = self.limit / 4 * 3;
        if new_total <= rationing_threshold {
            usage.added.clear();
        } else {
            let ration = self.limit / 32;
            let added = usage.added.get(user).copied().unwrap_or_default();
            if new_total > self.limit || added.earlier + added.recent + bytes > ration {
                return false;
            }
            usage.added.insert(user.to_owned(), Added { recent: added.recent + bytes, ..added });
        }

        usage.bytes = new_total;
        true
    }
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    measured: Option<Measurement>,
    /// What each user has added since usage passed 3/4 of the limit.
    added: HashMap<String, Added>,
}

#[derive(Clone, Copy)]
struct Measurement {
    at: Instant,
    bytes: usize,
}

#[derive(Clone, Copy, Default)]
struct Added {
    /// Bytes added before the last measurement.
    earlier: usize,
    /// Bytes added after it.
    recent: usize,
}

impl Usage {
    /// Records a new measurement of the state size. Rebalances and transactions are charged repeatedly but leave no
    /// lasting state, so the charges can be too high. Each user's charges since the previous measurement are therefore
    /// capped at the state's actual growth.
    fn recount(&mut self, bytes: usize) {
        let grown = bytes.saturating_sub(self.measured.map_or(0, |last| last.bytes));
        for added in self.added.values_mut() {
            added.earlier += added.recent.min(grown);
            added.recent = 0;
        }

        self.bytes = bytes;
        self.measured = Some(Measurement { at: Instant::now(), bytes });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_user_leaves_room_for_others_and_freed_memory_is_used_again() {
        let memory = StateMemory::new(320);
        let fill = |user: usize| {
            let mut added = 0;
            while memory.try_add(&user.to_string(), 1, || 0) {
                added += 1;
            }
            added
        };
        assert_eq!(Vec::from_iter((0..9).map(fill)), [250, 10, 10, 10, 10, 10, 10, 10, 0]);
        tokio::time::advance(RECOUNT_INTERVAL).await;
        assert_eq!(fill(0), 250);
    }

    #[tokio::test(start_paused = true)]
    async fn only_retained_state_counts_against_a_user() {
        let memory = StateMemory::new(320);
        for (state, is_admitted) in [(250, true), (250, true), (250, true), (258, false)] {
            assert_eq!(memory.try_add("ann", 8, || state), is_admitted);
            tokio::time::advance(RECOUNT_INTERVAL).await;
        }
    }
}
