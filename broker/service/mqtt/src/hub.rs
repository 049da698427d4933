//! Tails the messages topic once for this node, and puts each message into the inboxes of the clients whose filters
//! match.
//!
//! A client whose inbox is full falls behind, and reads the log itself until it has caught up. It never delays the others.
//! An inbox is also full while its user is under memory pressure, because reading the log needs the rest of the budget.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals, lending::limit_with_loan},
    caller::Caller,
    error::ServiceError,
    lock,
    memory::{Budget, Share, pools::Pool},
    tasks,
};
use tokio::{
    sync::{Notify, Semaphore},
    time::sleep,
};
use uuid::Uuid;

use super::{
    Mqtt,
    connections::{Connection, Eviction},
    filter_tree::FilterTree,
    logs::{Entry, Query},
    rejection::reject,
};

/// An inbox takes no further message once it has this much.
const INBOX_BYTES: usize = 1 << 20;
/// The tail yields to other tasks after this many inboxes.
const INBOXES_PER_TURN: usize = 4096;
/// Each read can exceed the memory budget by its result.
const CONCURRENT_READS: usize = 4;
/// The size of one read of the tail, and its pause after one that has failed.
const TAIL_BYTES: usize = 1 << 20;
const TAIL_BACKOFF: Duration = Duration::from_millis(100);

/// The estimated memory of a subscription.
pub(crate) fn size_of_filter(filter: &str) -> usize {
    3 * filter.len() + 256 * (1 + filter.split('/').count())
}

struct Contents {
    messages: VecDeque<Arc<Entry>>,
    memory: Share,
    /// Set if the inbox lacks messages, none of which is below this offset.
    behind: Option<i64>,
}

impl Contents {
    fn behind(budget: &Budget) -> Self {
        Self { messages: VecDeque::new(), memory: budget.charge(0), behind: Some(0) }
    }
}

/// The messages that wait for one client.
pub(crate) struct Inbox {
    id: u64,
    user: String,
    budget: Budget,
    connection: Arc<Connection>,
    contents: Mutex<Contents>,
    pub(crate) filled: Notify,
}

impl Inbox {
    pub(crate) fn new(id: u64, connection: Arc<Connection>, caller: &Caller) -> Arc<Self> {
        let contents = Contents::behind(&caller.budget());
        Arc::new(Self {
            id,
            user: caller.context.user_or_address(),
            budget: caller.budget(),
            connection,
            contents: contents.into(),
            filled: Notify::new(),
        })
    }

    fn push(&self, entry: &Arc<Entry>, bytes: usize) {
        let contents = &mut *lock(&self.contents);
        // Several of the client's filters may match.
        if contents.behind.is_some()
            || contents.messages.back().is_some_and(|last| last.offset == entry.offset)
        {
            return;
        }

        if contents.memory.bytes() < INBOX_BYTES && !self.budget.is_under_pressure() {
            contents.memory.charge(bytes);
            contents.messages.push_back(Arc::clone(entry));
        } else {
            contents.behind = Some(entry.offset);
        }
        if contents.messages.len() <= 1 {
            self.filled.notify_one();
        }
    }

    /// Drops the messages. The client reads them from the log, at its own position.
    pub(crate) fn clear(&self) {
        *lock(&self.contents) = Contents::behind(&self.budget);
    }
}

#[derive(Default)]
struct State {
    root: FilterTree<Arc<Inbox>>,
    bytes: usize,
    bytes_by_user: HashMap<String, usize>,
    /// The topic that is being tailed, if any.
    topic: Option<Uuid>,
    /// Each earlier message is in the inboxes that are not behind.
    next: i64,
}

impl State {
    /// Whether the subscriptions stay within `max`, and those of the inbox's user within three quarters of it.
    fn has_room(&self, inbox: &Inbox, bytes: usize, max: usize) -> bool {
        let of_user = self.bytes_by_user.get(&inbox.user).copied().unwrap_or(0);
        self.bytes + bytes <= max && of_user + bytes <= max / 4 * 3
    }

    fn check_room(
        &self,
        broker: &Broker,
        inbox: &Inbox,
        bytes: usize,
        max: usize,
    ) -> Result<(), ServiceError> {
        if self.has_room(inbox, bytes, max) {
            return Ok(());
        }
        let reason = "the subscriptions exceed mqtt.max.state.bytes (or what node.memory.bytes leaves for them), or this user's three quarters of it";
        Err(reject(broker, Pool::MqttSubscriptions, &inbox.user, reason))
    }
}

pub(crate) struct Hub {
    state: Mutex<State>,
    /// Limits the reads of single messages that are resent after a reconnect. They do not wait for the clients that are
    /// behind.
    pub(crate) reloads: Semaphore,
}

impl Default for Hub {
    fn default() -> Self {
        Self { state: Mutex::default(), reloads: Semaphore::new(CONCURRENT_READS) }
    }
}

pub(crate) enum Taken {
    Messages(VecDeque<Arc<Entry>>, Share),
    /// The client has to read the log up to this offset.
    Behind(i64),
    Nothing,
}

impl Hub {
    pub(super) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Fails if a new subscription fits neither into its memory pool nor into what it can borrow from other pools.
    pub(crate) fn check_room(
        &self,
        broker: &Broker,
        inbox: &Inbox,
        filter: &str,
    ) -> Result<(), ServiceError> {
        let bytes = size_of_filter(filter);
        let own_limit = broker.pools.limit(Pool::MqttSubscriptions);
        if lock(&self.state).has_room(inbox, bytes, own_limit) {
            return Ok(());
        }

        let limit =
            limit_with_loan(broker, Pool::MqttSubscriptions).min(broker.pools.max_subscription_bytes());
        let state = lock(&self.state);
        state.check_room(broker, inbox, bytes, limit)?;
        if state.bytes + bytes > own_limit {
            inbox.connection.borrowed_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Adds a filter that the inbox does not have yet. `end` is the log's end. Returns the offset from which the filter applies.
    pub(crate) fn add(
        &self,
        broker: &Arc<Broker>,
        inbox: &Arc<Inbox>,
        filter: &str,
        (topic, end): (Uuid, i64),
    ) -> Result<i64, ServiceError> {
        let state = &mut *lock(&self.state);
        let bytes = size_of_filter(filter);
        // Only the hard limit applies here, because a resumed session may exceed the pool. New subscriptions have
        // passed `check_room`.
        state.check_room(broker, inbox, bytes, broker.pools.max_subscription_bytes())?;

        match state.topic {
            Some(tailed) if tailed != topic => return Err(ErrorCode::LeaderNotAvailable.into()),
            Some(_) => {}
            None => {
                state.topic = Some(topic);
                state.next = end;
                tasks::spawn_on(broker.worker(), tail(Arc::clone(broker), topic));
            }
        }

        state.root.insert(filter, inbox.id, Arc::clone(inbox));
        state.bytes += bytes;
        *state.bytes_by_user.entry(inbox.user.clone()).or_default() += bytes;
        Ok(end.max(state.next))
    }

    pub(crate) fn remove(&self, inbox: &Inbox, filter: &str) {
        let state = &mut *lock(&self.state);
        if !state.root.remove(filter, inbox.id) {
            return;
        }

        state.bytes -= size_of_filter(filter);
        let repay = |borrowed: usize| Some(borrowed.saturating_sub(size_of_filter(filter)));
        let _ = inbox.connection.borrowed_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, repay);

        if let Some((user, bytes)) = state.bytes_by_user.remove_entry(&inbox.user) {
            let left = bytes - size_of_filter(filter);
            if left > 0 {
                state.bytes_by_user.insert(user, left);
            }
        }
    }

    /// Takes what is in an inbox. If that is nothing, advances `next` past the messages that do not concern the client.
    pub(crate) fn take(&self, inbox: &Inbox, next: &mut i64) -> Taken {
        let state = lock(&self.state);
        let contents = &mut *lock(&inbox.contents);
        if !contents.messages.is_empty() {
            return Taken::Messages(
                std::mem::take(&mut contents.messages),
                std::mem::replace(&mut contents.memory, inbox.budget.charge(0)),
            );
        }

        *next = contents.behind.unwrap_or(state.next).max(*next);
        if *next >= state.next {
            contents.behind = None;
        }
        if contents.behind.is_some() { Taken::Behind(state.next) } else { Taken::Nothing }
    }

    /// Puts a message into the inboxes whose filters match, and returns their number.
    fn dispatch(&self, entry: &Arc<Entry>) -> usize {
        let subject = &entry.message.subject;
        let bytes = entry.message.size();

        let state = &mut *lock(&self.state);
        let mut count = 0;
        state.root.visit(subject, |inbox| {
            count += 1;
            inbox.push(entry, bytes);
        });
        state.next = entry.offset + 1;
        count
    }

    /// Ends every subscriber's connection, and lets the tail continue at `next`.
    fn evict_all(&self, next: i64) {
        let state = &mut *lock(&self.state);
        state.root.visit_all(&mut |inbox| {
            let _ = inbox.connection.eviction.set(Eviction::SessionLost);
        });
        state.next = next;
    }
}

/// Dispatches the log's new messages while the node has subscriptions.
async fn tail(broker: Arc<Broker>, topic: Uuid) {
    let hub = &broker.state::<Mqtt>().hub;
    loop {
        let from = {
            let state = &mut *lock(&hub.state);
            if state.root.is_empty() || broker.stopping.is_set() {
                state.topic = None;
                return;
            }
            state.next
        };

        let query = Query { topic, from, max_bytes: TAIL_BYTES, waits: true, ..Query::default() };
        match query.read(&broker).await {
            Ok(chunk) if chunk.next >= from => {
                broker.state::<Mqtt>().expired.inc_by((chunk.start - from).max(0).unsigned_abs());

                let mut work = 0;
                for entry in chunk.records.into_iter().filter_map(Entry::of) {
                    work += 1 + hub.dispatch(&entry);
                    if work >= INBOXES_PER_TURN {
                        work = 0;
                        tokio::task::yield_now().await;
                    }
                }
                lock(&hub.state).next = chunk.next;
            }
            // The log is truncated, deleted or unavailable. The clients' positions no longer hold, or another node may serve them.
            failed => {
                hub.evict_all(failed.map_or(from, |chunk| chunk.next));
                sleep(TAIL_BACKOFF).await;
            }
        }
    }
}
