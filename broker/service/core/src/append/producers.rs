//! Makes this node's retries of a batch harmless, for clients that send no idempotency key.
//!
//! A lost response or a change of leader leaves open whether a batch was stored. So each batch borrows an idempotent
//! producer, and returns it once it is stored. A partition needs as many of them as it has had batches in flight.

use std::{collections::HashMap, sync::Mutex};

use alluvium_clock::entropy;
use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use log_store::{
    BatchHeader, RecordBatch,
    producer_state::{FIRST_SINGLE_USE, SYNCED_EPOCH},
};

use crate::{
    admission::producer_memory,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
};

/// When a topic with `write.caching` acknowledges a batch. Other topics always sync first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Durability {
    #[default]
    OfTopic,
    /// For records that the broker moves, such as dead letters. It finishes the originals next, which their topic may have synced.
    Synced,
}

pub(super) struct Producer {
    pub(super) id: i64,
    pub(super) durability: Durability,
    sequence: i32,
}

impl Producer {
    pub(super) fn new(durability: Durability) -> Self {
        let non_negative = entropy().cast_signed() & i64::MAX;
        Self { id: non_negative | FIRST_SINGLE_USE, durability, sequence: 0 }
    }

    pub(super) fn epoch(&self) -> i16 {
        match self.durability {
            Durability::OfTopic => 0,
            Durability::Synced => SYNCED_EPOCH,
        }
    }

    /// Returns the first of the next `count` sequence numbers.
    pub(super) fn advance(&mut self, count: i32) -> i32 {
        let first = self.sequence;
        self.sequence = first.wrapping_add(count) & i32::MAX;
        first
    }

    /// Returns `batch` as this producer's next batch.
    pub(super) fn adopt(&mut self, batch: &RecordBatch) -> RecordBatch {
        let base_sequence = self.advance(batch.record_count());
        let header = BatchHeader {
            producer_id: self.id,
            producer_epoch: self.epoch(),
            base_sequence,
            ..batch.header()
        };

        // The CRC covers the producer's fields, so it is computed from the new header.
        let mut batch = RecordBatch { head: header.encode(), records: batch.records.clone() };
        batch.head = BatchHeader { crc: batch.computed_crc(), ..header }.encode();
        batch
    }
}

#[derive(Default)]
pub(crate) struct IdleProducers(Mutex<HashMap<(PartitionId, Durability), Vec<Producer>>>);

pub(super) fn borrow(broker: &Broker, partition: PartitionId, durability: Durability) -> Producer {
    let idle = lock(&broker.state::<IdleProducers>().0).get_mut(&(partition, durability)).and_then(Vec::pop);
    idle.unwrap_or_else(|| Producer::new(durability))
}

/// Call this only if the producer's last batch is stored.
pub(super) fn give_back(broker: &Broker, partition: PartitionId, producer: Producer) {
    let key = (partition, producer.durability);
    let mut idle = lock(&broker.state::<IdleProducers>().0);

    // Before the map grows, forget the producers of deleted topics.
    if idle.len() == idle.capacity() && !idle.contains_key(&key) {
        idle.retain(|(partition, _), _| broker.partitions.topic_by_id(partition.topic_id).is_some());
    }
    idle.entry(key).or_default().push(producer);
}

/// Whether the leader does not have the batch, and may take it from another producer or none. It has no memory for a new producer
/// then, or has lost this one's last batches in an unclean election or a power cut.
pub(super) fn is_rejected(error: &ServiceError) -> bool {
    matches!(error.error, ErrorCode::OutOfOrderSequenceNumber | ErrorCode::InvalidProducerEpoch)
        || error.reason == producer_memory::EXHAUSTED
}
