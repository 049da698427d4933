//! One channel's member of a queue's share group. It takes messages, renews their locks for as long as the client holds
//! them, and sends the acknowledgements in batches. If its node fails, the locks expire.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::{amqp::message::Message, records::json::ConsumedRecord};
use alluvium_protocol::ErrorCode;
use consumer_groups::share::queue::{AckType, FetchLimit, receipts::Settlement};
use futures_util::future::{join_all, select_all};
use replication::metadata::access::Quota;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use uuid::Uuid;

use super::topology::Queue;
use crate::{
    access::byte_rate,
    caller::Caller,
    error::ServiceError,
    lock,
    memory::Share,
    queues::{
        ShareConsumer,
        api::deliveries,
        calls::{Settle, TakeShare, Wait},
    },
    read::api::rotate_randomly,
    rpc::{
        Call,
        routing::{REQUEST_TIMEOUT, RetryBackoff, RouteTarget, by_leader},
    },
    tasks,
};

const LOCK_MS: i64 = 10_000;
const RENEW_INTERVAL: Duration = Duration::from_millis(2500);
/// One `take` reads at most this much, unless a single batch is larger.
pub(crate) const MAX_TAKE_BYTES: usize = 1 << 20;
const BYTES_PER_MESSAGE: usize = 128 << 10;

/// A message's partition and offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(i32, i64);

/// What becomes of a message that was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Ack,
    /// Returns it to its place in the queue, as redelivered.
    Requeue,
    /// Dead-letters or drops it.
    Reject,
    /// Returns a message that the client never got.
    Unsent,
}

pub struct Delivery {
    pub message: Message,
    pub position: Position,
    pub is_redelivered: bool,
}

#[derive(Default)]
pub struct Taken {
    pub deliveries: Vec<Delivery>,
    /// The messages' reservations in the memory budget, released on drop.
    pub memory: Vec<Share>,
}

#[derive(Default)]
struct Locks {
    /// How often each message is held. One that was requeued may be taken again before that has been confirmed.
    held: BTreeMap<Position, u32>,
    unsent: Vec<(Verdict, Position)>,
    /// The number of verdicts so far.
    verdicts: u64,
    is_closed: bool,
}

pub(crate) struct Member {
    pub(crate) caller: Caller,
    pub(crate) queue: Arc<Queue>,
    consumer: ShareConsumer,
    locks: Mutex<Locks>,
    arrived: Notify,
    /// The number of verdicts that have been handled, and the first failure to store one.
    handled: watch::Sender<(u64, Option<ServiceError>)>,
}

impl Member {
    /// Its task runs until `close` is called.
    pub(crate) fn start(caller: &Caller, queue: Arc<Queue>) -> Arc<Self> {
        let consumer =
            ShareConsumer { group: queue.storage.topic.clone(), member: Uuid::new_v4().simple().to_string() };
        let (locks, arrived, handled) = Default::default();
        let member = Arc::new(Self { caller: caller.clone(), queue, consumer, locks, arrived, handled });
        let own = Arc::clone(&member);
        tasks::spawn(async move {
            tokio::select! {
                () = own.send_verdicts() => {}
                never = own.renew() => match never {},
            }
        });
        member
    }

    /// The leaders of the queue's partitions, in random order. The local node stands in for a missing leader.
    async fn leaders(&self) -> Result<Vec<(i32, Vec<(Uuid, i32)>)>, ServiceError> {
        let broker = &self.caller.broker;
        let topic =
            broker.partitions.topic_by_id(self.queue.storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let leaders = by_leader(broker, &topic.info, 0..topic.partition_count() as i32).await.into_iter();
        let leaders = leaders.map(|(node, indexes)| {
            (
                node.unwrap_or(broker.config.node_id),
                indexes.into_iter().map(|index| (topic.id(), index)).collect(),
            )
        });
        Ok(rotate_randomly(Vec::from_iter(leaders)).into_iter().collect())
    }

    /// Waits for a few seconds, or until the queue may have a message for this reader. Cancel-safe.
    pub(crate) async fn wait(&self) {
        let Caller { broker, context } = &self.caller;
        byte_rate::throttle(&self.caller, Quota::Fetch).await;
        let waits = self.leaders().await.unwrap_or_default().into_iter().map(|(node, partitions)| {
            let wait = Wait { group: self.consumer.group.clone(), partitions, wait: REQUEST_TIMEOUT / 2 };
            wait.send_as(broker, RouteTarget::Node(node), &context.principal)
        });
        let waits = Vec::from_iter(waits);
        if !waits.is_empty() {
            let _ = select_all(waits).await;
        }
    }

    /// Takes up to `limit` messages, and at most this reader's part of what is ready for `consumers` readers.
    pub(crate) async fn take(&self, limit: usize, consumers: usize) -> Result<Taken, ServiceError> {
        let Caller { broker, context } = &self.caller;
        let topic =
            broker.partitions.topic_by_id(self.queue.storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let bytes = limit.saturating_mul(BYTES_PER_MESSAGE).min(MAX_TAKE_BYTES);
        let (_reserved, mut taken, mut failure) =
            (self.caller.budget().reserve(2 * bytes).await?, Taken::default(), None);
        let limit = FetchLimit { records: limit, bytes, whole_batches: false, is_empty: true };
        for (node, partitions) in self.leaders().await? {
            let take =
                TakeShare { consumer: self.consumer.clone(), partitions, limit, lock_ms: LOCK_MS, consumers };
            let all = take.send_as(broker, RouteTarget::Node(node), &context.principal).await;
            let mut bytes_left = 8 * MAX_TAKE_BYTES;
            for (index, batches) in all.map_err(|error| failure = Some(error)).unwrap_or_default() {
                let memory = (&mut bytes_left, &mut taken.memory);
                let decoded =
                    deliveries(&self.caller, &self.consumer, (&topic, index), batches, memory).await;
                let decoded = decoded.map_err(|error| failure = Some(error)).unwrap_or_default();
                taken
                    .deliveries
                    .extend(decoded.into_iter().map(|it| self.delivery(it.record, it.delivery_count)));
            }
            if !taken.deliveries.is_empty() {
                let held = &mut lock(&self.locks).held;
                taken.deliveries.iter().for_each(|it| *held.entry(it.position).or_default() += 1);
                return Ok(taken);
            }
        }
        failure.map_or(Ok(taken), Err)
    }

    fn delivery(&self, record: ConsumedRecord, count: i16) -> Delivery {
        let position = Position(record.partition, record.offset);
        let mut message = Message::of_record(record, &self.queue.name.name);
        if count > 1 && self.queue.options.delivery_limit.is_some() {
            message.properties.headers.get_or_insert_default().set("x-delivery-count", i64::from(count - 1));
        }
        Delivery { message, position, is_redelivered: count > 1 }
    }

    pub(crate) fn settle(&self, position: Position, verdict: Verdict) {
        let mut locks = lock(&self.locks);
        locks.unsent.push((verdict, position));
        locks.verdicts += 1;
        if locks.unsent.len() == 1 {
            self.arrived.notify_one();
        }
    }

    /// Waits until the verdicts so far are stored.
    pub(crate) async fn flush(&self) -> Result<(), ServiceError> {
        let (verdicts, mut handled) = (lock(&self.locks).verdicts, self.handled.subscribe());
        let handled = handled.wait_for(|(count, _)| *count >= verdicts).await;
        handled.ok().and_then(|it| it.1.clone()).map_or(Ok(()), Err)
    }

    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.locks).held.is_empty()
    }

    /// Ends the task after the verdicts so far. The locks of the other messages expire.
    pub(crate) fn close(&self) {
        lock(&self.locks).is_closed = true;
        self.arrived.notify_one();
    }

    async fn send_verdicts(&self) {
        loop {
            self.arrived.notified().await;
            let (mut unsent, count, is_closed) = {
                let mut locks = lock(&self.locks);
                (std::mem::take(&mut locks.unsent), locks.verdicts, locks.is_closed)
            };
            unsent.sort_unstable();
            let calls = unsent.chunk_by(|one, next| one.0 == next.0).map(|same| {
                let ack_type = match same[0].0 {
                    Verdict::Ack => Some(AckType::Accept),
                    Verdict::Requeue => Some(AckType::Release),
                    Verdict::Reject => Some(AckType::Reject),
                    Verdict::Unsent => None,
                };
                self.send(
                    same.iter().map(|it| it.1).collect(),
                    Settlement { ack_type, delay_ms: None, reason: None },
                )
            });
            let failure = join_all(Vec::from_iter(calls)).await.into_iter().find_map(Result::err);
            {
                let held = &mut lock(&self.locks).held;
                for (_, position) in unsent {
                    let others = held.remove(&position).filter(|count| *count > 1);
                    held.extend(others.map(|count| (position, count - 1)));
                }
            }
            self.handled.send_modify(|handled| *handled = (count, handled.1.take().or(failure)));
            if is_closed {
                return;
            }
        }
    }

    async fn renew(&self) -> Infallible {
        loop {
            sleep(RENEW_INTERVAL).await;
            let held = Vec::from_iter(lock(&self.locks).held.keys().copied());
            let renewal =
                Settlement { ack_type: Some(AckType::Renew), delay_ms: Some(LOCK_MS), reason: None };
            // A message whose lock is lost is delivered again.
            let _ = timeout(RENEW_INTERVAL, self.send(held, renewal)).await;
        }
    }

    /// `positions` is sorted. Succeeds if the queue has been deleted.
    async fn send(&self, positions: Vec<Position>, settlement: Settlement) -> Result<(), ServiceError> {
        let (broker, retries) = (&self.caller.broker, RetryBackoff::new());
        for same in positions.chunk_by(|one, next| one.0 == next.0) {
            while let Some(topic) = broker.partitions.topic_by_id(self.queue.storage.topic_id) {
                let settle = Settle {
                    consumer: self.consumer.clone(),
                    partition: (topic.id(), same[0].0),
                    offsets: same.iter().map(|it| it.1).collect(),
                    settlement: settlement.clone(),
                };
                match settle.send(broker, RouteTarget::Leader(&topic.info, same[0].0)).await {
                    Ok(_) => break,
                    Err(error) => retries.back_off(error).await?,
                }
            }
        }
        Ok(())
    }
}
