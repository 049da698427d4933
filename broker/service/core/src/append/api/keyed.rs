//! Appends jobs, and records that have a condition or an ID. The partition leader packs them into batches, because only it
//! knows which of them are duplicates.

use std::collections::BTreeMap;

use alluvium_formats::records::{HEADER_MEMORY, json::ProducedRecord, partition_of_key};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use replication::metadata::access::Quota;
use siphasher::sip128::SipHasher13;
use uuid::Uuid;

use super::AppendedRecords;
use crate::{
    access::byte_rate::charge,
    caller::Caller,
    error::ServiceError,
    keys::{
        calls::AppendKeyed,
        checks::{Conflict, EXPECT, EXPECT_END, ID, INDEX_HEADERS},
        produce::Placed,
    },
    partitions::Topic,
    rpc::{Call, record::WireRecord, routing::RouteTarget},
};

/// The records for a partition are sent in calls of about this size, unless one has a condition.
const CALL_BYTES: usize = 4 << 20;

fn has_header(record: &ProducedRecord, names: &[&[u8]]) -> bool {
    record.headers.iter().any(|(name, _)| names.contains(&&name[..]))
}

pub(super) fn is_conditional(records: &[ProducedRecord]) -> bool {
    records.iter().any(|record| has_header(record, &[EXPECT, EXPECT_END]))
}

pub(super) fn is_needed(topic: &Topic, records: &[ProducedRecord]) -> bool {
    topic.config.has_jobs
        || (topic.config.has_key_index && records.iter().any(|record| has_header(record, &INDEX_HEADERS)))
}

/// Appends validated records. Those without a key or a partition go to `keyless`, unless they have an ID: a repetition
/// must find the original in its partition. Each record gets an `alluvium-id` if it needs one to make a retry harmless.
pub(super) async fn append(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
    keyless: i32,
) -> Result<AppendedRecords, ServiceError> {
    let by_partition = identify_and_partition(topic, records, producer, keyless);
    let is_conditional = is_conditional(records);
    if is_conditional && by_partition.len() > 1 {
        return Err(ServiceError::invalid(
            "a conditional append is atomic, so all its records must go to one partition",
        ));
    }

    let bytes = by_partition.values().flatten().map(|(_, record)| record.size()).sum();
    charge(caller, Quota::Produce, bytes);
    // The copies share their bytes, but each has its own list of headers.
    let headers: usize = records.iter().map(|record| record.headers.len()).sum();
    let _memory = caller.budget().charge(2 * (bytes + headers * HEADER_MEMORY));

    let appends = by_partition.into_iter().map(|(index, records)| async move {
        let (positions, records): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        (index, positions, send(caller, topic, index, &records, is_conditional).await)
    });

    let mut appended = AppendedRecords::default();
    let mut results = BTreeMap::new();
    for (index, positions, sent) in join_all(appends).await {
        appended.conflict = appended.conflict.or(sent.conflict);

        // Each record after the placed ones gets the error.
        let failed = sent.error.into_iter().map(Err).cycle();
        let outcomes = sent.placed.into_iter().map(Ok).chain(failed);
        for (at, outcome) in positions.into_iter().zip(outcomes) {
            // A record that matches the ID generated for it was stored by this request, in an earlier attempt.
            let is_repeated = has_header(&records[at], &[ID]) || producer.is_some();
            if let Ok(placed) = &outcome
                && (placed.is_known_key || (placed.is_known_id && is_repeated))
            {
                appended.duplicates.push(at);
            }
            results.insert(at, (index, outcome.map(|placed| placed.offset)));
        }
    }

    appended.duplicates.sort_unstable();
    Ok(AppendedRecords { results: results.into_values().collect(), ..appended })
}

/// Copies the records, gives each job a key and each record an ID if it has none, and groups them by partition. Each
/// copy comes with its position in `records`.
fn identify_and_partition(
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
    keyless: i32,
) -> BTreeMap<i32, Vec<(usize, WireRecord)>> {
    let request_id = match producer {
        Some(producer) => format!("{producer:x}"),
        None => Uuid::new_v4().simple().to_string(),
    };

    let mut by_partition: BTreeMap<i32, Vec<(usize, WireRecord)>> = BTreeMap::new();
    for (at, mut record) in records.iter().cloned().enumerate() {
        if topic.config.has_jobs && record.key.is_none() {
            record.key = Some(generated_id(producer, at));
            record.partition = None;
        }

        let id = record.headers.iter().rfind(|(name, _)| name == ID).and_then(|(_, id)| id.as_ref());
        let key_or_id = record.key.as_ref().or(id);
        let hashed = key_or_id.map(|bytes| partition_of_key(bytes, topic.partition_count()) as i32);
        let index = record.partition.or(hashed).unwrap_or(keyless);

        if id.is_none() {
            record.headers.reserve_exact(1);
            record.headers.push((ID.into(), Some(format!("{request_id}-{at}").into())));
        }
        by_partition.entry(index).or_default().push((at, record.into()));
    }
    by_partition
}

/// What became of the records for one partition.
struct Sent {
    /// The places of the first records.
    placed: Vec<Placed>,
    /// Why the others have none.
    error: Option<ServiceError>,
    /// Set if `error` is a condition that did not hold.
    conflict: Option<Conflict>,
}

/// Sends records to the partition's leader, one call after the other, until one fails.
async fn send(
    caller: &Caller,
    topic: &Topic,
    index: i32,
    mut records: &[WireRecord],
    is_conditional: bool,
) -> Sent {
    let mut placed = Vec::new();
    while !records.is_empty() {
        let mut bytes = 0;
        let fitting = records.iter().take_while(|record| {
            bytes += record.size();
            is_conditional || bytes <= CALL_BYTES
        });
        let count = fitting.count().max(1);

        let call = AppendKeyed {
            partition: PartitionId::new(topic.id(), index),
            records: records.split_off(..count).unwrap_or_default().to_vec(),
        };
        match call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index)).await {
            Ok(Ok(more)) => placed.extend(more),
            Ok(Err(conflict)) => {
                return Sent { placed, error: Some(conflict.into()), conflict: Some(conflict) };
            }
            Err(error) => return Sent { placed, error: Some(error), conflict: None },
        }
    }
    Sent { placed, error: None, conflict: None }
}

/// The ID for the record at position `at` of a request. A retry with the same idempotency key gets the same ID.
pub fn generated_id(producer: Option<i64>, at: usize) -> Bytes {
    let derived = |producer: i64| {
        let hash = SipHasher13::new_with_keys(producer.unsigned_abs(), at as u64).hash(&[]);
        Uuid::from_u128(hash.as_u128())
    };
    let id = producer.map_or_else(Uuid::new_v4, derived);
    id.simple().to_string().into()
}
