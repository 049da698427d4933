//! Hands clients' records to the writer of a partition that this node leads, and turns its decisions into results.

use std::{collections::HashMap, sync::Arc};

use alluvium_formats::records::{json::ProducedRecord, pack};
use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use futures_util::future::try_join_all;
use log_store::{
    RecordBatch,
    batch::{self, ProduceRules, Validated},
};
use replication::{Appended, Completion, ReplicationError};
use serde::{Deserialize, Serialize};

use super::{
    Keys,
    checks::{self, Check, Conflict},
    inbox::{Content, Decision, Duplicate},
    index::IndexedPartition,
    lifecycle::lifecycle_of,
};
use crate::{
    admission::queue_length,
    broker::{Broker, BrokerInternals},
    error::{AppendError, ServiceError},
    partitions::{Topic, TopicCounters},
};

/// The batch size for topics whose keys go through states, as jobs do. Their records are read one by one, and each read
/// costs a whole batch.
const SMALL_BATCH_BYTES: usize = 16 << 10;
/// How many small batches of one request are in flight at a time.
const PARALLEL_BATCHES: usize = 64;

/// A Kafka producer's batch that has passed the rules of an indexed topic.
pub(crate) struct Admitted {
    indexed: Arc<IndexedPartition>,
    checks: Vec<Check>,
}

pub(crate) fn admit(
    broker: &Arc<Broker>,
    topic: &Topic,
    index: i32,
    batch: &Validated,
) -> Result<Admitted, ServiceError> {
    Ok(Admitted {
        checks: checks_of(broker, topic, index, batch)?,
        indexed: broker.state::<Keys>().open(broker, PartitionId::new(topic.id(), index))?,
    })
}

/// Applies the rules of an indexed topic that do not depend on its records, and returns the checks that do.
pub(crate) fn checks_of(
    broker: &Broker,
    topic: &Topic,
    index: i32,
    batch: &Validated,
) -> Result<Vec<Check>, ServiceError> {
    if batch.header().is_transactional() {
        return Err(ServiceError::new(
            ErrorCode::InvalidRecord,
            "a topic with a key index does not support transactions",
        ));
    }
    let Validated::Whole(batch) = batch else { return Err(too_large()) };
    checks::of_batch(broker, topic, index, batch)
}

fn too_large() -> ServiceError {
    ServiceError::new(
        ErrorCode::MessageTooLarge,
        "the uncompressed batch is too large for a topic with a key index",
    )
}

impl Admitted {
    pub(crate) fn submit(self, broker: &Broker, batch: RecordBatch, completion: Completion) {
        let has_producer = batch.header().has_producer();
        let log_start = self.indexed.offsets().map_or(-1, |offsets| offsets.log_start);
        let key_exists = self.indexed.lifecycle.map_or("", |lifecycle| lifecycle.key_exists());

        let reply = move |decision| {
            let result = match decision {
                Ok(Decision::Stored(appended)) => Ok(appended),
                Ok(Decision::Duplicates(all)) => original_offset(&all, has_producer, key_exists)
                    .map(|base_offset| Appended { base_offset, log_start, log_append_time: -1 }),
                Ok(Decision::Conflict(conflict)) => Err(conflict.into()),
                Err(error) => Err(error),
            };
            let failed = |error: ServiceError| ReplicationError::Precondition {
                code: error.error.number(),
                reason: error.reason,
            };
            completion.complete(result.map_err(failed));
        };
        self.indexed.submit(broker, Content::Batch(batch), self.checks, Box::new(reply));
    }
}

/// A Produce response has one offset per batch, so it can only confirm a batch that was stored whole before. An idempotent
/// producer gets an error even then: it would take its sequence numbers as used.
fn original_offset(
    duplicates: &[Option<Duplicate>],
    has_producer: bool,
    key_exists: &str,
) -> Result<i64, ServiceError> {
    let (at, first) = (0..)
        .zip(duplicates)
        .find_map(|(at, duplicate)| Some((at, (*duplicate)?)))
        .ok_or(ErrorCode::InvalidRecord)?;
    let is_whole = (first.offset..).zip(duplicates).all(|(offset, duplicate)| {
        duplicate.is_some_and(|original| original.offset == offset && !original.is_key)
    });
    if is_whole && !has_producer {
        return Ok(first.offset);
    }

    let reason = if first.is_key {
        format!("record {at}: {key_exists}")
    } else {
        format!("record {at}: its alluvium-id was already stored at offset {}", first.offset)
    };
    Err(ServiceError::new(ErrorCode::InvalidRecord, reason))
}

/// Where a record is in its partition.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placed {
    pub(crate) offset: i64,
    /// The record was not stored, because the one at `offset` has its `alluvium-id`.
    pub(crate) is_known_id: bool,
    /// The record was not stored, because its key is in use.
    pub(crate) is_known_key: bool,
}

/// Which of a request's unique records stands for one of its records.
struct Original {
    position: usize,
    /// Whether the record repeats the ID or the key of an earlier one in the request.
    is_repeated: bool,
}

/// Appends the records that are not duplicates. If any has a condition, they are stored together or not at all.
pub(super) async fn append_records(
    broker: &Arc<Broker>,
    (topic, index): (&Topic, i32),
    records: &[ProducedRecord],
) -> Result<Result<Vec<Placed>, Conflict>, ServiceError> {
    let mut position_by_hash = HashMap::new();
    let mut originals = Vec::new();
    let mut unique = Vec::new();
    let mut is_conditional = false;
    let lifecycle = lifecycle_of(broker, topic);
    for record in records {
        let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
        let check = Check::of(lifecycle, topic, Some(index), record.key.as_deref(), headers)
            .map_err(ServiceError::invalid)?;
        // A record repeats an earlier one if it has its ID, or, where keys go through states, its key.
        let unique_key = if lifecycle.is_some() { check.key } else { None };
        let hashes = || check.id.into_iter().chain(unique_key);
        let earlier = hashes().find_map(|hash| position_by_hash.get(&hash).copied());
        originals
            .push(Original { position: earlier.unwrap_or(unique.len()), is_repeated: earlier.is_some() });
        if earlier.is_none() {
            position_by_hash.extend(hashes().map(|hash| (hash, unique.len())));
            unique.push(record);
        }
        is_conditional |= check.is_conditional();
    }
    if is_conditional && unique.len() < records.len() {
        return Err(ServiceError::invalid("the records of a conditional append must have different IDs"));
    }

    let max_bytes = topic.config.max_message_bytes as usize;
    let in_parallel = lifecycle.is_some() && !is_conditional;
    let chunks = split(&unique, if in_parallel { max_bytes.min(SMALL_BATCH_BYTES) } else { max_bytes });
    if is_conditional && chunks.len() > 1 {
        let reason =
            format!("the records of a conditional append must fit into max.message.bytes={max_bytes}");
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
    }

    queue_length::admit(broker, topic, index, unique.len() as u64)?;
    let indexed = broker.state::<Keys>().open(broker, PartitionId::new(topic.id(), index))?;
    let mut placed = Vec::new();
    for together in chunks.chunks(if in_parallel { PARALLEL_BATCHES } else { 1 }) {
        let appends: Vec<_> =
            together.iter().map(|chunk| append_chunk(broker, topic, &indexed, chunk)).collect();
        for result in try_join_all(appends).await? {
            match result {
                Ok(more) => placed.extend(more),
                Err(conflict) => return Ok(Err(conflict)),
            }
        }
    }

    let place = |Original { position, is_repeated }: Original| {
        if is_repeated {
            Placed { is_known_id: true, is_known_key: lifecycle.is_some(), ..placed[position] }
        } else {
            placed[position]
        }
    };
    Ok(Ok(originals.into_iter().map(place).collect()))
}

/// Divides records into chunks of at most `max_bytes`. A larger record gets a chunk of its own.
fn split<'a>(mut records: &'a [&'a ProducedRecord], max_bytes: usize) -> Vec<&'a [&'a ProducedRecord]> {
    let mut chunks = Vec::new();
    while !records.is_empty() {
        let mut bytes = 0;
        let fitting = records.iter().take_while(|record| {
            bytes += record.batch_bytes();
            bytes <= max_bytes
        });
        let count = fitting.count().max(1);
        chunks.extend(records.split_off(..count));
    }
    chunks
}

/// Appends one batch. If the writer finds duplicates, repeats the append without them.
async fn append_chunk(
    broker: &Broker,
    topic: &Topic,
    indexed: &IndexedPartition,
    records: &[&ProducedRecord],
) -> Result<Result<Vec<Placed>, Conflict>, ServiceError> {
    let mut placed = vec![Placed::default(); records.len()];
    let mut remaining: Vec<_> = (0..records.len()).collect();
    let now_ms = broker.clock.now_ms();
    // With a limit of 1 GiB, all remaining records go into one batch.
    while let Some(batch) = { pack(remaining.iter().map(|at| records[*at]), 1 << 30, None, now_ms).pop() } {
        // The extra bytes are for an ID that the broker may have added after the records' size was checked.
        let rules = ProduceRules {
            max_message_bytes: u64::from(topic.config.max_message_bytes) + 512,
            ..ProduceRules::new(&topic.config, true)
        };
        let validated = batch::validate_short(batch.to_bytes(), &rules, now_ms);
        let Validated::Whole(batch) = validated.map_err(AppendError::from)? else { return Err(too_large()) };
        let bytes = batch.size();
        let checks = checks::of_batch(broker, topic, indexed.partition.index(), &batch)?;
        let is_conditional = checks.iter().any(Check::is_conditional);

        match indexed.append(broker, Content::Batch(batch), checks).await? {
            // Dropping the duplicates would also drop their conditions.
            Decision::Duplicates(duplicates) if is_conditional && duplicates.iter().any(Option::is_none) => {
                let reason = "a conditional append is atomic, but some of its IDs were stored before and others are new";
                return Err(ServiceError::new(ErrorCode::DuplicateResource, reason));
            }
            Decision::Stored(appended) => {
                TopicCounters::add(&topic.counters.produce_requests, 1);
                TopicCounters::add(&topic.counters.messages_in, remaining.len() as u64);
                TopicCounters::add(&topic.counters.bytes_in, bytes as u64);
                for (at, offset) in remaining.drain(..).zip(appended.base_offset..) {
                    placed[at].offset = offset;
                }
            }
            Decision::Duplicates(duplicates) => {
                let mut duplicates = duplicates.into_iter();
                remaining.retain(|at| match duplicates.next().flatten() {
                    Some(Duplicate { offset, is_key }) => {
                        placed[*at] = Placed { offset, is_known_id: !is_key, is_known_key: is_key };
                        false
                    }
                    None => true,
                });
            }
            Decision::Conflict(conflict) => return Ok(Err(conflict)),
        }
    }
    Ok(Ok(placed))
}
