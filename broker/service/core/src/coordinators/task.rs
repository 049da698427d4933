//! A coordinator's own task: loads the state, sends responses as appends commit, and runs the state machine's timers.

use std::{pin::pin, sync::Arc, time::Duration};

use log_store::Threshold;
use replication::{AppendResult, FetchWaiter, ReplicationError};
use tokio::time::Instant;

use super::{
    Host, StateMachine,
    active::{Active, REPLACEMENT_CHECK},
    host::State,
    load::Loaded,
};
use crate::tasks;

/// Delay between appending a state snapshot and deleting the log records that precede it. This limits how often a busy
/// partition takes snapshots, and gives followers and consumers time to read past the records to be deleted.
const TRIM_DELAY: Threshold<Duration> =
    Threshold::new("coordinator trim delay", Duration::from_millis(50)..=Duration::from_secs(1));
/// A load that takes longer than this is logged.
const SLOW_LOAD: Duration = Duration::from_secs(1);
/// Delay before retrying a failed load.
const RELOAD_DELAY: Duration = Duration::from_millis(200);
/// The time between ticks if the state machine has no deadline.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(3_600);

impl<M: StateMachine> Host<M> {
    /// Loads the coordinator's state from the partition and serves requests. Reloads the state whenever it has been
    /// discarded. Returns once another node leads the partition, the topic is deleted, or this node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let partition = &self.partition;
        loop {
            let started = Instant::now();
            let host = Arc::clone(&self);
            let result = match tokio::task::spawn_blocking(move || host.load()).await {
                Ok(result) => result,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    // The runtime is shutting down.
                    Err(_) => return,
                },
            };

            match result {
                Ok(loaded) => {
                    let took = started.elapsed();
                    if took > SLOW_LOAD {
                        tracing::info!(
                            ?partition,
                            log_bytes = loaded.log_bytes,
                            "the coordinator took {took:.1?} to load"
                        );
                    }
                    self.begin(loaded);
                    self.serve().await;
                }
                Err(ReplicationError::NotLeader) if partition.has_remote_leader() => {
                    tracing::debug!(?partition, "another node is the coordinator");
                    self.loaded.notify_waiters();
                    return;
                }
                Err(ReplicationError::TopicDeleted) => {
                    tracing::debug!(?partition, "stopping the coordinator: its topic was deleted");
                    self.mark_unreadable();
                    return;
                }
                Err(ReplicationError::Stopping) => {
                    self.mark_unreadable();
                    return;
                }
                Err(error @ ReplicationError::Storage(_)) => {
                    let was_unreadable = matches!(self.mark_unreadable(), State::Unreadable);
                    if !was_unreadable {
                        tracing::warn!(
                            ?partition,
                            "the coordinator of this partition is unavailable: {error}"
                        );
                    }
                }
                Err(error) => {
                    tracing::debug!(?partition, "failed to load the coordinator; will retry: {error}")
                }
            }
            tokio::time::sleep(RELOAD_DELAY).await;
        }
    }

    /// Marks the partition as unreadable and wakes the requests waiting for it to load. Returns the previous state.
    fn mark_unreadable(&self) -> State<M> {
        let before = std::mem::replace(&mut *self.state(), State::Unreadable);
        self.loaded.notify_waiters();
        before
    }

    /// Starts serving a loaded state machine. `StateMachine::loaded` reads the topic metadata, and `Host::change` may
    /// report a topic change just after that read. To avoid missing such a change, this function locks `self.state`
    /// first.
    fn begin(&self, loaded: Loaded<M>) {
        let mut state = self.state();
        let mut active = Active::new(loaded.machine, loaded.epoch, loaded.log_bytes, &self.clock);
        let outcome = active.machine.loaded(self.clock.now_ms());
        active.apply(self, outcome, None);

        *state = State::Serving(active);
        self.loaded.notify_waiters();
    }

    /// Runs until the state is discarded. Sends responses when their appends are committed, and runs the state
    /// machine's timers.
    async fn serve(self: &Arc<Self>) {
        let mut finished: Vec<(u64, AppendResult)> = Vec::new();
        // The loss of leadership wakes a partition's waiters.
        let waiter = Arc::new(FetchWaiter::default());
        self.partition.wait(&waiter);
        let mut timer = pin!(tokio::time::sleep(IDLE_TICK_INTERVAL));
        // While requests keep coming, the timer runs anyway, so that they need not wake this task.
        let mut busy_until = Instant::now();

        loop {
            #[cfg(test)]
            assert!(!self.panics.swap(false, std::sync::atomic::Ordering::SeqCst), "planted");

            // Requests whose appends were committed before the epoch ended still get their responses.
            self.completions.drain(&mut finished);
            let now = Instant::now();
            if !finished.is_empty() {
                busy_until = now + REPLACEMENT_CHECK;
            }
            for (token, result) in finished.drain(..) {
                self.finish(token, result);
            }

            let (deadline_ms, next_overdue_check) = {
                let mut state = self.current_state();
                let Some(active) = state.active() else { return };
                let deadline_ms = active.machine.next_deadline();
                let until_idle = (now < busy_until).then(|| busy_until - now);
                let next_check = active.fail_overdue(|| self.may_be_replaced()).or(until_idle);
                active.watched_deadline_ms = next_check.map(|_| deadline_ms.unwrap_or(i64::MAX));
                (deadline_ms, next_check)
            };
            let until_tick =
                deadline_ms.map_or(IDLE_TICK_INTERVAL, |deadline_ms| self.time_until(deadline_ms));
            let wait = until_tick.min(next_overdue_check.unwrap_or(Duration::MAX));
            timer.as_mut().reset(now + wait);

            tokio::select! {
                () = self.completions.finished() => {}
                () = waiter.wake.notified() => {}
                () = self.changed.notified() => {}
                () = &mut timer => self.tick(),
            }
        }
    }

    /// Whether another node may have become the coordinator.
    fn may_be_replaced(&self) -> bool {
        self.node.upgrade().is_none_or(|node| node.may_be_replaced(&self.partition))
    }

    /// Zero if the deadline has passed.
    fn time_until(&self, deadline_ms: i64) -> Duration {
        Duration::from_millis((deadline_ms - self.clock.now_ms()).max(0).unsigned_abs())
    }

    fn tick(&self) {
        self.change(|machine, now_ms| {
            machine.delay_expiry(self.clock.expiry_delay_ms());
            machine.tick(now_ms)
        });
    }

    /// Handles the result of one append. If it failed, the state is discarded.
    fn finish(self: &Arc<Self>, token: u64, result: AppendResult) {
        let mut state = self.state();
        let Some(active) = state.active() else { return };
        // An unknown token means that the append was started before the coordinator last discarded its in-memory state,
        // so ignore it.
        let Some(appends_before) = active.appends_before(token) else { return };

        let failure = match result {
            Ok(appended) if appends_before == 0 => {
                active.acknowledge_oldest();
                let trim_offset = active.advance_rewrite(token, appended.base_offset);
                match trim_offset {
                    Some(offset) => drop(tasks::spawn(Arc::clone(self).trim(offset))),
                    None => active.rewrite_if_long(self),
                }
                return;
            }
            Ok(_) => "an append was committed before an earlier one".to_owned(),
            // The failed append need not be the oldest: an append that is rejected immediately completes before earlier
            // ones that are still in flight.
            Err(error) => error.to_string(),
        };

        tracing::warn!(partition = ?self.partition, "reloading the coordinator: {failure}");
        *state = State::loading();
    }

    /// Trims the records that precede the state snapshot at `offset`. The snapshot is fully committed, so trimming is
    /// safe even if the leader epoch has changed since.
    async fn trim(self: Arc<Self>, offset: i64) {
        tokio::time::sleep(TRIM_DELAY.get()).await;
        let trimmed = self.partition.trim(offset).await;
        if let Err(error @ ReplicationError::Storage(_)) = &trimmed {
            tracing::warn!(partition = ?self.partition, "failed to trim the coordinator's log: {error}");
        }

        if let Some(active) = self.state().active() {
            active.end_rewrite(&self, offset, trimmed.is_ok());
        }
    }
}
