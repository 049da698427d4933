//! Records go out: by long poll, as server-sent events, and over a WebSocket.

use std::{convert::Infallible, time::Duration};

use alluvium_formats::{
    records::json::{ConsumedRecord, bytes_to_json, headers_to_json},
    time::parse_duration,
};
use alluvium_service::{access::Asker, error::Refused};
use axum::{
    Json,
    extract::{
        Path, Query, WebSocketUpgrade,
        ws::{CloseFrame, Message, WebSocket, close_code},
    },
    http::HeaderMap,
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use replication::access::Quota;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, Reply, User,
    body::{BODY_BYTES, work_for},
    cursor::{Cursor, locate_for, written},
    guard::pay,
    producing::{Produced, append, from_json, warnings_of},
    topics::find,
};
use crate::{admin::pages::text, failure::HttpError};

const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// Most bytes of a message from a WebSocket's client.
const MESSAGE_BYTES: usize = BODY_BYTES / 8;
const MOST_RECORDS: usize = 10_000;
/// Each event of a stream names the positions of all its partitions.
const STREAMED_PARTITIONS: usize = 1000;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(read)).routes(routes!(tail)).routes(routes!(socket))
}

/// Bytes are text where they are UTF-8, else `{"base64": ".."}`.
#[derive(Serialize, ToSchema)]
pub(super) struct Record {
    topic: String,
    partition: i32,
    offset: i64,
    /// Milliseconds since 1970.
    timestamp: i64,
    key: Value,
    value: Value,
    /// Pairs of name and value.
    headers: Value,
}

impl From<ConsumedRecord> for Record {
    fn from(
        ConsumedRecord { topic, partition, offset, timestamp, key, value, headers }: ConsumedRecord,
    ) -> Self {
        let [key, value] = [key, value].map(|bytes| bytes_to_json(bytes.as_deref()));
        let headers = headers_to_json(headers.iter().map(|(name, value)| (&name[..], value.as_deref())));
        Self { topic: topic.to_string(), partition, offset, timestamp, key, value, headers }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct Wanted {
    /// `start`, `end`, `10`, `-5` (the last five of each partition), `@2026-02-14T08:00Z`, `@-1h`, or a `next`. Without it a read begins at
    /// the start, and a stream at the end.
    offset: Option<String>,
    /// Only this partition.
    partition: Option<i32>,
    /// Only records with this text in their key, value or headers.
    filter: Option<String>,
    /// `read_uncommitted` (the default) or `read_committed`.
    isolation: Option<String>,
    /// Most records of an answer: 100 unless it is given, at most 10000.
    limit: Option<usize>,
    /// How long a read waits for the first record: seconds, or a duration such as `500ms`; a minute at most.
    wait: Option<String>,
}

pub(super) fn wait_of(text: Option<&str>) -> Result<Duration, Refused> {
    let text = text.unwrap_or("0");
    let seconds = text.parse().ok().or_else(|| parse_duration(text).map(|ms| ms as f64 / 1e3));
    let wait = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    wait.map(|wait| wait.min(LONGEST_WAIT)).ok_or_else(|| {
        Refused::invalid(format!("wait={text:.100} is neither seconds nor a duration such as 500ms"))
    })
}

pub(super) fn limit_of(limit: usize) -> Result<usize, Refused> {
    Some(limit)
        .filter(|it| (1..=MOST_RECORDS).contains(it))
        .ok_or_else(|| Refused::invalid(format!("limit={limit} is not from 1 to {MOST_RECORDS}")))
}

impl Wanted {
    async fn cursor(self, user: &User, topic: &str, unless_given: &str) -> Result<Cursor, Refused> {
        let reads_committed = match self.isolation.as_deref() {
            None | Some("read_uncommitted") => false,
            Some("read_committed") => true,
            Some(_) => return Err(Refused::invalid("isolation is read_uncommitted or read_committed")),
        };
        let topic = find(user, topic, false).await?;
        Asker::new(&user.broker, &user.context).shares(topic.info.id)?;
        let place = self.offset.as_deref().filter(|place| !place.is_empty()).unwrap_or(unless_given);
        let positions = locate_for(user, &topic, self.partition, place, reads_committed).await?;
        if positions.is_empty() {
            return Err(Refused::invalid("the offset names other partitions than the one to read"));
        }
        Ok(Cursor {
            reads_all: self.partition.is_none(),
            reads_committed,
            filter: self.filter.unwrap_or_default(),
            ..Cursor::new(topic, positions)
        })
    }
}

#[derive(Serialize, ToSchema)]
struct Records {
    /// Those of one partition are in order.
    records: Vec<Record>,
    /// The `offset` of the next request.
    next: String,
}

/// Read records, and wait for them if there are none
#[utoipa::path(get, path = "/v1/topics/{topic}/records", params(Wanted),
    responses((status = 200, body = Records), (status = "default", body = Failure)))]
async fn read(user: User, Path(topic): Path<String>, Query(wanted): Query<Wanted>) -> Reply<Records> {
    let (limit, wait) = (limit_of(wanted.limit.unwrap_or(100))?, wait_of(wanted.wait.as_deref())?);
    let mut cursor = wanted.cursor(&user, &topic, "start").await?;
    let records = cursor.next(&user, limit, wait).await?.into_iter().map(Record::from).collect();
    Ok(Json(Records { records, next: written(&cursor.positions) }))
}

/// A record with the positions after it. The first of a stream has only the positions.
#[derive(Serialize)]
struct Streamed {
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Record>,
    next: String,
}

type Stream = BoxStream<'static, Result<Streamed, Refused>>;

fn follow(user: User, cursor: Cursor) -> Result<Stream, Refused> {
    if cursor.reads_all && cursor.topic.info.partitions.len() > STREAMED_PARTITIONS {
        return Err(Refused::invalid(format!(
            "a stream has at most {STREAMED_PARTITIONS} partitions: name one"
        )));
    }
    let first = Streamed { record: None, next: written(&cursor.positions) };
    let reads = stream::unfold(Some((user, cursor)), |state| async move {
        let (user, mut cursor) = state.filter(|(user, _)| user.is_welcome())?;
        let mut positions = cursor.positions.clone();
        let streamed = move |record: ConsumedRecord| {
            positions.insert(record.partition, record.offset + 1);
            Ok(Streamed { record: Some(record.into()), next: written(&positions) })
        };
        Some(match cursor.next(&user, MOST_RECORDS, Duration::from_secs(2)).await {
            Ok(records) => (stream::iter(records).map(streamed).boxed(), Some((user, cursor))),
            Err(refused) => (stream::iter([Err(refused)]).boxed(), None),
        })
    });
    Ok(stream::iter([Ok(first)]).chain(reads.flatten()).boxed())
}

/// Follow a topic as server-sent events
///
/// Each event is a record, and its id the offsets after it. A browser that connects again, to any node, goes on from there. An event
/// `failure` ends the stream.
#[utoipa::path(get, path = "/v1/topics/{topic}/tail", params(Wanted, ("Last-Event-ID" = Option<String>, Header)),
    responses((status = 200, body = Record, content_type = "text/event-stream"), (status = "default", body = Failure)))]
async fn tail(
    user: User,
    Path(topic): Path<String>,
    Query(mut wanted): Query<Wanted>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    wanted.offset =
        Some(text(&headers, "last-event-id").to_owned()).filter(|id| !id.is_empty()).or(wanted.offset);
    let cursor = wanted.cursor(&user, &topic, "end").await?;
    let events = follow(user, cursor)?.map(|streamed| match streamed {
        Ok(Streamed { record: Some(record), next }) => {
            Event::default().id(next).data(json!(record).to_string())
        }
        // Firefox forgets the id of an event without data.
        Ok(Streamed { record: None, next }) => Event::default()
            .event("position")
            .id(&next)
            .data(json!({"next": next}).to_string())
            .retry(Duration::from_secs(1)),
        Err(refused) => Event::default().event("failure").data(json!(Failure::from(refused)).to_string()),
    });
    // nginx would hold the events back
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((unbuffered, Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default()))
        .into_response())
}

/// Follow a topic and append to it over a WebSocket
///
/// The server sends `{"next": ..}`, then `{"record": .., "next": ..}` for each record. The client may send `{"records": [..]}`, and gets
/// the answer of a POST.
#[utoipa::path(get, path = "/v1/topics/{topic}/socket", params(Wanted), responses((status = 101), (status = "default", body = Failure)))]
async fn socket(
    user: User,
    Path(topic): Path<String>,
    Query(wanted): Query<Wanted>,
    upgrade: WebSocketUpgrade,
) -> Result<Response, HttpError> {
    let records = follow(user.clone(), wanted.cursor(&user, &topic, "end").await?)?;
    Ok(upgrade
        .read_buffer_size(4096)
        .max_message_size(MESSAGE_BYTES)
        .max_frame_size(MESSAGE_BYTES)
        .on_upgrade(|socket| converse(socket, user, topic, records)))
}

async fn converse(mut socket: WebSocket, user: User, topic: String, mut records: Stream) {
    let mut last_words = None;
    // the write buffer keeps the size of the largest message
    let mut write_buffer = user.budget().charge(0);
    loop {
        let answer = tokio::select! {
            streamed = records.next() => match streamed {
                Some(streamed) => streamed.map(|it| json!(it)),
                None => break,
            },
            message = socket.recv() => match message {
                // The next read sends the answers to these.
                Some(Ok(Message::Ping(payload) | Message::Pong(payload))) => {
                    user.connection.buffered.consumed_control_frame(payload.len());
                    continue;
                }
                Some(Ok(Message::Close(_))) => continue,
                Some(Err(error)) => {
                    last_words = close_frame(error);
                    break;
                }
                None => break,
                Some(Ok(message)) => {
                    user.connection.buffered.consumed();
                    append_message(&user, &topic, message).await
                }
            },
            // Keeps proxies from closing it, and finds a client that is gone.
            () = tokio::time::sleep(LONGEST_WAIT / 2) => match socket.send(Message::Ping(Default::default())).await {
                Ok(()) => continue,
                Err(_) => break,
            },
        };
        let answer = answer.unwrap_or_else(|refused| json!(Failure::from(refused))).to_string();
        write_buffer.charge(answer.len().saturating_sub(write_buffer.bytes()));
        if socket.send(Message::text(answer)).await.is_err() {
            return;
        }
    }
    let _ = socket.send(Message::Close(last_words)).await;
}

/// Tells a client that its message was too large.
fn close_frame(error: axum::Error) -> Option<CloseFrame> {
    matches!(error.into_inner().downcast_ref(), Some(tungstenite::Error::Capacity(_))).then(|| CloseFrame {
        code: close_code::SIZE,
        reason: format!("a message has at most {} MiB", MESSAGE_BYTES >> 20).into(),
    })
}

async fn append_message(user: &User, topic: &str, message: Message) -> Result<Value, Refused> {
    Asker::new(&user.broker, &user.context).writes(topic)?;
    let message = message.into_data();
    let memory = user.budget().reserve(work_for(&message)).await?;
    let records = from_json(&message)?;
    let results = append(user, &*find(user, topic, false).await?, &records, None).await?;
    let (_, Json(produced)) = Produced::of(results, warnings_of(&records));
    drop((memory, records));
    pay(user, Quota::Produce, 0).await;
    Ok(json!(produced))
}
