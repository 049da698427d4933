//! Endpoints that reverse a mirror after a failover, so that this cluster follows the one that took over from it.
//!
//! The first request blocks writes, and finds each partition's *fork*, the offset up to which both logs agree. The
//! client saves the records beyond the forks. The second request has the mirror *adopt* the topics: it truncates them
//! at their forks, and copies from there on.

use alluvium_api::mirrors::reverse::{
    MirrorAdoption, MirrorReversal, MirrorReversalPartition, MirrorReversalTopic, ReversalAction,
};
use alluvium_service::operations::mirrors::reverse::{self, Action, ReversedTopic};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use serde::Deserialize;

use super::{Reply, User, body::Sent, mirrors::parse_initial_settings};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    post "/v1/mirrors/{name}/reverse" => reverse_mirror,
    post "/v1/mirrors/{name}/adopt" => adopt_topics,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ReversalParams {
    /// Only compare the clusters and return the plan.
    dry_run: Option<bool>,
}

/// Create a mirror of the cluster that took over from this one, and block writes to the topics that it will adopt
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/reverse", params(ReversalParams),
    request_body = alluvium_api::mirrors::MirrorSettings,
    responses((status = 200, body = MirrorReversal), (status = "default", body = crate::Failure))))]
async fn reverse_mirror(
    user: User,
    Path(name): Path<String>,
    Query(query): Query<ReversalParams>,
    body: Bytes,
) -> Reply<MirrorReversal> {
    let settings = parse_initial_settings(&body)?;
    let reversal = reverse::reverse(&user, &name, settings, query.dry_run == Some(true)).await?;

    Ok(Json(MirrorReversal {
        source_cluster_id: reversal.source_cluster_id,
        topics: reversal.topics.into_iter().map(to_topic).collect(),
        warnings: reversal.warnings,
    }))
}

/// Start to truncate the blocked topics of a reversed mirror, and to copy what is new
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/adopt", request_body = MirrorAdoption,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn adopt_topics(
    user: User,
    Path(name): Path<String>,
    Sent(adoption): Sent<MirrorAdoption>,
) -> Result<StatusCode, HttpError> {
    reverse::adopt(&user, &name, adoption.ends).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn to_topic(topic: ReversedTopic) -> MirrorReversalTopic {
    let action = match topic.action {
        Action::Adopt => ReversalAction::Adopt,
        Action::Copy => ReversalAction::Copy,
        Action::Continue => ReversalAction::Continue,
    };
    let partitions = topic.partitions.into_iter().map(|partition| MirrorReversalPartition {
        start: partition.start,
        end: partition.end,
        fork: partition.fork,
        unstable: partition.unstable,
        copied_again: partition.is_copied_again,
        missed: partition.missed,
    });

    MirrorReversalTopic { name: topic.name, action, problem: topic.problem, partitions: partitions.collect() }
}
