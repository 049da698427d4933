//! One channel's member of a queue's share group. It takes messages, and holds their locks for as long as the client holds them.

use std::{sync::Arc, time::Duration};

use alluvium_formats::amqp::message::Message;
use alluvium_protocol::ErrorCode;
use consumer_groups::share::queue::FetchLimit;
use futures_util::future::select_all;
use replication::metadata::access::Quota;
use uuid::Uuid;

use super::topology::Queue;
use crate::{
    access::byte_rate,
    caller::Caller,
    error::ServiceError,
    memory::Share,
    queues::{
        ShareConsumer,
        api::{self, HoldTerms, Lock, LockHolder, deliveries},
        calls::{TakeShare, Wait},
    },
    read::api::rotate_randomly,
    rpc::{
        Call,
        routing::{REQUEST_TIMEOUT, RouteTarget, by_leader},
    },
};

const LOCK_MS: i64 = 10_000;
const TERMS: HoldTerms = HoldTerms {
    renewal_ms: Some(LOCK_MS),
    renewal_timeout: Duration::from_millis(2500),
    retries_renewal: true,
    call_timeout: None,
    is_consumer: false,
};
/// One `take` reads at most this much, unless a single batch is larger.
pub(crate) const MAX_TAKE_BYTES: usize = 1 << 20;
const BYTES_PER_MESSAGE: usize = 128 << 10;

pub struct Delivery {
    pub message: Message,
    pub lock: Lock,
    pub is_redelivered: bool,
}

#[derive(Default)]
pub struct Taken {
    pub deliveries: Vec<Delivery>,
    /// The messages' reservations in the memory budget, released on drop.
    pub memory: Vec<Share>,
}

pub(crate) struct Member {
    pub(crate) caller: Caller,
    pub(crate) queue: Arc<Queue>,
    consumer: ShareConsumer,
    pub(super) locks: LockHolder,
}

impl Member {
    pub(crate) fn start(caller: &Caller, queue: Arc<Queue>) -> Self {
        let consumer =
            ShareConsumer { group: queue.storage.topic.clone(), member: Uuid::new_v4().simple().to_string() };
        // AMQP checks its own permissions, before each take.
        let locks = LockHolder::start(Caller::of(&caller.broker), consumer.group.clone(), TERMS);
        Self { caller: caller.clone(), queue, consumer, locks }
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
                taken.deliveries.extend(decoded.into_iter().map(|it| self.delivery(it)));
            }
            if !taken.deliveries.is_empty() {
                taken.deliveries.iter().for_each(|it| _ = self.locks.hold(it.lock.clone()));
                return Ok(taken);
            }
        }
        failure.map_or(Ok(taken), Err)
    }

    fn delivery(&self, api::Delivery { record, delivery_count: count, receipt }: api::Delivery) -> Delivery {
        let mut message = Message::of_record(record, &self.queue.name.name);
        if count > 1 && self.queue.options.delivery_limit.is_some() {
            message.properties.headers.get_or_insert_default().set("x-delivery-count", i64::from(count - 1));
        }
        Delivery { message, lock: receipt.into(), is_redelivered: count > 1 }
    }
}
