//! Endpoints that undo the deletion of topics and records, or make it final.

use alluvium_service::{
    error::ServiceError,
    operations::undelete::{self, DeletedKind},
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};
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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeletedTopics {
    deleted: Vec<DeletedTopic>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeletedTopic {
    /// For an undelete or a purge.
    id: String,
    name: String,
    /// `topic`; `records`, which a trim or a lowered retention has removed; `copy` of such records, by an undelete that
    /// has not ended; or `erasing`, if a purge has not.
    kind: &'static str,
    /// The ID that the topic had, or has.
    topic_id: String,
    partitions: usize,
    /// Null for records.
    deleted_ms: Option<i64>,
    /// When the first of it may leave the bucket.
    expires_ms: i64,
    /// The partitions whose last records may not have been uploaded.
    incomplete: Vec<i32>,
    /// Whether the offsets of all its groups were saved.
    has_all_groups: bool,
    /// For records.
    removed: Vec<RemovedRecords>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RemovedRecords {
    partition: i32,
    start: i64,
    /// The offset after the last record.
    end: i64,
    bytes: u64,
}

impl From<undelete::Deleted> for DeletedTopic {
    fn from(deleted: undelete::Deleted) -> Self {
        let kind = match deleted.kind {
            DeletedKind::Topic => "topic",
            DeletedKind::Records => "records",
            DeletedKind::Copy => "copy",
            DeletedKind::Erasing => "erasing",
        };
        let removed = deleted.removed.iter().map(|removed| RemovedRecords {
            partition: removed.partition,
            start: removed.start,
            end: removed.end,
            bytes: removed.bytes,
        });
        Self {
            id: deleted.id.to_string(),
            name: deleted.name,
            kind,
            topic_id: deleted.topic_id.to_string(),
            partitions: deleted.partitions,
            deleted_ms: deleted.deleted_ms,
            expires_ms: deleted.expires_ms,
            incomplete: deleted.incomplete,
            has_all_groups: deleted.has_all_groups,
            removed: removed.collect(),
        }
    }
}

fn parse_id(id: &str) -> Result<Uuid, ServiceError> {
    id.parse().map_err(|_| ServiceError::invalid("the id is not a UUID"))
}

/// List the deleted topics and records that can be undeleted
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/deleted-topics", params(DeletedParams),
    responses((status = 200, body = DeletedTopics), (status = "default", body = crate::Failure))))]
async fn list_deleted_topics(user: User, Query(query): Query<DeletedParams>) -> Reply<DeletedTopics> {
    let names: Vec<_> = query.topics.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    let deleted = undelete::list(&user, &names).await?;
    Ok(Json(DeletedTopics { deleted: deleted.into_iter().map(DeletedTopic::from).collect() }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Undelete {
    /// The name of the new topic. The default is the old name.
    name: Option<String>,
    /// Leave out the records of objects that the bucket has lost, instead of failing.
    #[serde(default)]
    accept_loss: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Undeletion {
    /// It differs from the request's if records are copied.
    id: String,
    name: String,
    /// While this is false, repeat the request with this `id`, on any node.
    done: bool,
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
    Ok(Json(Undeletion { id: undeletion.id.to_string(), name: undeletion.name, done: undeletion.is_done }))
}

/// Erase a deleted topic, or a topic's removed records, from the bucket now
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/deleted-topics/{id}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn purge_deleted_topic(user: User, Path(id): Path<String>) -> Result<StatusCode, HttpError> {
    undelete::purge(&user, parse_id(&id)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct UndeletePolicy {
    /// For how long a deletion can be undone. Null if all are final, because the cluster writes no bucket.
    delay_ms: Option<i64>,
    /// The topics whose deletion is final, because they are not in the bucket.
    excluded_topics: Vec<String>,
    /// Whether uploads are paused. A deletion then loses what is not in the bucket yet.
    paused: bool,
}

/// Show which deletions can be undone, and for how long
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/undelete-policy",
    responses((status = 200, body = UndeletePolicy), (status = "default", body = crate::Failure))))]
async fn describe_undelete_policy(user: User) -> Reply<UndeletePolicy> {
    let undelete::UndoPolicy { delay_ms, excluded_topics, is_paused } = undelete::policy(&user);
    Ok(Json(UndeletePolicy { delay_ms, excluded_topics, paused: is_paused }))
}
