//! Appends jobs, and records that have a condition or an ID. The partition leader packs them into batches, because only it
//! knows which of them are duplicates.

use std::collections::BTreeMap;

use alluvium_formats::records::{json::ProducedRecord, partition_of_key};
use bytes::Bytes;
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
    records.iter().any(|it| has_header(it, &[EXPECT, EXPECT_END]))
}

pub(super) fn is_needed(topic: &Topic, records: &[ProducedRecord]) -> bool {
    topic.config.has_jobs
        || topic.config.has_key_index && records.iter().any(|it| has_header(it, &INDEX_HEADERS))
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
    let request = producer.map_or_else(|| Uuid::new_v4().simple().to_string(), |it| format!("{it:x}"));
    let mut by_partition: BTreeMap<i32, Vec<(usize, WireRecord)>> = BTreeMap::new();
    for (at, mut record) in records.iter().cloned().enumerate() {
        if topic.config.has_jobs && record.key.is_none() {
            (record.key, record.partition) = (Some(generated_id(producer, at)), None);
        }
        let id = record.headers.iter().rfind(|(name, _)| name == ID).and_then(|(_, id)| id.as_ref());
        let hashed =
            record.key.as_ref().or(id).map(|it| partition_of_key(it, topic.partition_count()) as i32);
        let index = record.partition.or(hashed).unwrap_or(keyless);
        if id.is_none() {
            record.headers.reserve_exact(1);
            record.headers.push((ID.into(), Some(format!("{request}-{at}").into())));
        }
        by_partition.entry(index).or_default().push((at, record.into()));
    }
    let is_conditional = is_conditional(records);
    if is_conditional && by_partition.len() > 1 {
        return Err(ServiceError::invalid(
            "a conditional append is atomic, so all its records must go to one partition",
        ));
    }
    let bytes = by_partition.values().flatten().map(|(_, it)| it.size()).sum();
    charge(caller, Quota::Produce, bytes);
    // The copies share their bytes, but each has its own list of headers.
    let headers: usize = records.iter().map(|it| it.headers.len()).sum();
    let _memory = caller.budget().charge(2 * (bytes + headers * alluvium_formats::records::HEADER_MEMORY));
    let appends = by_partition.into_iter().map(|(index, records)| async move {
        let (positions, records): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        (index, positions, send(caller, topic, index, &records, is_conditional).await)
    });
    let (mut appended, mut results) = (AppendedRecords::default(), BTreeMap::new());
    for (index, positions, (placed, failure)) in join_all(appends).await {
        appended.conflict = appended.conflict.or(failure.as_ref().and_then(|it| it.1));
        let failed = failure.into_iter().map(|(error, _)| Err(error)).cycle();
        for (at, placed) in positions.into_iter().zip(placed.into_iter().map(Ok).chain(failed)) {
            // A record that matches the ID generated for it was stored by this request, in an earlier attempt.
            let is_repeated = has_header(&records[at], &[ID]) || producer.is_some();
            appended.duplicates.extend(
                placed
                    .as_ref()
                    .is_ok_and(|it| it.is_known_key || it.is_known_id && is_repeated)
                    .then_some(at),
            );
            results.insert(at, (index, placed.map(|it| it.offset)));
        }
    }
    appended.duplicates.sort_unstable();
    Ok(AppendedRecords { results: results.into_values().collect(), ..appended })
}

/// Returns the places of the first records, and why the others have none.
async fn send(
    caller: &Caller,
    topic: &Topic,
    index: i32,
    mut records: &[WireRecord],
    is_conditional: bool,
) -> (Vec<Placed>, Option<(ServiceError, Option<Conflict>)>) {
    let mut placed = Vec::new();
    while !records.is_empty() {
        let mut bytes = 0;
        let fitting = records.iter().take_while(|it| {
            bytes += it.size();
            is_conditional || bytes <= CALL_BYTES
        });
        let count = fitting.count().max(1);
        let call = AppendKeyed {
            partition: (topic.id(), index),
            records: records.split_off(..count).unwrap_or_default().to_vec(),
        };
        let sent = call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index));
        match sent.await {
            Ok(Ok(more)) => placed.extend(more),
            Ok(Err(conflict)) => return (placed, Some((conflict.into(), Some(conflict)))),
            Err(error) => return (placed, Some((error, None))),
        }
    }
    (placed, None)
}

/// The ID for the record at position `at` of a request. A retry with the same idempotency key gets the same ID.
pub(crate) fn generated_id(producer: Option<i64>, at: usize) -> Bytes {
    let derived = |producer: i64| {
        let hash = SipHasher13::new_with_keys(producer.unsigned_abs(), at as u64).hash(&[]);
        Uuid::from_u128(hash.as_u128())
    };
    let id = producer.map_or_else(Uuid::new_v4, derived);
    id.simple().to_string().into()
}
