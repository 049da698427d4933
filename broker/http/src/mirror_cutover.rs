//! Endpoints for the checks before and after a mirror's cutover.

use std::{collections::BTreeMap, time::Duration};

use alluvium_service::{
    error::ServiceError,
    operations::mirrors::{Goal, ObstacleKind, cutover},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent};
use crate::{openapi::routes, parameters::Path};

routes! {
    post "/v1/mirrors/{name}/readiness" => check_mirror_readiness,
    post "/v1/mirrors/{name}/recopy" => recopy_mirror_group,
    get "/v1/mirrors/{name}/late-writes" => count_late_writes,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorGoal {
    /// Check that these groups have no members at the source, and the same offsets here.
    #[serde(default)]
    groups: Vec<String>,
    /// Check a promotion of these topics, or of the whole mirror if the list is empty. With neither field, check that every
    /// topic has caught up and the group offsets are current.
    promote: Option<Vec<String>>,
    /// Accept a reading of the source that began this long ago. A client that polls passes the time since its first request.
    #[serde(default)]
    max_age_ms: u64,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReadiness {
    /// Empty if the goal is reached. Those that need an operator come first.
    obstacles: Vec<MirrorObstacle>,
    /// What a promotion would not wait for, and the operator should know.
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorObstacle {
    /// `source`, `excluded_topic`, `missing_topic`, `uncopied_group`, `moved_group`, `behind_start`, `failed`,
    /// `active_group`, `open_transaction`, `writes`, `lag` or `offsets`.
    kind: &'static str,
    topics: Vec<String>,
    partition: Option<i32>,
    group: Option<String>,
    reason: String,
}

/// List what a cutover would wait for, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/readiness", request_body = MirrorGoal,
    responses((status = 200, body = MirrorReadiness), (status = "default", body = crate::Failure))))]
async fn check_mirror_readiness(
    user: User,
    Path(name): Path<String>,
    Sent(request): Sent<MirrorGoal>,
) -> Reply<MirrorReadiness> {
    let goal = match request.promote {
        None if request.groups.is_empty() => Goal::CaughtUp,
        None => Goal::Groups(request.groups),
        Some(topics) if request.groups.is_empty() => Goal::Promotion(topics),
        Some(_) => return Err(ServiceError::invalid("pass either 'groups' or 'promote'").into()),
    };
    let obstacles = cutover::obstacles(&user, &name, goal, Duration::from_millis(request.max_age_ms)).await?;
    let (warnings, obstacles): (Vec<_>, Vec<_>) =
        obstacles.into_iter().partition(|obstacle| obstacle.kind == ObstacleKind::Warning);
    let warnings = warnings.into_iter().map(|warning| warning.reason).collect();
    let obstacles = obstacles.into_iter().map(|obstacle| MirrorObstacle {
        kind: obstacle.kind.name(),
        topics: obstacle.topics,
        partition: obstacle.partition,
        group: obstacle.group,
        reason: obstacle.reason,
    });
    Ok(Json(MirrorReadiness { obstacles: obstacles.collect(), warnings }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorRecopy {
    group: String,
    /// Only list the changes.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorOffsetChanges {
    changes: Vec<MirrorOffsetChange>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorOffsetChange {
    topic: String,
    partition: i32,
    /// The group's offset in this cluster, before the change.
    here: Option<i64>,
    source: i64,
}

/// Replace the offsets that a group has committed here with the source's
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/recopy", request_body = MirrorRecopy,
    responses((status = 200, body = MirrorOffsetChanges), (status = "default", body = crate::Failure))))]
async fn recopy_mirror_group(
    user: User,
    Path(name): Path<String>,
    Sent(request): Sent<MirrorRecopy>,
) -> Reply<MirrorOffsetChanges> {
    let changes = cutover::recopy(&user, &name, &request.group, request.dry_run).await?;
    let changes = changes.into_iter().map(|change| MirrorOffsetChange {
        topic: change.topic,
        partition: change.partition,
        here: change.here,
        source: change.source,
    });
    Ok(Json(MirrorOffsetChanges { changes: changes.collect() }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorLateWrites {
    /// For each stopped topic, how many offsets the source has beyond the copy. Null if a partition cannot be checked.
    topics: BTreeMap<String, Option<i64>>,
}

/// Ask the source for writes to topics that are stopped here
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/late-writes",
    responses((status = 200, body = MirrorLateWrites), (status = "default", body = crate::Failure))))]
async fn count_late_writes(user: User, Path(name): Path<String>) -> Reply<MirrorLateWrites> {
    Ok(Json(MirrorLateWrites { topics: cutover::late_writes(&user, &name).await? }))
}
