//! Creates, purges and deletes queues.

use std::time::Duration;

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{
        amqp,
        queues::{self, PurgeRanges, QueueSpec},
        sqs,
    },
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::{
    Reply, User,
    body::Sent,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query, duration_ms},
};

/// How long a purge with a cursor works in one request.
const PURGE_TIME: Duration = Duration::from_secs(2);

routes! {
    put "/v1/queues/{group}" => create_queue,
    delete "/v1/queues/{group}" => delete_queue,
    post "/v1/queues/{group}/purge" => purge,
}

/// Durations are seconds, or text such as `"1h30m"`. A field that is left out keeps its value or default.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewQueue {
    /// Whether the records are jobs, which have a status and a result. Only for a new queue.
    jobs: Option<bool>,
    /// `amqp` or `sqs`: also declares the queue for the clients of that protocol.
    protocol: Option<String>,
    /// With `amqp`: the path has the queue's AMQP name in this virtual host, which need not be a legal topic name.
    vhost: Option<String>,
    /// Only for a new queue (default 1).
    partitions: Option<i32>,
    /// Whether to create the dead-letter topic `NAME.dead` (default true, or false with `protocol`).
    dead_letters: Option<bool>,
    /// Maximum delivery attempts per record; 0 for no limit.
    attempts: Option<u16>,
    /// The delay before the first retry, which doubles with each attempt.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    backoff: Option<Box<RawValue>>,
    /// How long a record stays locked for its consumer.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    lock: Option<Box<RawValue>>,
    /// How long a record may wait before it expires; 0 for ever.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    ttl: Option<Box<RawValue>>,
    /// The number of unfinished records per partition at which appends get status 429; -1 for no limit.
    max_records: Option<i64>,
    /// `key` delivers the records of each key one at a time, in order. The default is `none`.
    order: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct NamedQueue {
    name: String,
    jobs: bool,
    partitions: usize,
    /// The dead-letter topic.
    dead_letters: Option<String>,
}

/// Create a queue with its topic and dead-letter topic, or change its settings
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/queues/{group}", request_body = Option<NewQueue>,
    responses((status = 200, body = NamedQueue), (status = 201, body = NamedQueue), (status = "default", body = crate::Failure))))]
async fn create_queue(
    user: User,
    Path(mut group): Path<String>,
    Sent(new): Sent<NewQueue>,
) -> Result<(StatusCode, Json<NamedQueue>), HttpError> {
    let ms = |name, json: &Option<Box<RawValue>>| -> Result<_, ServiceError> {
        json.as_ref().map(|json| Ok(duration_ms(name, json.get())?.to_string())).transpose()
    };
    let settings = [
        (
            "share.delivery.count.limit",
            new.attempts.map(|it| if it == 0 { i16::MAX.to_string() } else { it.to_string() }),
        ),
        ("share.retry.backoff.ms", ms("backoff", &new.backoff)?),
        ("share.record.lock.duration.ms", ms("lock", &new.lock)?),
        ("share.record.ttl.ms", ms("ttl", &new.ttl)?),
        ("share.max.records", new.max_records.map(|it| it.to_string())),
        ("share.order", new.order),
    ];
    let spec = QueueSpec {
        has_jobs: new.jobs.unwrap_or(false),
        partitions: new.partitions,
        has_dead_letters: new.dead_letters.unwrap_or(new.protocol.is_none()),
        settings: settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect(),
    };
    let is_declared = match (new.protocol.as_deref(), new.vhost) {
        (Some("amqp"), Some(vhost)) => {
            queues::check_declared_spec(&user, &spec, true)?;
            let declared = declare_amqp(&user, vhost, &group).await?;
            group = declared.topic;
            declared.is_new
        }
        (_, Some(_)) => return Err(ServiceError::invalid("'vhost' needs the protocol amqp").into()),
        (Some(protocol), None) => declare(&user, &group, protocol, &spec).await?,
        (None, None) => false,
    };
    let it = queues::create(&user, &group, spec).await?;
    let queue = NamedQueue {
        name: group,
        jobs: it.has_jobs,
        partitions: it.partitions,
        dead_letters: it.dead_letters,
    };
    Ok((if it.is_new || is_declared { StatusCode::CREATED } else { StatusCode::OK }, Json(queue)))
}

/// Declares a queue as a client of the protocol does, with its defaults. Returns whether the queue is new.
async fn declare(user: &User, name: &str, protocol: &str, spec: &QueueSpec) -> Result<bool, ServiceError> {
    let is_new = queues::check_declarable(user, name, spec).await?;
    let stem = name.strip_suffix(".fifo");
    match protocol {
        "amqp" => {
            let topic = declare_amqp(user, "/".to_owned(), name).await?.topic;
            if topic != name {
                let reason = format!(
                    "the name '{name}' is taken, so the AMQP queue of that name is the queue '{topic}'"
                );
                return Err(ServiceError::new(ErrorCode::DuplicateResource, reason));
            }
        }
        "sqs" if name.len() > 80 || stem.unwrap_or(name).contains('.') => {
            return Err(ServiceError::invalid(
                "an SQS queue's name has at most 80 characters, and no dot except in .fifo",
            ));
        }
        "sqs" => {
            let attributes = sqs::Attributes { fifo: stem.map(|_| Default::default()), ..Default::default() };
            sqs::create(user, name, attributes, Default::default()).await?;
        }
        _ => return Err(ServiceError::invalid(format!("'protocol' is amqp or sqs, not '{protocol:.100}'"))),
    }
    Ok(is_new)
}

struct DeclaredQueue {
    topic: String,
    is_new: bool,
}

async fn declare_amqp(user: &User, vhost: String, name: &str) -> Result<DeclaredQueue, ServiceError> {
    if [name, vhost.as_str()].iter().any(|text| !(1..=255).contains(&text.len())) {
        return Err(ServiceError::invalid("the name of an AMQP queue or a virtual host has 1 to 255 bytes"));
    }

    let session = amqp::Session::open(user.caller.clone(), vhost).await?;
    let is_new = session.topic_of(name).await.is_err();
    if is_new {
        let flags = amqp::QueueFlags { is_durable: true, is_exclusive: false, is_auto_delete: false };
        session.declare_queue(name, flags, Default::default()).await?;
    }
    Ok(DeclaredQueue { topic: session.topic_of(name).await?, is_new })
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeletedQueue {
    deleted_topics: Vec<String>,
}

/// Delete a queue of any kind, with its records, settings, bindings and dead-letter topic
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/queues/{group}", responses((status = 200, body = DeletedQueue), (status = "default", body = crate::Failure))))]
async fn delete_queue(user: User, Path(group): Path<String>) -> Reply<DeletedQueue> {
    Ok(Json(DeletedQueue { deleted_topics: queues::delete(&user, &group).await? }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct PurgeParams {
    /// The default is the topic that is named like the queue.
    topic: Option<String>,
    /// Purges in short requests that are safe to repeat. `start` purges nothing, and returns a `next` that covers the
    /// records that exist now. Pass each `next` until it is null.
    cursor: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Purged {
    purged: u64,
    next: Option<String>,
}

/// Drop the records that wait in a queue, or cancel its pending jobs
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/purge", params(PurgeParams),
    responses((status = 200, body = Purged), (status = "default", body = crate::Failure))))]
async fn purge(user: User, Path(group): Path<String>, Query(query): Query<PurgeParams>) -> Reply<Purged> {
    let topic = query.topic.as_ref().unwrap_or(&group);
    let mut ranges = match query.cursor.as_deref() {
        None | Some("start") => queues::purge_ranges(&user, &group, topic).await?,
        Some(text) => parse_ranges(text).ok_or_else(|| {
            ServiceError::invalid(format!(
                "cursor={text:.100} is neither start nor the next of an earlier response"
            ))
        })?,
    };
    let purged = match query.cursor.as_deref() {
        Some("start") => 0,
        cursor => {
            queues::purge(&user, (&group, topic), &mut ranges, cursor.map(|_| Instant::now() + PURGE_TIME))
                .await?
        }
    };
    let next: Vec<_> =
        ranges.iter().map(|(index, range)| format!("{index}:{}-{}", range.start, range.end)).collect();
    Ok(Json(Purged { purged, next: (!next.is_empty()).then(|| next.join(",")) }))
}

fn parse_ranges(text: &str) -> Option<PurgeRanges> {
    let range = |text: &str| {
        let (index, (start, end)) =
            text.split_once(':').and_then(|(index, it)| Some((index, it.split_once('-')?)))?;
        Some((index.parse().ok()?, start.parse().ok()?..end.parse().ok()?))
    };
    text.split(',').map(range).collect()
}
