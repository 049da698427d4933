//! The paths of REST Proxy's consumers. An instance lives on the node that made it, for the user who made it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{FromRequestParts, Path, Query, State},
    http::{HeaderMap, StatusCode, Uri, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};
use tokio::{sync::OwnedMutexGuard, time::Instant};
use uuid::Uuid;

use super::{
    Format,
    instance::{Instance, Subscription},
};
use crate::{
    api::Asker,
    gateway::{
        Reply, User,
        cursor::{Positions, locate},
        groups::committed,
        guard::{BODY_BYTES, Sent, text},
        topics::{find, partition_of},
    },
    protocol::{ErrorCode, Refused},
    queues::lock,
};

const MOST_INSTANCES: usize = 10_000;
/// An instance that gets no request for so long ends.
const UNUSED: Duration = Duration::from_secs(300);
const HEARTBEAT: Duration = Duration::from_secs(3);
/// A request for records waits no longer, because no heartbeat is sent meanwhile.
const LONGEST_WAIT_MS: u64 = 20_000;

/// User, group and name.
type Key = (String, String, String);
type Shared = Arc<tokio::sync::Mutex<Instance>>;
type Done = Result<StatusCode, Refused>;

struct Instances {
    scheme: &'static str,
    all: Mutex<HashMap<Key, Shared>>,
}

pub(super) fn routes(scheme: &'static str) -> Router {
    let of_one = Router::new()
        .route("/", delete(end))
        .route("/subscription", get(subscription).post(subscribe).delete(unsubscribe))
        .route("/assignments", get(assignments).post(assign))
        .route("/offsets", get(offsets).post(commit))
        .route("/positions", post(seek))
        .route("/positions/beginning", post(seek))
        .route("/positions/end", post(seek))
        .route("/records", get(records));
    let routes = Router::new()
        .route("/consumers/{group}", post(create))
        .nest("/consumers/{group}/instances/{name}", of_one);
    routes.with_state(Arc::new(Instances { scheme, all: Mutex::default() }))
}

/// The instance that a path names.
struct Named(OwnedMutexGuard<Instance>, Key);

impl FromRequestParts<Arc<Instances>> for Named {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<Instances>) -> Result<Self, Refused> {
        let unknown = || Refused::new(ErrorCode::ResourceNotFound, "this node has no such consumer instance");
        let (user, Path((group, name))) =
            <(User, Path<_>)>::from_request_parts(parts, state).await.map_err(|_| unknown())?;
        let key = (user.context.principal.as_str().to_owned(), group, name);
        let shared = lock(&state.all).get(&key).cloned().ok_or_else(unknown)?;
        let mut instance = shared.lock_owned().await;
        (instance.used, instance.caller) = (Instant::now(), user.caller);
        Ok(Self(instance, key))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct New {
    name: Option<String>,
    format: Format,
    #[serde(rename = "auto.offset.reset")]
    reset: Option<String>,
    #[serde(rename = "auto.commit.enable")]
    commits: Value,
}

async fn create(
    State(state): State<Arc<Instances>>,
    user: User,
    Path(group): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    Sent(new): Sent<New>,
) -> Reply<Value> {
    Asker::new(&user.broker, &user.context).joins(&group)?;
    let name = new.name.unwrap_or_else(|| format!("rest-consumer-{}", Uuid::new_v4()));
    if crate::topics::name_error(&name).is_some() {
        return Err(Refused::invalid("an instance's name has 1 to 249 letters, digits, '.', '_' and '-'"));
    }
    let reset = match new.reset.as_deref() {
        Some("earliest" | "smallest") => "start",
        Some("latest" | "largest") | None => "end",
        Some(_) => return Err(Refused::invalid("auto.offset.reset is earliest or latest")),
    };
    let key = (user.context.principal.as_str().to_owned(), group.clone(), name.clone());
    let instance = Instance {
        caller: user.caller,
        group,
        format: new.format,
        reset,
        commits: new.commits != "false" && new.commits != false,
        subscription: None,
        member: (Uuid::new_v4().to_string().into(), 0),
        cursors: BTreeMap::new(),
        has_uncommitted: false,
        used: Instant::now(),
    };
    let mut all = lock(&state.all);
    if all.contains_key(&key) {
        return Err(Refused::new(
            ErrorCode::DuplicateResource,
            format!("the group has an instance '{name}' already"),
        ));
    }
    if all.len() >= MOST_INSTANCES {
        return Err(Refused::new(
            ErrorCode::ThrottlingQuotaExceeded,
            format!("this node has {MOST_INSTANCES} instances"),
        ));
    }
    let (instance, instances) =
        (Arc::downgrade(all.entry(key.clone()).or_insert(Arc::new(instance.into()))), Arc::clone(&state));
    tokio::spawn(async move {
        while let ((), Some(instance)) = (tokio::time::sleep(HEARTBEAT).await, instance.upgrade()) {
            let mut instance = instance.lock_owned().await;
            if instance.used.elapsed() > UNUSED {
                // Its client may have died with the last records.
                instance.commits = false;
                end(State(instances), Named(instance, key)).await;
                return;
            }
            // The next request for records finds the error, too.
            let _ = instance.beat().await;
        }
    });
    let base_uri =
        format!("{}://{}{}/instances/{name}", state.scheme, text(&headers, header::HOST), uri.path());
    Ok(Json(json!({"instance_id": name, "base_uri": base_uri})))
}

async fn end(State(state): State<Arc<Instances>>, named: Named) -> StatusCode {
    lock(&state.all).remove(&named.1);
    unsubscribe(named).await
}

async fn unsubscribe(Named(mut instance, _): Named) -> StatusCode {
    instance.leave().await;
    StatusCode::NO_CONTENT
}

async fn subscribe(Named(mut instance, _): Named, Sent(subscription): Sent<Subscription>) -> Done {
    instance.leave().await;
    instance.subscription = Some(subscription);
    instance.beat().await.inspect_err(|_| instance.subscription = None).map(|()| StatusCode::NO_CONTENT)
}

async fn subscription(Named(instance, _): Named) -> Json<Value> {
    Json(json!({"topics": instance.subscription.clone().unwrap_or_default().topics}))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Places {
    #[serde(default, alias = "offsets")]
    partitions: Vec<Place>,
}

#[derive(Deserialize)]
struct Place {
    topic: String,
    partition: i32,
    offset: Option<i64>,
}

impl Place {
    fn offset(&self) -> Result<i64, Refused> {
        self.offset
            .filter(|it| (0..i64::MAX).contains(it))
            .ok_or_else(|| Refused::invalid(format!("{}-{} has no offset", self.topic, self.partition)))
    }
}

async fn assign(Named(mut instance, _): Named, Sent(places): Sent<Places>) -> Done {
    if instance.subscription.is_some() {
        return Err(Refused::new(
            ErrorCode::NonEmptyGroup,
            "an instance with a subscription gets its partitions from its group",
        ));
    }
    let mut wanted = BTreeSet::new();
    for place in places.partitions {
        let topic = find(&instance.caller, &place.topic, false).await?;
        wanted.insert((topic.info.id, partition_of(&topic, place.partition)?));
    }
    instance.commit_by_itself().await;
    instance.assign(wanted).await.map(|()| StatusCode::NO_CONTENT)
}

async fn assignments(Named(instance, _): Named) -> Json<Value> {
    let all = instance.cursors.values().flat_map(|it| {
        it.positions.keys().map(|index| json!({"topic": *it.topic.info.name, "partition": index}))
    });
    Json(json!({"partitions": Value::from_iter(all)}))
}

/// The offsets are those of the last records that were handled. Without any, all that were fetched are committed.
async fn commit(Named(mut instance, _): Named, Sent(places): Sent<Places>) -> Done {
    let mut by_topic: BTreeMap<_, Positions> = BTreeMap::new();
    for place in &places.partitions {
        let topic = find(&instance.caller, &place.topic, false).await?;
        by_topic
            .entry(&place.topic)
            .or_default()
            .insert(partition_of(&topic, place.partition)?, place.offset()? + 1);
    }
    if by_topic.is_empty() {
        instance.commit_all().await?;
    }
    for (topic, positions) in by_topic {
        instance.commit(topic, crate::gateway::groups::without_metadata(&positions)).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn offsets(Named(instance, _): Named, Sent(places): Sent<Places>) -> Reply<Value> {
    let stored = committed(&instance.caller, &instance.group).await?;
    let offsets = places.partitions.iter().filter_map(|Place { topic, partition, .. }| {
        Some(json!({"topic": topic, "partition": partition, "offset": stored.get(topic)?.get(partition)?, "metadata": ""}))
    });
    Ok(Json(json!({"offsets": Value::from_iter(offsets)})))
}

async fn seek(Named(mut instance, _): Named, uri: Uri, Sent(places): Sent<Places>) -> Done {
    let mut cursors = instance.cursors.clone();
    for place in places.partitions {
        let cursor = cursors
            .values_mut()
            .find(|it| *it.topic.info.name == place.topic && it.positions.contains_key(&place.partition));
        let cursor = cursor.ok_or_else(|| {
            Refused::invalid(format!("the instance does not read {}-{}", place.topic, place.partition))
        })?;
        let to = match uri.path().rsplit('/').next() {
            Some("beginning") => "start".to_owned(),
            Some("end") => "end".to_owned(),
            _ => place.offset()?.to_string(),
        };
        cursor.positions.extend(locate(&instance.caller, &cursor.topic, Some(place.partition), &to).await?);
    }
    instance.cursors = cursors;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Poll {
    timeout: Option<u64>,
    max_bytes: Option<usize>,
}

#[derive(Serialize)]
struct Polled {
    topic: String,
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: i32,
    offset: i64,
}

async fn records(Named(mut instance, _): Named, Query(poll): Query<Poll>) -> Result<Response, Refused> {
    let (format, wait) =
        (instance.format, Duration::from_millis(poll.timeout.unwrap_or(1000).min(LONGEST_WAIT_MS)));
    let records = instance.poll(poll.max_bytes.unwrap_or(usize::MAX).clamp(1, BODY_BYTES / 2), wait).await?;
    let records = records.into_iter().map(|it| {
        let (key, value) = (format.write(it.key), format.write(it.value));
        Polled { topic: it.topic.to_string(), key, value, partition: it.partition, offset: it.offset }
    });
    Ok(([(header::CONTENT_TYPE, format.content_type())], Json(Vec::from_iter(records))).into_response())
}
