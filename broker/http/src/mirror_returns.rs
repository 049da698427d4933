//! Endpoints for the return of topics to a mirror's source. `alluvium mirror return` uses them, and copies the records.

use std::collections::BTreeMap;

use alluvium_service::{
    error::ServiceError,
    operations::mirrors::returns::{self, ReturnProducer, ReturnStep, ReturnTopic},
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Reply, User, body::Sent};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    get "/v1/mirrors/{name}/return" => describe_return,
    post "/v1/mirrors/{name}/return/block" => block_return,
    post "/v1/mirrors/{name}/return/ends" => confirm_return,
    post "/v1/mirrors/{name}/return/finish" => finish_return,
    post "/v1/mirrors/{name}/return/cancel" => cancel_return,
    get "/v1/mirrors/{name}/return/copied-offsets" => list_copied_offsets,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReturn {
    topics: Vec<MirrorReturnTopic>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReturnTopic {
    name: String,
    /// The topic's ID in this cluster, as a UUID.
    id: String,
    /// The state in the mirror's status, or `local` for a topic that matches the mirror's patterns and was created here,
    /// or `excluded` for a stopped one that matches `topics.exclude`.
    state: &'static str,
    partitions: usize,
    /// The topic's ID at the source. All zeros if it is unknown.
    source_id: String,
    /// Where the copy of each partition ends. Partitions that were created here have no entry.
    copy_ends: Vec<i64>,
    /// When the topic became writable; 0 if that is unknown.
    stopped_ms: i64,
    /// Null until the topic is first blocked.
    producer: Option<MirrorReturnProducer>,
}

/// The idempotent producer that appends the records at the source.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorReturnProducer {
    /// The producer ID that the source has assigned.
    id: i64,
    /// Its epoch.
    epoch: i16,
}

impl From<ReturnTopic> for MirrorReturnTopic {
    fn from(topic: ReturnTopic) -> Self {
        Self {
            name: topic.name,
            id: topic.id.to_string(),
            state: topic.state,
            partitions: topic.partitions,
            source_id: topic.source_id.to_string(),
            copy_ends: topic.copy_ends,
            stopped_ms: topic.stopped_ms,
            producer: topic.producer.map(|ReturnProducer { id, epoch }| MirrorReturnProducer { id, epoch }),
        }
    }
}

/// List the topics that a return to the mirror's source concerns
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/return", responses((status = 200, body = MirrorReturn), (status = "default", body = crate::Failure))))]
async fn describe_return(user: User, Path(name): Path<String>) -> Reply<MirrorReturn> {
    let topics = returns::describe(&user, &name).await?;
    Ok(Json(MirrorReturn { topics: topics.into_iter().map(MirrorReturnTopic::from).collect() }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorReturnBlock {
    /// The topics' IDs in this cluster.
    topic_ids: Vec<String>,
    /// A topic that already has a producer keeps it.
    producer: MirrorReturnProducer,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorReturnSelection {
    /// The topics' IDs in this cluster.
    topic_ids: Vec<String>,
}

fn parse_ids(ids: &[String]) -> Result<Vec<Uuid>, ServiceError> {
    let parse = |id: &String| {
        id.parse().map_err(|_| ServiceError::invalid(format!("topic_ids: '{id:.40}' is not a UUID")))
    };
    ids.iter().map(parse).collect()
}

/// Reject writes to topics, and keep their records, for a return to the mirror's source
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/return/block", request_body = MirrorReturnBlock,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn block_return(
    user: User,
    Path(name): Path<String>,
    Sent(block): Sent<MirrorReturnBlock>,
) -> Result<StatusCode, HttpError> {
    let producer = ReturnProducer { id: block.producer.id, epoch: block.producer.epoch };
    returns::change(&user, &name, parse_ids(&block.topic_ids)?, ReturnStep::Block(producer)).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorReturnEnds {
    /// The end offsets of each topic's partitions. They are complete and final if `waiting_for` is null.
    ends: BTreeMap<String, Vec<i64>>,
    /// Why the request must be repeated.
    waiting_for: Option<String>,
}

/// Abort the open transactions of blocked topics, and get their final end offsets from the leaders
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/return/ends", request_body = MirrorReturnSelection,
    responses((status = 200, body = MirrorReturnEnds), (status = "default", body = crate::Failure))))]
async fn confirm_return(
    user: User,
    Path(name): Path<String>,
    Sent(selection): Sent<MirrorReturnSelection>,
) -> Reply<MirrorReturnEnds> {
    let found = returns::final_ends(&user, &name, parse_ids(&selection.topic_ids)?).await?;
    Ok(Json(MirrorReturnEnds { ends: found.ends, waiting_for: found.waiting_for }))
}

/// Mark blocked topics as returned, after their records and group offsets have been copied
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/return/finish", request_body = MirrorReturnSelection,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn finish_return(
    user: User,
    Path(name): Path<String>,
    Sent(selection): Sent<MirrorReturnSelection>,
) -> Result<StatusCode, HttpError> {
    returns::change(&user, &name, parse_ids(&selection.topic_ids)?, ReturnStep::Finish).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Make returning or returned topics writable again
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/return/cancel", request_body = MirrorReturnSelection,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn cancel_return(
    user: User,
    Path(name): Path<String>,
    Sent(selection): Sent<MirrorReturnSelection>,
) -> Result<StatusCode, HttpError> {
    returns::change(&user, &name, parse_ids(&selection.topic_ids)?, ReturnStep::Cancel).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct CopiedOffsetsParams {
    /// The consumer group.
    group: String,
    /// The topic's name.
    topic: String,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorCopiedOffsets {
    /// The partitions in which no consumer has committed here since.
    partitions: Vec<i32>,
}

/// List the partitions in which a group's offset is still the one that a mirror has copied
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/return/copied-offsets", params(CopiedOffsetsParams),
    responses((status = 200, body = MirrorCopiedOffsets), (status = "default", body = crate::Failure))))]
async fn list_copied_offsets(
    user: User,
    Path(name): Path<String>,
    Query(query): Query<CopiedOffsetsParams>,
) -> Reply<MirrorCopiedOffsets> {
    let partitions = returns::copied_offsets(&user, &name, query.topic, query.group).await?;
    Ok(Json(MirrorCopiedOffsets { partitions }))
}
