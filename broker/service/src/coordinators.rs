//! The coordinator runtime: runs one replicated state machine for each partition of an internal topic.
//!
//! ```text
//! request -> StateMachine::handle (in memory) -> records -> Partition::append ---> committed
//!                    |                                                                 |
//!                    +--> responses, attached to the newest uncommitted append --------+--> sent
//! ```
//! Operations are pipelined. Each takes effect when its records are appended, and every response, even to a
//! read, waits until all earlier records are committed. If an append fails, the in-memory state is ahead of the
//! log, so the state is discarded, waiting requests fail with NOT_COORDINATOR (clients then rediscover the
//! coordinator), and the partition is reloaded. The same happens after a panic, which may have left the state
//! inconsistent. Requests also fail with NOT_COORDINATOR if their append is not committed within
//! `COMMIT_TIMEOUT`, but the state is kept, because the append may still commit.
//!
//! The state is valid for one leader epoch. It is discarded as soon as that epoch ends, and a new leader loads it without
//! waiting for a request (`kinds::follow_cluster`).
//!
//! The log's size is limited by *rewrites* instead of compaction. When the log grows beyond `rewrite_above`, the
//! coordinator appends a snapshot of its live state as ordinary records. Once the whole snapshot is committed, the
//! records before the snapshot are trimmed. Failover time therefore depends on the size of the state, not on the age of
//! the cluster.
//!
//! Invariants: records are appended in operation order (under the same lock); no response exposes uncommitted state;
//! only one task at a time loads a partition.
//!
//! Reading order: `state_machine`, this file (finds or starts a coordinator), `host` (takes requests), `active` (appends,
//! responses and rewrites), `task` (commits and timers), `load`.

pub(crate) mod kinds;
mod load;
pub(crate) mod memory;

use std::{
    collections::{HashMap, hash_map::Entry},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use consumer_groups::partition_for;
use replication::Partition;
use uuid::Uuid;

pub(crate) use self::{batches::batches, host::Host, state_machine::StateMachine};
use crate::{broker::Broker, context::Context, partitions::Lookup, tasks};

/// Delay before reloading after the coordinator's task panics. It is long because every panic is logged.
const PANIC_DELAY: Duration = Duration::from_secs(10);

pub(crate) fn register(broker: &mut Broker) {
    memory::register(broker);
    if broker.config.peers.is_some() {
        broker.add_task("coordinator loading", kinds::follow_cluster);
    }
}

/// Why a coordinator cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// This node is not, or is no longer, the coordinator for the requested ID.
    Remote,
    /// The coordinator is still reading its partition.
    Loading,
    /// The coordinator's partition cannot be read, or there is no memory for more state.
    Unavailable,
}

/// This node's coordinators for the partitions of one internal topic.
pub(crate) struct Coordinators<M: StateMachine> {
    pub(crate) panic_delay: Duration,
    topic: &'static str,
    empty: Arc<dyn Fn() -> M + Send + Sync>,
    hosts: Arc<Mutex<Hosts<M>>>,
}

/// The running coordinators, keyed by topic ID and partition index. The topic ID is needed because a topic may be
/// deleted and recreated.
type Hosts<M> = HashMap<(Uuid, i32), Arc<Host<M>>>;

impl<M: StateMachine> Coordinators<M> {
    /// Each coordinator starts lazily, on its first request or on a call to `Coordinators::all`. The `empty` closure
    /// creates a coordinator's initial state machine.
    pub(crate) fn new(topic: &'static str, empty: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self { panic_delay: PANIC_DELAY, topic, empty: Arc::new(empty), hosts: Arc::default() }
    }

    /// The coordinator of a group or a transactional id.
    ///
    /// # Errors
    /// [`Rejection::Remote`].
    pub(crate) fn of(&self, broker: &Broker, id: &str) -> Result<Arc<Host<M>>, Rejection> {
        let topic = broker.partitions.topic(self.topic).ok_or(Rejection::Remote)?;
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);
        self.at(broker, partition_for(id, count))
    }

    /// The coordinator of a partition.
    ///
    /// # Errors
    /// [`Rejection::Remote`].
    pub(crate) fn at(&self, broker: &Broker, index: i32) -> Result<Arc<Host<M>>, Rejection> {
        let topic = broker.partitions.topic(self.topic).ok_or(Rejection::Remote)?;
        match broker.partitions.partition(&topic, index) {
            Lookup::Here(partition)
                if !partition.has_remote_leader() && !broker.node.may_be_replaced(&partition) =>
            {
                self.host(broker, topic.info.id, index, partition).ok_or(Rejection::Remote)
            }
            Lookup::Here(_) | Lookup::Remote | Lookup::Unknown => Err(Rejection::Remote),
        }
    }

    /// Returns all coordinators on this node, starting those that are not running yet.
    pub(crate) fn all(&self, broker: &Broker) -> Vec<Arc<Host<M>>> {
        let Some(topic) = broker.partitions.topic(self.topic) else { return Vec::new() };
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);

        let mut hosts = Vec::new();
        for index in 0..count {
            if let Lookup::Here(partition) = broker.partitions.partition(&topic, index)
                && !partition.has_remote_leader()
                && let Some(host) = self.host(broker, topic.info.id, index, partition)
            {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Sums a value over all loaded coordinators.
    pub(crate) fn sum(&self, value: fn(&M) -> usize) -> usize {
        let hosts: Vec<_> = lock(&self.hosts).values().cloned().collect();
        let mut sum = 0;
        for host in &hosts {
            host.read(|machine| sum += value(machine));
        }
        sum
    }

    /// Checks the coordinator memory limit for a request on the group or transactional ID `id`. `growth` estimates how
    /// many bytes of state the request adds.
    pub(crate) fn admit(
        &self,
        broker: &Broker,
        context: &Context,
        id: &str,
        growth: impl FnOnce(&M) -> usize,
    ) -> Result<(), Rejection> {
        let mut bytes = 0;
        if let Ok(host) = self.of(broker, id) {
            host.read(|machine| bytes = growth(machine));
        }
        memory::admit(broker, context, bytes)
    }

    /// Stops the coordinators of a deleted topic.
    pub(crate) fn end_of(&self, topic: Uuid) {
        let hosts = lock(&self.hosts);
        let ending: Vec<_> =
            hosts.iter().filter(|((id, _), _)| *id == topic).map(|(_, host)| Arc::clone(host)).collect();
        drop(hosts);
        for host in ending {
            host.end();
        }
    }

    /// How many coordinators there are, loaded or not.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.hosts).len()
    }

    /// Returns or starts the coordinator of a replica. `None` if the replica has been replaced.
    fn host(
        &self,
        broker: &Broker,
        topic: Uuid,
        index: i32,
        partition: Arc<Partition>,
    ) -> Option<Arc<Host<M>>> {
        let mut hosts = lock(&self.hosts);

        // If the partition was reassigned away from this node and then back, the node has a new replica. The old
        // replica's coordinator can no longer serve requests, so remove that coordinator.
        if let Entry::Occupied(old) = hosts.entry((topic, index))
            && !Arc::ptr_eq(&old.get().partition, &partition)
        {
            // The caller may be the one that holds the old replica.
            let current = broker.node.partition(topic, index)?;
            if !Arc::ptr_eq(&current, &partition) {
                return None;
            }
            old.remove().end();
        }

        let host = hosts.entry((topic, index)).or_insert_with(|| self.start_host(broker, partition));
        Some(Arc::clone(host))
    }

    /// Creates a coordinator and spawns its task. The task is restarted after a panic. When it returns, the coordinator
    /// is removed from `hosts`.
    fn start_host(&self, broker: &Broker, partition: Arc<Partition>) -> Arc<Host<M>> {
        let host = Arc::new(Host::new(broker, partition, Arc::clone(&self.empty)));

        let running = Arc::clone(&host);
        let hosts = Arc::clone(&self.hosts);
        let panic_delay = self.panic_delay;
        tasks::spawn_on(host.partition.runtime(), async move {
            while let Err(error) = tasks::spawn(Arc::clone(&running).run()).await
                && error.is_panic()
            {
                tracing::error!(partition = ?running.partition, "reloading the coordinator: {error}");
                running.end();
                tokio::time::sleep(panic_delay).await;
            }
            lock(&hosts).retain(|_, host| !Arc::ptr_eq(host, &running));
        });
        host
    }
}

impl<M: StateMachine> fmt::Debug for Coordinators<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinators").field("topic", &self.topic).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

mod state_machine {
    //! What the coordinator runtime needs from the state that it replicates.

    use consumer_groups::{Outcome, Record, Token};

    /// The coordinator state of one partition. Implementations are synchronous, read no clock and only modify memory. They
    /// return records that describe their changes, which the coordinator runtime (`Host`) appends to the log. Replaying
    /// those records must reproduce the same state.
    pub(crate) trait StateMachine: Send + 'static {
        type Request: Send;
        type Response: Send + 'static;

        /// Applies one record of the partition; called in order of offset.
        ///
        /// # Errors
        /// The record cannot be decoded. The state is left unchanged.
        fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), String>;

        /// Replays one record that belongs to a producer's transaction. The transaction may later turn out to be aborted.
        ///
        /// # Errors
        /// As [`StateMachine::replay`].
        fn replay_in_transaction(
            &mut self,
            _producer: (i64, i16),
            _key: &[u8],
            _value: Option<&[u8]>,
        ) -> Result<(), String> {
            Err("this topic has no transactions".to_owned())
        }

        /// Called when a producer's transaction commits or aborts, including during replay.
        fn end_transaction(&mut self, _producer_id: i64, _commits: bool, _now_ms: i64) {}

        /// Called after the whole partition has been replayed, before any request or tick.
        fn loaded(&mut self, now_ms: i64) -> Outcome<Self::Response>;

        /// Handles a request. The response is tagged with `token` and may be returned in a later `Outcome`.
        fn handle(&mut self, request: Self::Request, token: Token, now_ms: i64) -> Outcome<Self::Response>;

        /// When [`StateMachine::tick`] is next due. Any other method call may change this.
        fn next_deadline(&self) -> Option<i64>;

        /// Called before each tick. Stored state must expire `ms` later, because the clock may be that far ahead.
        fn delay_expiry(&mut self, _ms: i64) {}

        /// Does the work that is due at `now_ms`.
        fn tick(&mut self, now_ms: i64) -> Outcome<Self::Response>;

        /// Shifts all deadlines by `by_ms` after a system clock adjustment, so that timeouts keep their duration.
        fn on_clock_jump(&mut self, by_ms: i64);

        /// The total size of the keys and values that `snapshot_records` would return.
        fn live_bytes(&self) -> usize;

        /// A snapshot of the whole state, as records.
        fn snapshot_records(&self) -> Vec<Record>;
    }
}

mod host {
    //! The coordinator of one partition, as requests see it. Its own task is in `task`.

    use std::{
        sync::{
            Arc, Mutex, MutexGuard, Weak,
            atomic::{AtomicU64, Ordering},
        },
        time::Duration,
    };

    use consumer_groups::Outcome;
    use log_store::{Marker, coverage};
    use replication::{
        Completion, CompletionQueue, Node, Partition, ProducerPosition, ReplicationError, VerificationGuard,
    };
    use tokio::{
        sync::{Notify, oneshot},
        time::Instant,
    };

    use super::{Rejection, StateMachine, active::Active};
    use crate::{broker::Broker, clock::Clock};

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
        pub(crate) fn submit(
            &self,
            request: M::Request,
        ) -> Result<oneshot::Receiver<M::Response>, Rejection> {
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
        /// leadership with the other replicas. That confirmation is skipped if `is_retriable` returns true for the
        /// response.
        ///
        /// # Errors
        /// Returns the same errors as [`Host::submit`]. Also returns [`Rejection::Remote`] if another coordinator may have
        /// taken over.
        pub(crate) async fn submit_linearizable(
            &self,
            request: M::Request,
            is_retriable: fn(&M::Response) -> bool,
        ) -> Result<M::Response, Rejection> {
            let epoch_before = self.leader_epoch();
            let submitted = self.submit_inner(request, None)?;

            // The channel closes without a response if the coordinator discards its in-memory state, for example after
            // losing leadership.
            let response = submitted.response.await.map_err(|_| Rejection::Remote)?;
            if submitted.has_appended || is_retriable(&response) {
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
            drop(state);

            self.changed.notify_one();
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
        fn leader_epoch(&self) -> Option<i32> {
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
        pub(crate) fn start_verification(
            &self,
            (producer_id, epoch): (i64, i16),
        ) -> Option<VerificationGuard> {
            self.partition.start_verification(producer_id, epoch)
        }

        /// The leader epoch in which the state was loaded. `None` if it is not loaded or leadership has been lost.
        pub(crate) fn epoch(&self) -> Option<i32> {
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
            producer: (i64, i16),
            marker: Marker,
            bumped: bool,
            position: Option<&ProducerPosition>,
        ) -> Result<oneshot::Receiver<()>, ReplicationError> {
            let mut state = self.current_state();
            let active = state.active().ok_or(ReplicationError::NotLeader)?;

            let (token, completion) = self.next_completion();
            self.partition.end_transaction(
                producer,
                marker,
                bumped,
                Some(active.epoch),
                position,
                completion,
            )?;
            let (sender, ended) = oneshot::channel();
            active.track_append(token);
            active.notify_when_committed(sender);

            let (producer_id, _) = producer;
            let now_ms = active.now_ms(&self.clock);
            active.machine.end_transaction(producer_id, marker.commits, now_ms);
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
}

mod active {
    //! A loaded state machine, with its uncommitted appends, the requests that wait for them, and the rewrite of its log.

    use std::{
        collections::{HashMap, VecDeque},
        time::Duration,
    };

    use consumer_groups::{Outcome, Record, Token};
    use log_store::{Threshold, coverage};
    use replication::VerificationGuard;
    use tokio::{sync::oneshot, time::Instant};

    use super::{Host, StateMachine, batches};
    use crate::clock::Clock;

    /// A coordinator log below this size is not replaced by a snapshot of its state. A new coordinator may therefore have
    /// to replay this much per partition, even if the state is small.
    const REWRITE_ABOVE: Threshold<u64> = Threshold::new("coordinator rewrite", 2048..=256 << 10);
    /// A log is rewritten only once it is this many times as large as the live state.
    const REWRITE_FACTOR: u64 = 4;
    /// How long requests wait for the commit of an append; the default of Kafka's `offsets.commit.timeout.ms`.
    const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
    /// How often to check whether another node may have become coordinator, so that waiting requests can fail before
    /// `COMMIT_TIMEOUT`.
    const REPLACEMENT_CHECK: Duration = Duration::from_millis(500);
    /// Once corrections to the wall clock add up to this many milliseconds, the state machine's deadlines are shifted to
    /// match. Anything less is too small to affect a session timeout.
    const CLOCK_STEP_MS: i64 = 100;

    /// A loaded state machine.
    pub(super) struct Active<M: StateMachine> {
        pub(super) machine: M,
        /// The leader epoch in which the state was loaded.
        pub(super) epoch: i32,
        /// The requests to which the state machine has not responded yet.
        responders: HashMap<Token, oneshot::Sender<M::Response>>,
        next_token: u64,
        /// Appends that are not committed, oldest first.
        appends: VecDeque<Append<M::Response>>,
        /// The size of the partition's log in bytes, which is how much a reload would replay.
        log_bytes: u64,
        rewrite: Option<Rewrite>,
        /// The clock correction that has already been applied to all deadlines.
        correction_ms: i64,
    }

    /// An uncommitted append and the responses that are waiting for it.
    struct Append<R> {
        token: u64,
        started: Instant,
        responses: Vec<(oneshot::Sender<R>, R)>,
        /// Callers that already have their result and only need to be notified of the commit.
        waiting: Vec<oneshot::Sender<()>>,
    }

    impl<R> Append<R> {
        fn new(token: u64) -> Self {
            Self { token, started: Instant::now(), responses: Vec::new(), waiting: Vec::new() }
        }

        /// Tells all who wait that the append is committed. Some may have stopped waiting.
        fn acknowledge(self) {
            for waiting in self.waiting {
                let _ = waiting.send(());
            }
            for (responder, response) in self.responses {
                let _ = responder.send(response);
            }
        }

        /// Fails all who wait, by closing their channels.
        fn abandon(&mut self) {
            self.responses = Vec::new();
            self.waiting = Vec::new();
        }
    }

    /// A log rewrite in progress. A snapshot of the state has been appended, but the records before the snapshot have not
    /// been trimmed yet.
    struct Rewrite {
        /// A snapshot is written as a series of appends. These are the tokens of the first and the last append.
        first_token: u64,
        last_token: u64,
        /// The offset at which the snapshot starts. `None` until the snapshot's first append is committed.
        offset: Option<i64>,
        /// The size in bytes of the log before the snapshot. These bytes are included in `Active::log_bytes`.
        superseded_bytes: u64,
    }

    impl<M: StateMachine> Active<M> {
        pub(super) fn new(machine: M, epoch: i32, log_bytes: u64, clock: &Clock) -> Self {
            let (_, correction_ms) = clock.now_and_correction_ms();
            Self {
                machine,
                epoch,
                responders: HashMap::new(),
                next_token: 0,
                appends: VecDeque::new(),
                log_bytes,
                rewrite: None,
                correction_ms,
            }
        }

        /// Returns the current time for the state machine. First shifts its deadlines by any new clock correction, so that
        /// clock adjustments do not affect timeouts.
        pub(super) fn now_ms(&mut self, clock: &Clock) -> i64 {
            let (now_ms, correction_ms) = clock.now_and_correction_ms();
            let moved_ms = correction_ms - self.correction_ms;
            if moved_ms.abs() >= CLOCK_STEP_MS {
                self.machine.on_clock_jump(moved_ms);
                self.correction_ms = correction_ms;
            }
            now_ms
        }

        /// Registers a request. Returns its token for the state machine, and the channel on which the response will arrive.
        pub(super) fn register_request(&mut self) -> (Token, oneshot::Receiver<M::Response>) {
            let token = Token(self.next_token);
            self.next_token += 1;

            let (responder, receiver) = oneshot::channel();
            self.responders.insert(token, responder);
            (token, receiver)
        }

        /// Appends the records of `outcome`. Its responses are sent once all appends so far are committed.
        pub(super) fn apply(
            &mut self,
            host: &Host<M>,
            outcome: Outcome<M::Response>,
            verification: Option<VerificationGuard>,
        ) {
            self.append(host, &outcome.records, verification);

            for (token, response) in outcome.replies {
                let Some(responder) = self.responders.remove(&token) else { continue };
                match self.appends.back_mut() {
                    Some(newest) => newest.responses.push((responder, response)),
                    // This fails if the client has closed its connection.
                    None => drop(responder.send(response)),
                }
            }
        }

        fn append(&mut self, host: &Host<M>, records: &[Record], verification: Option<VerificationGuard>) {
            for batch in batches(records, host.clock.now_ms()) {
                let (token, completion) = host.next_completion();
                self.track_append(token);
                self.log_bytes += batch.size() as u64;
                host.partition.append_in_epoch(self.epoch, batch, completion, verification);
            }
        }

        /// Makes later responses wait for the append with this token.
        pub(super) fn track_append(&mut self, token: u64) {
            self.appends.push_back(Append::new(token));
        }

        /// Notifies `sender` once all appends so far are committed.
        pub(super) fn notify_when_committed(&mut self, sender: oneshot::Sender<()>) {
            match self.appends.back_mut() {
                Some(newest) => newest.waiting.push(sender),
                None => _ = sender.send(()),
            }
        }

        /// How many uncommitted appends precede the one with this token. `None` if the token is unknown.
        pub(super) fn appends_before(&self, token: u64) -> Option<usize> {
            self.appends.iter().position(|append| append.token == token)
        }

        /// Sends the responses of the oldest append, which has committed.
        pub(super) fn acknowledge_oldest(&mut self) {
            if let Some(oldest) = self.appends.pop_front() {
                oldest.acknowledge();
            }
        }

        /// Fails the requests whose append has not committed in time, for example because the leader lost its quorum.
        /// Returns the time until the next check, or `None` if no request is left to wait.
        pub(super) fn fail_overdue(&mut self, may_be_replaced: impl Fn() -> bool) -> Option<Duration> {
            for append in &mut self.appends {
                let waited = append.started.elapsed();
                let is_overdue =
                    waited >= COMMIT_TIMEOUT || (waited >= REPLACEMENT_CHECK && may_be_replaced());
                if !is_overdue {
                    // The remaining appends are newer still.
                    return Some(REPLACEMENT_CHECK.min(COMMIT_TIMEOUT - waited));
                }
                append.abandon();
            }
            None
        }

        /// Appends a snapshot of the live state if the log has grown much larger than the state.
        pub(super) fn rewrite_if_long(&mut self, host: &Host<M>) {
            if self.rewrite.is_some() || self.log_bytes <= rewrite_above(self.machine.live_bytes()) {
                return;
            }

            // While appends are in flight, the partition may not know yet that a transaction is open. A snapshot that
            // contains transactional offset commits is therefore postponed until no append is in flight.
            let records = self.machine.snapshot_records();
            let has_open_transaction = || records.iter().any(|record| record.transaction.is_some());
            if records.is_empty() || (!self.appends.is_empty() && has_open_transaction()) {
                return;
            }
            coverage::mark_if(
                "a coordinator rewrites its log with an open transaction",
                has_open_transaction,
            );

            let superseded_bytes = self.log_bytes;
            let earlier_appends = self.appends.len();
            self.append(host, &records, None);
            if let (Some(first), Some(last)) = (self.appends.get(earlier_appends), self.appends.back()) {
                self.rewrite = Some(Rewrite {
                    first_token: first.token,
                    last_token: last.token,
                    offset: None,
                    superseded_bytes,
                });
            }
        }

        /// Called when an append has committed. A state snapshot may span several appends. If this append was a snapshot's
        /// last, returns the offset to trim the log to.
        pub(super) fn completes_rewrite(&mut self, token: u64, base_offset: i64) -> Option<i64> {
            let rewrite = self.rewrite.as_mut()?;
            if token == rewrite.first_token {
                rewrite.offset = Some(base_offset);
            }
            if token == rewrite.last_token { rewrite.offset } else { None }
        }

        /// Ends the rewrite whose snapshot starts at `offset`, after the attempt to trim the log. Does nothing if the state
        /// has been reloaded since that rewrite began.
        pub(super) fn end_rewrite(&mut self, host: &Host<M>, offset: i64, is_trimmed: bool) {
            let Some(rewrite) = self.rewrite.take_if(|rewrite| rewrite.offset == Some(offset)) else {
                return;
            };
            if is_trimmed {
                self.log_bytes = self.log_bytes.saturating_sub(rewrite.superseded_bytes);
                self.rewrite_if_long(host);
            }
        }
    }

    /// The log size above which the log is replaced by a snapshot of the state.
    fn rewrite_above(live_bytes: usize) -> u64 {
        REWRITE_ABOVE.get().max(live_bytes as u64 * REWRITE_FACTOR)
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        /// A state machine whose one deadline is the time of its last tick.
        struct Alarm(i64);

        impl StateMachine for Alarm {
            type Request = ();
            type Response = ();

            fn replay(&mut self, _: &[u8], _: Option<&[u8]>) -> Result<(), String> {
                Ok(())
            }

            fn loaded(&mut self, now_ms: i64) -> Outcome<()> {
                self.tick(now_ms)
            }

            fn handle(&mut self, (): (), token: Token, _: i64) -> Outcome<()> {
                Outcome { replies: vec![(token, ())], ..Outcome::default() }
            }

            fn next_deadline(&self) -> Option<i64> {
                Some(self.0)
            }

            fn tick(&mut self, now_ms: i64) -> Outcome<()> {
                self.0 = now_ms;
                Outcome::default()
            }

            fn on_clock_jump(&mut self, by_ms: i64) {
                self.0 += by_ms;
            }

            fn live_bytes(&self) -> usize {
                0
            }

            fn snapshot_records(&self) -> Vec<Record> {
                Vec::new()
            }
        }

        /// A system clock jump shifts deadlines by the same amount.
        #[tokio::test(start_paused = true)]
        async fn deadlines_follow_the_clock() {
            let clock = Clock::starting_at(0);
            let mut active = Active::new(Alarm(600_000), 0, 0, &clock);
            assert_eq!(active.now_ms(&clock), 0);
            clock.correct_to(3_600_000);
            assert_eq!(active.now_ms(&clock), 3_600_000);
            assert_eq!(active.machine.next_deadline(), Some(600_000 + 3_600_000));
        }

        /// A snapshot of the coordinator's state can span several batches. The log must not be trimmed until the last batch
        /// has committed. Otherwise, losing that batch would lose part of the state.
        #[test]
        fn a_log_is_trimmed_only_after_the_whole_rewrite() {
            let mut active = Active::new(Alarm(0), 0, 0, &Clock::starting_at(0));
            active.rewrite =
                Some(Rewrite { first_token: 5, last_token: 7, offset: None, superseded_bytes: 0 });
            let trims = [4, 5, 6, 7, 8].map(|token| active.completes_rewrite(token, token as i64 * 10));
            assert_eq!(trims, [None, None, None, Some(50), None]);
        }

        #[test]
        fn a_log_is_rewritten_when_it_is_long_and_mostly_dead() {
            assert_eq!(rewrite_above(0), 256 << 10);
            assert_eq!(rewrite_above(100 << 20), 400 << 20);
        }
    }
}

mod task {
    //! A coordinator's own task: loads the state, sends responses as appends commit, and runs the state machine's timers.

    use std::{sync::Arc, time::Duration};

    use log_store::Threshold;
    use replication::{AppendResult, FetchWaiter, ReplicationError};
    use tokio::time::Instant;

    use super::{Host, StateMachine, active::Active, host::State, load::Loaded};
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

            loop {
                #[cfg(test)]
                assert!(!self.panics.swap(false, std::sync::atomic::Ordering::SeqCst), "planted");

                // Requests whose appends were committed before the epoch ended still get their responses.
                self.completions.drain(&mut finished);
                for (token, result) in finished.drain(..) {
                    self.finish(token, result);
                }

                let (deadline_ms, next_overdue_check) = {
                    let mut state = self.current_state();
                    let Some(active) = state.active() else { return };
                    (active.machine.next_deadline(), active.fail_overdue(|| self.may_be_replaced()))
                };
                let until_tick =
                    deadline_ms.map_or(IDLE_TICK_INTERVAL, |deadline_ms| self.time_until(deadline_ms));
                let wait = until_tick.min(next_overdue_check.unwrap_or(Duration::MAX));

                tokio::select! {
                    () = self.completions.finished() => {}
                    () = waiter.wake.notified() => {}
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep(wait) => self.tick(),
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
                    match active.completes_rewrite(token, appended.base_offset) {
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
}

mod batches {
    //! Packs a state machine's records into record batches.

    use consumer_groups::Record;
    use log_store::{
        RecordBatch, Threshold,
        batch::{BatchBuilder, TRANSACTIONAL_BIT},
    };

    /// Maximum size of the records in one batch. A single record may exceed it.
    const BATCH_BYTES: Threshold<usize> = Threshold::new("coordinator batch", 256..=512 << 10);
    /// The base sequence of a batch that the coordinator writes on behalf of a producer.
    const NO_SEQUENCE: i32 = -1;

    /// Packs records into batches of at most `BATCH_BYTES`. Each transaction's records get separate batches.
    pub(crate) fn batches(records: &[Record], now_ms: i64) -> Vec<RecordBatch> {
        let mut batches = Vec::new();
        let mut builder = BatchBuilder::default();
        // The transaction of the records in `builder`.
        let mut transaction = None;

        for record in records {
            let ends_batch = !builder.is_empty()
                && (record.transaction != transaction
                    || builder.uncompressed_size() + record.size() > BATCH_BYTES.get());
            if ends_batch {
                batches.push(std::mem::take(&mut builder).build());
            }

            if builder.is_empty() {
                transaction = record.transaction;
                if let Some((producer_id, epoch)) = transaction {
                    builder = BatchBuilder::default()
                        .producer(producer_id, epoch, NO_SEQUENCE)
                        .attributes(TRANSACTIONAL_BIT);
                }
            }
            builder.append(now_ms, Some(&record.key), record.value.as_deref(), &[]);
        }

        if !builder.is_empty() {
            batches.push(builder.build());
        }
        batches
    }

    #[cfg(test)]
    mod tests {
        use bytes::Bytes;

        use super::*;

        #[test]
        fn records_become_batches_of_bounded_size_in_order() {
            let record =
                |size: usize| Record::new(Bytes::from(vec![b'k'; 4]), Some(Bytes::from(vec![b'v'; size])));
            assert!(batches(&[], 0).is_empty());
            let made = batches(&[record(10), record(BATCH_BYTES.get()), record(20), record(30)], 7);
            assert_eq!(made.iter().map(RecordBatch::record_count).collect::<Vec<_>>(), [1, 1, 2]);
            assert!(made.iter().all(|batch| batch.is_crc_valid() && batch.max_timestamp() == 7));
            let of = |producer| Record { transaction: Some((producer, 3)), ..record(1) };
            let made = batches(&[record(1), of(5), of(5), of(6), record(1)], 7);
            let producers = made.iter().map(|batch| (batch.producer_id(), batch.record_count()));
            assert_eq!(producers.collect::<Vec<_>>(), [(-1, 1), (5, 2), (6, 1), (-1, 1)]);
            assert!(made.iter().all(|batch| batch.header().is_transactional() == (batch.producer_id() >= 0)));
        }
    }
}
