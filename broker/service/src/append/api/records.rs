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
use log_store::producer_state::{FIRST_SINGLE_USE, RECENT_BATCHES};
use replication::metadata::access::Quota;

use super::{WithinQuota, authorize_append, keyed, produce, validation::validate_record};
use crate::{
    access::byte_rate::charge,
    append::{Durability, shared_batches},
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
pub(crate) async fn append_moved(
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
    let max_bytes = topic.config.max_message_bytes as usize;
    // A front end has reserved the records' memory, but `Budget::reserve` grants at most a quarter of the budget.
    let memory: usize = records.iter().map(ProducedRecord::memory).sum();
    let _excess = memory.checked_sub(caller.broker.budget.total() / 4).map(|it| caller.budget().charge(it));
    // A retry may have another context, which must not split the records into other batches. Conditions need one batch.
    let is_one_batch = || producer.is_some() || keyed::is_conditional(records);
    let traced =
        caller.context.trace.as_ref().and_then(|it| {
            it.applied_to(records, max_bytes, if is_one_batch() { max_bytes } else { MAX_BYTES })
        });
    let _memory = traced.as_ref().map(|it| caller.budget().charge(inherited_memory(it)));
    let (records, appending) =
        (traced.as_deref().unwrap_or(records), Appending::begin(&caller.broker, caller.context.api));
    let appended = validate_and_append(caller, topic, records, producer, durability).await?;
    // The broker's own appends are dead letters, which the span of their last delivery stands for.
    if let Some(appending) = appending.filter(|_| !caller.context.is_broker_request) {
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
    let (count, max_bytes) = (topic.info.partitions.len(), topic.config.max_message_bytes as usize);
    // Unlike `entropy`, this needs no system call.
    let random = || RandomState::new().hash_one(());
    let keyless = producer.map_or_else(random, i64::unsigned_abs) as usize % count;
    let now_ms = caller.broker.clock.now_ms();
    let mut by_partition: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    let mut bytes = 0;
    for (at, record) in records.iter().enumerate() {
        bytes += record.batch_bytes();
        if at == MAX_RECORDS || bytes > MAX_BYTES {
            return Err(ServiceError::new(
                ErrorCode::MessageTooLarge,
                "the request has too many records: split it",
            ));
        }
        let index = record.partition.unwrap_or_else(|| {
            record.key.as_ref().map_or(keyless, |key| partition_of_key(key, count)) as i32
        });
        validate_record(&caller.broker, topic, record, now_ms)
            .map_err(|it| it.of(format_args!("records[{at}]")))?;
        by_partition.entry(index).or_default().push(at);
    }
    if topic.config.schemas.validates_any() {
        crate::schemas::validation::check_records(caller, topic, records).boxed().await?;
    }
    if keyed::is_needed(topic, records) {
        return keyed::append(caller, topic, records, producer, keyless as i32).boxed().await;
    }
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
    let bytes = batches.iter().flatten().map(|batch| batch.size()).sum();
    charge(caller, Quota::Produce, bytes);
    // Charge the encoded batches to the memory budget too. They can be larger than the HTTP request body, because the
    // `key` query parameter is copied into each record.
    let _memory = caller.budget().charge(bytes);
    let appends = by_partition.into_iter().zip(batches).map(|((index, positions), batches)| async move {
        let (mut offsets, mut first) = (Vec::new(), Ok(0));
        let may_share = producer.is_none() && batches.len() == 1 && durability == Durability::OfTopic;
        for batch in batches {
            if first.is_ok() {
                let shared = match may_share {
                    true => shared_batches::append(caller, topic, index, records, &positions).await,
                    false => None,
                };
                first = match shared {
                    Some(result) => result,
                    None => produce(caller, &topic.info, index, &batch, durability).boxed().await,
                };
            }
            offsets.extend(
                (0..batch.record_count()).map(|at| (index, first.clone().map(|first| first + i64::from(at)))),
            );
        }
        positions.into_iter().zip(offsets)
    });
    let mut results = Vec::with_capacity(records.len());
    join_all(appends).await.into_iter().for_each(|it| results.extend(it));
    results.sort_by_key(|(at, _)| *at);
    Ok(AppendedRecords {
        results: results.into_iter().map(|it| it.1).collect(),
        ..AppendedRecords::default()
    })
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
    hash.finish().as_ref().get_i64() & i64::MAX | FIRST_SINGLE_USE
}
