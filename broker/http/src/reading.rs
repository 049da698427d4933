//! Reads records by long polling. `streaming` shares the parameters and the form of a record.

use std::{mem::take, time::Duration};

use alluvium_formats::{
    records::{
        json::ConsumedRecord,
        json_parts::{Part, header_parts},
    },
    time::parse_seconds_or_duration,
};
use alluvium_schemas::{JsonStyle, Notes};
use alluvium_service::{
    error::ServiceError,
    operations::{
        read::{self, Cursor},
        topics::find,
    },
};
use axum::{
    Json,
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};

use crate::{
    User,
    failure::HttpError,
    keys,
    openapi::routes,
    parameters::{Path, Query},
};

const MAX_WAIT: Duration = Duration::from_secs(60);
/// The default and the highest number of records in one read.
const DEFAULT_RECORDS: usize = 100;
pub(super) const MAX_RECORDS: usize = 10_000;

routes! {
    get "/v1/topics/{topic}/records" => read,
}

/// A record. Keys, values and headers are strings if they are valid UTF-8, and `{"base64": ".."}` otherwise.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Record {
    topic: String,
    partition: i32,
    offset: i64,
    /// Milliseconds since the Unix epoch.
    timestamp: i64,
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    key: Part,
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    value: Part,
    /// A list of name-value pairs.
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    headers: Vec<[Part; 2]>,
    /// With `decode`: the ID of the schema with which the key or value was turned into JSON text.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_schema_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_schema_id: Option<i32>,
    /// With `decode`: why a key or value that names a schema is shown as it is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_error: Option<String>,
}

/// Pairs records with their notes: the IDs of the schemas that decoded them, or why decoding failed. Without decoding,
/// `notes` is empty.
pub(super) fn with_notes<T>(records: Vec<T>, notes: Vec<Notes>) -> impl Iterator<Item = (T, Notes)> {
    records.into_iter().zip(notes.into_iter().chain(std::iter::repeat_with(Notes::default)))
}

impl From<(ConsumedRecord, Notes)> for Record {
    fn from((record, notes): (ConsumedRecord, Notes)) -> Self {
        let ConsumedRecord { topic, partition, offset, timestamp, key, value, headers } = record;
        let Notes { key_schema_id, value_schema_id, key_error, value_error } = notes;
        let [key, value] = [key, value].map(Part);
        let headers = header_parts(headers);

        Self {
            topic: topic.to_string(),
            partition,
            offset,
            timestamp,
            key,
            value,
            headers,
            key_schema_id,
            value_schema_id,
            key_error,
            value_error,
        }
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
pub(super) struct ReadParams {
    /// Where to start: `start`, `end`, `10`, `-5` (the last five records of each partition), `@2026-02-14T08:00Z`,
    /// `@-1h`, or the `next` value of an earlier response. Defaults to `start` for reads and `end` for streams.
    pub(super) offset: Option<String>,
    /// Read only this partition.
    partition: Option<i32>,
    /// Read only the records of this key, in a topic with a key index. Not for streams.
    key: Option<String>,
    /// Only records with this text in their key, value or headers.
    filter: Option<String>,
    /// Show keys and values that name a schema as JSON text. The filter then applies to that text.
    #[serde(default)]
    decode: bool,
    /// With `decode`, show Avro's decimals as numbers, and its dates and timestamps in the format of RFC 3339.
    #[serde(default)]
    typed: bool,
    /// `read_committed` (the default), or `read_uncommitted` to include the records of open and aborted transactions.
    isolation: Option<String>,
    /// Maximum number of records per response (default 100, at most 10000).
    limit: Option<usize>,
    /// How long a read waits for the first record: seconds, or a duration such as `500ms`; a minute at most.
    wait: Option<String>,
}

/// Parses the parameter `wait`, and caps it at `MAX_WAIT`.
pub(super) fn wait_of(text: Option<&str>) -> Result<Duration, ServiceError> {
    let text = text.unwrap_or("0");
    let Some(wait_ms) = parse_seconds_or_duration(text) else {
        let reason = format!("wait={text:.100} is neither seconds nor a duration such as 500ms");
        return Err(ServiceError::invalid(reason));
    };
    Ok(Duration::from_millis(wait_ms.unsigned_abs()).min(MAX_WAIT))
}

/// Checks the parameter `limit`.
pub(super) fn limit_of(limit: usize) -> Result<usize, ServiceError> {
    if !(1..=MAX_RECORDS).contains(&limit) {
        return Err(ServiceError::invalid(format!("limit={limit} must be from 1 to {MAX_RECORDS}")));
    }
    Ok(limit)
}

/// The style that the parameter `typed` selects.
pub(super) fn json_style(typed: bool) -> JsonStyle {
    if typed { JsonStyle::Typed } else { JsonStyle::Plain }
}

/// Parses the parameter `isolation`.
pub(super) fn reads_committed(isolation: Option<&str>) -> Result<bool, ServiceError> {
    match isolation {
        None | Some("read_committed") => Ok(true),
        Some("read_uncommitted") => Ok(false),
        Some(_) => Err(ServiceError::invalid("isolation must be read_uncommitted or read_committed")),
    }
}

impl ReadParams {
    /// Opens a cursor at `offset`, or else at `default_offset`.
    pub(super) async fn cursor(
        self,
        user: &User,
        topic: &str,
        default_offset: &str,
    ) -> Result<Cursor, ServiceError> {
        if self.key.is_some() {
            return Err(ServiceError::invalid("a stream cannot be limited to a key"));
        }
        let reads_committed = reads_committed(self.isolation.as_deref())?;

        let topic = find(user, topic, /* auto_create */ false).await?;
        let start = self.offset.as_deref().filter(|offset| !offset.is_empty()).unwrap_or(default_offset);
        let cursor = Cursor::open(user, topic, self.partition, start, reads_committed).await?;
        Ok(Cursor {
            filter: self.filter.unwrap_or_default(),
            decodes: self.decode.then_some(json_style(self.typed)),
            ..cursor
        })
    }
}

/// A move of the cursor over offsets that it has not read.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Gap {
    partition: i32,
    from: i64,
    to: i64,
    /// `deleted`: the records were deleted before they were read. `lost`: the partition has lost records that were read, so
    /// the cursor has gone back to the first new one.
    reason: &'static str,
}

impl From<&read::Gap> for Gap {
    fn from(gap: &read::Gap) -> Self {
        Self { partition: gap.partition, from: gap.from, to: gap.to, reason: gap.reason() }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Records {
    /// Records from the same partition are in offset order.
    pub(super) records: Vec<Record>,
    /// Pass this as `offset` in the next request to continue reading.
    pub(super) next: String,
    /// The gaps before these records. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub(super) gaps: Vec<Gap>,
    /// With `key`: whether the key has no later records. Only then does the `ETag` header allow an append.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) complete: Option<bool>,
}

/// Read records, and wait for them if there are none
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}/records", params(ReadParams),
    responses((status = 200, body = Records), (status = "default", body = crate::Failure))))]
async fn read(
    user: User,
    Path(topic): Path<String>,
    Query(query): Query<ReadParams>,
) -> Result<Response, HttpError> {
    let limit = limit_of(query.limit.unwrap_or(DEFAULT_RECORDS))?;
    let wait = wait_of(query.wait.as_deref())?;

    if let Some(key) = query.key {
        if query.partition.is_some() || query.filter.is_some() || !wait.is_zero() {
            return Err(ServiceError::invalid("a read by key takes only offset and limit").into());
        }
        return Ok(keys::read(&user, &topic, key, query.offset.as_deref(), limit, query.decode).await?);
    }

    let mut cursor = query.cursor(&user, &topic, "start").await?;
    let records = cursor.long_poll(&user, limit, wait).await?;

    let records = with_notes(records, take(&mut cursor.notes)).map(Record::from).collect();
    let gaps = cursor.gaps.iter().map(Gap::from).collect();
    Ok(Json(Records { records, next: cursor.to_text(), gaps, complete: None }).into_response())
}
