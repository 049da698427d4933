//! Creates, finds and deletes the consumer instances of this node. An instance is a consumer that the node runs for a
//! REST Proxy client, and is visible only to the user who created it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::connections::per_user_limit,
    error::ServiceError,
    lock,
    memory::Share,
    operations::groups::{authorize_join, name_error},
};
use axum::{
    Json,
    extract::{FromRequestParts, State},
    http::{HeaderMap, StatusCode, Uri, header, request::Parts},
};
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    time::Instant,
};
use uuid::Uuid;

use super::{
    format::Format,
    instance::{Instance, JOIN_EPOCH},
};
use crate::{Reply, User, admin::pages::text, body::Sent, failure::HttpError, parameters::Path};

const MAX_INSTANCES: usize = 10_000;
/// Approximate memory used by a consumer instance.
const INSTANCE_BYTES: usize = 2 << 10;
/// A consumer instance is deleted after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq, Eq, Hash)]
struct InstanceKey {
    user: String,
    group: String,
    name: String,
}

impl InstanceKey {
    fn new(user: &User, group: String, name: String) -> Self {
        Self { user: user.context.principal.as_str().to_owned(), group, name }
    }
}

pub(super) struct Instances {
    /// For the URLs of the instances.
    scheme: &'static str,
    all: Mutex<HashMap<InstanceKey, Arc<AsyncMutex<Instance>>>>,
}

impl Instances {
    pub(super) fn new(scheme: &'static str) -> Self {
        Self { scheme, all: Mutex::default() }
    }

    /// Adds an instance, unless its name is taken or there are too many.
    fn insert(
        &self,
        key: &InstanceKey,
        instance: Instance,
    ) -> Result<Weak<AsyncMutex<Instance>>, ServiceError> {
        let mut all = lock(&self.all);
        if all.contains_key(key) {
            let reason = format!("the group already has an instance '{}'", key.name);
            return Err(ServiceError::new(ErrorCode::DuplicateResource, reason));
        }

        let max_per_user = per_user_limit(MAX_INSTANCES);
        let is_user_at_limit = || {
            !instance.caller.context.principal.is_anonymous()
                && all.len() >= max_per_user
                && all.keys().filter(|other| other.user == key.user).count() >= max_per_user
        };
        if all.len() >= MAX_INSTANCES || is_user_at_limit() {
            let reason =
                format!("a node allows at most {MAX_INSTANCES} instances, and {max_per_user} per user");
            return Err(ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, reason));
        }

        let instance = Arc::new(AsyncMutex::new(instance));
        let weak = Arc::downgrade(&instance);
        all.insert(key.clone(), instance);
        Ok(weak)
    }
}

/// Extractor that looks up and locks the consumer instance in the request path.
pub(super) struct LockedInstance {
    pub(super) instance: OwnedMutexGuard<Instance>,
    key: InstanceKey,
}

impl FromRequestParts<Arc<Instances>> for LockedInstance {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<Instances>) -> Result<Self, HttpError> {
        let unknown =
            || ServiceError::new(ErrorCode::ResourceNotFound, "this node has no such consumer instance");
        let (user, Path((group, name))) =
            <(User, Path<_>)>::from_request_parts(parts, state).await.map_err(|_| unknown())?;

        let key = InstanceKey::new(&user, group, name);
        let shared = lock(&state.all).get(&key).cloned().ok_or_else(unknown)?;

        let mut instance = shared.lock_owned().await;
        instance.last_used = Instant::now();
        instance.caller = user.caller;
        Ok(Self { instance, key })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NewInstance {
    id: Option<String>,
    name: Option<String>,
    format: Option<String>,
    #[serde(rename = "auto.offset.reset")]
    reset: Option<String>,
    #[serde(rename = "auto.commit.enable")]
    auto_commit: Option<Box<RawValue>>,
}

pub(super) async fn create(
    State(instances): State<Arc<Instances>>,
    user: User,
    Path(group): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    Sent(new): Sent<NewInstance>,
) -> Reply<Value> {
    authorize_join(&user, &group)?;

    let name = new.id.or(new.name).unwrap_or_else(|| format!("rest-consumer-{}", Uuid::new_v4()));
    if name_error(&name).is_some() {
        let reason = "an instance name must consist of 1 to 249 letters, digits, '.', '_' and '-'";
        return Err(ServiceError::invalid(reason).into());
    }
    let reset = parse_reset(new.reset.as_deref())?;
    let auto_commits = parse_auto_commit(new.auto_commit.as_deref())?;

    let key = InstanceKey::new(&user, group.clone(), name.clone());
    let mut memory = user.budget().charge(0);
    memory.grow(INSTANCE_BYTES + 3 * group.len()).await?;

    let instance = Instance {
        caller: user.caller,
        group,
        format: Format::named(new.format.as_deref())?,
        reset,
        auto_commits,
        memory: None,
        subscription: None,
        member_id: Uuid::new_v4().to_string().into(),
        member_epoch: JOIN_EPOCH,
        cursors: BTreeMap::new(),
        has_uncommitted: false,
        last_used: Instant::now(),
    };
    let instance = instances.insert(&key, instance)?;
    tokio::spawn(keep_alive(Arc::clone(&instances), key, instance, memory));

    let host = text(&headers, header::HOST);
    let base_uri = format!("{}://{host}{}/instances/{name}", instances.scheme, uri.path());
    Ok(Json(json!({"instance_id": name, "base_uri": base_uri})))
}

pub(super) async fn close(
    State(instances): State<Arc<Instances>>,
    LockedInstance { mut instance, key }: LockedInstance,
) -> StatusCode {
    lock(&instances.all).remove(&key);
    instance.leave().await;
    StatusCode::NO_CONTENT
}

/// Sends the heartbeats of an instance, and holds its memory, until it is closed or has been idle for too long.
async fn keep_alive(
    instances: Arc<Instances>,
    key: InstanceKey,
    instance: Weak<AsyncMutex<Instance>>,
    _memory: Share,
) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let Some(instance) = instance.upgrade() else { return };
        let mut instance = instance.lock_owned().await;

        if instance.last_used.elapsed() > IDLE_TIMEOUT {
            // Do not auto-commit: the client may have died before processing the last records.
            instance.auto_commits = false;
            close(State(instances), LockedInstance { instance, key }).await;
            return;
        }

        // Ignore the error here; the client's next poll will report it.
        let _ = instance.heartbeat().await;
    }
}

fn parse_reset(setting: Option<&str>) -> Result<&'static str, ServiceError> {
    match setting.map(str::to_ascii_lowercase).as_deref() {
        Some("earliest" | "smallest") => Ok("start"),
        Some("latest" | "largest") | None => Ok("end"),
        Some(_) => Err(ServiceError::invalid("auto.offset.reset must be earliest or latest")),
    }
}

/// Parses a boolean that clients may also send as a string. The default is true.
fn parse_auto_commit(setting: Option<&RawValue>) -> Result<bool, ServiceError> {
    let Some(setting) = setting else { return Ok(true) };
    match setting.get().trim_matches('"').trim().to_ascii_lowercase().as_str() {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(ServiceError::invalid("auto.commit.enable must be true or false")),
    }
}
