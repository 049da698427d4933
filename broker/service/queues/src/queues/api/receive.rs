//! Acquires records from all partition leaders of a topic, without a share session.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::records::{
    bounded::{MAX_RECORD_BYTES, pick},
    json::ConsumedRecord,
};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        byte_rate,
        idle::{Charge, reject_poll},
    },
    broker::BrokerInternals,
    caller::Caller,
    configs::{group_settings::QueueKind, queue_policy::QueuePolicy},
    context::sources::SourceKind,
    error::ServiceError,
    memory::Share,
    partitions::{Topic, local_log::corrupt},
    read::api::rotate_randomly,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget, by_leader},
    },
    tasks,
    topics::api as topics,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, FetchLimit, receipts::Settlement},
};
use futures_util::future::select_all;
use replication::{NodeId, metadata::access::Quota};
use tokio::time::{Duration, Instant};
use uuid::Uuid;

use super::{
    Undelivered,
    acknowledge::{Receipt, acknowledge_partition},
    safeguards,
    sessionless::{authorize, check_lock, report_consumer},
};
use crate::queues::{
    AcquiredBatches, ShareConsumer,
    calls::{Take, Wait, WaitAndCheck},
    driver::Report,
    settings::lock_ms,
    unseen,
};

/// The memory of a call to `receive` besides its records.
pub const WAIT_BYTES: usize = 32 << 10;

#[derive(Clone, Copy)]
pub struct ReceiveOptions {
    /// At least 1.
    pub max_records: usize,
    /// Limits the memory of the decompressed records. The last record may exceed it.
    pub max_bytes: usize,
    /// How long to wait for the first record.
    pub max_wait: Duration,
    /// Overrides the group's lock duration.
    pub lock_ms: Option<i64>,
}

pub struct Received {
    pub records: Undelivered,
    /// The records' reservations in the memory budget, released on drop.
    pub memory: Vec<Share>,
    /// How long the records are locked.
    pub lock_ms: i64,
    pub are_jobs: bool,
}

pub struct Delivery {
    pub record: ConsumedRecord,
    /// Starts at 1.
    pub delivery_count: i16,
    pub receipt: Receipt,
}

/// Like `receive`, and charges the wait to the memory pool `connections`. If that has no room, it takes only the
/// records that are ready, and fails if there are none.
pub async fn acquire(
    caller: &Caller,
    group: String,
    topic: &str,
    options: ReceiveOptions,
    may_continue: impl Fn() -> bool,
) -> Result<Received, ServiceError> {
    let found = topics::find(caller, topic, false).await?;
    authorize(caller, &group, found.id())?;
    Box::pin(safeguards::add_missing(caller, &group, topic)).await?;

    let is_long_poll = !options.max_wait.is_zero();
    if is_long_poll && let Some(memory) = Charge::for_poll(caller) {
        return tokio::select! {
            received = Box::pin(receive(caller, group, topic, options, may_continue)) => received,
            () = memory.revoked() => Err(reject_poll(caller)),
        };
    }

    let _memory = caller.budget().charge(WAIT_BYTES);
    let at_once = ReceiveOptions { max_wait: Duration::ZERO, ..options };
    let received = Box::pin(receive(caller, group, topic, at_once, may_continue)).await?;
    if is_long_poll && received.records.is_empty() {
        return Err(reject_poll(caller));
    }
    Ok(received)
}

/// Acquires records from the share group under a new member ID. After each wait for records, checks the caller's
/// permissions and `may_continue` again. Cancel-safe: the records go back without a delivery attempt.
pub async fn receive(
    caller: &Caller,
    group: String,
    topic: &str,
    options: ReceiveOptions,
    may_continue: impl Fn() -> bool,
) -> Result<Received, ServiceError> {
    let limit = options.max_records;
    let deadline = Instant::now() + options.max_wait;
    let mut consumer = ShareConsumer { group, member: String::new() };
    let mut retries = RetryBackoff::new();
    let mut records = Undelivered::new(caller, &consumer.group);
    let mut bytes_left = options.max_bytes;
    let budget = caller.budget();
    let mut memory = Vec::new();

    byte_rate::throttle(caller, Quota::Fetch).await;
    if caller.broker.partitions().topic(topic).is_some_and(|topic| topic.config.has_jobs) {
        // Acknowledgements charge the results and progress of jobs to this quota, but do not wait for it.
        byte_rate::throttle(caller, Quota::Produce).await;
    }

    // A request for records reserves a megabyte or more, so a long poll sends none while its leaders say that the queue
    // is empty.
    let mut is_empty = false;
    'rounds: while may_continue() && !caller.broker.has_deleted(&caller.context) {
        // Each round has a new member ID, because a leader may still be ending the locks of the last one.
        consumer.member = Uuid::new_v4().simple().to_string();
        let topic = topics::find(caller, topic, false).await?;
        authorize(caller, &consumer.group, topic.info.id)?;
        caller.context.connection.polls(SourceKind::Queue, &consumer.group);
        check_lock(options.lock_ms)?;

        let mut waits = Vec::new();
        let mut failed = None;
        let leaders = by_leader(&caller.broker, &topic.info, 0..topic.info.partitions.len() as i32).await;
        // Start at a random leader, so that none is starved.
        for (node, indexes) in rotate_randomly(leaders.into_iter().collect()) {
            // Treat leaderless partitions as local, so that the local call returns the appropriate error for them.
            let node = node.unwrap_or(caller.broker.node_id);
            let partitions: Vec<_> =
                indexes.into_iter().map(|index| PartitionId::new(topic.info.id, index)).collect();
            waits.push(wait_at(caller, node, consumer.group.clone(), partitions.clone(), deadline));
            if is_empty {
                continue;
            }

            // Reserve memory for the batches before acquiring any record locks.
            let max_message_bytes = topic.config.max_message_bytes as usize;
            let bytes = (options.max_bytes / 2)
                .min(budget.for_records())
                .min(limit.saturating_mul(max_message_bytes));
            let reserved = match budget.reserve(bytes.max(max_message_bytes)).await {
                Ok(reserved) => reserved,
                Err(_) if !records.is_empty() => break,
                // A long poll waits for memory as it waits for records.
                Err(_) if Instant::now() < deadline && !caller.broker.stopping.is_set() => {
                    is_empty = true;
                    continue 'rounds;
                }
                Err(error) => return Err(error),
            };

            let fetch_limit = FetchLimit {
                records: limit - records.len(),
                bytes,
                whole_batches: false,
                is_empty: records.is_empty(),
            };
            let take =
                Take { consumer: consumer.clone(), partitions, limit: fetch_limit, lock_ms: options.lock_ms };
            let attempt = Attempt {
                records: Undelivered::new(caller, &consumer.group),
                memory: Vec::new(),
                bytes_left,
                failed: None,
            };

            // A task, because only the response says which records to give back if the client leaves meanwhile.
            let attempt = tasks::spawn(attempt.run(
                caller.clone(),
                consumer.clone(),
                Arc::clone(&topic),
                (node, take),
                reserved,
            ));
            let mut attempt = attempt.await.map_err(|_| ErrorCode::UnknownServerError)??;
            records.append(&mut attempt.records);
            memory.append(&mut attempt.memory);
            bytes_left = attempt.bytes_left;
            failed = attempt.failed.or(failed);

            // Also stop if all records so far are redeliveries: records that keep failing must not be delivered
            // together with others.
            if records.len() == limit || bytes_left == 0 || are_all_redeliveries(&records) {
                break;
            }
        }

        report_consumer(caller, &consumer.group).await;
        if !records.is_empty() {
            break;
        }
        if bytes_left == 0 {
            return Err(budget.reject());
        }

        match failed {
            Some(error) => retries.back_off(error).await?,
            None if Instant::now() >= deadline => break,
            None => tokio::select! {
                (is_still_empty, ..) = select_all(waits.into_iter().map(Box::pin)) => {
                    is_empty = is_still_empty;
                    retries = RetryBackoff::new();
                }
                () = caller.broker.stopping.wait() => break,
            },
        }
    }

    let image = caller.broker.node().metadata();
    let settings = QueuePolicy::on_topic(&caller.broker, &image, &consumer.group, topic);
    let lock_ms = options.lock_ms.unwrap_or(lock_ms(settings.lock()));
    let are_jobs = settings.group.kind == QueueKind::Jobs && consumer.group == topic;
    Ok(Received { records, memory, lock_ms, are_jobs })
}

fn are_all_redeliveries(records: &[Delivery]) -> bool {
    !records.is_empty() && records.iter().all(|delivery| delivery.delivery_count > 1)
}

/// Waits for a few seconds, or until the partitions of this leader have records. Returns whether they are still empty.
async fn wait_at(
    Caller { broker, context }: &Caller,
    node: NodeId,
    group: String,
    partitions: Vec<PartitionId>,
    deadline: Instant,
) -> bool {
    let wait = Wait { group, partitions, wait: deadline - Instant::now() };
    let call = WaitAndCheck { wait };
    // The next attempt reports an error.
    call.send_as(broker, RouteTarget::Node(node), &context.principal).await.unwrap_or(false)
}

/// One request for records to a leader.
struct Attempt {
    records: Undelivered,
    memory: Vec<Share>,
    bytes_left: usize,
    /// The leader's error. Another leader may still have records.
    failed: Option<ServiceError>,
}

impl Attempt {
    async fn run(
        mut self,
        caller: Caller,
        consumer: ShareConsumer,
        topic: Arc<Topic>,
        (node, take): (NodeId, Take),
        _reserved: Share,
    ) -> Result<Self, ServiceError> {
        let partitions = take.partitions.clone();
        match take.send_as(&caller.broker, RouteTarget::Node(node), &caller.context.principal).await {
            Ok(acquired) => {
                for (index, taken) in acquired {
                    self.bytes_left = self.bytes_left.min(caller.budget().for_records());
                    let memory = (&mut self.bytes_left, &mut self.memory);
                    self.records
                        .extend(deliveries(&caller, &consumer, (&topic, index), taken, memory).await?);
                }
            }
            Err(error) => {
                self.failed = Some(error.of(format_args!("queue '{:.200}'", consumer.group)));
                // The leader may have locked records although its response was lost.
                if !caller.is_local(node) {
                    unseen::give_back_unknown(&caller.broker, consumer, topic, partitions);
                }
            }
        }
        Ok(self)
    }
}

/// Decompresses as many acquired records as fit in `bytes_left`, and returns the rest to the queue.
pub async fn deliveries(
    caller: &Caller,
    consumer: &ShareConsumer,
    (topic, index): (&Topic, i32),
    taken: AcquiredBatches,
    (bytes_left, memory): (&mut usize, &mut Vec<Share>),
) -> Result<Vec<Delivery>, ServiceError> {
    // Charge the quota now, but throttle only the next request. If this response were delayed, the acquisition locks on
    // its records could expire.
    byte_rate::charge(caller, Quota::Fetch, taken.batches.len());

    let mut counts: BTreeMap<_, _> =
        taken.records.iter().map(|(record, count)| (record.offset, *count)).collect();
    let picked =
        pick(taken.batches, (&topic.info.name, index), bytes_left, |offset| counts.contains_key(&offset))
            .map_err(corrupt)?;
    memory.push(caller.budget().charge(picked.memory));

    let partition = PartitionId::new(topic.info.id, index);
    let member = Arc::from(&*consumer.member);
    let deliveries = picked.records.into_iter().map(|record| Delivery {
        delivery_count: counts.remove(&record.offset).unwrap_or(1),
        receipt: Receipt {
            member: Arc::clone(&member),
            partition,
            offset: record.offset,
            report: Report::default(),
        },
        record,
    });
    let deliveries = deliveries.collect();

    for offset in &picked.too_large {
        counts.remove(offset);
    }
    let rest = counts.split_off(&picked.rest.unwrap_or(i64::MAX));
    let too_large =
        format!("records of more than {} MiB cannot be delivered over HTTP", MAX_RECORD_BYTES >> 20);
    for (offsets, ack_type, reason) in [
        // Any offset still in `counts` belongs to a record that compaction has removed. There is nothing to deliver, so
        // acknowledge these offsets with `Accept`.
        (counts.into_keys().collect(), Some(AckType::Accept), None),
        // These did not fit, and go back without a delivery attempt.
        (rest.into_keys().collect(), None, None),
        (picked.too_large, Some(AckType::Release), Some(too_large)),
    ] {
        if !offsets.is_empty() {
            // If this fails, the records are redelivered when their locks expire.
            let settlement = Settlement { ack_type, delay_ms: None, reason };
            let reports = offsets.into_iter().map(|offset| (offset, Report::default())).collect();
            let _ = acknowledge_partition(caller, consumer.clone(), partition, reports, &settlement).await;
        }
    }
    Ok(deliveries)
}
