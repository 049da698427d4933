//! Endpoints that reverse a mirror: this cluster follows the one that took over from it, and keeps the records of both.

use std::collections::BTreeMap;

use alluvium_service::operations::mirrors::reverse::{self, Action, ReversedTopic};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent, mirrors::parse_settings};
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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReversal {
    source_cluster_id: String,
    topics: Vec<MirrorReversalTopic>,
    /// What will not work: permissions, settings, groups and users.
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReversalTopic {
    name: String,
    /// `adopt`, `copy` if only the source has the topic, or `continue` if its adoption has begun before.
    action: &'static str,
    /// Why the topic cannot be mirrored. Only a dry run succeeds with one.
    problem: Option<String>,
    /// In the order of their indexes. Empty unless the action is `adopt`.
    partitions: Vec<MirrorReversalPartition>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReversalPartition {
    /// The log start offset here.
    start: i64,
    /// The log end offset here.
    end: i64,
    /// The records from this offset on are only here, and will be truncated.
    fork: i64,
    /// From this offset to `fork`, there are records of transactions that the source has aborted.
    unstable: i64,
    /// Whether the records below `fork` are copied from the source again.
    copied_again: bool,
    /// The offsets from `fork` on that the source has deleted.
    missed: i64,
}

impl From<ReversedTopic> for MirrorReversalTopic {
    fn from(topic: ReversedTopic) -> Self {
        let partitions = topic.partitions.into_iter().map(|partition| MirrorReversalPartition {
            start: partition.start,
            end: partition.end,
            fork: partition.fork,
            unstable: partition.unstable,
            copied_again: partition.is_copied_again,
            missed: partition.missed,
        });
        let action = match topic.action {
            Action::Adopt => "adopt",
            Action::Copy => "copy",
            Action::Continue => "continue",
        };
        Self { name: topic.name, action, problem: topic.problem, partitions: partitions.collect() }
    }
}

/// Create a mirror of the cluster that took over from this one, and block writes to the topics that it will adopt
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/reverse", params(ReversalParams),
    request_body = crate::mirrors::MirrorSettings,
    responses((status = 200, body = MirrorReversal), (status = "default", body = crate::Failure))))]
async fn reverse_mirror(
    user: User,
    Path(name): Path<String>,
    Query(query): Query<ReversalParams>,
    body: Bytes,
) -> Reply<MirrorReversal> {
    let settings = parse_settings(&body)?.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let reversal = reverse::reverse(&user, &name, settings.collect(), query.dry_run == Some(true)).await?;
    Ok(Json(MirrorReversal {
        source_cluster_id: reversal.source_cluster_id,
        topics: reversal.topics.into_iter().map(MirrorReversalTopic::from).collect(),
        warnings: reversal.warnings,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorAdoption {
    /// By topic, the `end` of each partition, up to which you have saved its records. A topic that ends elsewhere stays
    /// blocked.
    ends: BTreeMap<String, Vec<i64>>,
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
