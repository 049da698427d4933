//! Endpoints for a *return*, which moves topics back to a mirror's source after clients have written to them here.
//!
//! `alluvium mirror return` blocks the topics, gets their final end offsets, copies the new records and the group
//! offsets to the source itself, and then finishes the return.

use alluvium_api::mirrors::returns::{
    MirrorCopiedOffsets, MirrorReturn, MirrorReturnBlock, MirrorReturnEnds, MirrorReturnProducer,
    MirrorReturnSelection, MirrorReturnTopic,
};
use alluvium_service::{
    error::ServiceError,
    operations::mirrors::returns::{self, ReturnProducer, ReturnStep, ReturnTopic},
};
use axum::{Json, http::StatusCode};
use serde::Deserialize;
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

/// List the topics that a return to the mirror's source concerns
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/return", responses((status = 200, body = MirrorReturn), (status = "default", body = crate::Failure))))]
async fn describe_return(user: User, Path(name): Path<String>) -> Reply<MirrorReturn> {
    let topics = returns::describe(&user, &name).await?;
    Ok(Json(MirrorReturn { topics: topics.into_iter().map(to_topic).collect() }))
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

fn parse_ids(ids: &[String]) -> Result<Vec<Uuid>, ServiceError> {
    let parse = |id: &String| {
        id.parse().map_err(|_| ServiceError::invalid(format!("topic_ids: '{id:.40}' is not a UUID")))
    };
    ids.iter().map(parse).collect()
}

fn to_topic(topic: ReturnTopic) -> MirrorReturnTopic {
    MirrorReturnTopic {
        name: topic.name,
        id: topic.id.to_string(),
        state: topic.state.into(),
        partitions: topic.partitions,
        source_id: topic.source_id.to_string(),
        copy_ends: topic.copy_ends,
        stopped_ms: topic.stopped_ms,
        producer: topic.producer.map(|ReturnProducer { id, epoch }| MirrorReturnProducer { id, epoch }),
    }
}
