//! One channel's member of a queue's share group. It takes messages, and holds their locks for as long as the client holds them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::amqp::message::Message;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::byte_rate,
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    memory::Share,
    partitions::{Topic, losses},
    read::api::rotate_randomly,
    rpc::{
        Call,
        routing::{REQUEST_TIMEOUT, RouteTarget, by_leader},
    },
};
use alluvium_service_queues::queues::{
    ShareConsumer,
    api::{self, HoldTerms, Lock, LockHolder, deliveries},
    calls::{TakeShare, Wait},
    unseen::EndLocks,
};
use consumer_groups::{assigned::PartitionId, share::queue::FetchLimit};
use futures_util::future::select_all;
use log_store::LeaderEpoch;
use replication::{NodeId, metadata::access::Quota};

use super::{Amqp, handover, known_topology, sessions::Token, topology::Queue};

pub(super) const LOCK_MS: i64 = 10_000;
pub(super) const TERMS: HoldTerms = HoldTerms {
    renewal_ms: Some(LOCK_MS),
    renewal_timeout: Duration::from_millis(2500),
    retries_renewal: true,
    call_timeout: None,
    is_consumer: false,
};
/// One `take` reads at most this much, unless a single batch is larger.
pub(crate) const MAX_TAKE_BYTES: usize = 1 << 20;
/// What a take may read for each message that it asks for.
const BYTES_PER_MESSAGE: usize = 128 << 10;
/// The pause after a handover that has to wait for an unresponsive node.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The queue as it was at the start. Its options may have changed.
    pub(crate) queue: Arc<Queue>,
    /// Marks this reader as alive, so that a later consumer leaves its locks alone.
    token: Token,
    pub(super) locks: LockHolder,
    /// Locked during a take.
    takes: tokio::sync::Mutex<Takes>,
    /// Turns to poll the leaders, shared by this node's readers of the queue.
    polls: Arc<tokio::sync::Semaphore>,
}

#[derive(Default)]
struct Takes {
    /// Part of the member ID. It grows after each failure, so that what the failed take has locked can be told from
    /// later deliveries.
    generation: u64,
    /// The leader epoch of each partition with `write.caching`, as of the last take.
    epochs: BTreeMap<i32, i32>,
    /// The partitions in which a failed take may have locked messages, with its member ID.
    in_doubt: BTreeMap<i32, String>,
    /// The partitions in which consumers that are gone may still hold locks.
    not_taken_over: BTreeSet<i32>,
}

impl Takes {
    /// Starts a new generation after a take has failed, since it may have locked messages under `member`.
    fn note_failure(&mut self, partitions: &[PartitionId], member: &str) {
        self.generation += 1;
        for partition in partitions {
            self.in_doubt.insert(partition.index, member.to_owned());
        }
    }

    /// Starts a new generation after a partition has lost records. The channel may still hold one of them, and acknowledging it
    /// must not finish the new record at its offset.
    fn notice_losses(&mut self, broker: &Broker, partitions: &[PartitionId]) {
        for partition in partitions {
            if let Some(epoch) = losses::leader_epoch(broker.node(), *partition)
                && let Some(earlier) = self.epochs.insert(partition.index, epoch)
                && losses::has_jumped(LeaderEpoch::new(earlier), LeaderEpoch::new(epoch))
            {
                self.generation += 1;
            }
        }
    }
}

impl Member {
    pub(crate) fn start(caller: &Caller, queue: Arc<Queue>) -> Self {
        // AMQP checks its own permissions, before each take.
        let locks = LockHolder::start(Caller::of(&caller.broker), queue.storage.topic.clone(), TERMS);
        Self {
            caller: caller.clone(),
            polls: caller.broker.state::<Amqp>().waiters.of(queue.storage.topic_id),
            queue,
            token: Token::new(&caller.broker),
            locks,
            takes: Default::default(),
        }
    }

    /// The queue with the options that are in effect. `None` once it is deleted, even if another one has its name.
    pub(crate) fn current(&self) -> Option<Arc<Queue>> {
        let current = known_topology(&self.caller.broker).queues.get(&self.queue.name).cloned()?;
        let is_same = Arc::ptr_eq(&current, &self.queue)
            || (current.storage == self.queue.storage && current.declaration == self.queue.declaration);
        is_same.then_some(current)
    }

    /// Makes the next take begin with the messages of consumers that are gone.
    pub(crate) async fn succeed_others(&self) {
        let topic = self.caller.broker.partitions().topic_by_id(self.queue.storage.topic_id);
        let partition_count = topic.map_or(0, |topic| topic.partition_count() as i32);
        self.takes.lock().await.not_taken_over.extend(0..partition_count);
    }

    /// Returns to a partition the messages that a failed take or a former consumer has locked, so that later ones do
    /// not overtake them. The result says whether all are back.
    async fn restore_order(
        &self,
        takes: &mut Takes,
        queue: &Queue,
        topic: &Topic,
        index: i32,
    ) -> Result<bool, ServiceError> {
        let broker = &self.caller.broker;
        if let Some(member) = takes.in_doubt.get(&index) {
            let partition = PartitionId::new(topic.id(), index);
            let consumer = ShareConsumer { group: queue.storage.topic.clone(), member: member.clone() };
            let call = EndLocks {
                consumer,
                partition,
                except: self.locks.offsets(partition, member),
                is_attempt: false,
            };
            call.send(broker, RouteTarget::Leader(&topic.info, index)).await?;
            takes.in_doubt.remove(&index);
        }

        if takes.not_taken_over.contains(&index) && !handover::take_over(broker, queue, topic, index).await? {
            tokio::time::sleep(HANDOVER_INTERVAL).await;
            return Ok(false);
        }
        takes.not_taken_over.remove(&index);
        Ok(true)
    }

    /// The leaders of the queue's partitions, in random order. The local node stands in for a missing leader.
    async fn leaders(&self) -> Result<Vec<(NodeId, Vec<PartitionId>)>, ServiceError> {
        let broker = &self.caller.broker;
        let topic =
            broker.partitions().topic_by_id(self.queue.storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;

        let indexes_by_leader = by_leader(broker, &topic.info, 0..topic.partition_count() as i32).await;
        let leaders = indexes_by_leader.into_iter().map(|(node, indexes)| {
            let partitions = indexes.into_iter().map(|index| PartitionId::new(topic.id(), index)).collect();
            (node.unwrap_or(broker.node_id), partitions)
        });
        Ok(rotate_randomly(leaders.collect()).into_iter().collect())
    }

    /// Waits for its turn, and then for a few seconds or until the queue may have a message for this reader. Cancel-safe.
    pub(crate) async fn wait(&self) {
        byte_rate::throttle(&self.caller, Quota::Fetch).await;
        let _turn = self.polls.acquire().await;
        Box::pin(self.poll_leaders()).await;
    }

    async fn poll_leaders(&self) {
        let Caller { broker, context } = &self.caller;
        let waits = self.leaders().await.unwrap_or_default().into_iter().map(|(node, partitions)| {
            let wait =
                Wait { group: self.queue.storage.topic.clone(), partitions, wait: REQUEST_TIMEOUT / 2 };
            wait.send_as(broker, RouteTarget::Node(node), &context.principal)
        });
        let waits: Vec<_> = waits.collect();
        if !waits.is_empty() {
            let _ = select_all(waits).await;
        }
    }

    /// Takes up to `limit` messages, and at most this reader's part of what is ready for `consumers` readers.
    pub(crate) async fn take(&self, limit: usize, consumers: usize) -> Result<Taken, ServiceError> {
        let Caller { broker, context } = &self.caller;
        let topic =
            broker.partitions().topic_by_id(self.queue.storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let bytes = limit.saturating_mul(BYTES_PER_MESSAGE).min(MAX_TAKE_BYTES);
        let queue = self.current().unwrap_or_else(|| Arc::clone(&self.queue));

        let mut takes = self.takes.lock().await;
        self.locks.returned().await;
        let _reserved = self.caller.budget().reserve(2 * bytes).await?;

        let mut taken = Taken::default();
        let mut failure = None;
        let limit = FetchLimit { records: limit, bytes, whole_batches: false, is_empty: true };

        'leaders: for (node, partitions) in self.leaders().await? {
            for PartitionId { index, .. } in &partitions {
                if takes.in_doubt.contains_key(index) || takes.not_taken_over.contains(index) {
                    match Box::pin(self.restore_order(&mut takes, &queue, &topic, *index)).await {
                        Ok(true) => {}
                        Ok(false) => continue 'leaders,
                        Err(error) => {
                            failure = Some(error);
                            continue 'leaders;
                        }
                    }
                }
            }

            takes.notice_losses(broker, &partitions);
            let member = handover::member_id(self.token.owner, takes.generation);
            let consumer = ShareConsumer { group: queue.storage.topic.clone(), member };
            let take = TakeShare {
                consumer: consumer.clone(),
                partitions: partitions.clone(),
                limit,
                lock_ms: LOCK_MS,
                consumers,
            };
            let batches_by_partition =
                match take.send_as(broker, RouteTarget::Node(node), &context.principal).await {
                    Ok(batches) => batches,
                    Err(error) => {
                        takes.note_failure(&partitions, &consumer.member);
                        failure = Some(error);
                        continue;
                    }
                };

            // The limit after decompression. The records beyond it go back to the queue.
            let mut bytes_left = 8 * MAX_TAKE_BYTES;
            for (index, batches) in batches_by_partition {
                let memory = (&mut bytes_left, &mut taken.memory);
                match deliveries(&self.caller, &consumer, (&topic, index), batches, memory).await {
                    Ok(decoded) => taken
                        .deliveries
                        .extend(decoded.into_iter().map(|delivery| amqp_delivery(&queue, delivery))),
                    Err(error) => failure = Some(error),
                }
            }

            if !taken.deliveries.is_empty() {
                for delivery in &taken.deliveries {
                    self.locks.hold(delivery.lock.clone());
                }
                return Ok(taken);
            }
        }
        failure.map_or(Ok(taken), Err)
    }
}

fn amqp_delivery(queue: &Queue, delivery: api::Delivery) -> Delivery {
    let api::Delivery { record, delivery_count, receipt } = delivery;
    let is_redelivered = delivery_count > 1;

    let mut message = Message::of_record(record, &queue.name.name);
    if is_redelivered && queue.options.delivery_limit.is_some() {
        let headers = message.properties.headers.get_or_insert_default();
        headers.set("x-delivery-count", i64::from(delivery_count - 1));
    }
    Delivery { message, lock: receipt.into(), is_redelivered }
}
