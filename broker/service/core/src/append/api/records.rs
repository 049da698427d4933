//! A producer inside the broker, for front ends whose clients send records rather than batches.
//!
//! A request with an idempotency key is written by an idempotent producer that is used only for that request. The
//! producer ID is a hash of the user, the key and the request body, so a retry gets the same ID. Ordinary producer
//! deduplication then detects the retry, even if it arrives at another node or after a failover.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
};

use alluvium_formats::records::{json::ProducedRecord, pack, partition_of_key};
use alluvium_protocol::ErrorCode;
use aws_lc_rs::digest::{self, SHA256};
use bytes::Buf;
use futures_util::{FutureExt, future::join_all};
use log_store::{
    RecordBatch,
    producer_state::{FIRST_SINGLE_USE, RECENT_BATCHES},
};
use replication::metadata::access::Quota;

use super::{WithinQuota, authorize_append, keyed, produce, validation::validate_record};
use crate::{
    access::byte_rate::charge,
    append::{
        Durability,
        shared_batches::{self, Sharing},
    },
    caller::Caller,
    context::trace::inherited_memory,
    error::ServiceError,
    keys::checks::Conflict,
    partitions::Topic,
    traces::Appending,
};

/// Limits for one call of `append`.
pub const MAX_RECORDS: usize = 250_000;
const MAX_BYTES: usize = 64 << 20;

/// The partition of each record, and its offset or error.
pub type RecordResults = Vec<(i32, Result<i64, ServiceError>)>;

#[derive(Default)]
pub struct AppendedRecords {
    pub results: RecordResults,
    /// The positions of the records that were not stored, because an earlier record has their ID.
    pub duplicates: Vec<usize>,
    /// The condition that did not hold. No record was stored then.
    pub conflict: Option<Conflict>,
}

/// Validates all records, then appends them. Records without a key all go to one partition, to preserve their order.
/// Charges the records to the caller's quota.
pub async fn append(
    caller: &Caller,
    _: WithinQuota,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
) -> Result<AppendedRecords, ServiceError> {
    append_with(caller, topic, records, producer, Durability::OfTopic).await
}

/// Like `append`, for records that the broker moves; see `Durability::Synced`.
pub async fn append_moved(
    caller: &Caller,
    _: WithinQuota,
    topic: &Topic,
    records: &[ProducedRecord],
) -> Result<AppendedRecords, ServiceError> {
    append_with(caller, topic, records, None, Durability::Synced).await
}

async fn append_with(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
    durability: Durability,
) -> Result<AppendedRecords, ServiceError> {
    authorize_append(caller, &topic.info.name)?;

    // A front end has reserved the records' memory, but `Budget::reserve` grants at most a quarter of the budget.
    let memory: usize = records.iter().map(ProducedRecord::memory).sum();
    let excess = memory.checked_sub(caller.broker.budget.total() / 4);
    let _excess_memory = excess.map(|bytes| caller.budget().charge(bytes));

    let max_bytes = topic.config.max_message_bytes as usize;
    let traced = caller.context.trace.as_ref().and_then(|trace| {
        // A retry may have another context, which must not split the records into other batches. Conditions need one
        // batch.
        let is_one_batch = producer.is_some() || keyed::is_conditional(records);
        let max_total_bytes = if is_one_batch { max_bytes } else { MAX_BYTES };
        trace.applied_to(records, max_bytes, max_total_bytes)
    });
    let _traced_memory = traced.as_ref().map(|traced| caller.budget().charge(inherited_memory(traced)));
    let records = traced.as_deref().unwrap_or(records);

    let appending = Appending::begin(&caller.broker, caller.context.api);
    let appended = validate_and_append(caller, topic, records, producer, durability).await?;

    // The broker's own appends are dead letters, which the span of their last delivery stands for.
    if let Some(appending) = appending
        && !caller.context.is_broker_request
    {
        let results = records
            .iter()
            .zip(&appended.results)
            .map(|(record, (index, result))| (record, *index, result.as_ref().copied()));
        appending.end(&caller.broker, topic.name(), results);
    }
    Ok(appended)
}

async fn validate_and_append(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
    durability: Durability,
) -> Result<AppendedRecords, ServiceError> {
    // Unlike `entropy`, this needs no system call.
    let random = || RandomState::new().hash_one(());
    let keyless = producer.map_or_else(random, i64::unsigned_abs) as usize % topic.info.partitions.len();
    let now_ms = caller.broker.clock.now_ms();

    let by_partition = validate_and_partition(caller, topic, records, keyless, now_ms)?;
    if topic.config.schemas.validates_any() {
        crate::schemas::validation::check_records(caller, topic, records).boxed().await?;
    }
    if keyed::is_needed(topic, records) {
        return keyed::append(caller, topic, records, producer, keyless as i32).boxed().await;
    }

    let max_bytes = topic.config.max_message_bytes as usize;
    let batches: Vec<_> = by_partition
        .values()
        .map(|positions| pack(positions.iter().map(|at| &records[*at]), max_bytes, producer, now_ms))
        .collect();
    if producer.is_some() && batches.iter().any(|batches| batches.len() > RECENT_BATCHES) {
        let reason = format!(
            "with an idempotency key, a request is limited to {RECENT_BATCHES} times max.message.bytes per partition"
        );
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
    }

    let bytes = batches.iter().flatten().map(RecordBatch::size).sum();
    charge(caller, Quota::Produce, bytes);
    // Charge the encoded batches to the memory budget too. They can be larger than the HTTP request body, because the
    // `key` query parameter is copied into each record.
    let _memory = caller.budget().charge(bytes);

    let appends = by_partition.into_iter().zip(batches).map(|((index, positions), batches)| async move {
        let may_share = producer.is_none() && batches.len() == 1 && durability == Durability::OfTopic;
        let mut offsets = Vec::new();
        // The result of the latest batch. The first batch replaces this value before it is used as an offset.
        let mut base_offset = Ok(0);
        for batch in batches {
            // After a failure, the partition's remaining batches are not sent, and their records get the same error.
            if base_offset.is_ok() {
                let sharing = if may_share {
                    shared_batches::try_append(caller, topic, index, records, &positions).await
                } else {
                    Sharing::NeedsOwnBatch
                };
                base_offset = match sharing {
                    Sharing::Done(result) => result,
                    Sharing::NeedsOwnBatch => {
                        produce(caller, &topic.info, index, &batch, durability).boxed().await
                    }
                };
            }

            let offset_at = |delta: i32| base_offset.clone().map(|base| base + i64::from(delta));
            offsets.extend((0..batch.record_count()).map(|delta| (index, offset_at(delta))));
        }
        positions.into_iter().zip(offsets)
    });

    let mut results = Vec::with_capacity(records.len());
    for partition_results in join_all(appends).await {
        results.extend(partition_results);
    }
    results.sort_by_key(|(position, _)| *position);
    Ok(AppendedRecords {
        results: results.into_iter().map(|(_, result)| result).collect(),
        ..AppendedRecords::default()
    })
}

/// Validates each record, and returns their positions in `records` by partition. Records with neither a partition nor a
/// key go to partition `keyless`.
fn validate_and_partition(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    keyless: usize,
    now_ms: i64,
) -> Result<BTreeMap<i32, Vec<usize>>, ServiceError> {
    let partition_count = topic.info.partitions.len();
    let mut by_partition: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    let mut bytes = 0;
    for (position, record) in records.iter().enumerate() {
        bytes += record.batch_bytes();
        if position == MAX_RECORDS || bytes > MAX_BYTES {
            return Err(ServiceError::new(
                ErrorCode::MessageTooLarge,
                "the request has too many records: split it",
            ));
        }

        let index = match (record.partition, &record.key) {
            (Some(index), _) => index,
            (None, Some(key)) => partition_of_key(key, partition_count) as i32,
            (None, None) => keyless as i32,
        };
        validate_record(&caller.broker, topic, record, now_ms)
            .map_err(|error| error.of(format_args!("records[{position}]")))?;
        by_partition.entry(index).or_default().push(position);
    }
    Ok(by_partition)
}

/// Derives a producer ID from an idempotency key, for use with `append`. `content` holds the parts of the request that
/// determine the records to append. `format` names the format of that content, or is `None` for the default format. All
/// nodes must derive the same ID, even if they run different software versions.
pub fn single_use_producer_id<'a>(
    caller: &'a Caller,
    idempotency_key: &'a [u8],
    content: impl IntoIterator<Item = &'a [u8]>,
    format: Option<&str>,
) -> i64 {
    let mut hash = digest::Context::new(&SHA256);
    for part in [caller.context.principal.as_str().as_bytes(), idempotency_key].into_iter().chain(content) {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.update(format.unwrap_or_default().as_bytes());

    let non_negative = hash.finish().as_ref().get_i64() & i64::MAX;
    non_negative | FIRST_SINGLE_USE
}
