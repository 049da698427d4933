//! Appends the single messages of all connections of this node in batches. Each partition has a writer with one batch in flight,
//! and what arrives meanwhile forms the next. A writer is an idempotent producer, so its retries add no duplicates.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use futures_util::future::BoxFuture;
use log_store::{RecordBatch, batch::BatchBuilder};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit, SetOnce},
    time::{sleep, timeout},
};

use super::{Durability, api::produce, producers::Producer};
use crate::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    lock,
    partitions::Topic,
    traces::Appending,
};

/// A message is read with its whole batch, so batches are kept small.
const BATCH_BYTES: usize = 128 << 10;
/// Batches in flight are counted in these units. A smaller batch never waits for others.
const UNIT_BYTES: usize = 16 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a writer that waits for disk space looks again.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);

/// A limit on the records that a topic takes from the batcher, whichever protocol they come from.
pub trait LengthCheck: Sync {
    /// The positions of the records that there is no room for.
    fn overflow<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topic: &'a Topic,
        records: &'a [ProducedRecord],
    ) -> BoxFuture<'a, Result<Vec<usize>, ServiceError>>;
}

#[derive(Default)]
struct Outcome {
    /// The positions of the records that exceeded the queue's length limit, in order. The others were stored.
    rejected: SetOnce<Result<Vec<usize>, ServiceError>>,
    /// Set if the batch has to wait for disk space.
    blocked: SetOnce<()>,
}

#[derive(Default)]
struct Batch {
    records: Vec<ProducedRecord>,
    bytes: usize,
    /// The highest that one of the records needs.
    durability: Durability,
    outcome: Arc<Outcome>,
    appending: Option<Appending>,
}

#[derive(Default)]
struct Writer {
    waiting: VecDeque<Batch>,
    arrived: Arc<Notify>,
}

pub(crate) struct Batcher {
    writers: Mutex<HashMap<PartitionId, Writer>>,
    /// Limits the batches in flight. A message is charged once, but copied into a batch for each of its queues.
    units: Semaphore,
    max_units: usize,
}

impl Batcher {
    pub(crate) fn new(broker: &Broker) -> Self {
        let max_units = broker.budget.total().min(1 << 40) / 8 / UNIT_BYTES;
        Self { writers: Mutex::default(), units: Semaphore::new(max_units), max_units }
    }

    /// Waits until a batch of these records may be in flight. A small batch needs no permit.
    async fn admit(&self, records: &[ProducedRecord]) -> Option<SemaphorePermit<'_>> {
        let bytes: usize = records.iter().map(ProducedRecord::batch_bytes).sum();
        let units = bytes / UNIT_BYTES;
        if units == 0 {
            return None;
        }

        // One unavailable partition must not take all units.
        let units = units.min(self.max_units / 4);
        self.units.acquire_many(units as u32).await.ok()
    }
}

/// A record that is on its way into its partition.
pub struct Ticket {
    pub topic_id: uuid::Uuid,
    outcome: Arc<Outcome>,
    position: usize,
}

impl Ticket {
    /// Whether the copy was stored, or `None` while that is open. `Ok(false)` means that the queue is full.
    pub fn result(&self) -> Option<Result<bool, ServiceError>> {
        self.outcome.rejected.get().map(|rejected| self.is_stored(rejected))
    }

    pub async fn wait(&self) -> Result<bool, ServiceError> {
        self.is_stored(self.outcome.rejected.wait().await)
    }

    fn is_stored(&self, rejected: &Result<Vec<usize>, ServiceError>) -> Result<bool, ServiceError> {
        match rejected {
            Ok(positions) => Ok(positions.binary_search(&self.position).is_err()),
            Err(error) => Err(error.clone()),
        }
    }

    /// Waits until the copy has a result, or has to wait for disk space. Returns true in the second case.
    pub async fn is_blocked(&self) -> bool {
        tokio::select! {
            biased;
            _ = self.outcome.rejected.wait() => false,
            _ = self.outcome.blocked.wait() => true,
        }
    }
}

/// Queues records that have been validated for their partitions.
pub fn append(
    broker: &Arc<Broker>,
    protocol: &'static str,
    durability: Durability,
    records: impl IntoIterator<Item = (Arc<Topic>, i32, ProducedRecord)>,
) -> Vec<Ticket> {
    let mut writers = lock(&broker.state::<Batcher>().writers);
    let tickets = records.into_iter().map(|(topic, index, record)| {
        let id = PartitionId::new(topic.id(), index);
        let writer = writers.entry(id).or_insert_with(|| {
            let writer = Writer::default();
            // On the thread of a local replica, an append needs no wakeup.
            let replica = broker.partitions.replica(&topic, index).ok();
            let runtime = replica.as_ref().map_or_else(|| broker.worker(), |replica| replica.runtime());
            crate::tasks::spawn_on(runtime, serve(Arc::clone(broker), id, Arc::clone(&writer.arrived)));
            writer
        });

        let max_bytes = BATCH_BYTES.min(topic.config.max_message_bytes as usize);
        writer.push(id.topic_id, record, durability, max_bytes, || Appending::begin(broker, protocol))
    });
    tickets.collect()
}

impl Writer {
    /// Adds a record to the last waiting batch, or to a new one if that would exceed `max_bytes`.
    fn push(
        &mut self,
        topic_id: uuid::Uuid,
        record: ProducedRecord,
        durability: Durability,
        max_bytes: usize,
        begin: impl FnOnce() -> Option<Appending>,
    ) -> Ticket {
        let bytes = record.batch_bytes();
        if self.waiting.back().is_none_or(|last| last.bytes + bytes > max_bytes) {
            self.waiting.push_back(Batch { appending: begin(), ..Batch::default() });
            self.arrived.notify_one();
        }

        let batch = self.waiting.back_mut().expect("there is a batch");
        batch.bytes += bytes;
        if durability == Durability::Synced {
            batch.durability = durability;
        }
        batch.records.push(record);
        Ticket { topic_id, outcome: Arc::clone(&batch.outcome), position: batch.records.len() - 1 }
    }
}

impl Producer {
    fn pack(&mut self, records: &[&ProducedRecord], now_ms: i64) -> RecordBatch {
        let mut batch = BatchBuilder::default()
            .producer(self.id, self.epoch(), self.advance(records.len() as i32))
            .capacity(records.iter().map(|record| record.batch_bytes()).sum());

        let mut headers = Vec::new();
        for record in records {
            headers.clear();
            headers.extend(record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())));
            batch.append(now_ms, record.key.as_deref(), record.value.as_deref(), &headers);
        }
        batch.build()
    }
}

/// Runs a writer until it is idle.
async fn serve(broker: Arc<Broker>, id: PartitionId, arrived: Arc<Notify>) {
    let mut usual_producer = Producer::new(Durability::OfTopic);
    let mut synced_producer = Producer::new(Durability::Synced);
    let mut is_idle = false;
    let writers = &broker.state::<Batcher>().writers;
    let topic_id = id.topic_id;

    loop {
        let next = {
            let mut writers = lock(writers);
            match writers.get_mut(&id).and_then(|writer| writer.waiting.pop_front()) {
                None if is_idle => {
                    writers.remove(&id);
                    return;
                }
                next => next,
            }
        };
        let Some(Batch { records, durability, outcome, appending, .. }) = next else {
            is_idle = tokio::select! {
                waited = timeout(IDLE_TIMEOUT, arrived.notified()) => waited.is_err(),
                () = broker.stopping.wait() => true,
            };
            continue;
        };

        let producer = match durability {
            Durability::OfTopic => &mut usual_producer,
            Durability::Synced => &mut synced_producer,
        };
        let result = tokio::select! {
            biased;
            result = write(&broker, id, producer, &records, appending, &outcome) => result,
            // No message is rejected: they count as stored, and as deleted with the queue's other messages.
            () = broker.partitions.deleted(topic_id) => Ok(Vec::new()),
        };

        if result.is_err() {
            // The batch may or may not have been stored, so the next sequence number is unknown.
            *producer = Producer::new(durability);
        }
        if result.as_ref().is_err_and(|error| error.error.is_retriable()) {
            // The partition is unavailable. Each of the waiting batches would otherwise wait for its own timeout.
            let waiting = lock(writers).get_mut(&id).map(|writer| std::mem::take(&mut writer.waiting));
            for batch in waiting.unwrap_or_default() {
                let _ = batch.outcome.rejected.set(result.clone());
            }
        }
        let _ = outcome.rejected.set(result);
        is_idle = false;
    }
}

/// How one attempt to write a batch ended.
enum WriteAttempt {
    /// With the batch's base offset, or an error.
    Finished(Result<i64, ServiceError>),
    /// It was given up, because the disks have filled up meanwhile.
    DiskFull,
}

/// Stores the records that the queue has room for, and returns the positions of the others. A deleted topic rejects none.
async fn write(
    broker: &Arc<Broker>,
    PartitionId { topic_id, index }: PartitionId,
    producer: &mut Producer,
    records: &[ProducedRecord],
    appending: Option<Appending>,
    outcome: &Outcome,
) -> Result<Vec<usize>, ServiceError> {
    let Some(topic) = broker.partitions.topic_by_id(topic_id) else { return Ok(Vec::new()) };
    wait_for_space(broker, PartitionId::new(topic_id, index), outcome).await?;
    let mut permit = broker.state::<Batcher>().admit(records).await;

    let mut rejected = Vec::new();
    for check in broker.extensions::<dyn LengthCheck>() {
        rejected.extend(check.overflow(broker, &topic, records).await?);
    }
    rejected.sort_unstable();
    let fitting: Vec<_> = records
        .iter()
        .enumerate()
        .filter(|(position, _)| rejected.binary_search(position).is_err())
        .map(|(_, record)| record)
        .collect();
    if fitting.is_empty() {
        return Ok(rejected);
    }

    let caller = Caller::of(broker);
    let mut batch = producer.pack(&fitting, broker.clock.now_ms());
    let mut is_renewed = false;
    let disk_fills_up = async || {
        while !broker.node.lacks_space(topic_id, index) {
            sleep(SPACE_INTERVAL).await;
        }
    };
    let produced = loop {
        // An attempt that is given up may still be stored. The next one has the same sequence number.
        let attempt = tokio::select! {
            biased;
            produced = produce(&caller, &topic.info, index, &batch, producer.durability) => WriteAttempt::Finished(produced),
            () = disk_fills_up() => WriteAttempt::DiskFull,
        };

        match attempt {
            // The partition has lost this producer's last batches, and so does not have this one either.
            WriteAttempt::Finished(Err(error))
                if error.error == ErrorCode::OutOfOrderSequenceNumber && !is_renewed =>
            {
                *producer = Producer::new(producer.durability);
                batch = producer.pack(&fitting, broker.clock.now_ms());
                is_renewed = true;
            }
            WriteAttempt::Finished(produced) => break produced,
            WriteAttempt::DiskFull => {
                // A full disk must not hold up the partitions on other nodes.
                drop(permit.take());
                wait_for_space(broker, PartitionId::new(topic_id, index), outcome).await?;
            }
        }
    };

    if let Some(appending) = appending {
        let offset_at = |delta: i64| produced.as_ref().map(|base_offset| base_offset + delta);
        let results = (0..).zip(fitting).map(|(delta, record)| (record, index, offset_at(delta)));
        appending.end(broker, topic.name(), results);
    }
    produced?;
    Ok(rejected)
}

/// Messages wait for disk space only while they do not take the memory that consumers need.
async fn wait_for_space(broker: &Broker, id: PartitionId, outcome: &Outcome) -> Result<(), ServiceError> {
    let PartitionId { topic_id, index } = id;
    while broker.node.lacks_space(topic_id, index) {
        if broker.budget.is_under_pressure() || broker.stopping.is_set() {
            return Err(ServiceError::new(
                ErrorCode::KafkaStorageError,
                "the disks of the partition's replicas are full",
            ));
        }

        // Tell the senders of this batch, and of those behind it. An error means that they know already.
        let _ = outcome.blocked.set(());
        if let Some(writer) = lock(&broker.state::<Batcher>().writers).get(&id) {
            for batch in &writer.waiting {
                let _ = batch.outcome.blocked.set(());
            }
        }
        sleep(SPACE_INTERVAL).await;
    }
    Ok(())
}
