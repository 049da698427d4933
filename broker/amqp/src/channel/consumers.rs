//! A channel's consumers, and the messages that its client has not acknowledged.
//!
//! A consumer with credit has one task: it either waits for its queue, or takes messages. A wait holds no credit and may
//! be aborted. A take must finish, because its messages are locked.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use alluvium_service::operations::amqp::{
    AmqpError, Delivery, Disposition, Lock, Mailbox, REPLY_QUEUE, Reader, ReplyCode::*, Subscription,
    SubscriptionState, Taken,
};
use futures_util::future::OptionFuture;
use tokio::{
    sync::watch,
    task::{AbortHandle, Id, JoinError, JoinSet},
    time::{Instant, sleep_until},
};
use uuid::Uuid;

use crate::{handshake::Client, outbox::Outbox, reply::Reply};

const MAX_TAKE: usize = 1000;
/// The usual size of a delivery without its body.
const FRAME_BYTES: usize = 192;
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Above this number of readers, those that nothing uses are dropped.
const CACHED_READERS: usize = 16;

/// Counts messages by its references.
#[derive(Clone, Default)]
struct Counter(Arc<()>);

impl Counter {
    /// How many more messages `limit` allows. A limit of 0 is none.
    fn room(&self, limit: u16) -> usize {
        if limit == 0 {
            usize::MAX
        } else {
            usize::from(limit).saturating_sub(Arc::strong_count(&self.0) - 1)
        }
    }
}

pub(super) struct Unacked {
    reader: Arc<Reader>,
    lock: Lock,
    /// Set if the queue has a consumer timeout.
    deadline: Option<Instant>,
    /// The consumer's and the channel's. A message from `basic.get` counts against no prefetch limit.
    _counters: Option<[Counter; 2]>,
}

impl Unacked {
    fn new(reader: Arc<Reader>, lock: Lock, counters: Option<[Counter; 2]>) -> Self {
        let deadline = reader.consumer_timeout().map(|it| Instant::now() + it);
        Self { reader, lock, deadline, _counters: counters }
    }

    pub(super) fn settle(self, disposition: Disposition) {
        self.reader.settle_held(self.lock, disposition);
    }
}

struct Consumer {
    tag: String,
    subscription: Subscription,
    state: SubscriptionState,
    no_ack: bool,
    prefetch: u16,
    unacked: Counter,
    /// False after a take that found nothing, until the next wait has ended.
    may_find: bool,
    task: Option<AbortHandle>,
    /// The limit of the take that `task` runs, or 0.
    taking: usize,
}

/// The result of a take, or `None` for a wait.
type Fetched = Option<Result<Taken, AmqpError>>;

pub(super) struct Consumers {
    client: Arc<Client>,
    channel: u16,
    /// The one that has waited longest for messages comes first.
    all: VecDeque<Consumer>,
    /// The consumer of direct replies, and its tag.
    replies: Option<(String, Mailbox)>,
    readers: HashMap<String, Arc<Reader>>,
    tasks: JoinSet<Fetched>,
    changes: watch::Receiver<()>,
    last_tag: u64,
    unacked: BTreeMap<u64, Unacked>,
    /// When to look for messages whose consumer timeout has passed. Set once the channel reads a queue that has one.
    timeout_check: Option<Instant>,
    channel_unacked: Counter,
    /// For new consumers.
    prefetch: u16,
    channel_prefetch: u16,
    pub(super) is_paused: bool,
}

impl Consumers {
    pub(super) fn new(client: &Arc<Client>, channel: u16) -> Self {
        Self {
            client: Arc::clone(client),
            channel,
            all: VecDeque::new(),
            replies: None,
            readers: HashMap::new(),
            tasks: JoinSet::new(),
            changes: client.session.changes(),
            last_tag: 0,
            unacked: BTreeMap::new(),
            timeout_check: None,
            channel_unacked: Counter::default(),
            prefetch: 0,
            channel_prefetch: 0,
            is_paused: false,
        }
    }

    pub(super) fn set_prefetch(&mut self, prefetch: u16, is_global: bool) {
        *if is_global { &mut self.channel_prefetch } else { &mut self.prefetch } = prefetch;
        if !is_global && self.client.changes_prefetch {
            for consumer in &mut self.all {
                consumer.prefetch = prefetch;
            }
        }
    }

    pub(super) fn reply_address(&self) -> Option<String> {
        self.replies.as_ref().map(|(_, mailbox)| mailbox.address())
    }

    async fn reader(&mut self, queue: &str) -> Result<Arc<Reader>, AmqpError> {
        if let Some(reader) = self.readers.get(queue).filter(|it| it.exists()) {
            return Ok(Arc::clone(reader));
        }
        if self.readers.len() >= CACHED_READERS {
            self.readers.retain(|_, it| Arc::strong_count(it) > 1 || !it.is_idle());
        }
        let reader = self.client.session.open_reader(queue).await?;
        self.timeout_check = self.timeout_check.or(reader.consumer_timeout().map(|_| Instant::now()));
        self.readers.insert(queue.to_owned(), Arc::clone(&reader));
        Ok(reader)
    }

    /// Adds a consumer, and returns its tag.
    pub(super) async fn add(
        &mut self,
        queue: &str,
        tag: String,
        no_ack: bool,
        is_exclusive: bool,
    ) -> Result<String, AmqpError> {
        let tag = if tag.is_empty() { format!("amq.ctag-{}", Uuid::new_v4().simple()) } else { tag };
        if self.all.iter().map(|it| &it.tag).chain(self.replies.iter().map(|it| &it.0)).any(|it| *it == tag) {
            return Err(NotAllowed.because(format!("attempt to reuse consumer tag '{tag}'")));
        }
        match (queue == REPLY_QUEUE, no_ack, &self.replies) {
            (true, false, _) => return Err(PreconditionFailed.because("reply consumer cannot acknowledge")),
            (true, _, Some(_)) => return Err(PreconditionFailed.because("reply consumer already set")),
            (true, ..) => self.replies = Some((tag.clone(), self.client.session.open_mailbox())),
            (false, ..) => {
                let reader = self.reader(queue).await?;
                let subscription = self.client.session.subscribe(reader, is_exclusive).await?;
                let state = subscription.state();
                if state == SubscriptionState::Cancelled {
                    self.changes.mark_changed();
                }
                self.all.push_front(Consumer {
                    tag: tag.clone(),
                    state,
                    subscription,
                    no_ack,
                    prefetch: self.prefetch,
                    unacked: Counter::default(),
                    may_find: true,
                    task: None,
                    taking: 0,
                });
            }
        }
        Ok(tag)
    }

    /// Removes the selected consumers. Their unacknowledged messages stay with the channel.
    pub(super) async fn cancel(&mut self, is_selected: impl Fn(&str) -> bool) -> Result<(), AmqpError> {
        self.replies.take_if(|(tag, _)| is_selected(tag));
        for consumer in &mut self.all {
            if is_selected(&consumer.tag) {
                consumer.state = SubscriptionState::Cancelled;
            }
        }
        let result = self.finish_takes().await;
        let (cancelled, others): (VecDeque<_>, _) = self.all.drain(..).partition(|it| is_selected(&it.tag));
        self.all = others;
        for task in cancelled.iter().flat_map(|consumer| &consumer.task) {
            task.abort();
        }
        let subscriptions = cancelled.into_iter().map(|it| it.subscription).collect();
        result.and(self.client.session.unsubscribe(subscriptions).await)
    }

    /// Waits for the takes that are under way, and delivers their messages.
    pub(super) async fn finish_takes(&mut self) -> Result<(), AmqpError> {
        let mut result = Ok(());
        while self.all.iter().any(|it| it.taking > 0)
            && let Some(ended) = self.tasks.join_next_with_id().await
        {
            result = result.and(self.on_task_end(ended));
        }
        result
    }

    pub(super) fn start_fetches(&mut self) {
        let promised: usize = self.all.iter().filter(|it| !it.no_ack).map(|it| it.taking).sum();
        let mut shared = self.channel_unacked.room(self.channel_prefetch).saturating_sub(promised);
        let is_ready = |it: &&mut Consumer| {
            it.task.is_none() && it.state == SubscriptionState::Active && !self.is_paused
        };
        for consumer in self.all.iter_mut().filter(is_ready) {
            // As in RabbitMQ, a channel's exhausted limit also holds back the consumers that do not acknowledge.
            let credit = if consumer.no_ack && shared > 0 {
                MAX_TAKE
            } else {
                consumer.unacked.room(consumer.prefetch).min(shared).min(MAX_TAKE)
            };
            if credit == 0 {
                continue;
            }
            let (reader, outbox) =
                (Arc::clone(&consumer.subscription.reader), Arc::clone(&self.client.outbox));
            consumer.task = Some(if consumer.may_find && outbox.has_room_for_deliveries() {
                consumer.taking = credit;
                shared -= if consumer.no_ack { 0 } else { credit };
                self.tasks.spawn(async move { Some(reader.take(credit).await) })
            } else {
                self.tasks.spawn(async move {
                    outbox.wait_until(Outbox::has_room_for_deliveries).await;
                    reader.wait().await;
                    None
                })
            });
        }
    }

    /// Waits for something that concerns a consumer, and handles it. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Result<(), AmqpError> {
        let (outbox, replies) = (&self.client.outbox, &mut self.replies);
        let reply = async {
            let (tag, mailbox) = replies.as_mut()?;
            outbox.wait_until(Outbox::has_room_for_deliveries).await;
            Some((mailbox.next().await?, tag.clone()))
        };
        let timeout_check = OptionFuture::from(self.timeout_check.map(sleep_until));
        tokio::select! {
            Some(ended) = self.tasks.join_next_with_id() => return self.on_task_end(ended),
            Ok(()) = self.changes.changed(), if !self.all.is_empty() || !self.unacked.is_empty() => {
                self.follow_topology();
                return self.authorize();
            }
            Some((message, consumer)) = reply => {
                self.client.session.authorize_reply()?;
                self.last_tag += 1;
                let deliver = Reply::Deliver { consumer: &consumer, tag: self.last_tag, is_redelivered: false, message: &message };
                self.client.outbox.send(self.channel, &deliver);
            }
            Some(()) = timeout_check => return self.check_timeouts(),
            else => std::future::pending().await,
        }
        Ok(())
    }

    /// A client that has lost its permission must not keep its messages, or its place as the only active consumer.
    fn authorize(&self) -> Result<(), AmqpError> {
        let mut in_use = self.readers.values().filter(|it| Arc::strong_count(it) > 1 && it.exists());
        in_use.try_for_each(|it| it.authorize())
    }

    fn check_timeouts(&mut self) -> Result<(), AmqpError> {
        let now = Instant::now();
        self.timeout_check = Some(now + TIMEOUT_CHECK_INTERVAL);
        let late = self.unacked.values().find(|it| it.deadline.is_some_and(|at| at <= now));
        late.and_then(|it| it.reader.consumer_timeout()).map_or(Ok(()), |timeout| {
            Err(PreconditionFailed.because(format!(
                "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms (x-consumer-timeout)",
                self.channel,
                timeout.as_millis()
            )))
        })
    }

    /// Cancels the consumers whose queue was deleted, and activates those whose turn has come.
    fn follow_topology(&mut self) {
        if self.timeout_check.is_none() && self.readers.values().any(|it| it.consumer_timeout().is_some()) {
            self.timeout_check = Some(Instant::now());
        }
        self.all.retain_mut(|consumer| {
            consumer.state = consumer.subscription.state();
            // A consumer that is taking messages is looked at again afterwards.
            let stays = consumer.state != SubscriptionState::Cancelled || consumer.taking > 0;
            if !stays {
                if let Some(task) = &consumer.task {
                    task.abort();
                }
                if self.client.accepts_cancel {
                    self.client.outbox.send(self.channel, &Reply::Cancel { tag: &consumer.tag });
                }
            }
            stays
        });
    }

    fn on_task_end(&mut self, ended: Result<(Id, Fetched), JoinError>) -> Result<(), AmqpError> {
        let (id, fetched) =
            ended.unwrap_or_else(|it| (it.id(), Some(Err(InternalError.because("a consumer has failed")))));
        let at = self.all.iter().position(|it| it.task.as_ref().is_some_and(|task| task.id() == id));
        let Some(at) = at else { return Ok(()) };
        let consumer = &mut self.all[at];
        (consumer.task, consumer.taking, consumer.may_find) = (None, 0, true);
        if consumer.state == SubscriptionState::Cancelled {
            self.changes.mark_changed();
        }
        let Some(Taken { deliveries, memory: _memory }) = fetched.transpose()? else { return Ok(()) };
        consumer.may_find = !deliveries.is_empty();
        let reader = &consumer.subscription.reader;
        self.client.outbox.reserve(deliveries.iter().map(|it| it.message.body.len() + FRAME_BYTES).sum());
        for Delivery { message, lock, is_redelivered } in deliveries {
            if consumer.state != SubscriptionState::Active || self.is_paused {
                reader.settle(lock, Disposition::Unsent);
                continue;
            }
            self.last_tag += 1;
            let deliver = Reply::Deliver {
                consumer: &consumer.tag,
                tag: self.last_tag,
                is_redelivered,
                message: &message,
            };
            self.client.outbox.send(self.channel, &deliver);
            if consumer.no_ack {
                reader.settle(lock, Disposition::Accept);
            } else {
                let counters = Some([consumer.unacked.clone(), self.channel_unacked.clone()]);
                self.unacked.insert(self.last_tag, Unacked::new(Arc::clone(reader), lock, counters));
            }
        }
        if consumer.may_find {
            let served = self.all.remove(at);
            self.all.extend(served);
        }
        Ok(())
    }

    /// Answers `basic.get`.
    pub(super) async fn get(&mut self, queue: &str, no_ack: bool) -> Result<(), AmqpError> {
        let reader = self.reader(queue).await?;
        let (mut taken, remaining) = self.client.session.get(&reader).await?;
        let Some(Delivery { message, lock, is_redelivered }) = taken.deliveries.pop() else {
            self.client.outbox.send(self.channel, &Reply::GetEmpty);
            return Ok(());
        };
        self.last_tag += 1;
        self.client.outbox.send(
            self.channel,
            &Reply::GetOk { tag: self.last_tag, is_redelivered, message: &message, remaining },
        );
        if no_ack {
            reader.settle(lock, Disposition::Accept);
        } else {
            self.unacked.insert(self.last_tag, Unacked::new(reader, lock, None));
        }
        Ok(())
    }

    /// With `is_multiple`, also removes all earlier messages, and tag 0 stands for all. Consume the iterator.
    pub(super) fn remove_unacked(
        &mut self,
        tag: u64,
        is_multiple: bool,
    ) -> Result<impl Iterator<Item = (u64, Unacked)>, AmqpError> {
        let tags = match (tag, is_multiple) {
            (0, true) => 0..=u64::MAX,
            _ if !self.unacked.contains_key(&tag) => {
                return Err(PreconditionFailed.because(format!("unknown delivery tag {tag}")));
            }
            (_, true) => 0..=tag,
            (_, false) => tag..=tag,
        };
        Ok(self.unacked.extract_if(tags, |_, _| true))
    }

    pub(super) fn restore_unacked(&mut self, unacked: impl Iterator<Item = (u64, Unacked)>) {
        self.unacked.extend(unacked);
    }

    pub(super) fn requeue_all(&mut self) {
        for unacked in std::mem::take(&mut self.unacked).into_values() {
            unacked.settle(Disposition::Release);
        }
    }

    /// Waits until the dispositions so far are stored.
    pub(super) async fn flush(&self) -> Result<(), AmqpError> {
        for reader in self.readers.values() {
            reader.flush().await?;
        }
        Ok(())
    }

    pub(super) async fn close(&mut self) -> Result<(), AmqpError> {
        for consumer in &mut self.all {
            consumer.state = SubscriptionState::Cancelled;
        }
        // A take that fails has delivered nothing.
        let _ = self.finish_takes().await;
        // The messages go back first, or the next single active consumer would begin with later ones.
        self.requeue_all();
        self.flush().await?;
        // A registration that is not removed now is removed in the background.
        let _ = self.cancel(|_| true).await;
        Ok(())
    }
}
