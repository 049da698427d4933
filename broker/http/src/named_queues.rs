//! Creates, purges and deletes queues. A queue is a share group with a topic, so a path's `{group}` is its name.

use std::time::Duration;

use alluvium_api::{
    UnknownFields,
    named_queues::{DeletedQueue, NamedQueue, NewQueue, Purged},
};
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
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::{
    Reply, User,
    body::Sent,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query, duration_ms, ttl_ms},
};

/// How long a purge with a cursor works in one request.
const PURGE_TIME: Duration = Duration::from_secs(2);
/// The cursor with which a purge in several requests begins.
const FIRST_CURSOR: &str = "start";
const MAX_SQS_NAME_BYTES: usize = 80;

routes! {
    put "/v1/queues/{group}" => create_queue,
    delete "/v1/queues/{group}" => delete_queue,
    post "/v1/queues/{group}/purge" => purge,
}

/// Create a queue with its topic and dead-letter topic, or change its settings
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/queues/{group}", request_body = Option<NewQueue>,
    responses((status = 200, body = NamedQueue), (status = 201, body = NamedQueue), (status = "default", body = crate::Failure))))]
async fn create_queue(
    user: User,
    Path(mut group): Path<String>,
    Sent(new): Sent<NewQueue>,
) -> Result<(StatusCode, Json<NamedQueue>), HttpError> {
    let spec = queue_spec(&new)?;

    // An AMQP or SQS queue is first declared as that protocol's clients do. `create` then applies the settings.
    let is_newly_declared = match (new.protocol.as_deref(), new.vhost) {
        (Some("amqp"), Some(vhost)) => {
            let check_as_new = true;
            queues::check_declared_spec(&user, &spec, check_as_new)?;
            let declared = declare_amqp(&user, vhost, &group).await?;
            group = declared.topic;
            declared.is_new
        }
        (_, Some(_)) => return Err(ServiceError::invalid("'vhost' needs the protocol amqp").into()),
        (Some(protocol), None) => declare(&user, &group, protocol, &spec).await?,
        (None, None) => false,
    };

    let created = queues::create(&user, &group, spec).await?;
    let status = if created.is_new || is_newly_declared { StatusCode::CREATED } else { StatusCode::OK };
    let queue = NamedQueue {
        name: group,
        jobs: created.has_jobs,
        partitions: created.partitions,
        dead_letters: created.dead_letters,
        unknown: UnknownFields::new(),
    };
    Ok((status, Json(queue)))
}

fn queue_spec(new: &NewQueue) -> Result<QueueSpec, ServiceError> {
    let delivery_limit = new.attempts.map(|attempts| match attempts {
        // 0 asks for no limit.
        0 => i16::MAX.to_string(),
        limit => limit.to_string(),
    });
    let time_to_live = new.ttl.as_deref().map(|json| ttl_ms(json.get())).transpose()?;
    let settings = [
        ("share.delivery.count.limit", delivery_limit),
        ("share.retry.backoff.ms", duration_setting("backoff", new.backoff.as_deref())?),
        ("share.record.lock.duration.ms", duration_setting("lock", new.lock.as_deref())?),
        ("share.record.ttl.ms", time_to_live.map(|ms| ms.to_string())),
        ("share.max.records", new.max_records.map(|limit| limit.to_string())),
        ("share.order", new.order.clone()),
    ];

    Ok(QueueSpec {
        has_jobs: new.jobs.unwrap_or(false),
        partitions: new.partitions,
        has_dead_letters: new.dead_letters.unwrap_or(new.protocol.is_none()),
        settings: settings.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect(),
    })
}

/// Converts a field's duration to a setting's value, in milliseconds.
fn duration_setting(field: &str, json: Option<&RawValue>) -> Result<Option<String>, ServiceError> {
    let Some(json) = json else { return Ok(None) };
    Ok(Some(duration_ms(field, json.get())?.to_string()))
}

/// Declares a queue as a client of the protocol does, with its defaults. Returns whether the queue is new.
async fn declare(user: &User, name: &str, protocol: &str, spec: &QueueSpec) -> Result<bool, ServiceError> {
    let is_new = queues::check_declarable(user, name, spec).await?;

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
        "sqs" => declare_sqs(user, name).await?,
        _ => return Err(ServiceError::invalid(format!("'protocol' is amqp or sqs, not '{protocol:.100}'"))),
    }
    Ok(is_new)
}

async fn declare_sqs(user: &User, name: &str) -> Result<(), ServiceError> {
    let fifo_stem = name.strip_suffix(".fifo");
    if name.len() > MAX_SQS_NAME_BYTES || fifo_stem.unwrap_or(name).contains('.') {
        return Err(ServiceError::invalid(
            "an SQS queue's name has at most 80 characters, and no dot except in .fifo",
        ));
    }

    let fifo = fifo_stem.is_some().then(Default::default);
    let no_tags = Default::default();
    sqs::create(user, name, sqs::Attributes { fifo, ..Default::default() }, no_tags).await?;
    Ok(())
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
        let no_arguments = Default::default();
        session.declare_queue(name, flags, no_arguments).await?;
    }
    Ok(DeclaredQueue { topic: session.topic_of(name).await?, is_new })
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

/// Drop the records that wait in a queue, or cancel its pending jobs
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/purge", params(PurgeParams),
    responses((status = 200, body = Purged), (status = "default", body = crate::Failure))))]
async fn purge(user: User, Path(group): Path<String>, Query(query): Query<PurgeParams>) -> Reply<Purged> {
    let topic = query.topic.as_ref().unwrap_or(&group);
    let cursor = query.cursor.as_deref();
    let mut ranges = match cursor {
        None | Some(FIRST_CURSOR) => queues::purge_ranges(&user, &group, topic).await?,
        Some(text) => parse_cursor(text).ok_or_else(|| {
            ServiceError::invalid(format!(
                "cursor={text:.100} is neither start nor the next of an earlier response"
            ))
        })?,
    };

    let mut purged = 0;
    if cursor != Some(FIRST_CURSOR) {
        let deadline = cursor.is_some().then(|| Instant::now() + PURGE_TIME);
        purged = queues::purge(&user, (&group, topic), &mut ranges, deadline).await?;
    }
    Ok(Json(Purged { purged, next: format_cursor(&ranges) }))
}

/// Writes the offsets that remain to be purged as `PARTITION:START-END,..`. `None` if there are none.
fn format_cursor(ranges: &PurgeRanges) -> Option<String> {
    let parts: Vec<String> = ranges
        .iter()
        .map(|(partition, range)| format!("{partition}:{}-{}", range.start, range.end))
        .collect();
    (!parts.is_empty()).then(|| parts.join(","))
}

fn parse_cursor(text: &str) -> Option<PurgeRanges> {
    let parse_part = |part: &str| {
        let (partition, range) = part.split_once(':')?;
        let (start, end) = range.split_once('-')?;
        Some((partition.parse().ok()?, start.parse().ok()?..end.parse().ok()?))
    };
    text.split(',').map(parse_part).collect()
}
