//! Consumes queues.

use std::{sync::Arc, time::Duration};

use replication::metadata::access::Quota;

use super::{
    AmqpError, Disposition, Lock, Mailbox, Session, Taken,
    access::{Operation, require_queue},
};
use crate::{
    access::byte_rate,
    amqp::{
        changes::Change,
        depth::depth,
        known_topology,
        reader::{MAX_TAKE_BYTES, Member},
        sessions::{self, Token},
    },
    memory::Share,
    rpc::routing::RetryBackoff,
};

/// Takes messages from a queue, and keeps them locked until they get a disposition or it is dropped.
pub struct Reader(Member);

impl Reader {
    /// False once the queue is deleted, even if another one has its name.
    pub fn exists(&self) -> bool {
        let (topology, own) = (known_topology(&self.0.caller.broker), &self.0.queue);
        topology.queues.get(&own.name).is_some_and(|it| it == own)
    }

    /// How long a client may hold a message.
    pub fn consumer_timeout(&self) -> Option<Duration> {
        self.0.queue.options.consumer_timeout
    }

    /// Whether it holds no message.
    pub fn is_idle(&self) -> bool {
        self.0.locks.count() == 0
    }

    fn authorize(&self) -> Result<(), AmqpError> {
        require_queue(&self.0.caller, Operation::Read, &self.0.queue.name, Some(&self.0.queue))
    }

    /// Waits for a few seconds, or until the queue may have a message. Cancel-safe.
    pub async fn wait(&self) {
        self.0.wait().await;
    }

    /// Takes up to `limit` messages for a consumer. Takes none while the queue is unavailable or the quota is exceeded.
    /// Do not cancel this call, or the messages stay locked for ten seconds.
    pub async fn take(&self, limit: usize) -> Result<Taken, AmqpError> {
        self.authorize()?;
        let Member { caller, queue, .. } = &self.0;
        if !byte_rate::charge(caller, Quota::Fetch, 0).is_zero() {
            return Ok(Taken::default());
        }
        let sharing = known_topology(&caller.broker).consumer_count(&queue.name);
        let sharing = if queue.options.has_single_active_consumer { 1 } else { sharing };
        let mut taken = match self.0.take(limit, sharing).await {
            Ok(taken) => taken,
            Err(error) => return Ok(RetryBackoff::new().back_off(error).await.map(|()| Taken::default())?),
        };
        // Each take has messages of one priority.
        let has_room = |it: &Taken| {
            (1..limit).contains(&it.deliveries.len())
                && it.memory.iter().map(Share::bytes).sum::<usize>() < MAX_TAKE_BYTES
        };
        while queue.options.max_priority > 0 && sharing == 1 && has_room(&taken) {
            let more = self.0.take(limit - taken.deliveries.len(), 1).await.unwrap_or_default();
            if more.deliveries.is_empty() {
                break;
            }
            taken.deliveries.extend(more.deliveries);
            taken.memory.extend(more.memory);
        }
        Ok(taken)
    }

    pub fn settle(&self, lock: Lock, disposition: Disposition) {
        self.0.locks.settle(lock, disposition);
    }

    /// Waits until the dispositions so far are stored.
    pub async fn flush(&self) -> Result<(), AmqpError> {
        Ok(self.0.locks.flush().await?)
    }
}

/// A consumer's registration in the topology. If it is dropped, it is removed in the background.
pub struct Subscription {
    pub reader: Arc<Reader>,
    token: Token,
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
        let Member { caller, queue, .. } = &self.reader.0;
        let (topology, own) = (known_topology(&caller.broker), self.token.owner);
        let Some(all) = topology.consumers.get(&queue.name).filter(|it| it.contains_key(&own)) else {
            return SubscriptionState::Cancelled;
        };
        let first = || all.iter().map(|(owner, it)| (it.since, *owner)).min().map(|(_, owner)| owner);
        match queue.options.has_single_active_consumer && first() != Some(own) {
            true => SubscriptionState::Standby,
            false => SubscriptionState::Active,
        }
    }
}

impl Session {
    pub async fn open_reader(&self, queue: &str) -> Result<Arc<Reader>, AmqpError> {
        Ok(Arc::new(Reader(Member::start(&self.caller, self.queue(queue, Operation::Read).await?))))
    }

    /// Takes one message, and counts those that are left. Finds none only if the queue is empty.
    pub async fn get(&self, reader: &Reader) -> Result<(Taken, u64), AmqpError> {
        let (member, retries) = (&reader.0, RetryBackoff::new());
        reader.authorize()?;
        self.touch(&member.queue).await?;
        byte_rate::throttle(&self.caller, Quota::Fetch).await;
        loop {
            // Counting also waits until the queue has read the newest messages, which may have a higher priority.
            let ready = depth(&self.caller.broker, &member.queue).await?.ready.records;
            if ready == 0 {
                return Ok((Taken::default(), 0));
            }
            match member.take(1, 1).await {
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
        let (queue, token) = (&reader.0.queue, Token::new(&self.caller.broker));
        let (name, topic_id) = (queue.name.clone(), queue.storage.topic_id);
        let consume = Change::Consume { queue: name, topic_id, consumer: token.owner, is_exclusive };
        sessions::change(&self.caller.broker, consume).await.map(|()| Subscription { reader, token })
    }

    /// An auto-delete queue is deleted with its last consumer.
    pub async fn unsubscribe(&self, subscriptions: Vec<Subscription>) -> Result<(), AmqpError> {
        if subscriptions.is_empty() {
            return Ok(());
        }
        sessions::change(
            &self.caller.broker,
            Change::Release(subscriptions.iter().map(|it| it.token.owner).collect()),
        )
        .await
    }

    pub fn open_mailbox(&self) -> Mailbox {
        Mailbox::open(&self.caller.broker)
    }
}
