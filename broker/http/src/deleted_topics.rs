//! Endpoints that undo the deletion of topics and records, or make it final.

use alluvium_api::{
    UnknownFields,
    deleted_topics::{
        DeletedKind, DeletedTopic, DeletedTopics, RemovedRecords, Undelete, UndeletePolicy, Undeletion,
    },
};
use alluvium_service::{error::ServiceError, operations::undelete};
use axum::{Json, http::StatusCode};
use serde::Deserialize;
use uuid::Uuid;

use crate::{
    Reply, User,
    body::Sent,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    get "/v1/deleted-topics" => list_deleted_topics,
    post "/v1/deleted-topics/{id}/undelete" => undelete_topic,
    delete "/v1/deleted-topics/{id}" => purge_deleted_topic,
    get "/v1/undelete-policy" => describe_undelete_policy,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct DeletedParams {
    /// Names, separated by commas. The default is all topics.
    topics: Option<String>,
}

/// List the deleted topics and records that can be undeleted
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/deleted-topics", params(DeletedParams),
    responses((status = 200, body = DeletedTopics), (status = "default", body = crate::Failure))))]
async fn list_deleted_topics(user: User, Query(query): Query<DeletedParams>) -> Reply<DeletedTopics> {
    let names: Vec<_> = query.topics.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    let deleted = undelete::list(&user, &names).await?;
    Ok(Json(DeletedTopics { deleted: deleted.into_iter().map(deleted_topic).collect() }))
}

/// Bring a deleted topic back, or a topic's removed records as another topic
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/deleted-topics/{id}/undelete", request_body = Undelete,
    responses((status = 200, body = Undeletion), (status = "default", body = crate::Failure))))]
async fn undelete_topic(
    user: User,
    Path(id): Path<String>,
    Sent(request): Sent<Undelete>,
) -> Reply<Undeletion> {
    let undeletion =
        undelete::undelete(&user, parse_id(&id)?, request.name.as_deref(), request.accept_loss).await?;
    Ok(Json(Undeletion {
        id: undeletion.id.to_string(),
        name: undeletion.name,
        done: undeletion.is_done,
        missing_dead_letter_topic: undeletion.missing_dead_letter_topic,
    }))
}

/// Erase a deleted topic, or a topic's removed records, from the bucket now
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/deleted-topics/{id}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn purge_deleted_topic(user: User, Path(id): Path<String>) -> Result<StatusCode, HttpError> {
    undelete::purge(&user, parse_id(&id)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Show which deletions can be undone, and for how long
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/undelete-policy",
    responses((status = 200, body = UndeletePolicy), (status = "default", body = crate::Failure))))]
async fn describe_undelete_policy(user: User) -> Reply<UndeletePolicy> {
    let undelete::UndoPolicy { delay_ms, excluded_topics, is_paused } = undelete::policy(&user);
    Ok(Json(UndeletePolicy { delay_ms, excluded_topics, paused: is_paused }))
}

fn deleted_topic(deleted: undelete::Deleted) -> DeletedTopic {
    let kind = match deleted.kind {
        undelete::DeletedKind::Topic => DeletedKind::Topic,
        undelete::DeletedKind::Records => DeletedKind::Records,
        undelete::DeletedKind::Copy => DeletedKind::Copy,
        undelete::DeletedKind::Erasing => DeletedKind::Erasing,
    };
    let removed = deleted.removed.iter().map(|removed| RemovedRecords {
        partition: removed.partition,
        start: removed.start,
        end: removed.end,
        bytes: removed.bytes,
        unknown: UnknownFields::new(),
    });

    DeletedTopic {
        id: deleted.id.to_string(),
        name: deleted.name,
        kind,
        topic_id: deleted.topic_id.to_string(),
        partitions: deleted.partitions,
        deleted_ms: deleted.deleted_ms,
        bytes: deleted.bytes,
        expires_ms: deleted.expires_ms,
        incomplete: deleted.incomplete,
        has_all_groups: deleted.has_all_groups,
        removed: removed.collect(),
        unknown: UnknownFields::new(),
    }
}

fn parse_id(id: &str) -> Result<Uuid, ServiceError> {
    id.parse().map_err(|_| ServiceError::invalid("the id is not a UUID"))
}
