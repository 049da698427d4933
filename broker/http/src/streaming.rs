//! Follows a topic as server-sent events or over a WebSocket. The client of a WebSocket may also append records.

use std::{convert::Infallible, mem::take, sync::Arc, time::Duration};

use alluvium_formats::records::json::ConsumedRecord;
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
use serde::Serialize;
use serde_json::json;
use tungstenite::{
    Message,
    protocol::{CloseFrame, frame::coding::CloseCode},
};

use crate::{
    User,
    admin::pages::text,
    body::{BODY_BYTES, estimate_working_memory},
    failure::{HttpError, to_failure},
    openapi::routes,
    parameters::{Path, Query},
    producing::{Produced, parsing::from_json, warnings_of},
    reading::{Gap, MAX_RECORDS, ReadParams, Record, with_notes},
    websocket::{Upgrade, WebSocket},
};

/// Maximum size of an incoming WebSocket message.
const MESSAGE_BYTES: usize = BODY_BYTES / 8;
/// Maximum number of partitions in a stream. It is limited because every event carries the offsets of all partitions.
const STREAMED_PARTITIONS: usize = 1000;
/// How long a stream waits for records before it checks again that its user may continue.
const READ_WAIT: Duration = Duration::from_secs(2);
/// An idle WebSocket is pinged this often, to keep proxies from closing it and to detect dead clients.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a browser waits before it reconnects for more server-sent events.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

routes! {
    get "/v1/topics/{topic}/tail" => tail,
    get "/v1/topics/{topic}/socket" => socket,
}

/// A stream event. It holds a record or a gap (offsets that were passed without being read), and the cursor from which
/// to resume the stream after that. The first event of a stream has only the cursor.
#[derive(Serialize)]
struct Streamed {
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Record>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<Gap>,
    next: String,
}

type Stream = BoxStream<'static, Result<Streamed, ServiceError>>;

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
    let last_event_id = text(&headers, "last-event-id");
    if !last_event_id.is_empty() {
        query.offset = Some(last_event_id.to_owned());
    }

    let cursor = query.cursor(&user, &topic, "end").await?;
    let events = follow(user, cursor)?.map(|streamed| Ok::<_, Infallible>(to_server_sent_event(streamed)));

    // Stop nginx from buffering the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((unbuffered, Sse::new(events).keep_alive(KeepAlive::default())).into_response())
}

fn to_server_sent_event(streamed: Result<Streamed, ServiceError>) -> Event {
    match streamed {
        Ok(Streamed { record: Some(record), next, .. }) => Event::default().id(next).data(to_text(&record)),
        Ok(Streamed { gap: Some(gap), next, .. }) => {
            Event::default().event("gap").id(next).data(to_text(&gap))
        }
        // Include a payload, because Firefox ignores the ID of an event without data.
        Ok(Streamed { next, .. }) => Event::default()
            .event("position")
            .id(&next)
            .data(json!({"next": next}).to_string())
            .retry(RECONNECT_DELAY),
        Err(error) => Event::default().event("failure").data(json!(to_failure(error)).to_string()),
    }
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
    let cursor = query.cursor(&user, &topic, "end").await?;
    let records = follow(user.clone(), cursor)?;

    Ok(upgrade.accept(Arc::clone(&user.connection.buffered), MESSAGE_BYTES, |socket| async move {
        let connection = user.context.connection.clone();
        tokio::select! {
            () = serve_websocket(socket, user, topic, records) => {}
            () = connection.closed() => {}
        }
    }))
}

/// Sends the records, and appends those that the client sends, until either side ends.
async fn serve_websocket(mut socket: WebSocket, user: User, topic: String, mut records: Stream) {
    let mut close_reason = None;
    // The WebSocket's write buffer never shrinks, so charge the memory budget for the largest message sent so far.
    let mut write_buffer = user.budget().charge(0);

    loop {
        let response = tokio::select! {
            streamed = records.next() => match streamed {
                Some(streamed) => streamed.map(|streamed| to_text(&streamed)),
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
            () = tokio::time::sleep(PING_INTERVAL) => match socket.send(Message::Ping(Default::default())).await {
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
    let tungstenite::Error::Capacity(_) = error else { return None };
    let reason = format!("a message must be at most {} MiB", MESSAGE_BYTES >> 20);
    Some(CloseFrame { code: CloseCode::Size, reason: reason.into() })
}

/// Appends the records of a WebSocket message, and returns the response.
async fn append_message(user: &User, topic: &str, message: Message) -> Result<String, ServiceError> {
    authorize_append(user, topic)?;
    let within_quota = wait_for_quota(user).await;

    let message = message.into_data();
    let memory = user.budget().reserve(estimate_working_memory(&message)).await?;
    let records = from_json(&message)?;

    // There is no idempotency key, and hence no producer ID.
    let producer = None;
    let appended =
        append(user, within_quota, &*find(user, topic, /* auto_create */ false).await?, &records, producer)
            .await?;
    let (_, Json(produced)) = Produced::of(appended, warnings_of(&records));
    let response = to_text(&produced);

    // A client that is throttled by its quota should hold no memory.
    drop((memory, records, produced));
    wait_for_quota(user).await;
    Ok(response)
}

/// Streams the events from `cursor` on, until a read fails or the user may not continue.
fn follow(user: User, cursor: Cursor) -> Result<Stream, ServiceError> {
    if cursor.reads_all && cursor.topic.partition_count() > STREAMED_PARTITIONS {
        return Err(ServiceError::invalid(format!(
            "a stream can read at most {STREAMED_PARTITIONS} partitions: specify a partition"
        )));
    }

    let cursor = Cursor { waits_for_memory: true, ..cursor };
    let first = Streamed { record: None, gap: None, next: cursor.to_text() };

    // After an error, the state is `None`.
    let reads = stream::unfold(Some((user, cursor)), |state| async move {
        let (user, mut cursor) = state?;
        if !user.may_continue() {
            return None;
        }

        let before = cursor.positions.clone();
        match cursor.next(&user, MAX_RECORDS, READ_WAIT).await {
            Ok(records) => Some((events(before, &mut cursor, records), Some((user, cursor)))),
            Err(error) => Some((stream::iter([Err(error)]).boxed(), None)),
        }
    });
    Ok(stream::iter([Ok(first)]).chain(reads.flatten()).boxed())
}

/// The events of a read that began at `positions`: first its gaps, then its records.
fn events(mut positions: Positions, cursor: &mut Cursor, records: Vec<ConsumedRecord>) -> Stream {
    // Where a partition can lose records, an offset identifies a position only together with its leader epoch.
    let epochs = cursor.shown_epochs();

    positions.extend(cursor.gaps.iter().map(|gap| (gap.partition, gap.to)));
    let gap_event = |gap: &read::Gap| Streamed {
        record: None,
        gap: Some(gap.into()),
        next: format_with_epochs(&positions, &epochs),
    };
    let gaps: Vec<Streamed> = cursor.gaps.iter().map(gap_event).collect();

    let records = with_notes(records, take(&mut cursor.notes)).map(move |(record, notes)| {
        positions.insert(record.partition, record.offset + 1);
        let next = format_with_epochs(&positions, &epochs);
        Streamed { record: Some((record, notes).into()), gap: None, next }
    });
    stream::iter(gaps.into_iter().chain(records)).map(Ok).boxed()
}

/// Serializes a message. Unlike `json!`, this builds no tree.
fn to_text(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("all keys are strings")
}
