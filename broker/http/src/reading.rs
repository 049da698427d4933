//! Reading records by long polling, server-sent events or WebSocket.

use std::{convert::Infallible, mem::take, sync::Arc, time::Duration};

use alluvium_formats::{
    records::{
        json::ConsumedRecord,
        json_parts::{Part, header_parts},
    },
    time::parse_duration,
};
use alluvium_schemas::{JsonStyle, Notes};
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{append, authorize_append, wait_for_quota},
        read::{self, Cursor, Positions, format_with_epochs},
        topics::find,
    },
};
use axum::{
    Json,
    http::HeaderMap,
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
};
use futures_util::{
    SinkExt, StreamExt,
    stream::{self, BoxStream},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tungstenite::{
    Message,
    protocol::{CloseFrame, frame::coding::CloseCode},
};

use super::{
    User,
    body::{BODY_BYTES, estimate_working_memory},
    keys,
    producing::{Produced, from_json, warnings_of},
};
use crate::{
    admin::pages::text,
    failure::{HttpError, to_failure},
};
use crate::{
    openapi::routes,
    parameters::{Path, Query},
    websocket::{Upgrade, WebSocket},
};

const MAX_WAIT: Duration = Duration::from_secs(60);
/// Maximum size of an incoming WebSocket message.
const MESSAGE_BYTES: usize = BODY_BYTES / 8;
const MAX_RECORDS: usize = 10_000;
/// Maximum number of partitions in a stream. It is limited because every event carries the offsets of all partitions.
const STREAMED_PARTITIONS: usize = 1000;

routes! {
    get "/v1/topics/{topic}/records" => read,
    get "/v1/topics/{topic}/tail" => tail,
    get "/v1/topics/{topic}/socket" => socket,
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

/// Pairs records with their notes, which may be missing.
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
struct ReadParams {
    /// Where to start: `start`, `end`, `10`, `-5` (the last five records of each partition), `@2026-02-14T08:00Z`,
    /// `@-1h`, or the `next` value of an earlier response. Defaults to `start` for reads and `end` for streams.
    offset: Option<String>,
    /// Read only this partition.
    partition: Option<i32>,
    /// Read only the records of this key, in a topic with a key index. Not for streams.
    key: Option<String>,
    /// Only records with this text in their key, value or headers.
    filter: Option<String>,
    /// Show keys and values that name a schema as JSON text. The filter then applies to that text.
    #[serde(default)]
    decode: bool,
    /// `read_committed` (the default), or `read_uncommitted` to include the records of open and aborted transactions.
    isolation: Option<String>,
    /// Maximum number of records per response (default 100, at most 10000).
    limit: Option<usize>,
    /// How long a read waits for the first record: seconds, or a duration such as `500ms`; a minute at most.
    wait: Option<String>,
}

pub(super) fn wait_of(text: Option<&str>) -> Result<Duration, ServiceError> {
    let text = text.unwrap_or("0");
    let seconds = text.parse().ok().or_else(|| parse_duration(text).map(|ms| ms as f64 / 1e3));
    let wait = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    wait.map(|wait| wait.min(MAX_WAIT)).ok_or_else(|| {
        ServiceError::invalid(format!("wait={text:.100} is neither seconds nor a duration such as 500ms"))
    })
}

pub(super) fn limit_of(limit: usize) -> Result<usize, ServiceError> {
    Some(limit)
        .filter(|it| (1..=MAX_RECORDS).contains(it))
        .ok_or_else(|| ServiceError::invalid(format!("limit={limit} must be from 1 to {MAX_RECORDS}")))
}

pub(super) fn reads_committed(isolation: Option<&str>) -> Result<bool, ServiceError> {
    match isolation {
        None | Some("read_committed") => Ok(true),
        Some("read_uncommitted") => Ok(false),
        Some(_) => Err(ServiceError::invalid("isolation must be read_uncommitted or read_committed")),
    }
}

impl ReadParams {
    async fn cursor(self, user: &User, topic: &str, default_offset: &str) -> Result<Cursor, ServiceError> {
        if self.key.is_some() {
            return Err(ServiceError::invalid("a stream cannot be limited to a key"));
        }
        let reads_committed = reads_committed(self.isolation.as_deref())?;
        let topic = find(user, topic, false).await?;
        let start = self.offset.as_deref().filter(|it| !it.is_empty()).unwrap_or(default_offset);
        let cursor = Cursor::open(user, topic, self.partition, start, reads_committed).await?;
        Ok(Cursor {
            filter: self.filter.unwrap_or_default(),
            decodes: self.decode.then_some(JsonStyle::Plain),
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
    let (limit, wait) = (limit_of(query.limit.unwrap_or(100))?, wait_of(query.wait.as_deref())?);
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

/// A stream event. It holds a record or a gap, and the cursor from which to resume the stream after that. The first event of
/// a stream has neither.
#[derive(Serialize)]
struct Streamed {
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Record>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<Gap>,
    next: String,
}

type Stream = BoxStream<'static, Result<Streamed, ServiceError>>;

fn follow(user: User, cursor: Cursor) -> Result<Stream, ServiceError> {
    if cursor.reads_all && cursor.topic.partition_count() > STREAMED_PARTITIONS {
        return Err(ServiceError::invalid(format!(
            "a stream can read at most {STREAMED_PARTITIONS} partitions: specify a partition"
        )));
    }
    let cursor = Cursor { waits_for_memory: true, ..cursor };
    let first = Streamed { record: None, gap: None, next: cursor.to_text() };
    let reads = stream::unfold(Some((user, cursor)), |state| async move {
        let (user, mut cursor) = state.filter(|(user, _)| user.may_continue())?;
        let before = cursor.positions.clone();
        Some(match cursor.next(&user, MAX_RECORDS, Duration::from_secs(2)).await {
            Ok(records) => (events(before, &mut cursor, records), Some((user, cursor))),
            Err(error) => (stream::iter([Err(error)]).boxed(), None),
        })
    });
    Ok(stream::iter([Ok(first)]).chain(reads.flatten()).boxed())
}

/// The events of a read that began at `positions`.
fn events(mut positions: Positions, cursor: &mut Cursor, records: Vec<ConsumedRecord>) -> Stream {
    let epochs = cursor.shown_epochs();
    positions.extend(cursor.gaps.iter().map(|gap| (gap.partition, gap.to)));
    let event = |gap: &read::Gap| Streamed {
        record: None,
        gap: Some(gap.into()),
        next: format_with_epochs(&positions, &epochs),
    };
    let gaps: Vec<Streamed> = cursor.gaps.iter().map(event).collect();

    let records = with_notes(records, take(&mut cursor.notes)).map(move |(record, notes)| {
        positions.insert(record.partition, record.offset + 1);
        let next = format_with_epochs(&positions, &epochs);
        Streamed { record: Some((record, notes).into()), gap: None, next }
    });
    stream::iter(gaps.into_iter().chain(records)).map(Ok).boxed()
}

/// Follow a topic as server-sent events
///
/// Each event carries one record, and its ID is the cursor after that record. A browser that reconnects to any node
/// resumes from there. A `gap` event reports offsets that were passed, and a `failure` event ends the stream.
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}/tail", params(ReadParams, ("Last-Event-ID" = Option<String>, Header)),
    responses((status = 200, body = Record, content_type = "text/event-stream"), (status = "default", body = crate::Failure))))]
async fn tail(
    user: User,
    Path(topic): Path<String>,
    Query(mut query): Query<ReadParams>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    query.offset =
        Some(text(&headers, "last-event-id").to_owned()).filter(|id| !id.is_empty()).or(query.offset);
    let cursor = query.cursor(&user, &topic, "end").await?;
    let events = follow(user, cursor)?.map(|streamed| match streamed {
        Ok(Streamed { record: Some(record), next, .. }) => Event::default().id(next).data(to_text(&record)),
        Ok(Streamed { gap: Some(gap), next, .. }) => {
            Event::default().event("gap").id(next).data(to_text(&gap))
        }
        // Include a payload, because Firefox ignores the ID of an event without data.
        Ok(Streamed { next, .. }) => Event::default()
            .event("position")
            .id(&next)
            .data(json!({"next": next}).to_string())
            .retry(Duration::from_secs(1)),
        Err(error) => Event::default().event("failure").data(json!(to_failure(error)).to_string()),
    });
    // Stop nginx from buffering the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((unbuffered, Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default()))
        .into_response())
}

/// Follow a topic and append to it over a WebSocket
///
/// The server sends `{"next": ..}`, then `{"record": .., "next": ..}` for each record. The client may send
/// `{"records": [..]}`, and gets the same response as for a POST of those records.
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}/socket", params(ReadParams), responses((status = 101), (status = "default", body = crate::Failure))))]
async fn socket(
    user: User,
    Path(topic): Path<String>,
    Query(query): Query<ReadParams>,
    upgrade: Upgrade,
) -> Result<Response, HttpError> {
    let records = follow(user.clone(), query.cursor(&user, &topic, "end").await?)?;
    Ok(upgrade.accept(Arc::clone(&user.connection.buffered), MESSAGE_BYTES, |socket| async move {
        let connection = user.context.connection.clone();
        tokio::select! {
            () = serve_websocket(socket, user, topic, records) => {}
            () = connection.closed() => {}
        }
    }))
}

async fn serve_websocket(mut socket: WebSocket, user: User, topic: String, mut records: Stream) {
    let mut close_reason = None;
    // The WebSocket's write buffer never shrinks, so charge the memory budget for the largest message sent so far.
    let mut write_buffer = user.budget().charge(0);
    loop {
        let response = tokio::select! {
            streamed = records.next() => match streamed {
                Some(streamed) => streamed.map(|it| to_text(&it)),
                None => break,
            },
            message = socket.next() => match message {
                // The WebSocket library replies to control frames during the next read.
                Some(Ok(Message::Ping(payload) | Message::Pong(payload))) => {
                    user.connection.buffered.consumed_control_frame(payload.len());
                    continue;
                }
                Some(Ok(Message::Close(_))) => continue,
                Some(Err(error)) => {
                    close_reason = close_frame(&error);
                    break;
                }
                None => break,
                Some(Ok(message)) => {
                    user.connection.buffered.consumed();
                    append_message(&user, &topic, message).await
                }
            },
            // Ping to keep proxies from closing an idle connection, and to detect dead clients.
            () = tokio::time::sleep(MAX_WAIT / 2) => match socket.send(Message::Ping(Default::default())).await {
                Ok(()) => continue,
                Err(_) => break,
            },
        };
        let response = response.unwrap_or_else(|error| to_text(&to_failure(error)));
        write_buffer.charge(response.len().saturating_sub(write_buffer.bytes()));
        if socket.send(Message::text(response)).await.is_err() {
            return;
        }
    }
    let _ = socket.send(Message::Close(close_reason)).await;
}

/// Returns a close frame for the client if the error was caused by an oversized message.
fn close_frame(error: &tungstenite::Error) -> Option<CloseFrame> {
    matches!(error, tungstenite::Error::Capacity(_)).then(|| CloseFrame {
        code: CloseCode::Size,
        reason: format!("a message must be at most {} MiB", MESSAGE_BYTES >> 20).into(),
    })
}

async fn append_message(user: &User, topic: &str, message: Message) -> Result<String, ServiceError> {
    authorize_append(user, topic)?;
    let (within_quota, message) = (wait_for_quota(user).await, message.into_data());
    let memory = user.budget().reserve(estimate_working_memory(&message)).await?;
    let records = from_json(&message)?;
    let results = append(user, within_quota, &*find(user, topic, false).await?, &records, None).await?;
    let (_, Json(produced)) = Produced::of(results, warnings_of(&records));
    let response = to_text(&produced);
    drop((memory, records, produced));
    wait_for_quota(user).await;
    Ok(response)
}

/// Unlike `json!`, this builds no tree.
fn to_text(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("all keys are strings")
}
