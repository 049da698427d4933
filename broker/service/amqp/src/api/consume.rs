//! Consumes queues: a `Reader` takes and settles messages, and a `Subscription` registers it as a consumer.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{byte_rate, caps::slots::Slot, idle::Charge},
    broker::BrokerInternals,
    context::{connection::Consuming, sources::SourceKind},
    error::ServiceError,
    lock,
    memory::{Share, is_exhausted},
    rpc::routing::RetryBackoff,
};
use alluvium_service_queues::queues::CATCH_UP_TIMEOUT;
use replication::metadata::access::{Access, Quota};
use tokio::time::Instant;

use super::{
    AmqpError, Disposition, Lock, Mailbox, REPLY_QUEUE, ReplyCode, Session, Taken,
    access::{Operation, require_not_denied, require_queue, require_user},
};
use crate::{
    changes::Change,
    depth::{depth, wait_for_dead_letters},
    known_topology,
    reader::{MAX_TAKE_BYTES, Member},
    sessions::{self, Token},
};

/// A consumer gets an error if its queue cannot serve it for this long. For memory, it waits without a limit.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(15);
/// What a consumer's registration and its removal add to the metadata log. It counts against the produce quota.
const CONSUMER_BYTES: usize = 256;
/// The memory of an idle reader with its consumer. `tests/bench/idle-clients` measures it.
const READER_BYTES: usize = 6 << 10;

/// Takes messages from a queue, and keeps them locked until they get a disposition or it is dropped.
pub struct Reader {
    member: Member,
    failures: Mutex<Option<Failures>>,
    verdict: Mutex<Verdict>,
    _memory: Charge,
}

/// The times of the first and the last of the takes that have failed in a row.
#[derive(Clone, Copy)]
struct Failures {
    first: Instant,
    last: Instant,
}

/// A cached authorization.
#[derive(Default)]
struct Verdict {
    /// The users and ACLs that it follows from.
    access: Weak<Access>,
    may_finish: bool,
}

impl Reader {
    /// False once the queue is deleted, even if another one has its name.
    pub fn exists(&self) -> bool {
        self.member.current().is_some()
    }

    /// How long a client may hold a message.
    pub fn consumer_timeout(&self) -> Option<Duration> {
        self.member.current()?.options.consumer_timeout
    }

    /// Whether it holds no message.
    pub fn is_idle(&self) -> bool {
        self.member.locks.count() == 0
    }

    /// Fails if the client may no longer take, hold or acknowledge messages.
    pub fn authorize(&self) -> Result<(), AmqpError> {
        require_user(&self.member.caller)?;
        require_queue(&self.member.caller, Operation::Read, &self.member.queue.name, Some(&self.member.queue))
    }

    /// Waits until the queue may have a message, or a poll has timed out. Cancel-safe.
    pub async fn wait(&self) {
        self.member.wait().await;
    }

    /// Takes up to `limit` messages for a consumer. Takes none during a failover, or without quota or memory.
    /// Do not cancel this call, or the messages stay locked for ten seconds.
    pub async fn take(&self, limit: usize) -> Result<Taken, AmqpError> {
        self.authorize()?;
        let caller = &self.member.caller;
        let queue = self.member.current().unwrap_or_else(|| Arc::clone(&self.member.queue));
        let throttle_time = byte_rate::charge(caller, Quota::Fetch, 0);
        if !throttle_time.is_zero() {
            return Ok(Taken::default());
        }

        let consumers = known_topology(&caller.broker).consumer_count(&queue.name);
        let sharing = if queue.options.has_single_active_consumer { 1 } else { consumers };
        let mut taken = match self.member.take(limit, sharing).await {
            Ok(taken) => taken,
            Err(error) => return self.back_off(error).await.map(|()| Taken::default()),
        };
        *lock(&self.failures) = None;

        // A take returns messages of one priority, so a sole consumer goes on to the lower ones.
        let has_room = |taken: &Taken| {
            (1..limit).contains(&taken.deliveries.len())
                && taken.memory.iter().map(Share::bytes).sum::<usize>() < MAX_TAKE_BYTES
        };
        while queue.options.max_priority > 0 && sharing == 1 && has_room(&taken) {
            let more = self.member.take(limit - taken.deliveries.len(), 1).await.unwrap_or_default();
            if more.deliveries.is_empty() {
                break;
            }
            taken.deliveries.extend(more.deliveries);
            taken.memory.extend(more.memory);
        }
        Ok(taken)
    }

    /// Waits after a failed take. Returns the error instead once takes have failed for `UNAVAILABLE_TIMEOUT`.
    async fn back_off(&self, error: ServiceError) -> Result<(), AmqpError> {
        if is_exhausted(&error) {
            *lock(&self.failures) = None;
            return Ok(RetryBackoff::new().back_off(error).await?);
        }

        let now = Instant::now();
        let since = lock(&self.failures)
            .filter(|failures| now - failures.last < 2 * UNAVAILABLE_TIMEOUT)
            .map_or(now, |failures| failures.first);
        *lock(&self.failures) = Some(Failures { first: since, last: now });
        if now - since >= UNAVAILABLE_TIMEOUT {
            return Err(error.of(format_args!("queue {} cannot be consumed", self.member.queue.name)).into());
        }
        Ok(RetryBackoff::new().back_off(error).await?)
    }

    pub fn settle(&self, lock: Lock, disposition: Disposition) {
        self.member.locks.settle(lock, disposition);
    }

    /// For a message that the client has held. It goes back to its queue if the client has lost its permission meanwhile.
    pub fn settle_held(&self, lock: Lock, disposition: Disposition) {
        let is_denied =
            matches!(disposition, Disposition::Accept | Disposition::Reject) && !self.may_finish();
        self.settle(lock, if is_denied { Disposition::Release } else { disposition });
    }

    /// Whether the client is authorized to acknowledge or reject messages.
    fn may_finish(&self) -> bool {
        let image = self.member.caller.broker.node().metadata();
        let mut verdict = lock(&self.verdict);
        if verdict.access.as_ptr() != Arc::as_ptr(&image.access) {
            *verdict =
                Verdict { access: Arc::downgrade(&image.access), may_finish: self.authorize().is_ok() };
        }
        verdict.may_finish
    }

    /// Waits until the dispositions so far are stored.
    pub async fn flush(&self) -> Result<(), AmqpError> {
        Ok(self.member.locks.flush().await?)
    }
}

/// A consumer's registration in the topology. If it is dropped, it is removed in the background.
pub struct Subscription {
    pub reader: Arc<Reader>,
    token: Token,
    _consuming: Consuming,
    /// Count the consumer against the caps of its user and of its connection.
    _slots: [Slot; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionState {
    Active,
    /// The queue has a single active consumer, which is another one.
    Standby,
    /// The queue was deleted.
    Cancelled,
}

impl Subscription {
    pub fn state(&self) -> SubscriptionState {
        let Member { caller, queue, .. } = &self.reader.member;
        let topology = known_topology(&caller.broker);
        let own = self.token.owner;
        let Some(consumers) = topology.consumers.get(&queue.name) else {
            return SubscriptionState::Cancelled;
        };
        let Some(registered) = consumers.get(&own) else { return SubscriptionState::Cancelled };

        let place = (registered.since, own);
        let has_earlier = || consumers.iter().any(|(owner, other)| (other.since, *owner) < place);
        let has_one_active =
            topology.queues.get(&queue.name).is_some_and(|queue| queue.options.has_single_active_consumer);
        if has_one_active && has_earlier() { SubscriptionState::Standby } else { SubscriptionState::Active }
    }
}

impl Session {
    pub async fn open_reader(&self, queue: &str) -> Result<Arc<Reader>, AmqpError> {
        let queue = self.queue(queue, Operation::Read).await?;
        let memory = Charge::for_channel(&self.caller, READER_BYTES)
            .map_err(|error| ReplyCode::ResourceError.because(error.reason))?;
        let member = Member::start(&self.caller, queue);
        Ok(Arc::new(Reader {
            member,
            failures: Mutex::default(),
            verdict: Mutex::default(),
            _memory: memory,
        }))
    }

    /// Takes one message, and counts those that are left. Finds none only if the queue is empty.
    pub async fn get(&self, reader: &Reader) -> Result<(Taken, u64), AmqpError> {
        let member = &reader.member;
        let retries = RetryBackoff::new();
        reader.authorize()?;
        self.touch(member.current().as_ref().unwrap_or(&member.queue)).await?;
        self.caller.context.connection.polls(SourceKind::Queue, &member.queue.storage.topic);
        byte_rate::throttle(&self.caller, Quota::Fetch).await;

        loop {
            // Counting also waits until the queue has read the newest messages, which may have a higher priority.
            let ready = depth(&self.caller.broker, &member.queue).await?.ready.records;
            if ready == 0 {
                return Ok((Taken::default(), 0));
            }

            reader.authorize()?;
            let begun = Instant::now();
            match member.take(1, 1).await {
                // The leader has stopped waiting for the queue to read its log.
                Ok(taken) if taken.deliveries.is_empty() && begun.elapsed() >= CATCH_UP_TIMEOUT => {
                    retries.back_off(ErrorCode::RequestTimedOut.into()).await?;
                }
                Ok(taken) => return Ok((taken, ready - 1)),
                Err(error) => retries.back_off(error).await?,
            }
        }
    }

    pub async fn subscribe(
        &self,
        reader: Arc<Reader>,
        is_exclusive: bool,
    ) -> Result<Subscription, AmqpError> {
        reader.authorize()?;
        let slots = self.holdings.admit_consumer(&self.caller)?;
        byte_rate::charge(&self.caller, Quota::Produce, CONSUMER_BYTES);
        reader.member.succeed_others().await;

        let queue = &reader.member.queue;
        let token = Token::new(&self.caller.broker);
        let consume = Change::Consume {
            queue: queue.name.clone(),
            topic_id: queue.storage.topic_id,
            consumer: token.owner,
            is_exclusive,
        };
        sessions::change(&self.caller.broker, consume).await?;
        let consuming = self.caller.context.connection.consume_queue(&queue.storage.topic);
        Ok(Subscription { reader, token, _consuming: consuming, _slots: slots })
    }

    /// Removes consumers. An auto-delete queue is deleted with its last consumer.
    pub async fn unsubscribe(&self, subscriptions: Vec<Subscription>) -> Result<(), AmqpError> {
        if subscriptions.is_empty() {
            return Ok(());
        }

        for subscription in &subscriptions {
            if let Some(queue) = subscription.reader.member.current()
                && queue.declaration.is_auto_delete
                && known_topology(&self.caller.broker).consumer_count(&queue.name) <= subscriptions.len()
            {
                wait_for_dead_letters(&self.caller.broker, &queue).await;
            }
        }

        let owners = subscriptions.iter().map(|subscription| subscription.token.owner).collect();
        sessions::change(&self.caller.broker, Change::Release(owners)).await
    }

    /// Call this before a direct reply is delivered.
    pub fn authorize_reply(&self) -> Result<(), AmqpError> {
        require_user(&self.caller)?;
        require_not_denied(&self.caller, Operation::Read, &self.name(REPLY_QUEUE))
    }

    pub fn open_mailbox(&self) -> Mailbox {
        Mailbox::open(&self.caller.broker)
    }
}
