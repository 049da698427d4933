//! Hosts coordinators: one replicated state machine over each partition of an internal topic.
//!
//! ```text
//! request -> StateMachine::handle (memory, at once) -> records -> Partition::append ---> committed
//!                    |                                                                      |
//!                    +--> answers, kept with the newest append that is not committed ------+--> sent
//! ```
//! Operations are pipelined: one takes effect when its records are appended, and every answer, also to a read, waits until
//! all records appended before it are committed. When an append fails, the state in memory is ahead of the log. It is then
//! thrown away, all waiting requests are answered that this is not their coordinator (so that clients look for it again),
//! and the partition is loaded again. The same happens after a panic, which may have left the state half changed.
//! An append that is not committed within `COMMIT_TIMEOUT` gives its requests the same answer. The state is kept then, because the
//! append may still be committed.
//!
//! The state belongs to one leader epoch of its partition. When another replica leads, the coordinator ends; the node of the new
//! leader begins one.
//!
//! The log stays bounded without compaction: when it is longer than `rewrite_above` allows, the whole live state is
//! appended as ordinary records and, once all of them are committed, everything before them is trimmed. So the time of a failover
//! depends on the size of the state, and not on the age of the cluster.
//!
//! Invariants: records are appended in the order of the operations (both under one lock); no answer shows state that is not
//! committed; only one task at a time loads a partition.

pub mod memory;

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use alluvium_formats::records::joined;
use consumer_groups::{Outcome, Record, Token, partition_for};
use log_store::{
    Marker, RecordBatch,
    batch::{BatchBuilder, TRANSACTIONAL_BIT},
    compression::Inflater,
    log::Waiting,
};
use replication::{
    Acks, AppendResult, Completion, CompletionQueue, Isolation, Partition, Question, ReplicationError,
};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use uuid::Uuid;

use crate::{
    broker::{Broker, Context},
    clock::Clock,
    partitions::Lookup,
};

/// Most bytes of records in one batch; one record may be larger.
const BATCH_BYTES: usize = 512 << 10;
/// Bytes of one read while loading.
const LOAD_BYTES: usize = 1 << 20;
/// A log smaller than this is not rewritten. A node that takes over replays this much for each partition before it serves it.
const REWRITE_ABOVE: u64 = 256 << 10;
/// Time between a rewrite and its trim. It limits how often a busy partition is rewritten, and lets followers and consumers of the topic
/// pass the trimmed records.
const TRIM_DELAY: Duration = Duration::from_secs(1);
/// A load that takes longer than this is logged.
const SLOW_LOAD: Duration = Duration::from_secs(1);
/// How long requests wait for the commit of an append; the default of Kafka's `offsets.commit.timeout.ms`.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often waiting requests check whether another node may have taken over, which ends them sooner.
const REPLACEMENT_CHECK: Duration = Duration::from_millis(500);
/// How soon a partition that could not be loaded is tried again.
const RELOAD_DELAY: Duration = Duration::from_millis(200);
/// The same after a panic in the task that loads or serves it, because each panic is logged.
const PANIC_DELAY: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 10_000 });

/// The state of one partition, as the host needs it. A state machine reads no clock and changes only memory, at once; the
/// host makes the changes durable. Replaying the records that it returned leads to the same state.
pub trait StateMachine: Send + 'static {
    /// Requests that it handles.
    type Request: Send;
    /// Its answers to them.
    type Response: Send + 'static;

    /// Applies one record of the partition; called in order of offset.
    ///
    /// # Errors
    /// Why the record cannot be read; it has no effect then.
    fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), String>;

    /// Applies one record of a producer's transaction, which may be aborted.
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

    /// The transaction of a producer has ended; also called while the partition is replayed.
    fn end_transaction(&mut self, _producer_id: i64, _commits: bool, _now_ms: i64) {}

    /// Called when the whole partition was replayed; requests and ticks follow.
    fn loaded(&mut self, now_ms: i64) -> Outcome<Self::Response>;

    /// Handles a request. The answer carries the request's token, and may come in a later outcome.
    fn handle(&mut self, request: Self::Request, token: Token, now_ms: i64) -> Outcome<Self::Response>;

    /// When [`StateMachine::tick`] is due next; may change with every call of the other methods.
    fn next_deadline(&self) -> Option<i64>;

    /// Does the work that is due at `now_ms`.
    fn tick(&mut self, now_ms: i64) -> Outcome<Self::Response>;

    /// The system's clock was set: moves all deadlines by `by_ms`, so that timeouts keep their length.
    fn clock_was_set(&mut self, by_ms: i64);

    /// Bytes of keys and values of [`StateMachine::snapshot_records`].
    fn live_bytes(&self) -> usize;

    /// The whole state as records.
    fn snapshot_records(&self) -> Vec<Record>;
}

/// Why a coordinator does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This node does not coordinate the id that was asked for, or no longer.
    Elsewhere,
    /// The coordinator is still reading its partition.
    Loading,
    /// The coordinator's partition cannot be read, or there is no memory for more state.
    Unavailable,
}

/// The coordinators of this node over the partitions of one internal topic.
pub struct Coordinators<M: StateMachine> {
    topic: &'static str,
    empty: Arc<dyn Fn() -> M + Send + Sync>,
    hosts: Arc<Mutex<Hosts<M>>>,
}

/// Keyed by the topic's id and the partition, because a topic may be deleted and created again.
type Hosts<M> = HashMap<(Uuid, i32), Arc<Host<M>>>;

impl<M: StateMachine> Coordinators<M> {
    /// Coordinators over `topic`. Each starts with the first request for it, or with [`Self::all`], from the state that `empty`
    /// makes.
    pub fn new(topic: &'static str, empty: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self { topic, empty: Arc::new(empty), hosts: Arc::default() }
    }

    /// The coordinator of a group or a transactional id.
    ///
    /// # Errors
    /// [`Refusal::Elsewhere`].
    pub fn of(&self, broker: &Broker, id: &str) -> Result<Arc<Host<M>>, Refusal> {
        let topic = broker.partitions.topic(self.topic).ok_or(Refusal::Elsewhere)?;
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);
        self.at(broker, partition_for(id, count))
    }

    /// The coordinator of a partition.
    ///
    /// # Errors
    /// [`Refusal::Elsewhere`].
    pub fn at(&self, broker: &Broker, index: i32) -> Result<Arc<Host<M>>, Refusal> {
        let topic = broker.partitions.topic(self.topic).ok_or(Refusal::Elsewhere)?;
        match broker.partitions.partition(&topic, index) {
            Lookup::Here(partition)
                if !partition.is_led_elsewhere() && !broker.node.may_be_replaced(&partition) =>
            {
                Ok(self.host(broker, topic.info.id, index, partition))
            }
            Lookup::Here(_) | Lookup::Elsewhere | Lookup::Unknown => Err(Refusal::Elsewhere),
        }
    }

    /// Every coordinator of this node. Those that do not run yet begin to load.
    pub fn all(&self, broker: &Broker) -> Vec<Arc<Host<M>>> {
        let Some(topic) = broker.partitions.topic(self.topic) else { return Vec::new() };
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);
        (0..count)
            .filter_map(|index| match broker.partitions.partition(&topic, index) {
                Lookup::Here(partition) if !partition.is_led_elsewhere() => {
                    Some(self.host(broker, topic.info.id, index, partition))
                }
                Lookup::Here(_) | Lookup::Elsewhere | Lookup::Unknown => None,
            })
            .collect()
    }

    /// Adds up a figure over the coordinators that are loaded.
    pub fn sum(&self, figure: fn(&M) -> usize) -> usize {
        let (hosts, mut sum) = (Vec::from_iter(lock(&self.hosts).values().cloned()), 0);
        hosts.iter().for_each(|host| host.read(|machine| sum += figure(machine)));
        sum
    }

    /// Decides whether a client may add to the state of an ID's coordinator as much as `growth` estimates.
    pub fn admit(
        &self,
        broker: &Broker,
        context: &Context,
        id: &str,
        growth: impl FnOnce(&M) -> usize,
    ) -> Result<(), Refusal> {
        let mut bytes = 0;
        if let Ok(host) = self.of(broker, id) {
            host.read(|machine| bytes = growth(machine));
        }
        memory::admit(broker, context, bytes)
    }

    /// Ends the coordinators of the topic with this id, which was deleted.
    pub fn end_of(&self, topic: Uuid) {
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
    pub fn len(&self) -> usize {
        lock(&self.hosts).len()
    }

    fn host(&self, broker: &Broker, topic: Uuid, index: i32, partition: Arc<Partition>) -> Arc<Host<M>> {
        let mut hosts = lock(&self.hosts);
        // A partition that moved away and came back is a new replica, and the old one's coordinator can only refuse.
        if let Entry::Occupied(old) = hosts.entry((topic, index))
            && !Arc::ptr_eq(&old.get().partition, &partition)
        {
            old.remove().end();
        }
        let host = hosts.entry((topic, index)).or_insert_with(|| {
            let host = Arc::new(Host {
                partition,
                node: Arc::downgrade(&broker.node),
                clock: broker.clock.clone(),
                empty: Arc::clone(&self.empty),
                state: Mutex::new(State::loading()),
                next_append: AtomicU64::new(0),
                completions: Arc::default(),
                changed: Notify::new(),
                loaded: Notify::new(),
                #[cfg(test)]
                panics: Default::default(),
            });
            let (running, hosts) = (Arc::clone(&host), Arc::clone(&self.hosts));
            broker.runtime.spawn(async move {
                while let Err(error) = tokio::spawn(Arc::clone(&running).run()).await
                    && error.is_panic()
                {
                    tracing::error!(partition = ?running.partition, "the coordinator is loaded again: {error}");
                    running.end();
                    tokio::time::sleep(PANIC_DELAY).await;
                }
                lock(&hosts).retain(|_, host| !Arc::ptr_eq(host, &running));
            });
            host
        });
        Arc::clone(host)
    }
}

impl<M: StateMachine> fmt::Debug for Coordinators<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinators").field("topic", &self.topic).finish_non_exhaustive()
    }
}

/// The coordinator of one partition, with its waiting requests and appends.
pub struct Host<M: StateMachine> {
    partition: Arc<Partition>,
    node: std::sync::Weak<replication::Node>,
    clock: Clock,
    empty: Arc<dyn Fn() -> M + Send + Sync>,
    state: Mutex<State<M>>,
    /// The token of the next append. Tokens never repeat, because the result of an append may come after its state was thrown away.
    next_append: AtomicU64,
    completions: Arc<CompletionQueue>,
    /// Wakes the serving task when the state was thrown away or the next deadline may have changed.
    changed: Notify,
    /// Wakes the requests that wait for the end of a load.
    loaded: Notify,
    /// Makes the serving task panic, for a test.
    #[cfg(test)]
    pub panics: std::sync::atomic::AtomicBool,
}

enum State<M: StateMachine> {
    /// The partition is being read, or will be in a moment.
    Loading { since: Instant },
    /// The partition cannot be read. Loading is tried again and again, unless the topic was deleted.
    Unreadable,
    /// Requests are handled.
    Serving(Active<M>),
}

impl<M: StateMachine> State<M> {
    fn loading() -> Self {
        Self::Loading { since: Instant::now() }
    }

    fn active(&mut self) -> Option<&mut Active<M>> {
        match self {
            Self::Serving(active) => Some(active),
            Self::Loading { .. } | Self::Unreadable => None,
        }
    }
}

/// Deadlines follow corrections of the clock in steps of this size, too small for a session to notice.
const CLOCK_STEP_MS: i64 = 100;

/// A loaded state machine.
struct Active<M: StateMachine> {
    machine: M,
    /// The leader epoch in which it was loaded.
    epoch: i32,
    askers: HashMap<Token, oneshot::Sender<M::Response>>,
    next_token: u64,
    /// Appends that are not committed, oldest first.
    appends: VecDeque<Append<M::Response>>,
    /// Bytes that a load would replay.
    log_bytes: u64,
    rewrite: Option<Rewrite>,
    /// The correction of the clock that all deadlines include already.
    correction_ms: i64,
}

/// An append that is not committed yet, and the answers that wait for it.
struct Append<R> {
    token: u64,
    begun: Instant,
    answers: Vec<(oneshot::Sender<R>, R)>,
    /// Callers that have their result, and wait for its commit.
    waiting: Vec<oneshot::Sender<()>>,
}

/// A rewrite of the log that has not been trimmed to yet.
struct Rewrite {
    /// The tokens of its first and last append.
    tokens: (u64, u64),
    /// Its first offset, once the first append is committed.
    offset: Option<i64>,
    /// The part of `log_bytes` before it.
    superseded_bytes: u64,
}

impl<M: StateMachine> Active<M> {
    fn new(machine: M, epoch: i32, log_bytes: u64, clock: &Clock) -> Self {
        Self {
            machine,
            epoch,
            askers: HashMap::new(),
            next_token: 0,
            appends: VecDeque::new(),
            log_bytes,
            rewrite: None,
            correction_ms: clock.now_and_correction_ms().1,
        }
    }

    /// The time to pass to the state machine. First moves its deadlines by new corrections of the clock, so that setting the clock
    /// changes no timeout.
    fn now_ms(&mut self, clock: &Clock) -> i64 {
        let (now_ms, correction_ms) = clock.now_and_correction_ms();
        let moved_ms = correction_ms - self.correction_ms;
        if moved_ms.abs() >= CLOCK_STEP_MS {
            self.machine.clock_was_set(moved_ms);
            self.correction_ms = correction_ms;
        }
        now_ms
    }

    fn append(&mut self, host: &Host<M>, records: &[Record], asked: Option<Question>) {
        for batch in batches(records, host.clock.now_ms()) {
            let token = host.next_append.fetch_add(1, Ordering::Relaxed);
            self.appends.push_back(Append {
                token,
                begun: Instant::now(),
                answers: Vec::new(),
                waiting: Vec::new(),
            });
            self.log_bytes += batch.size() as u64;
            let completion = Completion::Queue(Arc::clone(&host.completions), token);
            host.partition.append_in_transaction(batch, Acks::All, completion, asked);
        }
    }

    fn take(&mut self, host: &Host<M>, outcome: Outcome<M::Response>, asked: Option<Question>) {
        self.append(host, &outcome.records, asked);
        for (token, response) in outcome.replies {
            let Some(asker) = self.askers.remove(&token) else { continue };
            match self.appends.back_mut() {
                Some(append) => append.answers.push((asker, response)),
                // This fails if the client has closed its connection.
                None => drop(asker.send(response)),
            }
        }
    }

    /// Fails the requests whose append is overdue, as on a leader that reaches no majority. Returns the time until the next check.
    fn fail_overdue(&mut self, may_be_replaced: impl Fn() -> bool) -> Option<Duration> {
        for append in &mut self.appends {
            let waited = append.begun.elapsed();
            if waited < COMMIT_TIMEOUT && (waited < REPLACEMENT_CHECK || !may_be_replaced()) {
                return Some(REPLACEMENT_CHECK.min(COMMIT_TIMEOUT - waited));
            }
            (append.answers, append.waiting) = Default::default();
        }
        None
    }

    /// Appends the whole live state if the log is far larger than it.
    fn rewrite_if_long(&mut self, host: &Host<M>) {
        if self.rewrite.is_some() || self.log_bytes <= rewrite_above(self.machine.live_bytes()) {
            return;
        }
        let records = self.machine.snapshot_records();
        // while offsets of a transaction are under way, the partition does not know yet that it is open
        if records.is_empty()
            || !self.appends.is_empty() && records.iter().any(|record| record.transaction.is_some())
        {
            return;
        }
        let (superseded_bytes, before) = (self.log_bytes, self.appends.len());
        self.append(host, &records, None);
        if let (Some(first), Some(last)) = (self.appends.get(before), self.appends.back()) {
            self.rewrite =
                Some(Rewrite { tokens: (first.token, last.token), offset: None, superseded_bytes });
        }
    }

    /// Notes a committed append. If it completes a rewrite, returns the offset to which the log can be trimmed.
    fn completes_rewrite(&mut self, token: u64, base_offset: i64) -> Option<i64> {
        let rewrite = self.rewrite.as_mut()?;
        if token == rewrite.tokens.0 {
            rewrite.offset = Some(base_offset);
        }
        rewrite.offset.filter(|_| token == rewrite.tokens.1)
    }
}

/// The log is rewritten when it is larger than this.
fn rewrite_above(live_bytes: usize) -> u64 {
    REWRITE_ABOVE.max(live_bytes as u64 * 4)
}

impl<M: StateMachine> Host<M> {
    /// Waits while the partition is being loaded, at most until `patience` after the load began. A load takes milliseconds where
    /// little is stored, so a tool that asks only once gets its answer.
    pub async fn wait_until_loaded(&self, patience: Duration) {
        loop {
            let loaded = self.loaded.notified();
            let since = match &*self.state() {
                State::Loading { since } => *since,
                State::Unreadable | State::Serving(_) => return,
            };
            if tokio::time::timeout_at(since + patience, loaded).await.is_err() {
                return;
            }
        }
    }

    /// Passes a request to the state machine. The answer comes once the records before it are committed; if the state is thrown
    /// away before that, or the commit is overdue, the receiver ends without one.
    ///
    /// # Errors
    /// [`Refusal::Loading`] and [`Refusal::Unavailable`].
    pub fn ask(&self, request: M::Request) -> Result<oneshot::Receiver<M::Response>, Refusal> {
        self.ask_in_transaction(request, None)
    }

    /// [`Host::ask`] for a request whose records belong to a transaction, after its coordinator was asked; `asked` is from
    /// [`Host::question`].
    ///
    /// # Errors
    /// As [`Host::ask`].
    pub fn ask_in_transaction(
        &self,
        request: M::Request,
        asked: Option<Question>,
    ) -> Result<oneshot::Receiver<M::Response>, Refusal> {
        self.submit(request, asked).map(|(answer, _)| answer)
    }

    /// [`Host::ask`] for responses that must not come from a coordinator that was replaced. Committed records prove that it was not. If the
    /// request appends none, the other replicas confirm the leadership, unless the response `is_retriable`.
    ///
    /// # Errors
    /// As [`Host::ask`]; [`Refusal::Elsewhere`] if another coordinator may have taken over.
    pub async fn ask_confirmed(
        &self,
        request: M::Request,
        is_retriable: fn(&M::Response) -> bool,
    ) -> Result<M::Response, Refusal> {
        let epoch = || self.partition.offsets().ok().map(|offsets| offsets.epoch);
        let (before, (answer, has_appended)) = (epoch(), self.submit(request, None)?);
        // the sender is dropped when the state is thrown away
        let response = answer.await.map_err(|_| Refusal::Elsewhere)?;
        if has_appended || is_retriable(&response) {
            return Ok(response);
        }
        self.confirm().await?;
        if epoch() == before { Ok(response) } else { Err(Refusal::Elsewhere) }
    }

    /// Also returns whether the request has appended records.
    fn submit(
        &self,
        request: M::Request,
        asked: Option<Question>,
    ) -> Result<(oneshot::Receiver<M::Response>, bool), Refusal> {
        let mut state = self.current_state();
        let active = self.serving(&mut state)?;
        let token = Token(active.next_token);
        active.next_token += 1;
        let (asker, answer) = oneshot::channel();
        active.askers.insert(token, asker);
        let now_ms = active.now_ms(&self.clock);
        let outcome = active.machine.handle(request, token, now_ms);
        let has_appended = !outcome.records.is_empty();
        active.take(self, outcome, asked);
        drop(state);
        self.changed.notify_one();
        Ok((answer, has_appended))
    }

    /// Calls `act` with the state and the time. Returns its result once all records up to its own are committed.
    ///
    /// # Errors
    /// As [`Host::ask`]; [`Refusal::Elsewhere`] if the records may be lost.
    pub async fn act<T>(
        &self,
        act: impl FnOnce(&mut M, i64, &mut Outcome<M::Response>) -> T,
    ) -> Result<T, Refusal> {
        let (sender, committed) = oneshot::channel();
        let result = {
            let mut state = self.current_state();
            let active = self.serving(&mut state)?;
            let (now_ms, mut outcome) = (active.now_ms(&self.clock), Outcome::default());
            let result = act(&mut active.machine, now_ms, &mut outcome);
            active.take(self, outcome, None);
            match active.appends.back_mut() {
                Some(append) => append.waiting.push(sender),
                None => _ = sender.send(()),
            }
            result
        };
        self.changed.notify_one();
        committed.await.map(|()| result).map_err(|_| Refusal::Elsewhere)
    }

    fn serving<'a>(&self, state: &'a mut State<M>) -> Result<&'a mut Active<M>, Refusal> {
        match state {
            State::Serving(active) => Ok(active),
            State::Loading { .. } if self.partition.is_led_elsewhere() => Err(Refusal::Elsewhere),
            State::Loading { .. } => Err(Refusal::Loading),
            State::Unreadable => Err(Refusal::Unavailable),
        }
    }

    /// Which partition of the topic it coordinates.
    pub fn index(&self) -> i32 {
        self.partition.index()
    }

    /// See [`Partition::question`].
    pub fn question(&self, (producer_id, epoch): (i64, i16)) -> Option<Question> {
        self.partition.question(producer_id, epoch)
    }

    /// The leader epoch in which the state was loaded; none while it is not loaded, or after the lead was lost.
    pub fn epoch(&self) -> Option<i32> {
        self.current_state().active().map(|active| active.epoch)
    }

    /// Ends the transaction of a producer, in the state and in the log. The receiver gets something once that is committed, and ends without
    /// if it may be lost.
    ///
    /// # Errors
    /// [`ReplicationError::NotLeader`] while the state is not loaded; as [`Partition::end_transaction`].
    pub fn end_transaction(
        &self,
        producer: (i64, i16),
        marker: Marker,
        bumped: bool,
    ) -> Result<oneshot::Receiver<()>, ReplicationError> {
        let mut state = self.current_state();
        let active = state.active().ok_or(ReplicationError::NotLeader)?;
        let token = self.next_append.fetch_add(1, Ordering::Relaxed);
        let completion = Completion::Queue(Arc::clone(&self.completions), token);
        self.partition.end_transaction(producer, marker, bumped, completion)?;
        let (sender, ended) = oneshot::channel();
        let answers = Vec::new();
        active.appends.push_back(Append { token, begun: Instant::now(), answers, waiting: vec![sender] });
        let now_ms = active.now_ms(&self.clock);
        active.machine.end_transaction(producer.0, marker.commits, now_ms);
        drop(state);
        self.changed.notify_one();
        Ok(ended)
    }

    /// Changes the state other than by a request. Does nothing while the partition is being loaded.
    pub fn change(&self, change: impl FnOnce(&mut M, i64) -> Outcome<M::Response>) {
        if let Some(active) = self.current_state().active() {
            let now_ms = active.now_ms(&self.clock);
            let outcome = change(&mut active.machine, now_ms);
            active.take(self, outcome, None);
            self.changed.notify_one();
        }
    }

    /// Calls `read` with the state, which may be ahead of what is committed. Does nothing while the partition is being loaded.
    pub fn read(&self, read: impl FnOnce(&M)) {
        if let Some(active) = self.state().active() {
            read(&active.machine);
        }
    }

    /// Waits until the other replicas have confirmed that this one leads, so that no state is shown that another coordinator has
    /// changed since.
    ///
    /// # Errors
    /// [`Refusal::Elsewhere`].
    pub async fn confirm(&self) -> Result<(), Refusal> {
        self.partition.confirm_leadership().await.map_err(|_| Refusal::Elsewhere)
    }

    /// Locks the state, and throws it away first if it is of an earlier leader epoch.
    fn current_state(&self) -> MutexGuard<'_, State<M>> {
        let mut state = self.state();
        if let Some(active) = state.active()
            && self.partition.offsets().ok().map(|offsets| offsets.epoch) != Some(active.epoch)
        {
            *state = State::loading();
            self.changed.notify_one();
        }
        state
    }

    /// Locks the state. If the thread that changed it last panicked, the state is thrown away first.
    fn state(&self) -> MutexGuard<'_, State<M>> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.state.clear_poison();
            let mut state = poisoned.into_inner();
            tracing::error!(partition = ?self.partition, "the coordinator is loaded again after a panic");
            *state = State::loading();
            self.changed.notify_one();
            state
        })
    }

    /// Throws the state away. Waiting requests fail, and [`Host::run`] loads the partition again or finds the topic deleted.
    pub fn end(&self) {
        *self.state() = State::loading();
        self.changed.notify_one();
    }

    /// Loads the partition, then serves it until an append fails; repeats this until the topic is deleted.
    async fn run(self: Arc<Self>) {
        loop {
            let (host, begun) = (Arc::clone(&self), Instant::now());
            match tokio::task::spawn_blocking(move || host.load()).await {
                Ok(Ok((machine, epoch, log_bytes))) => {
                    if begun.elapsed() > SLOW_LOAD {
                        let (partition, took) = (&self.partition, begun.elapsed());
                        tracing::info!(?partition, log_bytes, "the coordinator took {took:.1?} to load");
                    }
                    self.begin(machine, epoch, log_bytes);
                    self.serve().await;
                }
                Ok(Err(ReplicationError::NotLeader)) if self.partition.is_led_elsewhere() => {
                    tracing::debug!(partition = ?self.partition, "another node coordinates");
                    self.loaded.notify_waiters();
                    return;
                }
                Ok(Err(ReplicationError::TopicDeleted)) => {
                    tracing::debug!(partition = ?self.partition, "the coordinator ends with its topic");
                    self.give_up();
                    return;
                }
                Ok(Err(ReplicationError::Stopping)) => {
                    self.give_up();
                    return;
                }
                Ok(Err(error @ ReplicationError::Storage(_))) => {
                    if !matches!(self.give_up(), State::Unreadable) {
                        tracing::warn!(partition = ?self.partition, "the coordinator of this partition does not serve: {error}");
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(partition = ?self.partition, "the coordinator is loaded again later: {error}")
                }
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    // The runtime is shutting down.
                    Err(_) => return,
                },
            }
            tokio::time::sleep(RELOAD_DELAY).await;
        }
    }

    /// Marks the partition as unreadable and wakes the requests that wait for its load. Returns the state before.
    fn give_up(&self) -> State<M> {
        let before = std::mem::replace(&mut *self.state(), State::Unreadable);
        self.loaded.notify_waiters();
        before
    }

    /// Serves a loaded state machine. Takes the lock first: the state machine looks at the broker's topics in `loaded`, and
    /// must not miss a [`Host::change`] that comes after that look.
    fn begin(&self, machine: M, epoch: i32, log_bytes: u64) {
        let mut state = self.state();
        let mut active = Active::new(machine, epoch, log_bytes, &self.clock);
        let outcome = active.machine.loaded(self.clock.now_ms());
        active.take(self, outcome, None);
        *state = State::Serving(active);
        self.loaded.notify_waiters();
    }

    /// Replays the whole partition into a new state machine; also returns the leader epoch and the number of bytes
    /// read. Blocks on the disk.
    fn load(&self) -> Result<(M, i32, u64), ReplicationError> {
        let mut machine = (self.empty)();
        let mut inflater = Inflater::default();
        let offsets = self.partition.offsets()?;
        let mut offset = offsets.log_start;
        let mut log_bytes = 0;
        while offset < offsets.high_watermark {
            let read = self.partition.read(
                offset,
                LOAD_BYTES,
                true,
                Isolation::ReadUncommitted,
                Waiting::ForDisk,
            )?;
            let before = offset;
            let corrupt = |reason: String| {
                self.partition.check_read(before, read.bytes);
                ReplicationError::Storage(reason)
            };
            let mut bytes = joined(&read.slices).map_err(|error| corrupt(error.to_string()))?;
            while let Ok(Some(batch)) = RecordBatch::take_first(&mut bytes) {
                // without the records of this batch, groups would continue from older offsets
                if !batch.crc_holds() {
                    return Err(corrupt(format!("the batch at offset {offset} is damaged")));
                }
                self.replay(&mut machine, &batch, &mut inflater);
                offset = batch.next_offset();
                log_bytes += batch.size() as u64;
            }
            if offset == before {
                return Err(corrupt(format!("nothing can be read at offset {offset}")));
            }
        }
        Ok((machine, offsets.epoch, log_bytes))
    }

    fn replay(&self, machine: &mut M, batch: &RecordBatch, inflater: &mut Inflater) {
        let header = batch.header();
        if header.is_control() {
            if let Ok(marker) = Marker::read(batch) {
                machine.end_transaction(header.producer_id, marker.commits, self.clock.now_ms());
            }
            return;
        }
        let producer = header.is_transactional().then_some((header.producer_id, header.producer_epoch));
        let records = match batch.records_in(inflater) {
            Ok(records) => records,
            Err(error) => {
                tracing::warn!(partition = ?self.partition, offset = batch.base_offset(), "a batch is passed over: {error}");
                return;
            }
        };
        for record in records {
            let replayed = match &record {
                Ok(record) => match (producer, record.key.unwrap_or_default()) {
                    (Some(producer), key) => machine.replay_in_transaction(producer, key, record.value),
                    (None, key) => machine.replay(key, record.value),
                },
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = replayed {
                tracing::warn!(partition = ?self.partition, offset = batch.base_offset(), "a record is passed over: {error}");
            }
        }
    }

    /// Sends answers as appends are committed, and ticks the state machine when it is due, until the state is thrown away.
    async fn serve(self: &Arc<Self>) {
        let mut finished: Vec<(u64, AppendResult)> = Vec::new();
        loop {
            #[cfg(test)]
            assert!(!self.panics.swap(false, Ordering::SeqCst), "planted");
            let (next, overdue_in) = match self.state().active() {
                Some(active) => (
                    active.machine.next_deadline(),
                    active.fail_overdue(|| {
                        self.node.upgrade().is_none_or(|node| node.may_be_replaced(&self.partition))
                    }),
                ),
                None => return,
            };
            let wait = next.map_or(Duration::from_secs(3_600), |at| {
                Duration::from_millis((at - self.clock.now_ms()).max(0).unsigned_abs())
            });
            let wait = overdue_in.map_or(wait, |overdue_in| wait.min(overdue_in));
            tokio::select! {
                () = self.completions.finished() => {
                    self.completions.drain(&mut finished);
                    for (token, result) in finished.drain(..) {
                        self.finish(token, result);
                    }
                }
                () = self.changed.notified() => {}
                () = tokio::time::sleep(wait) => self.change(M::tick),
            }
        }
    }

    /// Handles the result of one append. If it failed, the state is thrown away.
    fn finish(self: &Arc<Self>, token: u64, result: AppendResult) {
        let mut state = self.state();
        let Some(active) = state.active() else { return };
        // An unknown token is of a state that was thrown away.
        let Some(place) = active.appends.iter().position(|append| append.token == token) else { return };
        let failed = match result {
            Ok(appended) if place == 0 => {
                let Some(append) = active.appends.pop_front() else { return };
                for waiting in append.waiting {
                    // nobody may wait for it any more
                    let _ = waiting.send(());
                }
                for (asker, response) in append.answers {
                    drop(asker.send(response));
                }
                match active.completes_rewrite(token, appended.base_offset) {
                    Some(offset) => drop(tokio::spawn(Arc::clone(self).trim(offset))),
                    None => active.rewrite_if_long(self),
                }
                return;
            }
            Ok(_) => "an append was committed before an earlier one".to_owned(),
            // This need not be the oldest append: one that is refused at once ends before those still in flight.
            Err(error) => error.to_string(),
        };
        tracing::warn!(partition = ?self.partition, "the coordinator is loaded again: {failed}");
        *state = State::loading();
    }

    /// Trims the log to a rewrite that is committed as a whole. That is safe in any later leader epoch, too.
    async fn trim(self: Arc<Self>, offset: i64) {
        tokio::time::sleep(TRIM_DELAY).await;
        let trimmed = self.partition.trim(offset).await;
        if let Err(error @ ReplicationError::Storage(_)) = &trimmed {
            tracing::warn!(partition = ?self.partition, "the coordinator's log is not trimmed: {error}");
        }
        // the state may have been loaded again meanwhile
        if let Some(active) = self.state().active()
            && let Some(rewrite) = active.rewrite.take_if(|it| it.offset == Some(offset))
            && trimmed.is_ok()
        {
            active.log_bytes = active.log_bytes.saturating_sub(rewrite.superseded_bytes);
            active.rewrite_if_long(&self);
        }
    }
}

/// Records as batches of no more than [`BATCH_BYTES`], those of a transaction in batches of their own.
fn batches(records: &[Record], now_ms: i64) -> Vec<RecordBatch> {
    let mut batches = Vec::new();
    let mut builder = BatchBuilder::default();
    let mut last = None;
    for record in records {
        let is_other = last.replace(record.transaction).is_some_and(|last| last != record.transaction);
        if !builder.is_empty() && (is_other || builder.uncompressed_size() + record.size() > BATCH_BYTES) {
            batches.push(std::mem::take(&mut builder).build());
        }
        if let Some((producer_id, epoch)) = record.transaction.filter(|_| builder.is_empty()) {
            builder = BatchBuilder::default().producer(producer_id, epoch, -1).attributes(TRANSACTIONAL_BIT);
        }
        builder.append(now_ms, Some(&record.key), record.value.as_deref(), &[]);
    }
    if !builder.is_empty() {
        batches.push(builder.build());
    }
    batches
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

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

        fn clock_was_set(&mut self, by_ms: i64) {
            self.0 += by_ms;
        }

        fn live_bytes(&self) -> usize {
            0
        }

        fn snapshot_records(&self) -> Vec<Record> {
            Vec::new()
        }
    }

    /// A step of the system's clock moves deadlines along.
    #[tokio::test(start_paused = true)]
    async fn deadlines_follow_the_clock() {
        let clock = Clock::starting_at(0);
        let mut active = Active::new(Alarm(600_000), 0, 0, &clock);
        assert_eq!(active.now_ms(&clock), 0);
        clock.correct_to(3_600_000);
        assert_eq!(active.now_ms(&clock), 3_600_000);
        assert_eq!(active.machine.next_deadline(), Some(600_000 + 3_600_000));
    }

    #[test]
    fn records_become_batches_of_bounded_size_in_order() {
        let record =
            |size: usize| Record::new(Bytes::from(vec![b'k'; 4]), Some(Bytes::from(vec![b'v'; size])));
        assert!(batches(&[], 0).is_empty());
        let made = batches(&[record(10), record(BATCH_BYTES), record(20), record(30)], 7);
        assert_eq!(made.iter().map(RecordBatch::record_count).collect::<Vec<_>>(), [1, 1, 2]);
        assert!(made.iter().all(|batch| batch.crc_holds() && batch.max_timestamp() == 7));
        let of = |producer| Record { transaction: Some((producer, 3)), ..record(1) };
        let made = batches(&[record(1), of(5), of(5), of(6), record(1)], 7);
        let producers = made.iter().map(|batch| (batch.producer_id(), batch.record_count()));
        assert_eq!(producers.collect::<Vec<_>>(), [(-1, 1), (5, 2), (6, 1), (-1, 1)]);
        assert!(made.iter().all(|batch| batch.header().is_transactional() == (batch.producer_id() >= 0)));
    }

    /// A trim before the last batch is committed could outlive that batch, and lose its part of the state.
    #[test]
    fn a_log_is_trimmed_only_after_the_whole_rewrite() {
        let mut active = Active::new(Alarm(0), 0, 0, &Clock::starting_at(0));
        active.rewrite = Some(Rewrite { tokens: (5, 7), offset: None, superseded_bytes: 0 });
        let trims = [4, 5, 6, 7, 8].map(|token| active.completes_rewrite(token, token as i64 * 10));
        assert_eq!(trims, [None, None, None, Some(50), None]);
    }

    #[test]
    fn a_log_is_rewritten_when_it_is_long_and_mostly_dead() {
        assert_eq!(rewrite_above(0), 256 << 10);
        assert_eq!(rewrite_above(100 << 20), 400 << 20);
    }
}
