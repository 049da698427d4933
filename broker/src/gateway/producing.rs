//! Records come in.
//!
//! A request with an idempotency key is a producer of its own, whose id is a hash of user, key and records. So partitions know a
//! repetition as they know that of any producer: on every node, and after failovers.

use std::{collections::BTreeMap, io::Cursor};

use aws_lc_rs::digest::{self, SHA256};
use axum::{
    Json,
    extract::{Path, Query},
    http::{HeaderMap, StatusCode, header},
};
use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use log_store::producer_state::{FIRST_SINGLE_USE, REMEMBERED_BATCHES};
use replication::access::Quota;
use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, User,
    failure::{Cause, status_of},
    guard::{MOST_ITEMS, bounded, charge, parse, text},
    topics::{find, partition_of},
};
use crate::{
    api::Asker,
    caller::Caller,
    clock::entropy,
    partitions::Topic,
    protocol::{ErrorCode, Refused},
    queues::reading::wish,
    records::{
        json::{JsonReader, ProducedRecord, record_of},
        pack, partition_of_key,
    },
    text_input::TextInput,
};

/// Most text of a field beside key and value, which takes many times that as a tree.
const FIELD_BYTES: usize = 1 << 20;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(produce))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewRecords {
    /// Each has `value`, and perhaps `key`, `headers`, `timestamp` and `partition`. Key and value are text, `{"base64": ".."}` or null;
    /// other JSON is stored as its text.
    #[serde(deserialize_with = "bounded")]
    #[schema(value_type = Vec<Object>, example = json!([{"key": "k", "value": "v", "headers": {"alluvium-delay": "5s"}}]))]
    records: Vec<Box<RawValue>>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct Defaults {
    /// For records without a key.
    key: Option<String>,
    /// For records that name none.
    partition: Option<i32>,
}

/// One for each record, in their order.
#[derive(Serialize, ToSchema)]
pub(super) struct Produced {
    offsets: Vec<Placed>,
    /// Why some have no offset.
    #[serde(flatten)]
    failure: Cause,
}

#[derive(Serialize, ToSchema)]
struct Placed {
    partition: i32,
    /// Null if the record was not confirmed.
    offset: Option<i64>,
}

/// The partition of each record, and its offset.
pub(super) type Results = Vec<(i32, Result<i64, Refused>)>;

impl Produced {
    pub(super) fn of(results: Results) -> (StatusCode, Json<Self>) {
        let refused = results.iter().find_map(|(_, result)| result.clone().err());
        let offsets = results
            .into_iter()
            .map(|(partition, offset)| Placed { partition, offset: offset.ok() })
            .collect();
        (
            refused.as_ref().map_or(StatusCode::OK, |it| status_of(it.error)),
            Json(Self { offsets, failure: refused.into() }),
        )
    }
}

/// Append records; the answer comes when a majority of the replicas has them on disk
#[utoipa::path(post, path = "/v1/topics/{topic}/records",
    params(Defaults, ("Idempotency-Key" = Option<String>, Header, description = "The same request with the same key is stored once")),
    request_body(content((NewRecords = "application/json"), (String = "application/x-ndjson"), ("application/octet-stream"))),
    responses((status = 200, body = Produced), (status = "default", body = Failure)))]
async fn produce(
    user: User,
    Path(topic): Path<String>,
    Query(defaults): Query<Defaults>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Produced>), Refused> {
    let kind = text(&headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let mut records = match kind.as_str() {
        "" | "application/json" | "application/x-www-form-urlencoded" => from_json(&body)?,
        lines if ["ndjson", "jsonl", "jsonlines", "json-lines"].iter().any(|end| lines.ends_with(end)) => {
            from_lines(body.clone())?
        }
        // What a browser's `fetch` says of any string.
        "text/plain" if parse::<NewRecords>(&body).is_ok() => {
            return Err(Refused::invalid(
                "the body lists records: say Content-Type: application/json, or application/octet-stream to store it as one",
            ));
        }
        _ => vec![ProducedRecord { value: Some(body.clone()), ..ProducedRecord::default() }],
    };
    let key = defaults.key.map(Bytes::from);
    for record in &mut records {
        (record.key, record.partition) =
            (record.key.take().or(key.clone()), record.partition.or(defaults.partition));
    }
    let producer = producer_id(&user, &headers, &body, key.as_deref());
    append(&user, &*find(&user, &topic, !records.is_empty()).await?, &records, producer)
        .await
        .map(Produced::of)
}

/// The producer of a request with an idempotency key. `record_key`: the one in its query.
pub(super) fn producer_id(
    user: &User,
    headers: &HeaderMap,
    body: &[u8],
    record_key: Option<&[u8]>,
) -> Option<i64> {
    let key = headers.get("idempotency-key").filter(|key| !key.is_empty())?;
    let mut hash = digest::Context::new(&SHA256);
    for part in
        [user.context.principal.as_str().as_bytes(), key.as_bytes(), body].into_iter().chain(record_key)
    {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    Some(hash.finish().as_ref().get_i64() & i64::MAX | FIRST_SINGLE_USE)
}

pub(super) fn from_json(body: &[u8]) -> Result<Vec<ProducedRecord>, Refused> {
    let records = parse::<NewRecords>(body)?.records.into_iter().enumerate().map(|(at, record)| {
        let fields = fields_of(&record).filter(|it| it.contains_key("value") || it.contains_key("key"));
        let fields = fields.ok_or_else(|| {
            Refused::invalid(format!("records[{at}] is not an object with 'value' or 'key'"))
        })?;
        let record: Result<Value, String> =
            fields.into_iter().map(|(name, json)| field(&name, json).map(|value| (name, value))).collect();
        record.and_then(|it| record_of(&it)).map_err(|why| Refused::invalid(format!("records[{at}]: {why}")))
    });
    records.collect()
}

fn fields_of(json: &RawValue) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json.get()).ok()
}

/// A field as the command line's JSON lines have it. A key or value that is other JSON keeps its text: its digits, order and spaces.
fn field(name: &str, json: &RawValue) -> Result<Value, String> {
    let is_string = |json: &RawValue| json.get().starts_with('"');
    let is_bytes = || fields_of(json).is_some_and(|it| it.keys().eq(["base64"]) && is_string(it["base64"]));
    let (text, is_content) = (json.get(), ["key", "value"].contains(&name));
    if is_content && !(text == "null" || is_string(json) || is_bytes()) {
        return Ok(text.into());
    }
    if !is_content && text.len() > FIELD_BYTES {
        return Err(format!("'{name:.100}' has more than {FIELD_BYTES} bytes"));
    }
    serde_json::from_str(text).map_err(|error| format!("'{name:.100}': {error}"))
}

fn from_lines(body: Bytes) -> Result<Vec<ProducedRecord>, Refused> {
    let (mut text, mut reader) =
        (TextInput::new("the body".to_owned(), Box::new(Cursor::new(body))), JsonReader::default());
    let lines = std::iter::from_fn(|| reader.next(&mut text).transpose());
    let records: Result<_, _> =
        lines.take(MOST_ITEMS + 1).map(|line| line.map(|(_, record)| record)).collect();
    // Advice about flags of the command line is of no use here.
    records.map_err(|wrong| {
        Refused::invalid(format!(
            "line {}: {}",
            wrong.number,
            wrong.why.split("; to send").next().unwrap_or_default()
        ))
    })
}

/// Checks all records, then appends them. Those without a key go to one partition, so they stay in order. The caller waits
/// for the quota.
pub(super) async fn append(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
) -> Result<Results, Refused> {
    Asker::new(&caller.broker, &caller.context).writes(&topic.info.name)?;
    let (count, max_bytes) = (topic.info.partitions.len(), topic.config.max_message_bytes as usize);
    let (keyless, now_ms) =
        (producer.map_or_else(entropy, i64::unsigned_abs) as usize % count, caller.broker.clock.now_ms());
    let mut by_partition: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    let mut bytes = 0;
    for (at, record) in records.iter().enumerate() {
        bytes += record.batch_bytes();
        if at == MOST_ITEMS || bytes > 8 * super::guard::BODY_BYTES {
            return Err(Refused::new(
                ErrorCode::MessageTooLarge,
                "the request has too many records: split it",
            ));
        }
        let index = record.partition.unwrap_or_else(|| {
            record.key.as_ref().map_or(keyless, |key| partition_of_key(key, count)) as i32
        });
        check(topic, record, now_ms).map_err(|it| it.of(format_args!("records[{at}]")))?;
        by_partition.entry(index).or_default().push(at);
    }
    let batches: Vec<_> = by_partition
        .values()
        .map(|places| pack(places.iter().map(|at| &records[*at]), max_bytes, producer, now_ms))
        .collect();
    if producer.is_some() && batches.iter().any(|batches| batches.len() > REMEMBERED_BATCHES) {
        let reason = format!(
            "with an idempotency key, a partition takes {REMEMBERED_BATCHES} times max.message.bytes at once"
        );
        return Err(Refused::new(ErrorCode::MessageTooLarge, reason));
    }
    charge(caller, Quota::Produce, batches.iter().flatten().map(|batch| batch.size()).sum());
    let appends = by_partition.into_iter().zip(batches).map(|((index, places), batches)| async move {
        let (mut offsets, mut first) = (Vec::new(), Ok(0));
        for batch in batches {
            if first.is_ok() {
                first = caller.produce(&topic.info, index, &batch).await;
            }
            offsets.extend(
                (0..batch.record_count()).map(|at| (index, first.clone().map(|first| first + i64::from(at)))),
            );
        }
        places.into_iter().zip(offsets)
    });
    Ok(join_all(appends).await.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values().collect())
}

/// What a partition would refuse, after others have stored their parts.
pub(super) fn check(topic: &Topic, record: &ProducedRecord, now_ms: i64) -> Result<(), Refused> {
    let config = &topic.config;
    record.partition.map(|index| partition_of(topic, index)).transpose()?;
    if record.batch_bytes() > config.max_message_bytes as usize {
        return Err(Refused::new(
            ErrorCode::MessageTooLarge,
            format!("it is larger than max.message.bytes={}", config.max_message_bytes),
        ));
    }
    if config.cleanup_policy.compact && record.key.is_none() {
        return Err(Refused::new(ErrorCode::InvalidRecord, "a compacted topic needs a key"));
    }
    let allowed = now_ms.saturating_sub(config.timestamp_before_max_ms)
        ..=now_ms.saturating_add(config.timestamp_after_max_ms);
    if config.timestamp_type == log_store::config::TimestampType::CreateTime
        && record.timestamp.is_some_and(|ms| ms != -1 && !allowed.contains(&ms))
    {
        return Err(Refused::new(
            ErrorCode::InvalidTimestamp,
            "its time is beyond message.timestamp.before.max.ms or .after.max.ms",
        ));
    }
    record.headers.iter().try_for_each(|(name, value)| {
        wish(name, value.as_deref().unwrap_or_default()).map(drop).map_err(Refused::invalid)
    })
}
