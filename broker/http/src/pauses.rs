//! Endpoints to pause and resume groups and queues.

use std::time::Duration;

use alluvium_service::{
    error::ServiceError,
    operations::groups::pauses::{self, Holder, PauseStatus, Pauses, Scope, Uncommitted},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use crate::{Reply, User, body::Sent, openapi::routes, parameters::Path};

routes! {
    get "/v1/groups/{group}/pause" => describe_pause,
    post "/v1/groups/{group}/pause" => pause_group,
    post "/v1/groups/{group}/resume" => resume_group,
}

/// More than the setting `paused` can hold.
const MAX_ENTRIES: usize = 10_000;

/// One pause of a group or queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct PauseEntry {
    /// Null for all topics.
    topic: Option<String>,
    /// Null for all partitions.
    partition: Option<i32>,
    /// When the pause ends; null if it lasts until the group is resumed.
    until_ms: Option<i64>,
}

impl PauseEntry {
    pub(super) fn list(pauses: &Pauses) -> Vec<Self> {
        let entries = pauses.entries().iter().map(|pause| Self {
            topic: pause.scope.topic().map(str::to_owned),
            partition: pause.scope.partition(),
            until_ms: pause.until_ms,
        });
        entries.collect()
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct PauseState {
    /// The pauses that are in effect.
    pauses: Vec<PauseEntry>,
    /// Whether there is a pause, and the members have committed and given up every paused partition.
    released: bool,
    /// The members that have yet to do so.
    waiting_for: Vec<AwaitedMember>,
    /// Why the members cannot be paused, if so.
    without_effect: Option<String>,
    /// The broker's clock, by which pauses end.
    now_ms: i64,
    /// The entries that this request has added. Resume with them as `entries`, to end only these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    added: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AwaitedMember {
    id: String,
    client: String,
    host: String,
}

impl From<Holder> for AwaitedMember {
    fn from(Holder { member_id, client_id, client_host }: Holder) -> Self {
        Self { id: member_id, client: client_id, host: client_host.trim_start_matches('/').to_owned() }
    }
}

/// Show the pauses of a group or queue, and whether its members have followed them
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}/pause",
    responses((status = 200, body = PauseState), (status = "default", body = crate::Failure))))]
async fn describe_pause(user: User, Path(group): Path<String>) -> Reply<PauseState> {
    let PauseStatus { pauses, release } = pauses::status(&user, &group).await?;
    Ok(Json(PauseState {
        pauses: PauseEntry::list(&pauses),
        released: release.is_complete,
        waiting_for: release.waiting_for.into_iter().map(AwaitedMember::from).collect(),
        without_effect: release
            .unsupported
            .map(|protocol| pauses::cannot_be_paused(&group, &protocol).reason),
        now_ms: pauses::time_after(&user, Duration::ZERO),
        added: Vec::new(),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct PauseRequest {
    /// Each is `TOPIC` or `TOPIC:PARTITION`. Without any, everything is paused.
    #[serde(default, deserialize_with = "crate::body::bounded")]
    partitions: Vec<String>,
    /// The pause ends after this time. Without it and `until_ms`, it lasts until the group is resumed.
    duration_ms: Option<u64>,
    /// The pause ends at this time. Unlike a request with a duration, one with this adds no second entry if it is repeated.
    until_ms: Option<i64>,
    /// Where a running group continues in partitions that have records but no committed offset: `start` skips nothing, and
    /// `end` skips what it has not read yet. It is required only if there are such partitions.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    uncommitted: Option<Uncommitted>,
}

/// Keep the consumers of a group or queue from reading, without stopping them
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/pause", request_body = PauseRequest,
    responses((status = 200, body = PauseState), (status = "default", body = crate::Failure))))]
async fn pause_group(
    user: User,
    Path(group): Path<String>,
    Sent(pause): Sent<PauseRequest>,
) -> Reply<PauseState> {
    let until_ms = match (pause.duration_ms, pause.until_ms) {
        (Some(_), Some(_)) => {
            return Err(ServiceError::invalid("give either 'duration_ms' or 'until_ms'").into());
        }
        (Some(duration_ms), None) => Some(pauses::time_after(&user, Duration::from_millis(duration_ms))),
        (None, until_ms) => until_ms,
    };
    if until_ms.is_some_and(|until_ms| until_ms <= pauses::time_after(&user, Duration::ZERO)) {
        return Err(ServiceError::invalid("the pause would end before it begins").into());
    }

    let added = pauses::pause(&user, &group, scopes(&pause.partitions)?, until_ms, pause.uncommitted).await?;
    let Json(state) = describe_pause(user, Path(group)).await?;
    Ok(Json(PauseState { added: added.entries().iter().map(ToString::to_string).collect(), ..state }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct ResumeRequest {
    /// Each is `TOPIC` or `TOPIC:PARTITION`. Without these and `entries`, everything is resumed.
    #[serde(default, deserialize_with = "crate::body::bounded")]
    partitions: Vec<String>,
    /// Ends only these entries, from the `added` of a pause. Other pauses of the same partitions continue.
    entries: Option<Vec<String>>,
}

/// Let the consumers of a paused group or queue read again
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/resume", request_body = ResumeRequest,
    responses((status = 200, body = PauseState), (status = "default", body = crate::Failure))))]
async fn resume_group(
    user: User,
    Path(group): Path<String>,
    Sent(resume): Sent<ResumeRequest>,
) -> Reply<PauseState> {
    match resume.entries {
        None => pauses::resume(&user, &group, scopes(&resume.partitions)?).await?,
        Some(entries) if resume.partitions.is_empty() => {
            check_count(&entries)?;
            let entries = entries.join(",").parse().map_err(ServiceError::invalid)?;
            pauses::end(&user, &group, &entries).await?;
        }
        Some(_) => return Err(ServiceError::invalid("give either 'partitions' or 'entries'").into()),
    }
    describe_pause(user, Path(group)).await
}

fn scopes(partitions: &[String]) -> Result<Vec<Scope>, ServiceError> {
    check_count(partitions)?;
    partitions.iter().map(|text| text.parse().map_err(ServiceError::invalid)).collect()
}

fn check_count(entries: &[String]) -> Result<(), ServiceError> {
    if entries.len() > MAX_ENTRIES {
        let reason = format!("at most {MAX_ENTRIES} partitions can be named: name whole topics instead");
        return Err(ServiceError::invalid(reason));
    }
    Ok(())
}
