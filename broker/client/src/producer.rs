//! The client's idempotent producer: batches records per partition and pipelines the batches, preserving order without
//! duplicates.
//!
//! ```text
//! send -> partition (keyed: by a hash; unkeyed: sticky) -> Accumulator -> PartitionSender -> leader
//! ```

mod accumulator;
mod sender;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use log_store::batch::{RecordBatch, compression::Codec};
use tokio::sync::{Semaphore, mpsc};

use self::{
    accumulator::{Accumulator, NewRecord, OpenBatch, Sequenced},
    sender::PartitionSender,
};
use crate::{
    Client, TopicPartition, connection::kafka_failure, failure::Failure, partitioner::Partitioner,
    transaction::Transaction,
};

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

/// The delivery result of consecutive records of one partition.
#[derive(Debug)]
pub struct Delivery {
    /// For each record, the token that the caller passed to `Producer::send`.
    pub tokens: Vec<u64>,
    pub partition: i32,
    /// The first record's offset (-1 if it is unknown, as with `acks=0`) or the error. `NOT_CONFIRMED` means that the
    /// records may have been written.
    pub result: Result<i64, Failure>,
}

/// The `Failure::name` for a record that may or may not have been written.
pub const NOT_CONFIRMED: &str = "NOT_CONFIRMED";

/// Maximum total size of unacknowledged records, like Kafka's `buffer.memory`.
const BUFFER_BYTES: usize = 32 << 20;
/// Sticky partitioning: unkeyed records switch partition after this many bytes.
const STICKY_BYTES: usize = 16 << 10;

/// A producer for one topic.
pub struct Producer {
    pub partitioner: Partitioner,
    client: Arc<Client>,
    topic: Arc<str>,
    options: ProducerOptions,
    now_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    accumulators: BTreeMap<i32, Arc<Accumulator>>,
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
            partitioner: Partitioner::default(),
            client,
            topic,
            options,
            now_ms: Box::new(now_ms),
            accumulators: BTreeMap::new(),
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
        let new = self.stamp(&record);
        let partition = self.partition_for(&record, new.bytes)?;

        // Unlike `acquire_many`, `try_acquire_many` does not make the task yield after every hundred records.
        let space = new.buffer_space() as u32;
        if let Ok(permit) = self.buffer_space.try_acquire_many(space) {
            permit.forget();
        } else if let Ok(permit) = self.buffer_space.acquire_many(space).await {
            permit.forget();
        }

        let accumulator = self.accumulators.entry(partition).or_insert_with(|| {
            let accumulator = Arc::new(Accumulator::new(&self.options));
            let sender = PartitionSender::new(
                Arc::clone(&self.client),
                TopicPartition { topic: Arc::clone(&self.topic), partition },
                self.options.clone(),
                Arc::clone(&accumulator),
                self.deliveries.clone(),
                Arc::clone(&self.buffer_space),
            );
            tokio::spawn(sender.run());
            accumulator
        });
        accumulator.push(&new, token);
        Ok(())
    }

    /// Returns the partition that `send` would choose, and a batch with only this record. Sends nothing.
    pub fn rehearse(&mut self, record: ProducedRecord) -> Result<(i32, RecordBatch), Failure> {
        let new = self.stamp(&record);
        let partition = self.partition_for(&record, new.bytes)?;

        let mut batch = OpenBatch::new(self.options.codec, new.bytes);
        batch.push(&new, 0);
        let identity = self.options.transaction.as_ref().map(|transaction| transaction.producer);
        let (batch, _) =
            batch.close(&self.options, identity.map(|identity| Sequenced { identity, sequence: 0 }));
        Ok((partition, batch))
    }

    /// Gives a record without a timestamp the current time.
    fn stamp<'a>(&self, record: &'a ProducedRecord) -> NewRecord<'a> {
        let timestamp = record.timestamp.unwrap_or_else(|| (self.now_ms)());
        let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        NewRecord::new(timestamp, record.key.as_deref(), record.value.as_deref(), headers)
    }

    /// Whether the record names a partition that exists, but is not the one for its key.
    pub fn splits_key(&self, record: &ProducedRecord) -> bool {
        let (Some(partition), Some(key)) = (record.partition, &record.key) else { return false };
        self.partition_of(key) != partition && self.partitions.contains(&partition)
    }

    pub fn partition_count(&self) -> i32 {
        i32::try_from(self.partitions.len()).unwrap_or(i32::MAX)
    }

    pub fn partition_of(&self, key: &[u8]) -> i32 {
        self.partitioner.partition_of(key, self.partition_count())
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
            Some(key) => return Ok(self.partition_of(key)),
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

impl Drop for Producer {
    /// The queued records are still sent.
    fn drop(&mut self) {
        for accumulator in self.accumulators.values() {
            accumulator.close();
        }
    }
}
