//! Endpoints to pause and resume groups and queues.

use std::time::Duration;

use alluvium_api::{
    UnknownFields,
    pauses::{AwaitedMember, PauseEntry, PauseRequest, PauseState, ResumeRequest, Uncommitted},
};
use alluvium_service::{
    error::ServiceError,
    operations::groups::{
        pauses::{self, Holder, PauseStatus, Pauses, Scope},
        seek,
    },
};
use axum::Json;

use crate::{Reply, User, body::Sent, openapi::routes, parameters::Path};

routes! {
    get "/v1/groups/{group}/pause" => describe_pause,
    post "/v1/groups/{group}/pause" => pause_group,
    post "/v1/groups/{group}/resume" => resume_group,
}

/// The most partitions or pauses in a request. The group setting `paused`, which stores the pauses, holds fewer.
const MAX_ENTRIES: usize = 10_000;

pub(crate) fn pause_entries(pauses: &Pauses) -> Vec<PauseEntry> {
    let entries = pauses.entries().iter().map(|pause| PauseEntry {
        topic: pause.scope.topic().map(str::to_owned),
        partition: pause.scope.partition(),
        until_ms: pause.until_ms,
        unknown: UnknownFields::new(),
    });
    entries.collect()
}

/// Show the pauses of a group or queue, and whether its members have followed them
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}/pause",
    responses((status = 200, body = PauseState), (status = "default", body = crate::Failure))))]
async fn describe_pause(user: User, Path(group): Path<String>) -> Reply<PauseState> {
    Ok(Json(pause_state(&user, &group).await?))
}

/// Keep the consumers of a group or queue from reading, without stopping them
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/pause", request_body = PauseRequest,
    responses((status = 200, body = PauseState), (status = "default", body = crate::Failure))))]
async fn pause_group(
    user: User,
    Path(group): Path<String>,
    Sent(pause): Sent<PauseRequest>,
) -> Reply<PauseState> {
    let until_ms = end_of_pause(&user, &pause)?;
    let scopes = parse_scopes(&pause.partitions)?;
    // `until_ms` is for programs, which add a pause beside others and end it by its entries.
    if pause.duration_ms.is_some()
        && let Some(until_ms) = until_ms
    {
        seek::check_pause_ends(&user, &group, &scopes, until_ms).await?;
    }

    let uncommitted = pause.uncommitted.map(|place| match place {
        Uncommitted::Start => pauses::Uncommitted::Start,
        Uncommitted::End => pauses::Uncommitted::End,
    });
    let added = pauses::pause(&user, &group, scopes, until_ms, uncommitted).await?;

    let mut state = pause_state(&user, &group).await?;
    state.added = added.entries().iter().map(ToString::to_string).collect();
    Ok(Json(state))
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
        None => pauses::resume(&user, &group, parse_scopes(&resume.partitions)?).await?,
        // Ends exactly these pauses, so that others of the same partitions continue.
        Some(entries) if resume.partitions.is_empty() => {
            check_count(&entries)?;
            let entries = entries.join(",").parse().map_err(ServiceError::invalid)?;
            pauses::end(&user, &group, &entries).await?;
        }
        Some(_) => return Err(ServiceError::invalid("give either 'partitions' or 'entries'").into()),
    }

    Ok(Json(pause_state(&user, &group).await?))
}

async fn pause_state(user: &User, group: &str) -> Result<PauseState, ServiceError> {
    // `release` says whether the members have given up the paused partitions.
    let PauseStatus { pauses, release } = pauses::status(user, group).await?;
    Ok(PauseState {
        pauses: pause_entries(&pauses),
        released: release.is_complete,
        waiting_for: release.waiting_for.into_iter().map(awaited_member).collect(),
        without_effect: release.unsupported.map(|protocol| pauses::cannot_be_paused(group, &protocol).reason),
        now_ms: now_ms(user),
        added: Vec::new(),
    })
}

fn awaited_member(Holder { member_id, client_id, client_host }: Holder) -> AwaitedMember {
    AwaitedMember { id: member_id, client: client_id, host: client_host.trim_start_matches('/').to_owned() }
}

/// When the requested pause ends, or `None` if it lasts until the group is resumed.
fn end_of_pause(user: &User, pause: &PauseRequest) -> Result<Option<i64>, ServiceError> {
    if pause.duration_ms.is_some() && pause.until_ms.is_some() {
        return Err(ServiceError::invalid("give either 'duration_ms' or 'until_ms'"));
    }

    let until_ms = match pause.duration_ms {
        Some(duration_ms) => Some(pauses::time_after(user, Duration::from_millis(duration_ms))),
        None => pause.until_ms,
    };
    if until_ms.is_some_and(|until_ms| until_ms <= now_ms(user)) {
        return Err(ServiceError::invalid("the pause would end before it begins"));
    }
    Ok(until_ms)
}

fn now_ms(user: &User) -> i64 {
    pauses::time_after(user, Duration::ZERO)
}

fn parse_scopes(partitions: &[String]) -> Result<Vec<Scope>, ServiceError> {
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
