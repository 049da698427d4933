//! A channel's consumers, and the messages that its client has not acknowledged.
//!
//! `delivery` gets the consumers their messages. It runs one *fetch* task per consumer, which is either a *wait* until
//! the queue may have messages, or a *take*, which locks some and returns them.

mod delivery;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use alluvium_service::operations::amqp::{
    AmqpError, Disposition, Mailbox, REPLY_QUEUE, Reader, ReplyCode::*, Subscription, SubscriptionState,
};
use futures_util::future::OptionFuture;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use uuid::Uuid;

use self::delivery::{Fetch, Fetched};
use super::unacked::{Unacked, UnackedCounter};
use crate::{client::Client, outbox::Outbox, reply::Reply};

const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Once a channel has this many readers, those that nothing uses are dropped.
const MAX_CACHED_READERS: usize = 16;

pub(super) struct Consumers {
    client: Arc<Client>,
    channel: u16,
    /// The consumers of queues. The one that has waited longest for messages comes first.
    consumers: VecDeque<Consumer>,
    reply_consumer: Option<ReplyConsumer>,
    /// By the name of their queue. A reader takes a queue's messages, and keeps them locked until they are settled.
    readers: HashMap<String, Arc<Reader>>,
    fetch_tasks: JoinSet<Fetched>,
    /// Signals that the state of a subscription, or the client's permissions, may have changed.
    changes: watch::Receiver<()>,
    last_delivery_tag: u64,
    /// By delivery tag.
    unacked: BTreeMap<u64, Unacked>,
    /// When to look for messages whose consumer timeout has passed. Set once the channel reads a queue that has one.
    next_timeout_check: Option<Instant>,
    channel_unacked: UnackedCounter,
    /// The most unacknowledged messages that each new consumer may have. 0 means no limit.
    consumer_prefetch: u16,
    /// The same limit for all consumers together.
    channel_prefetch: u16,
    /// Set by `channel.flow`.
    pub(super) is_paused: bool,
}

struct Consumer {
    tag: String,
    subscription: Subscription,
    state: SubscriptionState,
    no_ack: bool,
    prefetch: u16,
    unacked: UnackedCounter,
    /// False after a take that found nothing, until the next wait has ended.
    may_find_messages: bool,
    fetch: Fetch,
}

/// The consumer of `REPLY_QUEUE`. With RabbitMQ's direct reply-to, replies reach its mailbox without a queue.
struct ReplyConsumer {
    tag: String,
    mailbox: Mailbox,
}

impl Consumers {
    pub(super) fn new(client: &Arc<Client>, channel: u16) -> Self {
        Self {
            client: Arc::clone(client),
            channel,
            consumers: VecDeque::new(),
            reply_consumer: None,
            readers: HashMap::new(),
            fetch_tasks: JoinSet::new(),
            changes: client.session.changes(),
            last_delivery_tag: 0,
            unacked: BTreeMap::new(),
            next_timeout_check: None,
            channel_unacked: UnackedCounter::default(),
            consumer_prefetch: 0,
            channel_prefetch: 0,
            is_paused: false,
        }
    }

    pub(super) fn set_prefetch(&mut self, prefetch: u16, is_global: bool) {
        if is_global {
            self.channel_prefetch = prefetch;
            return;
        }

        self.consumer_prefetch = prefetch;
        if self.client.qos_changes_consumers {
            for consumer in &mut self.consumers {
                consumer.prefetch = prefetch;
            }
        }
    }

    /// The routing key that reaches this channel's consumer of direct replies.
    pub(super) fn reply_address(&self) -> Option<String> {
        self.reply_consumer.as_ref().map(|consumer| consumer.mailbox.address())
    }

    /// Adds a consumer, and returns its tag. An empty `tag` is replaced with a generated one.
    pub(super) async fn add(
        &mut self,
        queue: &str,
        tag: String,
        no_ack: bool,
        is_exclusive: bool,
    ) -> Result<String, AmqpError> {
        let tag = if tag.is_empty() { format!("amq.ctag-{}", Uuid::new_v4().simple()) } else { tag };
        if self.has_consumer(&tag) {
            return Err(NotAllowed.because(format!("attempt to reuse consumer tag '{tag}'")));
        }

        if queue == REPLY_QUEUE {
            self.add_reply_consumer(&tag, no_ack)?;
            return Ok(tag);
        }

        let reader = self.reader(queue).await?;
        let subscription = self.client.session.subscribe(reader, is_exclusive).await?;
        let state = subscription.state();
        if state == SubscriptionState::Cancelled {
            // The queue was deleted meanwhile. Let `update_subscriptions` cancel the consumer.
            self.changes.mark_changed();
        }

        self.consumers.push_front(Consumer {
            tag: tag.clone(),
            subscription,
            state,
            no_ack,
            prefetch: self.consumer_prefetch,
            unacked: UnackedCounter::default(),
            may_find_messages: true,
            fetch: Fetch::Idle,
        });
        Ok(tag)
    }

    /// Removes the consumers whose tags are selected. Their unacknowledged messages stay with the channel.
    pub(super) async fn cancel(&mut self, is_selected: impl Fn(&str) -> bool) -> Result<(), AmqpError> {
        self.reply_consumer.take_if(|consumer| is_selected(&consumer.tag));

        for consumer in &mut self.consumers {
            if is_selected(&consumer.tag) {
                consumer.state = SubscriptionState::Cancelled;
            }
        }
        let finished = self.finish_takes().await;

        let (cancelled, others): (VecDeque<_>, _) =
            self.consumers.drain(..).partition(|consumer| is_selected(&consumer.tag));
        self.consumers = others;
        for consumer in &cancelled {
            consumer.fetch.abort();
        }

        let subscriptions = cancelled.into_iter().map(|consumer| consumer.subscription).collect();
        let unsubscribed = self.client.session.unsubscribe(subscriptions).await;
        finished.and(unsubscribed)
    }

    /// Waits for something that concerns a consumer, and handles it. Cancel-safe.
    pub(super) async fn handle_next_event(&mut self) -> Result<(), AmqpError> {
        let outbox = &self.client.outbox;
        let reply_consumer = &mut self.reply_consumer;
        let direct_reply = async {
            let ReplyConsumer { tag, mailbox } = reply_consumer.as_mut()?;
            outbox.wait_until(Outbox::has_room_for_deliveries).await;
            Some((mailbox.next().await?, tag.clone()))
        };
        let timeout_check = OptionFuture::from(self.next_timeout_check.map(sleep_until));
        let uses_queues = !self.consumers.is_empty() || !self.unacked.is_empty();

        tokio::select! {
            Some(joined) = self.fetch_tasks.join_next_with_id() => self.finish_fetch(joined),
            Ok(()) = self.changes.changed(), if uses_queues => {
                self.start_timeout_checks_if_needed();
                self.update_subscriptions();
                self.authorize_readers()
            }
            Some((message, consumer_tag)) = direct_reply => self.deliver_reply(&consumer_tag, &message),
            Some(()) = timeout_check => self.check_timeouts(),
            else => std::future::pending().await,
        }
    }

    /// Removes the unacknowledged message `tag`, and with `is_multiple` also all earlier ones. In that case, tag 0 stands
    /// for all messages.
    ///
    /// The caller must consume the iterator, which removes each message as it returns it.
    pub(super) fn remove_unacked(
        &mut self,
        tag: u64,
        is_multiple: bool,
    ) -> Result<impl Iterator<Item = (u64, Unacked)>, AmqpError> {
        let is_all = is_multiple && tag == 0;
        if !is_all && !self.unacked.contains_key(&tag) {
            return Err(PreconditionFailed.because(format!("unknown delivery tag {tag}")));
        }

        let first = if is_multiple { 0 } else { tag };
        let last = if is_all { u64::MAX } else { tag };
        Ok(self.unacked.extract_if(first..=last, |_, _| true))
    }

    /// Undoes `remove_unacked` for one message.
    pub(super) fn restore_unacked(&mut self, tag: u64, unacked: Unacked) {
        self.unacked.insert(tag, unacked);
    }

    /// Returns all unacknowledged messages to their queues.
    pub(super) fn requeue_all(&mut self) {
        for unacked in std::mem::take(&mut self.unacked).into_values() {
            unacked.settle(Disposition::Release);
        }
    }

    /// Waits until the acknowledgements and rejections so far are stored.
    pub(super) async fn flush(&self) -> Result<(), AmqpError> {
        for reader in self.readers.values() {
            reader.flush().await?;
        }
        Ok(())
    }

    /// Returns all unacknowledged messages to their queues, and removes all consumers.
    pub(super) async fn close(&mut self) -> Result<(), AmqpError> {
        for consumer in &mut self.consumers {
            consumer.state = SubscriptionState::Cancelled;
        }
        // A take that fails has delivered nothing.
        _ = self.finish_takes().await;

        // The messages go back first, or the next single active consumer would begin with later ones.
        self.requeue_all();
        self.flush().await?;

        // A subscription that cannot be removed here is removed in the background.
        _ = self.cancel(|_| true).await;
        Ok(())
    }

    fn has_consumer(&self, tag: &str) -> bool {
        self.consumers.iter().any(|consumer| consumer.tag == tag)
            || self.reply_consumer.as_ref().is_some_and(|consumer| consumer.tag == tag)
    }

    fn add_reply_consumer(&mut self, tag: &str, no_ack: bool) -> Result<(), AmqpError> {
        if !no_ack {
            return Err(PreconditionFailed.because("reply consumer cannot acknowledge"));
        }
        if self.reply_consumer.is_some() {
            return Err(PreconditionFailed.because("reply consumer already set"));
        }

        let mailbox = self.client.session.open_mailbox();
        self.reply_consumer = Some(ReplyConsumer { tag: tag.to_owned(), mailbox });
        Ok(())
    }

    /// Returns the channel's reader of `queue`, and opens one if there is none.
    async fn reader(&mut self, queue: &str) -> Result<Arc<Reader>, AmqpError> {
        if let Some(reader) = self.readers.get(queue)
            && reader.exists()
        {
            return Ok(Arc::clone(reader));
        }

        if self.readers.len() >= MAX_CACHED_READERS {
            self.readers.retain(|_, reader| is_in_use(reader) || !reader.is_idle());
        }

        let reader = self.client.session.open_reader(queue).await?;
        if self.next_timeout_check.is_none() && reader.consumer_timeout().is_some() {
            self.next_timeout_check = Some(Instant::now());
        }
        self.readers.insert(queue.to_owned(), Arc::clone(&reader));
        Ok(reader)
    }

    /// Cancels the consumers whose queue was deleted, and activates those that have become their queue's single active
    /// consumer.
    fn update_subscriptions(&mut self) {
        self.consumers.retain_mut(|consumer| {
            consumer.state = consumer.subscription.state();
            // A consumer that is taking messages is checked again afterwards.
            if consumer.state != SubscriptionState::Cancelled || consumer.fetch.is_taking() {
                return true;
            }

            consumer.fetch.abort();
            if self.client.accepts_cancel {
                self.client.outbox.send(self.channel, &Reply::Cancel { consumer_tag: &consumer.tag });
            }
            false
        });
    }

    /// Fails if the client may not read a queue that it uses. Such a client must not keep its messages, or its place as
    /// the single active consumer.
    fn authorize_readers(&self) -> Result<(), AmqpError> {
        for reader in self.readers.values() {
            if is_in_use(reader) && reader.exists() {
                reader.authorize()?;
            }
        }
        Ok(())
    }

    /// Starts the checks if a queue has been given a consumer timeout since its reader was opened.
    fn start_timeout_checks_if_needed(&mut self) {
        if self.next_timeout_check.is_none()
            && self.readers.values().any(|reader| reader.consumer_timeout().is_some())
        {
            self.next_timeout_check = Some(Instant::now());
        }
    }

    /// Fails if the client has held a message for longer than its queue's consumer timeout.
    fn check_timeouts(&mut self) -> Result<(), AmqpError> {
        let now = Instant::now();
        self.next_timeout_check = Some(now + TIMEOUT_CHECK_INTERVAL);

        let overdue = self.unacked.values().find(|unacked| unacked.is_overdue(now));
        let Some(timeout) = overdue.and_then(Unacked::consumer_timeout) else { return Ok(()) };
        Err(PreconditionFailed.because(format!(
            "delivery acknowledgement on channel {} timed out. Timeout value used: {} ms (x-consumer-timeout)",
            self.channel,
            timeout.as_millis()
        )))
    }
}

/// Whether a consumer, a fetch or an unacknowledged message shares the reader with `Consumers::readers`.
fn is_in_use(reader: &Arc<Reader>) -> bool {
    Arc::strong_count(reader) > 1
}
