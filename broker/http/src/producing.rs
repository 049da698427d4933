//! Producing records over HTTP.
//!
//! A request with an idempotency key acts as a single-use idempotent producer, whose ID is a hash of the user, key and
//! body. Ordinary producer deduplication then detects a retry, through any node and after failovers.

use std::{collections::BTreeMap, io::Cursor};

use alluvium_formats::{
    records::{
        json::{ADVICE, JsonReader, NO_VALUE, ProducedRecord, parse_record},
        pack, partition_of_key,
    },
    text_input::{TextInput, decode_text},
    time::Rfc3339,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::AccessCheck, caller::Caller, clock::entropy, error::ServiceError, partitions::Topic,
    queues::reading::parse_delivery_header,
};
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
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, User,
    body::{BODY_BYTES, MOST_ITEMS, bounded, parse},
    failure::{Cause, status_of},
    guard::charge,
    topics::{find, partition_of},
};
use crate::{admin::pages::text, failure::HttpError};

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(produce))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewRecords {
    /// Each record has a `value` and optionally `key`, `headers`, `timestamp` and `partition`. A key or value is a
    /// string, `{"base64": ".."}` or null; any other JSON value is stored as JSON text.
    #[serde(deserialize_with = "bounded")]
    #[schema(value_type = Vec<Object>, example = json!([{"key": "k", "value": "v", "headers": {"alluvium-delay": "5s"}}]))]
    records: Vec<Box<RawValue>>,
}

/// A request body that is a bare JSON array of records.
#[derive(Deserialize)]
struct Listed(#[serde(deserialize_with = "bounded")] Vec<Box<RawValue>>);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct Defaults {
    /// Default key for records that have none.
    key: Option<String>,
    /// Default partition for records that do not specify one.
    partition: Option<i32>,
}

/// The result of a produce request, with one entry in `offsets` per record, in request order.
#[derive(Serialize, ToSchema)]
pub(super) struct Produced {
    offsets: Vec<Placed>,
    /// The first error, if any record has no offset.
    #[serde(flatten)]
    failure: Cause,
    /// Warnings about likely mistakes in the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct Placed {
    partition: i32,
    /// Null if the write was not acknowledged.
    offset: Option<i64>,
}

/// The partition of each record, and its offset or error.
pub(super) type Results = Vec<(i32, Result<i64, ServiceError>)>;

impl Produced {
    pub(super) fn of(results: Results, warnings: Vec<String>) -> (StatusCode, Json<Self>) {
        let refused = results.iter().find_map(|(_, result)| result.clone().err());
        let offsets = results
            .into_iter()
            .map(|(partition, offset)| Placed { partition, offset: offset.ok() })
            .collect();
        (
            refused.as_ref().map_or(StatusCode::OK, |it| status_of(it.error)),
            Json(Self { offsets, failure: refused.into(), warnings }),
        )
    }
}

/// Append records; responds once a majority of replicas have them on disk
#[utoipa::path(post, path = "/v1/topics/{topic}/records",
    params(Defaults, ("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not store its records again")),
    request_body(content((NewRecords = "application/json"), (String = "application/x-ndjson"), ("application/octet-stream"))),
    responses((status = 200, body = Produced), (status = "default", body = Failure)))]
async fn produce(
    user: User,
    Path(topic): Path<String>,
    Query(defaults): Query<Defaults>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Produced>), HttpError> {
    let kind = text(&headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let (mut warnings, mut reading) = (Vec::new(), None);
    let mut records = match kind.as_str() {
        ""
        | "application/json"
        | "application/x-www-form-urlencoded"
        | "application/vnd.kafka.json.v2+json" => from_json(&body)?,
        lines if ["ndjson", "jsonl", "jsonlines", "json-lines"].iter().any(|end| lines.ends_with(end)) => {
            from_lines(body.clone())?
        }
        form if form.starts_with("multipart/form-data") => {
            let reason = "the body is a multipart form: send a file with curl --data-binary @FILE, and its own Content-Type";
            return Err(ServiceError::new(ErrorCode::UnsupportedForMessageFormat, reason).into());
        }
        proxy if proxy.starts_with("application/vnd.kafka.") => {
            return Err(ServiceError::new(
                ErrorCode::UnsupportedForMessageFormat,
                format!("{proxy:.100} is for REST Proxy's path /topics/{topic:.250}"),
            )
            .into());
        }
        // A browser's `fetch` sends any string body as text/plain, so this is probably mislabelled JSON.
        "text/plain" if parse::<NewRecords>(&body).is_ok() => {
            return Err(ServiceError::invalid(
                "the body is a list of records: use Content-Type: application/json, or application/octet-stream to \
                 store it as one record",
            ).into());
        }
        other => {
            if ["text/csv", "text/tab-separated-values"].contains(&other) {
                warnings.push("the whole table is the value of one record; 'alluvium produce --csv' makes a record of each row".to_owned());
            }
            if other == "text/plain" && from_json(&body).is_ok_and(|listed| !listed.is_empty()) {
                warnings.push("the whole list is the value of one record; Content-Type: application/json makes a record of each element".to_owned());
            }
            // The same body sent as JSON would yield different records, so it must hash to a different producer ID.
            reading =
                body.trim_ascii_start().first().filter(|first| b"{[".contains(first)).map(|_| "one value");
            vec![ProducedRecord { value: Some(body.clone()), ..ProducedRecord::default() }]
        }
    };
    warnings.extend(warnings_of(&records));
    let key = defaults.key.map(Bytes::from);
    for record in &mut records {
        (record.key, record.partition) =
            (record.key.take().or(key.clone()), record.partition.or(defaults.partition));
    }
    let producer = producer_id(&user, &headers, &body, key.as_deref(), reading);
    append(&user, &*find(&user, &topic, !records.is_empty()).await?, &records, producer)
        .await
        .map(|results| Produced::of(results, warnings))
        .map_err(HttpError)
}

pub(super) fn warnings_of(records: &[ProducedRecord]) -> Vec<String> {
    Vec::from_iter(
        records
            .iter()
            .position(|it| it.remark == Some(NO_VALUE))
            .map(|at| format!("records[{at}]: {NO_VALUE}")),
    )
}

/// Derives the producer ID for a request with an idempotency key. `record_key` is the `key` query parameter. `reading`
/// labels a non-default interpretation of the body.
pub(super) fn producer_id(
    user: &User,
    headers: &HeaderMap,
    body: &[u8],
    record_key: Option<&[u8]>,
    reading: Option<&str>,
) -> Option<i64> {
    let key = headers.get("idempotency-key").filter(|key| !key.is_empty())?;
    let mut hash = digest::Context::new(&SHA256);
    for part in
        [user.context.principal.as_str().as_bytes(), key.as_bytes(), body].into_iter().chain(record_key)
    {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.update(reading.unwrap_or_default().as_bytes());
    Some(hash.finish().as_ref().get_i64() & i64::MAX | FIRST_SINGLE_USE)
}

pub(super) fn from_json(body: &[u8]) -> Result<Vec<ProducedRecord>, ServiceError> {
    let is_list = match body.trim_ascii_start().first() {
        Some(first @ (b'[' | b'{')) => *first == b'[',
        _ => decode_text(body).is_ok_and(|text| text.trim_start().starts_with('[')),
    };
    let listed = if is_list { parse::<Listed>(body)?.0 } else { parse::<NewRecords>(body)?.records };
    let records = listed.into_iter().enumerate().map(|(at, record)| match record.get().starts_with('{') {
        true => parse_record(record.get().as_bytes())
            .map_err(|why| record_parse_error(format_args!("records[{at}]"), &why)),
        false => Err(ServiceError::invalid(format!("records[{at}] is not an object with 'value' or 'key'"))),
    });
    records.collect()
}

/// Builds the error for a malformed record, removing the parser's CLI-specific hints.
fn record_parse_error(place: std::fmt::Arguments<'_>, why: &str) -> ServiceError {
    ServiceError::invalid(format!("{place}: {}", why.split(ADVICE).next().unwrap_or_default()))
}

fn from_lines(body: Bytes) -> Result<Vec<ProducedRecord>, ServiceError> {
    let (mut text, mut reader) =
        (TextInput::new("the body".to_owned(), Box::new(Cursor::new(body))), JsonReader::default());
    let lines = std::iter::from_fn(|| reader.next(&mut text).transpose());
    let records: Result<_, _> =
        lines.take(MOST_ITEMS + 1).map(|line| line.map(|(_, record)| record)).collect();
    records.map_err(|it| record_parse_error(format_args!("line {}", it.number), &it.why))
}

/// Validates all records, then appends them. Records without a key all go to one partition, to preserve their order.
/// The quota is charged here, but the caller must wait out the throttle time.
pub(super) async fn append(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
    producer: Option<i64>,
) -> Result<Results, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).writes(&topic.info.name)?;
    let (count, max_bytes) = (topic.info.partitions.len(), topic.config.max_message_bytes as usize);
    let (keyless, now_ms) =
        (producer.map_or_else(entropy, i64::unsigned_abs) as usize % count, caller.broker.clock.now_ms());
    let mut by_partition: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    let mut bytes = 0;
    for (at, record) in records.iter().enumerate() {
        bytes += record.batch_bytes();
        if at == MOST_ITEMS || bytes > 4 * BODY_BYTES {
            return Err(ServiceError::new(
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
            "with an idempotency key, a request is limited to {REMEMBERED_BATCHES} times max.message.bytes per partition"
        );
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
    }
    let bytes = batches.iter().flatten().map(|batch| batch.size()).sum();
    charge(caller, Quota::Produce, bytes);
    // Charge the batches too: the `key` query parameter is copied into each record, so they can be larger than the
    // body.
    let _memory = caller.budget().charge(bytes);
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

/// Runs a partition's record validation up front, so that an invalid record fails the request before any partition is
/// written.
pub(super) fn check(topic: &Topic, record: &ProducedRecord, now_ms: i64) -> Result<(), ServiceError> {
    let config = &topic.config;
    record.partition.map(|index| partition_of(topic, index)).transpose()?;
    if record.batch_bytes() > config.max_message_bytes as usize {
        return Err(ServiceError::new(
            ErrorCode::MessageTooLarge,
            format!("the record is larger than max.message.bytes={}", config.max_message_bytes),
        ));
    }
    if config.cleanup_policy.compact && record.key.is_none() {
        return Err(ServiceError::new(ErrorCode::InvalidRecord, "a compacted topic needs a key"));
    }
    let allowed = now_ms.saturating_sub(config.timestamp_before_max_ms)
        ..=now_ms.saturating_add(config.timestamp_after_max_ms);
    if config.timestamp_type == log_store::config::TimestampType::CreateTime
        && let Some(ms) = record.timestamp.filter(|ms| *ms != -1 && !allowed.contains(ms))
    {
        return Err(ServiceError::new(
            ErrorCode::InvalidTimestamp,
            format!(
                "timestamp {} is further {}",
                Rfc3339(ms),
                if ms > now_ms {
                    "ahead than message.timestamp.after.max.ms allows"
                } else {
                    "back than message.timestamp.before.max.ms allows"
                }
            ),
        ));
    }
    record.headers.iter().try_for_each(|(name, value)| {
        parse_delivery_header(name, value.as_deref().unwrap_or_default())
            .map(drop)
            .map_err(ServiceError::invalid)
    })
}
