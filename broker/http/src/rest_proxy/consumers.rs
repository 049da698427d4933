//! REST Proxy's consumer endpoints. A consumer instance exists only on the node that created it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::time::{self, Rfc3339};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{
        groups::routed::{Commits, committed},
        read::locate,
        topics::find,
    },
};
use axum::{
    Json, Router,
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};

use super::{
    Number,
    instance::Subscription,
    instances::{Instances, LockedInstance, close, create},
};
use crate::{
    Reply,
    body::{BODY_BYTES, Sent, parse},
    erased::erased,
    failure::HttpError,
    parameters::Query,
};

const DEFAULT_WAIT_MS: u64 = 1000;
/// Cap on the poll timeout, because a REST Proxy consumer instance sends no group heartbeats during a poll.
const MAX_WAIT_MS: u64 = 20_000;

/// The return type of handlers whose response has no body.
type Done = Result<StatusCode, HttpError>;

pub(super) fn routes(scheme: &'static str) -> Router {
    let instance_routes = Router::new()
        .route("/", delete(erased(close)))
        .route("/subscription", get(erased(subscription)).post(erased(subscribe)).delete(erased(unsubscribe)))
        .route("/assignments", get(erased(assignments)).post(erased(assign)))
        .route("/offsets", get(erased(offsets)).post(erased(commit)))
        .route("/positions", post(erased(seek)))
        .route("/positions/beginning", post(erased(seek)))
        .route("/positions/end", post(erased(seek)))
        .route("/records", get(erased(records)));

    Router::new()
        .route("/consumers/{group}", post(erased(create)))
        .nest("/consumers/{group}/instances/{name}", instance_routes)
        .with_state(Arc::new(Instances::new(scheme)))
}

async fn subscribe(
    LockedInstance { mut instance, .. }: LockedInstance,
    Sent(subscription): Sent<Subscription>,
) -> Done {
    let mut memory = instance.caller.budget().charge(0);
    memory.grow(subscription.memory()).await?;

    instance.leave().await;
    instance.subscription = Some(subscription);
    instance.memory = Some(memory);

    if let Err(error) = instance.heartbeat().await {
        instance.subscription = None;
        return Err(error.into());
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn subscription(LockedInstance { instance, .. }: LockedInstance) -> Json<Value> {
    let topics = instance.subscription.as_ref().and_then(|subscription| subscription.topics.as_deref());
    Json(json!({"topics": topics.unwrap_or_default()}))
}

async fn unsubscribe(LockedInstance { mut instance, .. }: LockedInstance) -> StatusCode {
    instance.leave().await;
    StatusCode::NO_CONTENT
}

/// The body of every request that names partitions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PartitionList {
    #[serde(alias = "offsets")]
    partitions: Option<Vec<PartitionEntry>>,
    /// Used only by seek requests.
    timestamps: Option<Vec<PartitionEntry>>,
}

#[derive(Deserialize)]
struct PartitionEntry {
    topic: String,
    partition: Number<i32>,
    offset: Option<Number<i64>>,
    timestamp: Option<Box<RawValue>>,
    metadata: Option<String>,
}

impl PartitionEntry {
    fn offset(&self) -> Result<i64, ServiceError> {
        match self.offset {
            Some(Number(offset)) if (0..i64::MAX).contains(&offset) => Ok(offset),
            _ => {
                Err(ServiceError::invalid(format!("{:.250}-{} has no offset", self.topic, self.partition.0)))
            }
        }
    }

    /// The entry's timestamp or else its offset, in the form that `locate` takes: `@TIME` or a number.
    fn position(&self) -> Result<String, ServiceError> {
        let Some(timestamp) = &self.timestamp else { return Ok(self.offset()?.to_string()) };

        let timestamp = timestamp.get().trim_matches('"');
        match timestamp.parse() {
            Ok(number) => Ok(format!("@{}", Rfc3339(time::Instant::from_number(number).ms))),
            Err(_) => Ok(format!("@{timestamp}")),
        }
    }
}

async fn assign(
    LockedInstance { mut instance, .. }: LockedInstance,
    Sent(list): Sent<PartitionList>,
) -> Done {
    if instance.subscription.is_some() {
        let reason = "an instance with a subscription gets its partitions from its group";
        return Err(ServiceError::new(ErrorCode::NonEmptyGroup, reason).into());
    }

    let mut wanted = BTreeSet::new();
    for entry in list.partitions.into_iter().flatten() {
        let topic = find(&instance.caller, &entry.topic, /* auto_create */ false).await?;
        wanted.insert(PartitionId::new(topic.id(), topic.check_partition(entry.partition.0)?));
    }

    instance.auto_commit().await;
    instance.assign(wanted).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn assignments(LockedInstance { instance, .. }: LockedInstance) -> Json<Value> {
    let mut partitions = Vec::new();
    for cursor in instance.cursors.values() {
        for index in cursor.positions.keys() {
            partitions.push(json!({"topic": **cursor.topic.name(), "partition": index}));
        }
    }
    Json(json!({"partitions": partitions}))
}

/// Commits offsets. The request lists the last processed offsets, so 1 is added to each. A request without a body (as
/// opposed to an empty list) commits all records fetched so far.
async fn commit(LockedInstance { mut instance, .. }: LockedInstance, body: Bytes) -> Reply<Value> {
    if body.trim_ascii().is_empty() {
        instance.commit_all().await?;
        return Ok(Json(json!([])));
    }

    let entries = parse::<PartitionList>(&body)?.partitions.ok_or_else(|| {
        ServiceError::invalid(
            "the body has no list 'offsets'; a request without a body commits all records that were fetched",
        )
    })?;

    let mut by_topic: BTreeMap<_, Commits> = BTreeMap::new();
    for entry in &entries {
        let topic = find(&instance.caller, &entry.topic, /* auto_create */ false).await?;
        let commit = (entry.offset()? + 1, entry.metadata.as_deref().unwrap_or_default().into());
        let partition = topic.check_partition(entry.partition.0)?;
        by_topic.entry(&entry.topic).or_default().insert(partition, commit);
    }

    for (topic, commits) in by_topic {
        instance.commit(topic, commits).await?;
    }
    Ok(Json(json!([])))
}

/// Returns the committed offsets of the requested partitions.
async fn offsets(
    LockedInstance { instance, .. }: LockedInstance,
    Sent(list): Sent<PartitionList>,
) -> Reply<Value> {
    let stored = committed(&instance.caller, &instance.group).await?;

    // Deduplicate the requested partitions. Each result includes commit metadata, so repeating a partition could make
    // the response far larger than the request.
    let requested: BTreeSet<_> =
        list.partitions.iter().flatten().map(|entry| (&entry.topic, entry.partition.0)).collect();
    let offsets = requested.into_iter().filter_map(|(topic, partition)| {
        let (offset, metadata) = stored.get(topic)?.get(&partition)?;
        Some(json!({"topic": topic, "partition": partition, "offset": offset, "metadata": &**metadata}))
    });
    Ok(Json(json!({"offsets": offsets.collect::<Value>()})))
}

/// Moves positions to the beginning, to the end, or to each entry's own target. If one entry fails, none is moved.
async fn seek(
    LockedInstance { mut instance, .. }: LockedInstance,
    uri: Uri,
    Sent(list): Sent<PartitionList>,
) -> Done {
    let mut cursors = instance.cursors.clone();
    for entry in list.partitions.into_iter().chain(list.timestamps).flatten() {
        let Number(partition) = entry.partition;
        let cursor = cursors
            .values_mut()
            .find(|cursor| **cursor.topic.name() == entry.topic && cursor.positions.contains_key(&partition));
        let Some(cursor) = cursor else {
            let reason = format!("the instance is not assigned {}-{partition}", entry.topic);
            return Err(ServiceError::invalid(reason).into());
        };

        let target = match uri.path().rsplit('/').next() {
            Some("beginning") => "start".to_owned(),
            Some("end") => "end".to_owned(),
            _ => entry.position()?,
        };
        cursor.positions.extend(locate(&instance.caller, &cursor.topic, Some(partition), &target).await?);
    }

    instance.cursors = cursors;
    Ok(StatusCode::NO_CONTENT)
}

/// A negative value selects the default.
#[derive(Deserialize)]
struct PollParams {
    /// In milliseconds.
    timeout: Option<i64>,
    max_bytes: Option<i64>,
}

impl PollParams {
    fn wait(&self) -> Duration {
        let wait_ms = self.timeout.and_then(|ms| u64::try_from(ms).ok()).unwrap_or(DEFAULT_WAIT_MS);
        Duration::from_millis(wait_ms.min(MAX_WAIT_MS))
    }

    fn max_bytes(&self) -> usize {
        let max_bytes = self.max_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
        max_bytes.clamp(1, BODY_BYTES / 2)
    }
}

#[derive(Serialize)]
struct PolledRecord {
    topic: String,
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: i32,
    offset: i64,
}

async fn records(
    LockedInstance { mut instance, .. }: LockedInstance,
    Query(query): Query<PollParams>,
) -> Result<Response, HttpError> {
    let format = instance.format;
    let records = instance.poll(query.max_bytes(), query.wait()).await?;

    let records: Vec<_> = records
        .into_iter()
        .map(|record| PolledRecord {
            topic: record.topic.to_string(),
            key: format.write(record.key),
            value: format.write(record.value),
            partition: record.partition,
            offset: record.offset,
        })
        .collect();
    Ok(([(header::CONTENT_TYPE, format.content_type())], Json(records)).into_response())
}
