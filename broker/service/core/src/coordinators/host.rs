//! The coordinator of one partition, as requests see it. Its own task is in `task`.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use alluvium_clock::Clock;
use consumer_groups::{Outcome, Producer};
use log_store::{LeaderEpoch, Marker, coverage};
use replication::{
    Completion, CompletionQueue, Node, Partition, ProducerKey, ProducerPosition, ReplicationError,
    VerificationGuard,
};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{Rejection, StateMachine, active::Active};
use crate::broker::Broker;

/// The coordinator of one partition, with its waiting requests and appends.
pub(crate) struct Host<M: StateMachine> {
    pub(crate) partition: Arc<Partition>,
    pub(super) node: Weak<Node>,
    pub(super) clock: Clock,
    /// Creates a state machine without any state.
    pub(super) empty: Arc<dyn Fn() -> M + Send + Sync>,
    state: Mutex<State<M>>,
    /// The token that will identify the next append. An old append may complete after the coordinator has discarded its
    /// in-memory state and reloaded. Tokens are never reused, so that such an append is not mistaken for a new one.
    next_append: AtomicU64,
    pub(super) completions: Arc<CompletionQueue>,
    /// Wakes the serving task when the state was discarded or the next deadline may have changed.
    pub(super) changed: Notify,
    /// Wakes the requests that are waiting for the partition to load.
    pub(super) loaded: Notify,
    /// Makes the serving task panic, for a test.
    #[cfg(test)]
    pub panics: std::sync::atomic::AtomicBool,
}

pub(super) enum State<M: StateMachine> {
    /// The partition is loading, or is about to.
    Loading { since: Instant },
    /// The partition cannot be read. Loading is retried indefinitely, unless the topic was deleted.
    Unreadable,
    /// Loaded and serving requests.
    Serving(Active<M>),
}

impl<M: StateMachine> State<M> {
    pub(super) fn loading() -> Self {
        Self::Loading { since: Instant::now() }
    }

    pub(super) fn active(&mut self) -> Option<&mut Active<M>> {
        match self {
            Self::Serving(active) => Some(active),
            Self::Loading { .. } | Self::Unreadable => None,
        }
    }
}

/// A request that the state machine has taken.
struct Submitted<R> {
    response: oneshot::Receiver<R>,
    has_appended: bool,
}

impl<M: StateMachine> Host<M> {
    /// The coordinator loads its state once `Host::run` is spawned.
    pub(super) fn new(
        broker: &Broker,
        partition: Arc<Partition>,
        empty: Arc<dyn Fn() -> M + Send + Sync>,
    ) -> Self {
        Self {
            partition,
            node: Arc::downgrade(&broker.node),
            clock: broker.clock.clone(),
            empty,
            state: Mutex::new(State::loading()),
            next_append: AtomicU64::new(0),
            completions: Arc::default(),
            changed: Notify::new(),
            loaded: Notify::new(),
            #[cfg(test)]
            panics: Default::default(),
        }
    }

    /// Waits for the partition to load. `timeout` counts from when loading began, not from this call. Some tools do not
    /// retry after COORDINATOR_LOAD_IN_PROGRESS. Small partitions load in milliseconds, so a short wait avoids that
    /// error.
    pub(crate) async fn wait_until_loaded(&self, timeout: Duration) {
        loop {
            // Subscribe before reading the state, so that no notification is missed.
            let loaded = self.loaded.notified();
            let since = match &*self.state() {
                State::Loading { since } => *since,
                State::Unreadable | State::Serving(_) => return,
            };
            if tokio::time::timeout_at(since + timeout, loaded).await.is_err() {
                return;
            }
        }
    }

    /// Submits a request to the state machine. The response arrives once all earlier records are committed. The channel
    /// closes without a response if the state is discarded first or the commit times out.
    ///
    /// # Errors
    /// [`Rejection::Loading`] and [`Rejection::Unavailable`].
    pub(crate) fn submit(&self, request: M::Request) -> Result<oneshot::Receiver<M::Response>, Rejection> {
        self.submit_in_transaction(request, None)
    }

    /// Like `Host::submit`, for a request that writes transactional records. The caller must first get `verification`
    /// from `Host::start_verification`, and only then ask the transaction coordinator to verify the transaction.
    ///
    /// # Errors
    /// As [`Host::submit`].
    pub(crate) fn submit_in_transaction(
        &self,
        request: M::Request,
        verification: Option<VerificationGuard>,
    ) -> Result<oneshot::Receiver<M::Response>, Rejection> {
        self.submit_inner(request, verification).map(|submitted| submitted.response)
    }

    /// Like `Host::submit`, but guarantees that the response does not come from a deposed coordinator. If the request
    /// appends records, committing them proves that this node is still the leader. Otherwise this node confirms its
    /// leadership with the other replicas. That confirmation is skipped if `may_be_stale` returns true for
    /// the response.
    ///
    /// # Errors
    /// Returns the same errors as [`Host::submit`]. Also returns [`Rejection::Remote`] if another coordinator may have
    /// taken over.
    pub(crate) async fn submit_linearizable(
        &self,
        request: M::Request,
        may_be_stale: fn(&M::Response) -> bool,
    ) -> Result<M::Response, Rejection> {
        let epoch_before = self.leader_epoch();
        let submitted = self.submit_inner(request, None)?;

        // The channel closes without a response if the coordinator discards its in-memory state, for example after
        // losing leadership.
        let response = submitted.response.await.map_err(|_| Rejection::Remote)?;
        if submitted.has_appended || may_be_stale(&response) {
            return Ok(response);
        }

        self.confirm().await?;
        if self.leader_epoch() == epoch_before { Ok(response) } else { Err(Rejection::Remote) }
    }

    fn submit_inner(
        &self,
        request: M::Request,
        verification: Option<VerificationGuard>,
    ) -> Result<Submitted<M::Response>, Rejection> {
        let mut state = self.current_state();
        let active = self.serving(&mut state)?;

        let (token, response) = active.register_request();
        let now_ms = active.now_ms(&self.clock);
        let outcome = active.machine.handle(request, token, now_ms);
        let has_appended = !outcome.records.is_empty();
        active.apply(self, outcome, verification);
        let needs_wakeup = active.needs_wakeup();
        drop(state);

        if needs_wakeup {
            self.changed.notify_one();
        }
        Ok(Submitted { response, has_appended })
    }

    /// Calls `act` with the state machine and the current time. Returns the result of `act` once the records that it
    /// produced, and all earlier records, are committed.
    ///
    /// # Errors
    /// The same errors as [`Host::submit`]. Also [`Rejection::Remote`] if the records may have been lost before being
    /// committed.
    pub(crate) async fn execute<T>(
        &self,
        act: impl FnOnce(&mut M, i64, &mut Outcome<M::Response>) -> T,
    ) -> Result<T, Rejection> {
        let (sender, committed) = oneshot::channel();
        let result = {
            let mut state = self.current_state();
            let active = self.serving(&mut state)?;

            let now_ms = active.now_ms(&self.clock);
            let mut outcome = Outcome::default();
            let result = act(&mut active.machine, now_ms, &mut outcome);
            active.apply(self, outcome, None);
            active.notify_when_committed(sender);
            result
        };
        self.changed.notify_one();

        committed.await.map_err(|_| Rejection::Remote)?;
        Ok(result)
    }

    /// Returns the token for a new append, and the completion that reports its result under that token.
    pub(super) fn next_completion(&self) -> (u64, Completion) {
        let token = self.next_append.fetch_add(1, Ordering::Relaxed);
        (token, Completion::Queue(Arc::clone(&self.completions), token))
    }

    /// The partition's current leader epoch. `None` unless this node serves it as the leader.
    fn leader_epoch(&self) -> Option<LeaderEpoch> {
        self.partition.offsets().ok().map(|offsets| offsets.epoch)
    }

    /// The loaded state, or the reason to reject a request.
    fn serving<'a>(&self, state: &'a mut State<M>) -> Result<&'a mut Active<M>, Rejection> {
        match state {
            State::Serving(active) => Ok(active),
            State::Loading { .. } if self.partition.has_remote_leader() => Err(Rejection::Remote),
            State::Loading { .. } => Err(Rejection::Loading),
            State::Unreadable => Err(Rejection::Unavailable),
        }
    }

    /// The index of this coordinator's partition.
    pub(crate) fn index(&self) -> i32 {
        self.partition.index()
    }

    /// See [`Partition::start_verification`].
    pub(crate) fn start_verification(&self, producer: Producer) -> Option<VerificationGuard> {
        self.partition.start_verification(producer.id.get(), producer.epoch)
    }

    /// The leader epoch in which the state was loaded. `None` if it is not loaded or leadership has been lost.
    pub(crate) fn epoch(&self) -> Option<LeaderEpoch> {
        self.current_state().active().map(|active| active.epoch)
    }

    /// Appends a transaction marker and applies it to the state. The receiver resolves once the marker is committed, or
    /// fails if the marker may have been lost.
    ///
    /// # Errors
    /// [`ReplicationError::NotLeader`] if the coordinator state is not loaded, or any error from
    /// [`Partition::end_transaction`].
    pub(crate) fn end_transaction(
        &self,
        producer: Producer,
        marker: Marker,
        bumped: bool,
        position: Option<&ProducerPosition>,
    ) -> Result<oneshot::Receiver<()>, ReplicationError> {
        let mut state = self.current_state();
        let active = state.active().ok_or(ReplicationError::NotLeader)?;

        let (token, completion) = self.next_completion();
        let key = ProducerKey { id: producer.id.get(), epoch: producer.epoch };
        self.partition.end_transaction(key, marker, bumped, Some(active.epoch), position, completion)?;
        let (sender, ended) = oneshot::channel();
        active.track_append(token);
        active.notify_when_committed(sender);

        let now_ms = active.now_ms(&self.clock);
        active.machine.end_transaction(producer.id, marker.commits, now_ms);
        drop(state);

        self.changed.notify_one();
        Ok(ended)
    }

    /// Modifies the state outside of a request. Does nothing while the partition is loading.
    pub(crate) fn change(&self, change: impl FnOnce(&mut M, i64) -> Outcome<M::Response>) {
        if let Some(active) = self.current_state().active() {
            let now_ms = active.now_ms(&self.clock);
            let outcome = change(&mut active.machine, now_ms);
            active.apply(self, outcome, None);
            self.changed.notify_one();
        }
    }

    /// Calls `read` with the state, which may be ahead of what is committed. Does nothing while the partition is being loaded.
    pub(crate) fn read(&self, read: impl FnOnce(&M)) {
        if let Some(active) = self.current_state().active() {
            read(&active.machine);
        }
    }

    /// Confirms leadership with the other replicas, so that a deposed coordinator cannot serve stale state.
    ///
    /// # Errors
    /// [`Rejection::Remote`].
    pub(crate) async fn confirm(&self) -> Result<(), Rejection> {
        self.partition.confirm_leadership().await.map_err(|_| Rejection::Remote)
    }

    /// Locks the state, first discarding it if it is from an earlier leader epoch.
    pub(super) fn current_state(&self) -> MutexGuard<'_, State<M>> {
        let mut state = self.state();
        if let Some(active) = state.active()
            && self.leader_epoch() != Some(active.epoch)
        {
            coverage::mark("a coordinator discards its state at the end of its epoch");
            *state = State::loading();
            self.changed.notify_one();
        }
        state
    }

    /// Locks the state, first discarding it if a panic poisoned the lock.
    pub(super) fn state(&self) -> MutexGuard<'_, State<M>> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.state.clear_poison();
            let mut state = poisoned.into_inner();
            tracing::error!(partition = ?self.partition, "reloading the coordinator after a panic");
            *state = State::loading();
            self.changed.notify_one();
            state
        })
    }

    /// Discards the state. Waiting requests fail, and `Host::run` reloads the partition, or exits if the topic was
    /// deleted.
    pub(crate) fn end(&self) {
        *self.state() = State::loading();
        self.changed.notify_one();
    }
}
