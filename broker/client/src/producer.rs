//! The client's idempotent producer: batches records per partition and pipelines the batches, preserving order without
//! duplicates.
//!
//! ```text
//! send -> partition (keyed: murmur2, as in Java; unkeyed: sticky) -> PartitionSender -> batches -> leader
//! ```
//! Each partition has its own `PartitionSender` task with its own producer ID, so that a permanently rejected
//! batch does not disturb the sequence numbers of other partitions. If the leader is lost, all in-flight
//! batches are resent in order, and the broker drops duplicates by sequence number.
//!
//! No record is written twice, and a record that may have been written is never reported as not written:
//! - A broker accepts any initial sequence number from an unknown producer ID. So an ID's first batch is sent alone;
//!   otherwise the broker could reject it and accept the batches after it.
//! - A batch is "in doubt" once an attempt ends without showing whether it was written. It must then keep its producer
//!   ID and sequence number; if they become unusable, it fails with `NOT_CONFIRMED`.
//! - A batch that is too large is split in two, keeping the records' sequence numbers.
//! - If a batch is rejected because of individual records, the remaining records are resent.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{json::ProducedRecord, partition_of_key};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        init_producer_id::InitProducerIdRequest,
        produce::{PartitionData, ProduceRequest, ProduceResponse, RecordError, TopicData},
    },
};
use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use log_store::batch::{BatchBuilder, RecordBatch, TRANSACTIONAL_BIT, compression::Codec};
use log_store::producer_state::{FIRST_SINGLE_USE, SYNCED_EPOCH};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

use super::{
    connection::{ConnectionError, Pending, is_retriable, kafka_failure},
    failure::{Exit, Failure},
    transaction::Transaction,
};
use crate::{BACKOFF, Client, TopicPartition};

#[derive(Clone, Debug)]
pub struct ProducerOptions {
    /// -1 (all), 1 or 0.
    pub acks: i16,
    pub codec: Codec,
    /// Maximum batch size, before compression.
    pub batch_bytes: usize,
    /// How long a batch waits for more records.
    pub linger: Duration,
    /// Time limit for delivering a record, including retries.
    pub delivery_timeout: Duration,
    /// The transaction that all records belong to.
    pub transaction: Option<Transaction>,
    /// Whether even a topic with `write.caching` must sync the records before it acknowledges them.
    pub needs_sync: bool,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            acks: -1,
            codec: Codec::None,
            batch_bytes: 16 << 10,
            linger: Duration::ZERO,
            delivery_timeout: Duration::from_secs(60),
            transaction: None,
            needs_sync: false,
        }
    }
}

/// Parses `--acks`, with the same values as Kafka's `acks` config.
pub fn acks_parser() -> impl TypedValueParser<Value = i16> {
    PossibleValuesParser::new(["all", "-1", "1", "0"]).map(|acks| match acks.as_str() {
        "1" => 1,
        "0" => 0,
        _ => -1,
    })
}

/// Parses `--compression`.
pub fn codec_parser() -> impl TypedValueParser<Value = Codec> {
    PossibleValuesParser::new(["none", "gzip", "snappy", "lz4", "zstd"])
        .map(|codec| codec.parse().unwrap_or_default())
}

/// The delivery result of one record.
#[derive(Debug)]
pub struct Delivery {
    /// The token that the caller passed to `Producer::send`.
    pub token: u64,
    pub partition: i32,
    /// The record's offset (-1 with `acks=0`) or the error. `NOT_CONFIRMED` means that it may have been written.
    pub result: Result<i64, Failure>,
}

/// The `Failure::name` for a record that may or may not have been written.
pub const NOT_CONFIRMED: &str = "NOT_CONFIRMED";

struct Queued {
    record: ProducedRecord,
    timestamp: i64,
    token: u64,
}

/// Maximum total size of unacknowledged records, like Kafka's `buffer.memory`.
const BUFFER_BYTES: usize = 32 << 20;
/// Maximum in-flight batches per partition.
const MAX_IN_FLIGHT: usize = 5;
/// Sticky partitioning: unkeyed records switch partition after this many bytes.
const STICKY_BYTES: usize = 16 << 10;

/// A producer for one topic.
pub struct Producer {
    client: Arc<Client>,
    topic: Arc<str>,
    options: ProducerOptions,
    now_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    partition_senders: BTreeMap<i32, mpsc::UnboundedSender<Queued>>,
    partitions: Vec<i32>,
    deliveries: mpsc::UnboundedSender<Delivery>,
    buffer_space: Arc<Semaphore>,
    sticky: (usize, usize),
}

impl Producer {
    /// Creates a producer for an existing topic, and the channel on which it reports deliveries.
    pub async fn new(
        client: Arc<Client>,
        topic: &str,
        options: ProducerOptions,
        now_ms: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Result<(Self, mpsc::UnboundedReceiver<Delivery>), Failure> {
        let topic: Arc<str> = topic.into();
        let partitions = client.partitions(&[Arc::clone(&topic)]).await?;
        let partitions: Vec<i32> = partitions.iter().map(|partition| partition.partition).collect();
        let (deliveries, results) = mpsc::unbounded_channel();
        let first =
            usize::try_from(uuid::Uuid::new_v4().as_u64_pair().1 >> 1).unwrap_or(0) % partitions.len().max(1);
        let producer = Self {
            client,
            topic,
            options,
            now_ms: Box::new(now_ms),
            partition_senders: BTreeMap::new(),
            partitions,
            deliveries,
            buffer_space: Arc::new(Semaphore::new(BUFFER_BYTES)),
            sticky: (first, 0),
        };
        Ok((producer, results))
    }

    /// Queues a record. Waits only if the buffer (`BUFFER_BYTES`) is full.
    ///
    /// Fails if the record specifies a partition that does not exist.
    pub async fn send(&mut self, record: ProducedRecord, token: u64) -> Result<(), Failure> {
        let partition = self.partition_for(&record, size_of(&record))?;
        let buffer_space = u32::try_from(buffer_space_for(&record)).unwrap_or(u32::MAX);
        // Unlike `acquire_many`, this does not make the task yield after every hundred records.
        if let Ok(permit) = self.buffer_space.try_acquire_many(buffer_space) {
            permit.forget();
        } else if let Ok(permit) = self.buffer_space.acquire_many(buffer_space).await {
            permit.forget();
        }
        let timestamp = record.timestamp.unwrap_or_else(|| (self.now_ms)());
        let partition_sender = self.partition_senders.entry(partition).or_insert_with(|| {
            let (sender, queue) = mpsc::unbounded_channel();
            let partition_sender = PartitionSender {
                client: Arc::clone(&self.client),
                partition: TopicPartition { topic: Arc::clone(&self.topic), partition },
                options: self.options.clone(),
                queue,
                deliveries: self.deliveries.clone(),
                buffer_space: Arc::clone(&self.buffer_space),
                identity: self.options.transaction.as_ref().map(|transaction| transaction.producer),
                sequence: 0,
                is_known: false,
                no_leader: None,
                last_timeout: None,
            };
            tokio::spawn(partition_sender.run());
            sender
        });
        // Cannot fail: the partition's task runs until this channel is closed.
        let _ = partition_sender.send(Queued { record, timestamp, token });
        Ok(())
    }

    /// Returns the partition that `send` would choose, and a batch with only this record. Sends nothing.
    pub fn rehearse(&mut self, record: ProducedRecord) -> Result<(i32, RecordBatch), Failure> {
        let partition = self.partition_for(&record, size_of(&record))?;
        let timestamp = record.timestamp.unwrap_or_else(|| (self.now_ms)());

        let identity = self.options.transaction.as_ref().map(|transaction| transaction.producer);
        let producer = identity.map(|(id, epoch)| (id, epoch, 0));
        Ok((partition, encode_batch(&self.options, &[Queued { record, timestamp, token: 0 }], producer)))
    }

    /// Whether the record names a partition that exists, but is not the one for its key.
    pub fn splits_key(&self, record: &ProducedRecord) -> bool {
        let (Some(partition), Some(key)) = (record.partition, &record.key) else { return false };
        let by_key = self.partitions.get(partition_of_key(key, self.partitions.len()));
        by_key != Some(&partition) && self.partitions.contains(&partition)
    }

    fn partition_for(&mut self, record: &ProducedRecord, bytes: usize) -> Result<i32, Failure> {
        let count = self.partitions.len();
        if let Some(partition) = record.partition {
            if self.partitions.contains(&partition) {
                return Ok(partition);
            }
            let item = format!("{}-{partition}", self.topic);
            let message = format!(
                "topic '{}' has partitions 0 to {}, not {partition}",
                self.topic,
                count.saturating_sub(1)
            );
            return Err(Failure::kafka(ErrorCode::UnknownTopicOrPartition.number(), item, message));
        }
        let index = match &record.key {
            Some(key) => partition_of_key(key, count),
            None => {
                let (index, sent) = self.sticky;
                self.sticky = if sent + bytes >= STICKY_BYTES {
                    ((index + 1) % count.max(1), 0)
                } else {
                    (index, sent + bytes)
                };
                index
            }
        };
        self.partitions.get(index).copied().ok_or_else(|| {
            kafka_failure(
                ErrorCode::UnknownTopicOrPartition.number(),
                &self.topic,
                &format!("topic '{}'", self.topic),
                None,
            )
        })
    }
}

/// `producer` is the producer ID, the producer epoch and the first sequence number.
fn encode_batch(
    options: &ProducerOptions,
    records: &[Queued],
    producer: Option<(i64, i16, i32)>,
) -> RecordBatch {
    let bytes = records.iter().map(|queued| size_of(&queued.record)).sum();
    let mut builder = BatchBuilder::new(options.codec).capacity(bytes);
    if let Some((id, epoch, sequence)) = producer {
        builder = builder.producer(id, epoch, sequence);
    }
    if options.transaction.is_some() {
        builder = builder.attributes(TRANSACTIONAL_BIT);
    }

    for Queued { record, timestamp, .. } in records {
        let headers: Vec<(&[u8], Option<&[u8]>)> =
            record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        builder.append(*timestamp, record.key.as_deref(), record.value.as_deref(), &headers);
    }
    builder.build()
}

/// Estimates a record's encoded size in a batch.
fn size_of(record: &ProducedRecord) -> usize {
    let headers: usize = record
        .headers
        .iter()
        .map(|(name, value)| name.len() + value.as_ref().map_or(0, Bytes::len) + 4)
        .sum();
    record.key.as_ref().map_or(0, Bytes::len) + record.value.as_ref().map_or(0, Bytes::len) + headers + 16
}

/// The bytes of producer buffer to reserve for a record. Capped at the buffer size, so that an oversized record is
/// still sent and the broker decides whether to reject it.
fn buffer_space_for(record: &ProducedRecord) -> usize {
    size_of(record).min(BUFFER_BYTES)
}

/// A batch that is not acknowledged yet.
struct Batch {
    batch: RecordBatch,
    records: Vec<Queued>,
    deadline: Instant,
    response: Option<Pending<ProduceRequest>>,
    /// Whether the broker may have written the batch in an earlier attempt for which no acknowledgement arrived.
    in_doubt: bool,
}

/// The outcome of an attempt to write a batch.
enum Attempt {
    /// Written at this base offset; -1 for a duplicate whose offset the broker no longer knows.
    Written(i64),
    /// Rejected with a non-retriable error.
    Rejected(Failure),
    /// The batch was rejected because some of its records are invalid. Maps each such record's index in the batch to
    /// its error.
    Invalid(BTreeMap<usize, Failure>),
    /// Rejected with MESSAGE_TOO_LARGE.
    TooLarge(Failure),
    /// Failed with a retriable error.
    Failed {
        failure: Failure,
        /// Whether the batch may have been written despite the error.
        in_doubt: bool,
    },
}

/// The task that batches and sends one partition's records.
struct PartitionSender {
    client: Arc<Client>,
    partition: TopicPartition,
    options: ProducerOptions,
    queue: mpsc::UnboundedReceiver<Queued>,
    deliveries: mpsc::UnboundedSender<Delivery>,
    buffer_space: Arc<Semaphore>,
    /// Producer ID and epoch. Used only with `acks=all`, which enables idempotence.
    identity: Option<(i64, i16)>,
    /// Sequence number of the next record.
    sequence: i32,
    /// Whether the broker has accepted a batch with the current producer ID.
    is_known: bool,
    /// The error from the last attempt to connect to the leader, if it failed.
    no_leader: Option<Failure>,
    /// The error of the last delivery that timed out. Cleared by a successful write.
    last_timeout: Option<Failure>,
}

impl PartitionSender {
    async fn run(mut self) {
        let mut in_flight: VecDeque<Batch> = VecDeque::new();
        let mut held: Option<Queued> = None;
        let mut open = true;
        loop {
            while open && in_flight.len() < MAX_IN_FLIGHT {
                // Block for the next record only if no batch is in flight.
                let first = match held.take() {
                    Some(queued) => queued,
                    None if in_flight.is_empty() => match self.queue.recv().await {
                        Some(queued) => queued,
                        None => {
                            open = false;
                            break;
                        }
                    },
                    None => match self.queue.try_recv() {
                        Ok(queued) => queued,
                        Err(mpsc::error::TryRecvError::Empty) => break,
                        Err(mpsc::error::TryRecvError::Disconnected) => {
                            open = false;
                            break;
                        }
                    },
                };
                let gathered = self.gather(first, &mut held).await;
                let batch = match self.build(gathered).await {
                    Some(batch) => batch,
                    None => continue,
                };
                in_flight.push_back(batch);
                self.submit(&mut in_flight).await;
            }
            if in_flight.is_empty() {
                if !open {
                    return;
                }
                continue;
            }
            self.complete_oldest(&mut in_flight).await;
        }
    }

    /// Collects records for one batch until it is full or the linger time ends. A record that does not fit is left in
    /// `held`.
    async fn gather(&mut self, first: Queued, held: &mut Option<Queued>) -> Vec<Queued> {
        let mut bytes = size_of(&first.record);
        let expected = self.queue.len().min(self.options.batch_bytes / bytes);
        let mut gathered = Vec::with_capacity(1 + expected);
        gathered.push(first);
        let until = Instant::now() + self.options.linger;
        while bytes < self.options.batch_bytes {
            let next = match self.queue.try_recv() {
                Ok(next) => next,
                Err(_) if self.options.linger.is_zero() => break,
                Err(_) => match tokio::time::timeout_at(until, self.queue.recv()).await {
                    Ok(Some(next)) => next,
                    _ => break,
                },
            };
            let more = size_of(&next.record);
            if bytes + more > self.options.batch_bytes {
                *held = Some(next);
                break;
            }
            bytes += more;
            gathered.push(next);
        }
        gathered
    }

    /// Whether to fail the remaining records immediately: a delivery has timed out and the `Producer` has been dropped.
    fn gives_up(&self) -> bool {
        self.last_timeout.is_some() && self.queue.is_closed()
    }

    /// Builds a batch with the next sequence numbers. Fails the records if no producer ID can be obtained.
    async fn build(&mut self, records: Vec<Queued>) -> Option<Batch> {
        if self.gives_up()
            && let Some(failure) = self.last_timeout.clone()
        {
            self.fail(records, &failure);
            return None;
        }
        let deadline = Instant::now() + self.options.delivery_timeout;
        let mut producer = None;
        if self.options.acks == -1 {
            match self.identity(deadline).await {
                Ok((id, epoch)) => producer = Some((id, epoch, self.sequence)),
                Err(failure) => {
                    self.fail(records, &failure);
                    return None;
                }
            }
            self.sequence = advance(self.sequence, records.len());
        }
        Some(self.encode(records, producer, deadline))
    }

    fn encode(&self, records: Vec<Queued>, producer: Option<(i64, i16, i32)>, deadline: Instant) -> Batch {
        let batch = encode_batch(&self.options, &records, producer);
        Batch { batch, records, deadline, response: None, in_doubt: false }
    }

    async fn identity(&mut self, deadline: Instant) -> Result<(i64, i16), Failure> {
        if let Some(identity) = self.identity {
            return Ok(identity);
        }
        if self.options.transaction.is_some() {
            let message = format!("{} has lost a record of the transaction", self.partition);
            let item = self.partition.to_string();
            return Err(Failure::local(Exit::Failed, "TRANSACTION_ABORTED", item, message));
        }
        if self.options.needs_sync {
            let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
            let identity = (random.cast_signed() & i64::MAX | FIRST_SINGLE_USE, SYNCED_EPOCH);
            (self.sequence, self.is_known) = (0, false);
            self.identity = Some(identity);
            return Ok(identity);
        }
        let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
        loop {
            let failure = match self.client.request(&request).await {
                Ok(response) if response.error_code == 0 => {
                    (self.sequence, self.is_known) = (0, false);
                    let identity = (response.producer_id, response.producer_epoch);
                    self.identity = Some(identity);
                    return Ok(identity);
                }
                Ok(response) => {
                    let failure = kafka_failure(
                        response.error_code,
                        &self.partition.to_string(),
                        "cannot obtain a producer ID",
                        None,
                    );
                    if !is_retriable(response.error_code) {
                        return Err(failure);
                    }
                    failure
                }
                Err(failure) => failure,
            };
            if Instant::now() >= deadline || self.gives_up() {
                self.last_timeout = Some(failure.clone());
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// How many batches may be in flight.
    fn in_flight_limit(&self) -> usize {
        if self.options.acks == -1 && !self.is_known { 1 } else { MAX_IN_FLIGHT }
    }

    /// Sends the unsent batches. Any that cannot be sent stay queued for `complete_oldest` to retry.
    async fn submit(&mut self, in_flight: &mut VecDeque<Batch>) {
        let connection = match self.leader().await {
            Ok(connection) => {
                self.no_leader = None;
                connection
            }
            Err(failure) => return self.no_leader = Some(failure),
        };
        if self.options.acks == 0 {
            while let Some(batch) = in_flight.front() {
                // With `acks=0` there is no response, so a batch is complete once it is sent.
                let send_result = tokio::time::timeout_at(
                    batch.deadline,
                    connection.send_without_response(&self.request(batch)),
                )
                .await;
                if !matches!(send_result, Ok(Ok(()))) {
                    return;
                }
                let Some(batch) = in_flight.pop_front() else { return };
                self.written(batch.records, -1);
            }
            return;
        }
        let in_flight_limit = self.in_flight_limit();
        for batch in in_flight.iter_mut().take(in_flight_limit).filter(|batch| batch.response.is_none()) {
            match connection.submit(&self.request(batch)) {
                Ok(pending) => batch.response = Some(pending),
                Err(_) => return,
            }
        }
    }

    fn request(&self, batch: &Batch) -> ProduceRequest {
        ProduceRequest {
            acks: self.options.acks,
            transactional_id: self.options.transaction.as_ref().map(|transaction| transaction.id.clone()),
            timeout_ms: 30_000,
            topics: vec![TopicData {
                name: Str::from(&*self.partition.topic),
                partitions: vec![PartitionData {
                    index: self.partition.partition,
                    records: Some(batch.batch.to_bytes()),
                }],
                ..Default::default()
            }],
        }
    }

    async fn leader(&self) -> Result<Arc<super::connection::Connection>, Failure> {
        let leader = match self.client.known_leader(&self.partition) {
            Some(leader) => leader,
            None => {
                let leaders = self.client.leaders(std::slice::from_ref(&self.partition)).await?;
                leaders.get(&self.partition).copied().unwrap_or(-1)
            }
        };
        let connection = self.client.node(leader).await;
        if connection.is_err() {
            self.client.forget_leader(&self.partition);
        }
        connection
    }

    /// Classifies a Produce response or connection error.
    fn attempt(&self, reply: Result<ProduceResponse, ConnectionError>) -> Attempt {
        let reply = match reply {
            Ok(response) => {
                response.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default()
            }
            Err(error) => return Attempt::Failed { failure: error.into_failure(), in_doubt: true },
        };
        let reason = reply.record_errors.iter().find_map(|error| error.message.as_deref());
        let failure = || {
            let what = format!("{} rejected the records", self.partition);
            let reason = reason.or(reply.error_message.as_deref());
            kafka_failure(reply.error_code, &self.partition.to_string(), &what, reason)
        };
        match ErrorCode::from_number(reply.error_code) {
            Some(ErrorCode::None) => Attempt::Written(reply.base_offset),
            // The batch was already written, but so long ago that its offset is forgotten.
            Some(ErrorCode::DuplicateSequenceNumber) => Attempt::Written(-1),
            Some(ErrorCode::MessageTooLarge) => Attempt::TooLarge(failure()),
            // The batch may still have been appended.
            Some(
                ErrorCode::NotLeaderOrFollower
                | ErrorCode::RequestTimedOut
                | ErrorCode::NotEnoughReplicasAfterAppend
                | ErrorCode::KafkaStorageError,
            ) => Attempt::Failed { failure: failure(), in_doubt: true },
            _ if is_retriable(reply.error_code) => Attempt::Failed { failure: failure(), in_doubt: false },
            _ if !reply.record_errors.is_empty() => {
                let what = format!("{} rejected the record", self.partition);
                let rejection = |error: &RecordError| {
                    let reason = error.message.as_deref();
                    kafka_failure(reply.error_code, &self.partition.to_string(), &what, reason)
                };
                let record_index = |error: &RecordError| usize::try_from(error.batch_index).unwrap_or(0);
                Attempt::Invalid(
                    reply.record_errors.iter().map(|error| (record_index(error), rejection(error))).collect(),
                )
            }
            _ => Attempt::Rejected(failure()),
        }
    }

    /// Waits for the oldest batch's response, then completes, retries or fails the batch.
    async fn complete_oldest(&mut self, in_flight: &mut VecDeque<Batch>) {
        let Some(mut first) = in_flight.pop_front() else { return };
        let attempt = match first.response.take() {
            None => self.without_leader(),
            Some(response) => {
                let left = first.deadline.saturating_duration_since(Instant::now());
                self.attempt(response.within(left.min(Duration::from_secs(35))).await)
            }
        };
        if let Attempt::Written(offset) = attempt {
            self.written(first.records, offset);
            self.is_known = true;
            self.last_timeout = None;
            // Send any batches that are still unsent. Such batches either come from a split, or were held back until
            // the broker accepted the first batch with this producer ID.
            let waits = in_flight.iter().take(self.in_flight_limit()).any(|batch| batch.response.is_none());
            if waits {
                self.submit(in_flight).await;
            }
            return;
        }
        // Later batches must not overtake the failed one, so collect their responses before resending anything.
        for mut batch in std::mem::take(in_flight) {
            match batch.response.take() {
                None => in_flight.push_back(batch),
                Some(response) => match self.attempt(response.within(Duration::from_secs(5)).await) {
                    Attempt::Written(offset) => self.written(batch.records, offset),
                    Attempt::Failed { in_doubt: true, .. } => {
                        batch.in_doubt = true;
                        in_flight.push_back(batch);
                    }
                    _ => in_flight.push_back(batch),
                },
            }
        }
        match attempt {
            Attempt::TooLarge(_) if first.records.len() > 1 => {
                for half in self.split_batch(first).into_iter().rev() {
                    in_flight.push_front(half);
                }
            }
            Attempt::Failed { failure, in_doubt } => {
                first.in_doubt |= in_doubt;
                // An attempt without time for its response would replace the cause with a timeout.
                let has_time_to_retry = Instant::now() + 2 * BACKOFF < first.deadline;
                if !has_time_to_retry || self.gives_up() {
                    self.last_timeout = Some(failure.clone());
                    self.give_up(first, &failure);
                    self.renew_producer_id(in_flight).await;
                } else {
                    in_flight.push_front(first);
                    self.client.forget_leader(&self.partition);
                    tokio::time::sleep(BACKOFF).await;
                }
            }
            Attempt::Rejected(failure) | Attempt::TooLarge(failure) => {
                self.give_up(first, &failure);
                self.renew_producer_id(in_flight).await;
            }
            Attempt::Invalid(rejected) => {
                if let Some(others) = self.remove_invalid_records(first, rejected) {
                    in_flight.push_front(others);
                }
                self.renew_producer_id(in_flight).await;
            }
            Attempt::Written(_) => {}
        }
        self.submit(in_flight).await;
    }

    /// The outcome for a batch that could not be sent to the leader.
    fn without_leader(&mut self) -> Attempt {
        match self.no_leader.take() {
            // The topic is not found, although it existed when the producer started. It must have been deleted, so do
            // not retry.
            Some(failure) if failure.exit() == Exit::NotFound => Attempt::Rejected(failure),
            Some(failure) => Attempt::Failed { failure, in_doubt: false },
            None => {
                let message = format!("no leader of {} can be reached", self.partition);
                let item = self.partition.to_string();
                let failure = Failure::local(Exit::Unreachable, "NO_LEADER", item, message);
                Attempt::Failed { failure, in_doubt: false }
            }
        }
    }

    /// Fails a batch's rejected records, and returns a new batch with the remaining ones, if any.
    fn remove_invalid_records(&self, whole: Batch, mut rejected: BTreeMap<usize, Failure>) -> Option<Batch> {
        let first = rejected.first_entry().map(|first| first.get().clone())?;
        if whole.in_doubt || rejected.keys().all(|record_index| *record_index >= whole.records.len()) {
            self.give_up(whole, &first);
            return None;
        }
        let mut others = Vec::new();
        for (record_index, queued) in whole.records.into_iter().enumerate() {
            match rejected.remove(&record_index) {
                Some(failure) => self.fail(vec![queued], &failure),
                None => others.push(queued),
            }
        }
        let header = whole.batch.header();
        let producer = (header.producer_id >= 0).then_some((
            header.producer_id,
            header.producer_epoch,
            header.base_sequence,
        ));
        (!others.is_empty()).then(|| self.encode(others, producer, whole.deadline))
    }

    /// Splits a batch in half, preserving sequence numbers, and limits later batches to the size of the larger half.
    fn split_batch(&mut self, whole: Batch) -> [Batch; 2] {
        let header = whole.batch.header();
        let mut head = whole.records;
        let tail = head.split_off(head.len() / 2);
        let bytes = |records: &[Queued]| records.iter().map(|queued| size_of(&queued.record)).sum::<usize>();
        self.options.batch_bytes = self.options.batch_bytes.min(bytes(&head).max(bytes(&tail)));
        let sequences = [header.base_sequence, advance(header.base_sequence, head.len())];
        let producer = |sequence| {
            (header.producer_id >= 0).then_some((header.producer_id, header.producer_epoch, sequence))
        };
        let [first, second] = sequences.map(producer);
        [(head, first), (tail, second)].map(|(records, producer)| Batch {
            in_doubt: whole.in_doubt,
            ..self.encode(records, producer, whole.deadline)
        })
    }

    /// Moves the pending batches to a new producer ID, because a failed batch left a gap in the sequence numbers.
    /// Moving a batch is safe only if it is known to be unwritten. A batch that may have been written is reported as
    /// failed instead.
    async fn renew_producer_id(&mut self, in_flight: &mut VecDeque<Batch>) {
        if self.options.acks != -1 {
            return;
        }
        self.identity = None;
        for mut batch in std::mem::take(in_flight) {
            if batch.in_doubt {
                self.leave_in_doubt(batch, "an earlier batch failed");
                continue;
            }
            match self.identity(batch.deadline).await {
                Ok((id, epoch)) => {
                    let mut header = batch.batch.header();
                    (header.producer_id, header.producer_epoch, header.base_sequence) =
                        (id, epoch, self.sequence);
                    self.sequence = advance(self.sequence, batch.records.len());
                    batch.batch.head = header.encode();
                    header.crc = batch.batch.computed_crc();
                    batch.batch.head = header.encode();
                    in_flight.push_back(batch);
                }
                Err(failure) => self.fail(batch.records, &failure),
            }
        }
    }

    /// Fails a batch permanently.
    fn give_up(&self, batch: Batch, failure: &Failure) {
        if batch.in_doubt {
            self.leave_in_doubt(batch, &failure.to_string());
        } else {
            self.fail(batch.records, failure);
        }
    }

    fn leave_in_doubt(&self, batch: Batch, reason: &str) {
        let item = self.partition.to_string();
        let message = format!("{item}: the records may or may not have been written: {reason}");
        self.fail(batch.records, &Failure::local(Exit::Unreachable, NOT_CONFIRMED, item, message));
    }

    fn written(&self, records: Vec<Queued>, base_offset: i64) {
        self.release(&records);
        for (ordinal, queued) in (0_i64..).zip(records) {
            let offset = if base_offset < 0 { -1 } else { base_offset + ordinal };
            self.deliver(&queued, Ok(offset));
        }
    }

    fn fail(&self, records: Vec<Queued>, failure: &Failure) {
        self.release(&records);
        for queued in records {
            self.deliver(&queued, Err(failure.clone()));
        }
    }

    fn release(&self, records: &[Queued]) {
        self.buffer_space.add_permits(records.iter().map(|queued| buffer_space_for(&queued.record)).sum());
    }

    fn deliver(&self, queued: &Queued, result: Result<i64, Failure>) {
        // the receiver may have been dropped
        let _ = self.deliveries.send(Delivery {
            token: queued.token,
            partition: self.partition.partition,
            result,
        });
    }
}

/// Advances a sequence number by `records`, wrapping from `i32::MAX` to 0.
fn advance(sequence: i32, records: usize) -> i32 {
    let next = (i64::from(sequence) + i64::try_from(records).unwrap_or(0)) % (i64::from(i32::MAX) + 1);
    i32::try_from(next).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_wrap() {
        assert_eq!(advance(0, 5), 5);
        assert_eq!(advance(i32::MAX, 1), 0);
        assert_eq!(advance(i32::MAX - 1, 3), 1);
    }
}
