//! Limits how many old entries a node sends to replicas that are far behind: at once, and per second.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use log_store::{Threshold, coverage};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, timeout},
};

use crate::{NodeId, Partition, lock};

/// Replication to a replica is throttled if the replica is missing more than this many bytes of committed data. The
/// throttle does not apply while a commit is waiting for that replica.
pub(crate) const FAR_BEHIND: Threshold<u64> = Threshold::new("far behind", 1024..=4 << 20);
/// How many requests for such replicas may be in flight to one node, however many partitions catch up. They are large, and
/// that node's producers wait behind them.
pub(super) const MAX_CATCH_UP_IN_FLIGHT: usize = 3;
/// How often a throttled replication request checks the rate, and whether it is holding up a commit.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A request may go this early, so that late timers do not lower the rate.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// Rate-limits replication to replicas that are far behind.
#[derive(Debug)]
pub(crate) struct Throttle {
    debt: Mutex<Debt>,
    /// Keeps the waiting requests in order.
    turn: tokio::sync::Mutex<()>,
    /// By the receiving node. A request holds a slot until its response.
    slots: Mutex<BTreeMap<Option<NodeId>, Arc<Semaphore>>>,
    /// Whether replication to learners is paused.
    pub(super) paused: watch::Sender<bool>,
}

/// What has been sent ahead of the rate. It is kept in bytes rather than time, so that a new rate applies to it.
#[derive(Debug)]
struct Debt {
    bytes: f64,
    updated_at: Instant,
    /// Bytes per second.
    rate: f64,
}

impl Default for Throttle {
    fn default() -> Self {
        let debt = Debt { bytes: 0.0, updated_at: Instant::now(), rate: u64::MAX as f64 };
        Self {
            debt: Mutex::new(debt),
            turn: Default::default(),
            slots: Mutex::default(),
            paused: watch::Sender::default(),
        }
    }
}

impl Throttle {
    /// Sets the rate, in bytes per second.
    pub(crate) fn set_rate(&self, rate: u64) {
        self.debt().rate = rate.max(1) as f64;
    }

    /// Whether an operator has set a rate.
    fn has_rate(&self) -> bool {
        lock(&self.debt).rate < i64::MAX as f64
    }

    /// Locks the debt, less what the rate has paid off by now.
    fn debt(&self) -> MutexGuard<'_, Debt> {
        let mut debt = lock(&self.debt);
        let now = Instant::now();
        let paid_off = debt.rate * (now - debt.updated_at).as_secs_f64();
        debt.bytes = (debt.bytes - paid_off).max(0.0);
        debt.updated_at = now;
        debt
    }

    /// Pauses or resumes all reassignment traffic.
    pub(crate) fn pause(&self, paused: bool) {
        self.paused.send_if_modified(|was| std::mem::replace(was, paused) != paused);
    }

    fn slots_of(&self, node: Option<NodeId>) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(MAX_CATCH_UP_IN_FLIGHT));
        Arc::clone(lock(&self.slots).entry(node).or_insert_with(new))
    }

    /// A slot for a request to `node`, if no rate is set and one is free.
    pub(super) fn admit_at_once(&self, node: Option<NodeId>) -> Option<OwnedSemaphorePermit> {
        if self.has_rate() { None } else { self.slots_of(node).try_acquire_owned().ok() }
    }

    /// Waits until the rate limit admits `bytes`, and for `slots`. Returns without them once `is_urgent` returns true.
    pub(super) async fn admit(
        &self,
        node: Option<NodeId>,
        slots: usize,
        bytes: u64,
        is_urgent: impl Fn() -> bool,
    ) -> Option<OwnedSemaphorePermit> {
        if bytes == 0 || is_urgent() {
            return None;
        }

        let admitted = async {
            let turn = self.turn.lock().await;
            while let Err(wait) = self.try_take(bytes) {
                tokio::time::sleep(wait.min(CHECK_INTERVAL)).await;
            }
            drop(turn);
            self.slots_of(node).acquire_many_owned(slots as u32).await.ok()
        };
        let mut admitted = pin!(admitted);

        loop {
            match timeout(CHECK_INTERVAL, &mut admitted).await {
                Ok(slot) => return slot,
                Err(_) if is_urgent() => return None,
                Err(_) => {}
            }
        }
    }

    /// Adds `bytes` to the debt if that is nearly paid off. Otherwise returns how long to wait.
    fn try_take(&self, bytes: u64) -> Result<(), Duration> {
        let mut debt = self.debt();
        let wait = Duration::from_secs_f64(debt.bytes / debt.rate);
        if wait > TIMER_SLACK {
            return Err(wait - TIMER_SLACK);
        }

        debt.bytes += bytes as f64;
        Ok(())
    }
}

/// The most that a follower may be sent at once on account of the partition's new writes, in bytes.
const MAX_CREDIT: i64 = 64 << 20;

/// Decides how much of one follower's traffic counts against the throttle. Only the old entries do: the follower gets the
/// partition's new writes on top, so that it catches up even if those exceed the throttle.
#[derive(Debug, Default)]
pub(super) struct CatchUpMeter {
    /// The bytes that the follower lacked after the previous request, if it was far behind.
    missing: Option<u64>,
    /// The bytes that were written to the partition meanwhile, and have not been sent for free yet.
    credit: i64,
}

impl CatchUpMeter {
    /// Whether the follower was [`FAR_BEHIND`] at the last request.
    pub(super) fn is_far_behind(&self) -> bool {
        self.missing.is_some()
    }

    /// For a request of `bytes` to a follower whose log ends at index `last`: the bytes to throttle, or `None` if the
    /// follower is not [`FAR_BEHIND`].
    pub(super) fn charge(&mut self, leader: &Partition, last: u64, bytes: u64) -> Option<u64> {
        let log = leader.log();
        let missing = log.bytes_after(last);
        let uncommitted = || log.bytes_after(leader.committed().map_or(0, |committed| committed.index));
        if missing <= FAR_BEHIND.get() || missing.saturating_sub(uncommitted()) <= FAR_BEHIND.get() {
            *self = Self::default();
            return None;
        }
        coverage::mark("a follower is far behind");

        // What the follower newly lacks was written since the previous request. `missing` is an estimate, so
        // the difference can be negative.
        let written = self.missing.map_or(0, |before| missing.cast_signed() - before.cast_signed());
        self.missing = Some(missing.saturating_sub(bytes));
        self.credit = (self.credit + written).clamp(-FAR_BEHIND.get().cast_signed(), MAX_CREDIT);

        let free = self.credit.clamp(0, bytes.cast_signed());
        self.credit -= free;
        Some(bytes - free.cast_unsigned())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn all_partitions_share_the_slots_of_a_receiving_node() {
        let throttle = Throttle::default();
        let mut slots: Vec<_> = std::iter::from_fn(|| throttle.admit_at_once(Some(NodeId(2)))).collect();
        assert_eq!(slots.len(), MAX_CATCH_UP_IN_FLIGHT);
        assert!(throttle.admit_at_once(Some(NodeId(3))).is_some(), "a slow node holds up no other");
        assert!(
            throttle.admit(Some(NodeId(2)), 1, 1, || true).now_or_never().is_some(),
            "a commit waits for no slot"
        );

        let mut waiting = pin!(throttle.admit(Some(NodeId(2)), 1, 1, || false));
        assert!((&mut waiting).now_or_never().is_none());
        slots.pop();
        assert!(waiting.await.is_some());
    }
}
