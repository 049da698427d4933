//! The messages for a session's subscriptions: retained ones first, and then those of the log and of share groups.
//!
//! New messages arrive in the feed's `Inbox`, which the node's hub fills as it tails the log. A feed that is behind
//! reads the log itself. Each shared subscription has a `Member` of a share group. These sources take turns.
//!
//! Messages that are in memory are delivered whatever the memory budget says, because that frees them. Only loading
//! more waits. Under memory pressure, a slow client's messages are *shed*: dropped from memory, and loaded again later.

mod subscriptions;

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    ops::Range,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use alluvium_formats::mqtt::SHARED;
use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    access::{AccessCheck, byte_rate},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    memory::{Budget, Transfer, pools::Pool},
};
use alluvium_service_queues::queues::api::WAIT_BYTES;
use replication::metadata::access::Quota;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use super::{
    Claim, MEMORY_INTERVAL, Options, Source, may_read,
    shared::{self, Member},
};
use crate::{
    Mqtt, borrowing,
    connections::Registration,
    hub::{Inbox, Taken, size_of_filter},
    logs::{self, Entry, Log, Query},
    rejection::reject,
    retained::Found,
    scans::{self, Loaded, Read, Wanted},
    sessions::{Page, Position, Record, Subscription},
    subscriptions::Subscriptions,
    usage::Growth,
};
pub use subscriptions::RetainHandling;

/// A session with more filters sends none to the leader. It reads all records, and matches them itself.
const MAX_QUERY_FILTERS: usize = 256;
/// A scan that finds no message returns after this long, so that the session's position advances.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Under memory pressure, a client that takes no message for this long loses those that are loaded for it.
const SHED_INTERVAL: Duration = Duration::from_secs(1);
/// `pop` yields to other tasks after this many steps without a message.
const STEPS_PER_POP: usize = 256;
/// A source loses its turn after skipping this many messages, which is more than one read of the log has.
const SKIPS_PER_TURN: usize = 16_384;

/// A message as one client is to get it.
pub struct Delivery {
    pub entry: Arc<Entry>,
    pub qos: u8,
    pub retain: bool,
    pub subscription_ids: Vec<u32>,
    /// The seconds until the message expires.
    pub expiry: Option<u32>,
    pub source: Source,
    /// The lock on a message of a shared subscription.
    pub claim: Option<Claim>,
}

enum Step {
    Deliver(Delivery),
    Skipped,
    /// The source's messages were shed. It keeps its turn while it loads them, or the fastest source would get every turn of a slow client.
    Reloading,
    Nothing,
}

/// What a feed knows of its client.
pub(super) struct Subscriber {
    /// A hash of its session's key. Its own messages carry that too, for the option No Local.
    pub(super) tag: u64,
    /// How many messages it takes at a time.
    pub(super) window: usize,
    pub(super) is_bridge: bool,
    pub(super) is_persistent: bool,
}

pub struct Feed {
    caller: Caller,
    budget: Budget,
    subscriber: Subscriber,
    inbox: Arc<Inbox>,
    topic: Uuid,
    /// The position in the log. Each earlier message has been delivered or skipped.
    pub(super) next: i64,
    subscriptions: Subscriptions,
    /// What the session has added to its user's stored bytes since it was last stored.
    pub(super) growth: Growth,
    /// Whether the subscriptions are stored in pages, which are records beside the session's own.
    is_paged: bool,
    /// The log's end when the client connected. Earlier messages are not delivered with QoS 0.
    connected_at: i64,
    loaded: Option<Loaded>,
    reading: Option<JoinSet<Result<Read, ServiceError>>>,
    /// From this offset on, `reading` may lack the messages of filters that were added after it began.
    read_limit: i64,
    /// The filters whose retained messages are to be sent, in order. Some may have been unsubscribed since.
    retaining: VecDeque<String>,
    members: BTreeMap<String, Member>,
    /// Rotates among the sources: the retained messages or the log, and each member.
    turn: usize,
    /// How many steps of this turn have skipped a message.
    skips: usize,
    /// Set if `pop` has stopped although there may be a message. It is the time after which to try again.
    pause: Option<Duration>,
    /// Set while the client takes no messages.
    shed_at: Option<Instant>,
    /// Set from when the log's messages are shed until they have been read again.
    is_log_shed: bool,
}

impl Drop for Feed {
    fn drop(&mut self) {
        for (filter, _) in self.filters() {
            self.caller.broker.state::<Mqtt>().hub.remove(&self.inbox, filter);
        }
    }
}

impl Feed {
    pub(super) async fn open(
        caller: &Caller,
        registration: &Registration,
        subscriber: Subscriber,
        topic: Uuid,
        record: &Record,
    ) -> Result<Self, ServiceError> {
        let broker = &caller.broker;
        let stored = record.stored.as_ref().map(|session| session.position.clone()).unwrap_or_default();
        let mut subscriptions = Subscriptions::load(stored.subscriptions, &record.pages);
        let end = if subscriptions.count() == 0 { 0 } else { logs::end(broker, topic).await? };
        // The session continues at the start of a topic that has replaced its own.
        let max_position = if stored.topic == topic { end } else { 0 };
        subscriptions.begin_by(max_position);

        let mut feed = Self {
            caller: caller.clone(),
            inbox: Inbox::new(registration.id, Arc::clone(&registration.connection), caller),
            budget: caller.budget(),
            is_paged: subscriber.is_persistent && !record.pages.is_empty(),
            subscriber,
            topic,
            next: stored.next.min(max_position),
            subscriptions,
            growth: Growth::default(),
            connected_at: end,
            loaded: None,
            reading: None,
            read_limit: i64::MAX,
            retaining: VecDeque::new(),
            members: BTreeMap::new(),
            turn: 0,
            skips: 0,
            pause: None,
            shed_at: None,
            is_log_shed: false,
        };

        let mut shared_names = Vec::new();
        for (name, subscription) in feed.subscriptions.iter() {
            caller.context.connection.set_filter(name, true);
            if name.starts_with(SHARED) {
                shared_names.push((name.clone(), subscription.since));
            } else {
                broker.state::<Mqtt>().hub.add(broker, &feed.inbox, name, (topic, end))?;
            }
            if subscription.retained_after.is_some() {
                feed.retaining.push_back(name.clone());
            }
        }

        for (name, since) in shared_names {
            if since == 0 {
                // The topic may have replaced the one on which the group began.
                shared::begin(caller, &name, (topic, 0)).await?;
            }
            feed.members.insert(name, Member::resume(caller)?);
        }

        registration.connection.borrowed_bytes.store(feed.borrow_memory()?, Relaxed);
        feed.load_retained().await?;
        Ok(feed)
    }

    /// A resumed session's subscriptions may exceed their memory pools, and then borrow what other pools do not use.
    /// Returns the borrowed bytes, or fails if the other pools cannot lend them.
    fn borrow_memory(&self) -> Result<usize, ServiceError> {
        let Caller { broker, context } = &self.caller;
        let excess = borrowing::of_sessions(broker);

        let mut borrowed = 0;
        for (name, _) in self.subscriptions.iter() {
            borrowed += if name.starts_with(SHARED) {
                WAIT_BYTES.min(excess.members)
            } else {
                size_of_filter(name).min(excess.filters)
            };
        }

        if borrowed > 0 && borrowing::balance(broker) < 0 {
            let reason = "this node has no memory for the session's subscriptions (node.memory.bytes)";
            return Err(reject(broker, Pool::MqttSubscriptions, &context.user_or_address(), reason));
        }
        Ok(borrowed)
    }

    /// The position for the session's own record, and the pages of its subscriptions.
    pub(super) fn to_stored(&self) -> (Position, Vec<Page>) {
        let all = &self.subscriptions;
        let subscriptions = if self.subscriber.is_persistent && !self.is_paged {
            all.iter().map(|(name, subscription)| (name.clone(), subscription.clone())).collect()
        } else {
            self.members.keys().filter_map(|name| Some((name.clone(), all.get(name)?.clone()))).collect()
        };
        let pages = if self.is_paged { all.pages().to_vec() } else { Vec::new() };
        (Position { topic: self.topic, next: self.next, subscriptions }, pages)
    }

    fn filter_count(&self) -> usize {
        self.subscriptions.count() - self.members.len()
    }

    /// The subscriptions that are not shared.
    fn filters(&self) -> impl Iterator<Item = (&String, &Subscription)> {
        self.subscriptions.iter().filter(|(name, _)| !name.starts_with(SHARED))
    }

    async fn load_retained(&mut self) -> Result<(), ServiceError> {
        let broker = &self.caller.broker;
        if self.retaining.is_empty() {
            Ok(())
        } else {
            broker.state::<Mqtt>().retained.catch_up(broker, Duration::ZERO).await
        }
    }

    /// The next message that is in memory. Counts it as delivered.
    pub fn pop(&mut self) -> Result<Option<Delivery>, ServiceError> {
        self.shed_at = None;
        if self.subscriptions.count() == 0 {
            return Ok(None);
        }
        if let Some(read) = self.reading.as_mut().and_then(JoinSet::try_join_next) {
            self.finish_reading(read.ok())?;
        }

        self.pause = Some(self.required_pause());
        if self.pause != Some(Duration::ZERO) {
            return Ok(None);
        }
        Ok(self.take_turns())
    }

    /// Asks the sources in turn for a message. If it finds none, `pause` says when to try again.
    ///
    /// Turn 0 belongs to the retained messages or, once those are sent, to the log. Turn `n` belongs to member `n - 1`.
    /// A source keeps its turn until it delivers a message, has none, or has skipped `SKIPS_PER_TURN`. Without a message,
    /// the search ends in one of three ways:
    /// - Every source in a row had nothing: `pause` is `None`, so `wait` waits for new messages.
    /// - A source is reloading, and there is memory for that: `pause` is `MEMORY_INTERVAL`.
    /// - `STEPS_PER_POP` are used up: `pause` stays zero, as `pop` has set it, so `wait` only yields.
    fn take_turns(&mut self) -> Option<Delivery> {
        let mut idle_sources = 0;
        for _ in 0..STEPS_PER_POP {
            self.turn %= self.members.len() + 1;
            let step = match self.turn.checked_sub(1) {
                Some(member) => self.step_shared(member),
                None if self.retaining.is_empty() => self.step_log(),
                None => self.step_retained(),
            };

            match step {
                Step::Deliver(delivery) => {
                    byte_rate::charge(&self.caller, Quota::Fetch, delivery.entry.message.size());
                    self.caller.broker.state::<Mqtt>().delivered.inc();
                    self.pass_turn();
                    return Some(delivery);
                }
                Step::Skipped => {
                    idle_sources = 0;
                    self.skips += 1;
                    if self.skips == SKIPS_PER_TURN {
                        self.pass_turn();
                    }
                }
                // Without memory it could wait for ever, because the other sources' messages may be what holds that.
                Step::Reloading if self.budget.has_room_for(Transfer::Delivery) => {
                    self.pause = Some(MEMORY_INTERVAL);
                    break;
                }
                Step::Reloading | Step::Nothing => {
                    self.pass_turn();
                    idle_sources += 1;
                    if idle_sources > self.members.len() {
                        self.pause = None;
                        break;
                    }
                }
            }
        }
        None
    }

    fn pass_turn(&mut self) {
        self.turn += 1;
        self.skips = 0;
    }

    /// How long the client has to wait for its quota or for memory.
    fn required_pause(&mut self) -> Duration {
        // Retained messages are not charged to the client before they are sent.
        let lacks_memory = !self.retaining.is_empty() && !self.budget.has_room_for(Transfer::Delivery);
        // Charging nothing returns the current delay.
        let throttle = byte_rate::charge(&self.caller, Quota::Fetch, 0).min(SHED_INTERVAL);
        // The throttle is capped, so equality means that the client has to wait for at least `SHED_INTERVAL`.
        if lacks_memory || throttle == SHED_INTERVAL {
            self.shed();
        }
        if lacks_memory { throttle.max(MEMORY_INTERVAL) } else { throttle }
    }

    /// Call this instead of `wait` while the client can take no message. Returns when to call it again.
    pub fn shed_if_due(&mut self, now: Instant) -> Instant {
        if self.shed_at.take_if(|due| *due <= now).is_some() {
            self.shed();
        }
        *self.shed_at.get_or_insert(now + SHED_INTERVAL)
    }

    /// Under memory pressure, frees the messages that wait for the client. They are loaded again when it takes more.
    fn shed(&mut self) {
        if self.budget.is_under_pressure() {
            self.is_log_shed = true;
            self.unload();
            for member in self.members.values_mut() {
                member.shed();
            }
        }
    }

    fn unload(&mut self) {
        self.loaded = None;
        self.reading = None;
        self.inbox.clear();
    }

    /// Returns `None` if the message has expired, or the client may not read it.
    fn delivery<'a>(
        &self,
        entry: Arc<Entry>,
        source: Source,
        matching: impl Iterator<Item = &'a Options>,
    ) -> Option<Delivery> {
        self.delivery_at_any_age(entry, source, matching).filter(|delivery| delivery.expiry != Some(0))
    }

    /// Combines the options of the `matching` subscriptions. Returns `None` if none applies, or the client may not read the message.
    fn delivery_at_any_age<'a>(
        &self,
        entry: Arc<Entry>,
        source: Source,
        matching: impl Iterator<Item = &'a Options>,
    ) -> Option<Delivery> {
        let message = &entry.message;
        let expiry = entry.expiry_at(self.caller.broker.clock.now_ms());

        let mut qos = None;
        let mut retain = matches!(source, Source::Retained(_));
        let mut subscription_ids = Vec::new();
        for options in matching {
            if options.no_local && message.publisher == self.subscriber.tag {
                continue;
            }
            qos = qos.max(Some(options.qos.min(message.qos)));
            retain |= options.retain_as_published && message.retain;
            subscription_ids.extend(options.id);
        }

        let qos = qos?;
        if !may_read(&self.caller, &message.subject) {
            return None;
        }
        Some(Delivery { entry, qos, retain, subscription_ids, expiry, source, claim: None })
    }

    fn step_retained(&mut self) -> Step {
        let Some(filter) = self.retaining.front() else { return Step::Nothing };
        let subscription = self.subscriptions.get_mut(filter);
        let Some(subscription) = subscription.filter(|subscription| subscription.retained_after.is_some())
        else {
            self.retaining.pop_front();
            return Step::Skipped;
        };

        let options = subscription.options;
        let after = &mut subscription.retained_after;
        let retained = &self.caller.broker.state::<Mqtt>().retained;
        match retained.search(filter, after.as_deref().unwrap_or_default()) {
            Found::Message(entry) => {
                *after = Some(entry.message.subject.clone());
                let source = Source::Retained(entry.offset);
                let delivery = self.delivery(entry, source, [&options].into_iter());
                return delivery.map_or(Step::Skipped, Step::Deliver);
            }
            Found::NothingUpTo(subject) => *after = Some(subject),
            Found::End => {
                *after = None;
                self.retaining.pop_front();
            }
        }
        Step::Skipped
    }

    fn step_log(&mut self) -> Step {
        if let Some(loaded) = &mut self.loaded {
            let Some(entry) = loaded.messages.pop_front() else {
                self.next = self.next.max(loaded.end);
                self.loaded = None;
                return Step::Skipped;
            };
            if loaded.messages.is_empty() {
                loaded.memory.release();
            }
            return self.pass_message(entry);
        }

        if self.reading.is_some() {
            return if self.is_log_shed { Step::Reloading } else { Step::Nothing };
        }
        if self.filter_count() == 0 {
            return Step::Nothing;
        }

        match self.caller.broker.state::<Mqtt>().hub.take(&self.inbox, &mut self.next) {
            Taken::Messages(messages, memory) => {
                // With `end: 0`, only the messages themselves move the position.
                self.loaded = Some(Loaded { messages, end: 0, memory });
            }
            Taken::Behind(end) => self.start_reading(end),
            Taken::Nothing => {
                self.is_log_shed = false;
                return Step::Nothing;
            }
        }
        Step::Skipped
    }

    /// Moves the position past a message of the log, and delivers it if the client is due it.
    fn pass_message(&mut self, entry: Arc<Entry>) -> Step {
        let offset = entry.offset;
        if offset < self.next {
            return Step::Skipped;
        }
        self.next = offset + 1;

        let matching = self.subscriptions.matching(&entry.message.subject);
        let begun = matching.into_iter().filter(|subscription| subscription.since <= offset);
        let options = begun.map(|subscription| &subscription.options);
        match self.delivery(entry, Source::Message(offset), options) {
            Some(delivery) if delivery.qos > 0 || offset >= self.connected_at => Step::Deliver(delivery),
            _ => Step::Skipped,
        }
    }

    /// Begins to read the log from the position up to `end`.
    fn start_reading(&mut self, end: i64) {
        let filters = if self.filter_count() <= MAX_QUERY_FILTERS {
            Some(self.filters().map(|(filter, _)| filter.clone()).collect())
        } else {
            None
        };
        let wanted =
            Wanted { topic: self.topic, offsets: self.next..end, filters, budget: self.budget.clone() };

        self.read_limit = i64::MAX;
        self.reading = Some(catch_up(Arc::clone(&self.caller.broker), wanted));
    }

    fn step_shared(&mut self, index: usize) -> Step {
        let Some((name, member)) = self.members.iter_mut().nth(index) else { return Step::Nothing };
        let Some((entry, mut claim)) = member.pop(&self.caller, name, self.subscriber.window) else {
            return if member.is_shed { Step::Reloading } else { Step::Nothing };
        };

        let name = name.clone();
        if AccessCheck::new(&self.caller.broker, &self.caller.context).require_group_read(&name).is_err() {
            self.unsubscribe(&name);
            return Step::Skipped;
        }

        let options = self.subscriptions.get(&name).map(|subscription| &subscription.options);
        match self.delivery_at_any_age(entry, Source::Shared, options.into_iter()) {
            Some(delivery) if delivery.expiry != Some(0) => {
                claim.note_sent();
                return Step::Deliver(Delivery { claim: Some(claim), ..delivery });
            }
            Some(_) => claim.accept(),
            // The client has lost its permission since the message was acquired, which therefore goes back.
            None => drop(claim),
        }
        Step::Skipped
    }

    /// Waits until `pop` may have a message. Call it after `pop` has returned `None`. Cancel-safe.
    pub async fn wait(&mut self) -> Result<(), ServiceError> {
        match self.pause {
            Some(Duration::ZERO) => tokio::task::yield_now().await,
            Some(pause) => sleep(pause).await,
            None => return self.wait_for_messages().await,
        }
        self.pause = None;
        Ok(())
    }

    async fn wait_for_messages(&mut self) -> Result<(), ServiceError> {
        let inbox = Arc::clone(&self.inbox);
        let mut filled = pin!(inbox.filled.notified());
        let read = poll_fn(|context| {
            if let Some(Poll::Ready(read)) = self.reading.as_mut().map(|task| task.poll_join_next(context)) {
                return Poll::Ready(Some(read.and_then(Result::ok)));
            }
            if self.members.values_mut().any(|member| member.poll_ready(context).is_ready()) {
                return Poll::Ready(None);
            }
            filled.as_mut().poll(context).map(|()| None)
        });

        if let Some(read) = read.await {
            self.finish_reading(read)?;
        }
        Ok(())
    }

    /// Counts and logs messages that retention has deleted. MQTT cannot tell the client, and
    /// ending its session would also lose the messages that are left.
    fn report_loss(&self, offsets: Range<i64>) {
        static LINES: LineLimit = LineLimit::new(10);
        let Caller { broker, context } = &self.caller;

        let lost = self.most_lost_in(offsets);
        broker.state::<Mqtt>().expired.inc_by(lost);
        if lost > 0
            && let Some(suppressed) = LINES.allow(broker.clock.now_ms())
        {
            let user = context.principal.name();
            tracing::warn!(user, peer = %context.peer, suppressed, "up to {lost} messages were deleted before an MQTT session received them");
        }
    }

    /// Takes over the result of `reading`. `read` is `None` if its task has failed.
    fn finish_reading(&mut self, read: Option<Result<Read, ServiceError>>) -> Result<(), ServiceError> {
        self.reading = None;
        self.is_log_shed = false;

        let Read { loaded, expired } = read.ok_or(ErrorCode::BrokerNotAvailable)??;
        if !expired.is_empty() {
            // The position moves now, so that a read that is repeated does not count them again.
            self.next = self.next.max(expired.end);
            self.report_loss(expired);
        }

        let loaded = self.loaded.insert(loaded);
        loaded.messages.retain(|entry| entry.offset < self.read_limit);
        loaded.end = loaded.end.min(self.read_limit);
        Ok(())
    }

    /// How many of these deleted messages the client may have been due. Their subjects are gone with them.
    ///
    /// It counts from the earliest offset that any filter is due. If that is 130, and 100..150 are deleted, the result is 20.
    fn most_lost_in(&self, deleted: Range<i64>) -> u64 {
        let starts = self.filters().map(|(_, subscription)| match subscription.options.qos {
            0 => subscription.since.max(self.connected_at),
            _ => subscription.since,
        });
        let Some(first) = starts.min() else { return 0 };
        deleted.end.abs_diff(first.clamp(deleted.start, deleted.end))
    }

    /// Reads a message again that an earlier connection has sent. It is `None` if it is gone or may no longer be delivered.
    /// If the result is pending, try again after `wait`.
    pub async fn reload(&mut self, source: Source, qos: u8) -> Result<Poll<Option<Delivery>>, ServiceError> {
        match timeout(MEMORY_INTERVAL, self.caller.broker.state::<Mqtt>().hub.reloads.acquire()).await {
            Ok(_permit) if self.budget.has_room_for(Transfer::Delivery) => {
                return self.read_again(source, qos).await.map(Poll::Ready);
            }
            _ => self.pause = Some(MEMORY_INTERVAL),
        }
        Ok(Poll::Pending)
    }

    async fn read_again(&self, source: Source, qos: u8) -> Result<Option<Delivery>, ServiceError> {
        let (topic, from) = match source {
            Source::Message(offset) => (self.topic, offset),
            Source::Retained(offset) => (Log::Retained.open(&self.caller.broker).await?.id(), offset),
            Source::Shared => return Ok(None),
        };

        let chunk = Query { topic, from, max_bytes: 1, ..Query::default() }.read(&self.caller.broker).await?;
        let Some(entry) = chunk.records.into_iter().find(|record| record.offset == from).and_then(Entry::of)
        else {
            return Ok(None);
        };

        // These options let the message through even if its subscription is gone.
        let own = Options { qos, ..Options::default() };
        let matching = self.subscriptions.matching(&entry.message.subject);
        let options = matching.into_iter().map(|subscription| &subscription.options).chain([&own]);
        let Some(delivery) = self.delivery_at_any_age(entry, source, options) else { return Ok(None) };

        // A message that has been sent does not expire.
        let expiry = delivery.expiry.map(|seconds| seconds.max(1));
        Ok(Some(Delivery { qos, expiry, ..delivery }))
    }
}

/// Reads until it has messages or has reached the end. It runs in a task, so that a slow client cannot hold it up.
fn catch_up(broker: Arc<Broker>, mut wanted: Wanted) -> JoinSet<Result<Read, ServiceError>> {
    JoinSet::from_iter([async move {
        let deadline = Instant::now() + SCAN_INTERVAL;
        loop {
            if !wanted.budget.has_room_for(Transfer::Delivery) {
                sleep(MEMORY_INTERVAL).await;
                continue;
            }

            let read = scans::read(&broker, wanted.clone()).await?;
            let is_over = read.loaded.end >= wanted.offsets.end || Instant::now() >= deadline;
            if is_over || !read.loaded.messages.is_empty() || !read.expired.is_empty() {
                return Ok(read);
            }
            wanted.offsets.start = read.loaded.end;
        }
    }])
}
