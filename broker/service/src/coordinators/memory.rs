//! Bounds the state of this node's group and transaction coordinators. It outlives the requests that add it, so it is apart from their budget.
//!
//! From three quarters of the limit on, each user may add only a 32nd of it. Requests that add nothing are always served, and so is a
//! coordinator's load after a failover.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use alluvium_security::log_limit::LineLimit;
use tokio::time::Instant;

use super::Refusal;
use crate::{
    broker::{Broker, Context},
    queues::lock,
};

/// How old a count of the state may be. Until the next one, what was admitted is added to it.
const RECOUNT: Duration = Duration::from_secs(1);

pub struct StateMemory {
    limit: usize,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    bytes: usize,
    /// When the state was last counted, and the result.
    counted: Option<(Instant, usize)>,
    /// What each user has added since memory became short: up to the last count, and since then.
    added: HashMap<String, (usize, usize)>,
}

impl Usage {
    /// No user has added more than the state has grown by. Rebalances and transactions are admitted again and again, and leave nothing.
    fn recount(&mut self, bytes: usize) {
        let grown = bytes.saturating_sub(self.counted.map_or(0, |(_, before)| before));
        for (earlier, recent) in self.added.values_mut() {
            *earlier += std::mem::take(recent).min(grown);
        }
        (self.bytes, self.counted) = (bytes, Some((Instant::now(), bytes)));
    }
}

impl StateMemory {
    pub fn new(limit: usize) -> Self {
        Self { limit, usage: Mutex::default() }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Admits more state if it fits. `count` measures all that there is.
    pub fn try_add(&self, user: &str, bytes: usize, count: impl FnOnce() -> usize) -> bool {
        let usage = &mut *lock(&self.usage);
        if usage.counted.is_none_or(|(at, _)| at.elapsed() >= RECOUNT) {
            usage.recount(count());
        }
        if usage.bytes + bytes <= self.limit / 4 * 3 {
            usage.added.clear();
        } else {
            let (earlier, recent) = usage.added.get(user).copied().unwrap_or_default();
            if usage.bytes + bytes > self.limit || earlier + recent + bytes > self.limit / 32 {
                return false;
            }
            usage.added.insert(user.to_owned(), (earlier, recent + bytes));
        }
        usage.bytes += bytes;
        true
    }
}

/// Decides whether a client may add so many bytes of state.
pub fn admit(broker: &Broker, context: &Context, bytes: usize) -> Result<(), Refusal> {
    static LINES: LineLimit = LineLimit::new(5);
    let count = || broker.groups.memory() + broker.transactions.memory();
    if bytes == 0 || broker.state_memory.try_add(&context.user_or_address(), bytes, count) {
        return Ok(());
    }
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        tracing::warn!(
            user = ?context.user_or_address(),
            limit = broker.state_memory.limit,
            suppressed,
            "a new group, member, offset or transaction is rejected: the coordinators' memory, or this user's part of it, is in use. \
             Delete unused groups, or raise queued.max.request.bytes and the memory limit"
        );
    }
    Err(Refusal::Unavailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_user_leaves_room_for_others_and_freed_memory_is_used_again() {
        let memory = StateMemory::new(320);
        let fill = |user: usize| (0..).take_while(|_| memory.try_add(&user.to_string(), 1, || 0)).count();
        assert_eq!(Vec::from_iter((0..9).map(fill)), [250, 10, 10, 10, 10, 10, 10, 10, 0]);
        tokio::time::advance(RECOUNT).await;
        assert_eq!(fill(0), 250);
    }

    #[tokio::test(start_paused = true)]
    async fn only_what_stays_counts_against_a_user() {
        let memory = StateMemory::new(320);
        for (state, is_admitted) in [(250, true), (250, true), (250, true), (258, false)] {
            assert_eq!(memory.try_add("ann", 8, || state), is_admitted);
            tokio::time::advance(RECOUNT).await;
        }
    }
}
