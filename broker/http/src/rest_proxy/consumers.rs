//! REST Proxy consumer endpoints. A consumer instance exists only on the node that created it, and is visible only to
//! the user who created it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use alluvium_formats::{time, time::Rfc3339};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::connections::per_user_limit,
    error::ServiceError,
    operations::{
        groups::{
            authorize_join, name_error,
            routed::{Commits, committed},
        },
        read::locate,
        topics::find,
    },
};
use axum::{
    Json, Router,
    extract::{FromRequestParts, State},
    http::{HeaderMap, StatusCode, Uri, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};
use tokio::{sync::OwnedMutexGuard, time::Instant};
use uuid::Uuid;

use super::{
    Format, Number,
    instance::{Instance, Subscription},
};
use crate::{
    Reply, User,
    admin::pages::text,
    body::{BODY_BYTES, Sent, parse},
    failure::HttpError,
};
use crate::{
    erased::erased,
    parameters::{Path, Query},
};

const MAX_INSTANCES: usize = 10_000;
/// Approximate memory used by a consumer instance.
const INSTANCE_BYTES: usize = 2 << 10;
/// A consumer instance is deleted after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const HEARTBEAT: Duration = Duration::from_secs(3);
/// Cap on the poll timeout, because a REST Proxy consumer instance sends no group heartbeats during a poll.
const MAX_WAIT_MS: u64 = 20_000;

/// Identifies a consumer instance: user, group and instance name.
type Key = (String, String, String);
type Shared = Arc<tokio::sync::Mutex<Instance>>;
type Done = Result<StatusCode, HttpError>;

struct Instances {
    scheme: &'static str,
    all: Mutex<HashMap<Key, Shared>>,
}

impl Instances {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Shared>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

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
    let routes = Router::new()
        .route("/consumers/{group}", post(erased(create)))
        .nest("/consumers/{group}/instances/{name}", instance_routes);
    routes.with_state(Arc::new(Instances { scheme, all: Mutex::default() }))
}

/// Extractor that looks up and locks the consumer instance in the request path.
struct LockedInstance(OwnedMutexGuard<Instance>, Key);

impl FromRequestParts<Arc<Instances>> for LockedInstance {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<Instances>) -> Result<Self, HttpError> {
        let unknown =
            || ServiceError::new(ErrorCode::ResourceNotFound, "this node has no such consumer instance");
        let (user, Path((group, name))) =
            <(User, Path<_>)>::from_request_parts(parts, state).await.map_err(|_| unknown())?;
        let key = (user.context.principal.as_str().to_owned(), group, name);
        let shared = state.lock().get(&key).cloned().ok_or_else(unknown)?;
        let mut instance = shared.lock_owned().await;
        (instance.used, instance.caller) = (Instant::now(), user.caller);
        Ok(Self(instance, key))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct New {
    id: Option<String>,
    name: Option<String>,
    format: Option<String>,
    #[serde(rename = "auto.offset.reset")]
    reset: Option<String>,
    #[serde(rename = "auto.commit.enable")]
    commits: Option<Box<RawValue>>,
}

async fn create(
    State(state): State<Arc<Instances>>,
    user: User,
    Path(group): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    Sent(new): Sent<New>,
) -> Reply<Value> {
    authorize_join(&user, &group)?;
    let name = new.id.or(new.name).unwrap_or_else(|| format!("rest-consumer-{}", Uuid::new_v4()));
    if name_error(&name).is_some() {
        return Err(ServiceError::invalid(
            "an instance name must consist of 1 to 249 letters, digits, '.', '_' and '-'",
        )
        .into());
    }
    let reset = match new.reset.map(|it| it.to_ascii_lowercase()).as_deref() {
        Some("earliest" | "smallest") => "start",
        Some("latest" | "largest") | None => "end",
        Some(_) => return Err(ServiceError::invalid("auto.offset.reset must be earliest or latest").into()),
    };
    let commits =
        match new.commits.map(|it| it.get().trim_matches('"').trim().to_ascii_lowercase()).as_deref() {
            None | Some("true") => true,
            Some("false") => false,
            Some(_) => return Err(ServiceError::invalid("auto.commit.enable must be true or false").into()),
        };
    let key = (user.context.principal.as_str().to_owned(), group.clone(), name.clone());
    let is_anonymous = user.context.principal.is_anonymous();
    let mut memory = user.budget().charge(0);
    memory.grow(INSTANCE_BYTES + 3 * group.len()).await?;
    let instance = Instance {
        caller: user.caller,
        group,
        format: Format::named(new.format.as_deref())?,
        reset,
        commits,
        memory: None,
        subscription: None,
        member: (Uuid::new_v4().to_string().into(), 0),
        cursors: BTreeMap::new(),
        has_uncommitted: false,
        used: Instant::now(),
    };
    let mut all = state.lock();
    if all.contains_key(&key) {
        return Err(ServiceError::new(
            ErrorCode::DuplicateResource,
            format!("the group already has an instance '{name}'"),
        )
        .into());
    }
    let max_per_user = per_user_limit(MAX_INSTANCES);
    if all.len() >= MAX_INSTANCES
        || !is_anonymous
            && all.len() >= max_per_user
            && all.keys().filter(|it| it.0 == key.0).count() >= max_per_user
    {
        let reason = format!("a node allows at most {MAX_INSTANCES} instances, and {max_per_user} per user");
        return Err(ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, reason).into());
    }
    let (instance, instances) =
        (Arc::downgrade(all.entry(key.clone()).or_insert(Arc::new(instance.into()))), Arc::clone(&state));
    tokio::spawn(async move {
        let _memory = memory;
        while let ((), Some(instance)) = (tokio::time::sleep(HEARTBEAT).await, instance.upgrade()) {
            let mut instance = instance.lock_owned().await;
            if instance.used.elapsed() > IDLE_TIMEOUT {
                // Do not auto-commit: the client may have died before processing the last records.
                instance.commits = false;
                close(State(instances), LockedInstance(instance, key)).await;
                return;
            }
            // Ignore the error here; the client's next poll will report it.
            let _ = instance.heartbeat().await;
        }
    });
    let base_uri =
        format!("{}://{}{}/instances/{name}", state.scheme, text(&headers, header::HOST), uri.path());
    Ok(Json(json!({"instance_id": name, "base_uri": base_uri})))
}

async fn close(State(state): State<Arc<Instances>>, instance: LockedInstance) -> StatusCode {
    state.lock().remove(&instance.1);
    unsubscribe(instance).await
}

async fn unsubscribe(LockedInstance(mut instance, _): LockedInstance) -> StatusCode {
    instance.leave().await;
    StatusCode::NO_CONTENT
}

async fn subscribe(
    LockedInstance(mut instance, _): LockedInstance,
    Sent(subscription): Sent<Subscription>,
) -> Done {
    let mut memory = instance.caller.budget().charge(0);
    memory.grow(subscription.memory()).await?;
    instance.leave().await;
    (instance.subscription, instance.memory) = (Some(subscription), Some(memory));
    instance
        .heartbeat()
        .await
        .inspect_err(|_| instance.subscription = None)
        .map(|()| StatusCode::NO_CONTENT)
        .map_err(HttpError)
}

async fn subscription(LockedInstance(instance, _): LockedInstance) -> Json<Value> {
    Json(json!({"topics": instance.subscription.clone().unwrap_or_default().topics.unwrap_or_default()}))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Places {
    #[serde(alias = "offsets")]
    partitions: Option<Vec<Place>>,
    /// Used only by seek requests.
    timestamps: Option<Vec<Place>>,
}

#[derive(Deserialize)]
struct Place {
    topic: String,
    partition: Number<i32>,
    offset: Option<Number<i64>>,
    timestamp: Option<Box<RawValue>>,
    metadata: Option<String>,
}

impl Place {
    fn offset(&self) -> Result<i64, ServiceError> {
        self.offset.map(|it| it.0).filter(|it| (0..i64::MAX).contains(it)).ok_or_else(|| {
            ServiceError::invalid(format!("{:.250}-{} has no offset", self.topic, self.partition.0))
        })
    }
}

async fn assign(LockedInstance(mut instance, _): LockedInstance, Sent(entries): Sent<Places>) -> Done {
    if instance.subscription.is_some() {
        return Err(ServiceError::new(
            ErrorCode::NonEmptyGroup,
            "an instance with a subscription gets its partitions from its group",
        )
        .into());
    }
    let mut wanted = BTreeSet::new();
    for entry in entries.partitions.into_iter().flatten() {
        let topic = find(&instance.caller, &entry.topic, false).await?;
        wanted.insert(PartitionId::new(topic.id(), topic.check_partition(entry.partition.0)?));
    }
    instance.auto_commit().await;
    instance.assign(wanted).await.map(|()| StatusCode::NO_CONTENT).map_err(HttpError)
}

async fn assignments(LockedInstance(instance, _): LockedInstance) -> Json<Value> {
    let all = instance.cursors.values().flat_map(|it| {
        it.positions.keys().map(|index| json!({"topic": **it.topic.name(), "partition": index}))
    });
    Json(json!({"partitions": Value::from_iter(all)}))
}

/// Commits offsets. The request lists the last processed offsets, so 1 is added to each. A request without a body (as
/// opposed to an empty list) commits all records fetched so far.
async fn commit(LockedInstance(mut instance, _): LockedInstance, body: Bytes) -> Reply<Value> {
    if body.trim_ascii().is_empty() {
        return instance.commit_all().await.map(|()| Json(json!([]))).map_err(HttpError);
    }
    let entries = parse::<Places>(&body)?.partitions.ok_or_else(|| {
        ServiceError::invalid(
            "the body has no list 'offsets'; a request without a body commits all records that were fetched",
        )
    })?;
    let mut by_topic: BTreeMap<_, Commits> = BTreeMap::new();
    for entry in &entries {
        let topic = find(&instance.caller, &entry.topic, false).await?;
        let commit = (entry.offset()? + 1, entry.metadata.as_deref().unwrap_or_default().into());
        by_topic.entry(&entry.topic).or_default().insert(topic.check_partition(entry.partition.0)?, commit);
    }
    for (topic, commits) in by_topic {
        instance.commit(topic, commits).await?;
    }
    Ok(Json(json!([])))
}

async fn offsets(LockedInstance(instance, _): LockedInstance, Sent(entries): Sent<Places>) -> Reply<Value> {
    let stored = committed(&instance.caller, &instance.group).await?;
    // Deduplicate the requested partitions. Each result includes commit metadata, so repeating a partition could make
    // the response far larger than the request.
    let requested: BTreeSet<_> =
        entries.partitions.iter().flatten().map(|entry| (&entry.topic, entry.partition.0)).collect();
    let offsets = requested.into_iter().filter_map(|(topic, partition)| {
        let (offset, metadata) = stored.get(topic)?.get(&partition)?;
        Some(json!({"topic": topic, "partition": partition, "offset": offset, "metadata": &**metadata}))
    });
    Ok(Json(json!({"offsets": Value::from_iter(offsets)})))
}

async fn seek(
    LockedInstance(mut instance, _): LockedInstance,
    uri: Uri,
    Sent(entries): Sent<Places>,
) -> Done {
    let mut cursors = instance.cursors.clone();
    for entry in entries.partitions.into_iter().chain(entries.timestamps).flatten() {
        let Number(partition) = entry.partition;
        let cursor = cursors
            .values_mut()
            .find(|it| **it.topic.name() == entry.topic && it.positions.contains_key(&partition));
        let cursor = cursor.ok_or_else(|| {
            ServiceError::invalid(format!("the instance is not assigned {}-{}", entry.topic, partition))
        })?;
        let to = match uri.path().rsplit('/').next() {
            Some("beginning") => "start".to_owned(),
            Some("end") => "end".to_owned(),
            _ => match entry.timestamp.as_ref().map(|time| time.get().trim_matches('"')) {
                Some(time) => match time.parse() {
                    Ok(number) => format!("@{}", Rfc3339(time::Instant::from_number(number).ms)),
                    Err(_) => format!("@{time}"),
                },
                None => entry.offset()?.to_string(),
            },
        };
        cursor.positions.extend(locate(&instance.caller, &cursor.topic, Some(partition), &to).await?);
    }
    instance.cursors = cursors;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Poll {
    /// For both `timeout` and `max_bytes`, a negative value selects the default.
    timeout: Option<i64>,
    max_bytes: Option<i64>,
}

#[derive(Serialize)]
struct Polled {
    topic: String,
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: i32,
    offset: i64,
}

async fn records(
    LockedInstance(mut instance, _): LockedInstance,
    Query(poll): Query<Poll>,
) -> Result<Response, HttpError> {
    let (format, wait) = (
        instance.format,
        Duration::from_millis(
            poll.timeout.and_then(|it| u64::try_from(it).ok()).unwrap_or(1000).min(MAX_WAIT_MS),
        ),
    );
    let records = instance
        .poll(
            poll.max_bytes
                .and_then(|it| usize::try_from(it).ok())
                .unwrap_or(usize::MAX)
                .clamp(1, BODY_BYTES / 2),
            wait,
        )
        .await?;
    let records = records.into_iter().map(|it| {
        let (key, value) = (format.write(it.key), format.write(it.value));
        Polled { topic: it.topic.to_string(), key, value, partition: it.partition, offset: it.offset }
    });
    Ok(([(header::CONTENT_TYPE, format.content_type())], Json(records.collect::<Vec<_>>())).into_response())
}
