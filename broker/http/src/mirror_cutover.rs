//! Endpoints for the checks before and after a *cutover*, in which clients move from a mirror's source to this cluster.
//! A topic is *stopped* once the mirror has ceased to copy it.

use std::time::Duration;

use alluvium_api::{
    UnknownFields,
    mirrors::cutover::{
        MirrorGoal, MirrorLateWrites, MirrorObstacle, MirrorOffsetChange, MirrorOffsetChanges,
        MirrorReadiness, MirrorRecopy, ObstacleKind,
    },
};
use alluvium_service::{
    error::ServiceError,
    operations::mirrors::{self, Goal, cutover},
};
use axum::Json;

use super::{Reply, User, body::Sent};
use crate::{openapi::routes, parameters::Path};

routes! {
    post "/v1/mirrors/{name}/readiness" => check_mirror_readiness,
    post "/v1/mirrors/{name}/recopy" => recopy_mirror_group,
    get "/v1/mirrors/{name}/late-writes" => count_late_writes,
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

    let mut readiness = MirrorReadiness { obstacles: Vec::new(), warnings: Vec::new() };
    for obstacle in obstacles {
        match to_kind(obstacle.kind) {
            None => readiness.warnings.push(obstacle.reason),
            Some(kind) => readiness.obstacles.push(MirrorObstacle {
                kind,
                topics: obstacle.topics,
                partition: obstacle.partition,
                group: obstacle.group,
                reason: obstacle.reason,
                unknown: UnknownFields::new(),
            }),
        }
    }
    Ok(Json(readiness))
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
        unknown: UnknownFields::new(),
    });
    Ok(Json(MirrorOffsetChanges { changes: changes.collect() }))
}

/// Ask the source for writes to topics that are stopped here
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/late-writes",
    responses((status = 200, body = MirrorLateWrites), (status = "default", body = crate::Failure))))]
async fn count_late_writes(user: User, Path(name): Path<String>) -> Reply<MirrorLateWrites> {
    Ok(Json(MirrorLateWrites { topics: cutover::late_writes(&user, &name).await? }))
}

/// Returns `None` for a warning, which a cutover does not wait for.
fn to_kind(kind: mirrors::ObstacleKind) -> Option<ObstacleKind> {
    Some(match kind {
        mirrors::ObstacleKind::Source => ObstacleKind::Source,
        mirrors::ObstacleKind::ExcludedTopic => ObstacleKind::ExcludedTopic,
        mirrors::ObstacleKind::MissingTopic => ObstacleKind::MissingTopic,
        mirrors::ObstacleKind::UncopiedGroup => ObstacleKind::UncopiedGroup,
        mirrors::ObstacleKind::MovedGroup => ObstacleKind::MovedGroup,
        mirrors::ObstacleKind::BehindStart => ObstacleKind::BehindStart,
        mirrors::ObstacleKind::Failed => ObstacleKind::Failed,
        mirrors::ObstacleKind::ActiveGroup => ObstacleKind::ActiveGroup,
        mirrors::ObstacleKind::OpenTransaction => ObstacleKind::OpenTransaction,
        mirrors::ObstacleKind::Writes => ObstacleKind::Writes,
        mirrors::ObstacleKind::Lag => ObstacleKind::Lag,
        mirrors::ObstacleKind::Offsets => ObstacleKind::Offsets,
        mirrors::ObstacleKind::Warning => return None,
    })
}
