//! The endpoints with which tools identify a registry.

use alluvium_service::operations::schemas::cluster_id;
use axum::{
    Json, Router,
    http::{HeaderMap, StatusCode, header},
    routing::{get, post},
};
use serde_json::{Value, json};

use crate::{User, admin::pages::text, erased::erased};

pub(super) fn routes() -> Router {
    let version = async || {
        Json(json!({"version": env!("CARGO_PKG_VERSION"), "commitId": alluvium_config::version::commit()}))
    };

    Router::new()
        .route("/", post(root))
        .route("/v1/metadata/id", get(erased(identity)))
        .route("/v1/metadata/version", get(version))
}

/// Responds with an empty object, except to SQS requests.
///
/// An SQS client at the registry's own port must not take the empty response for a success.
async fn root(headers: HeaderMap) -> Result<Json<Value>, StatusCode> {
    let is_sqs =
        headers.contains_key("x-amz-target") || text(&headers, header::AUTHORIZATION).starts_with("AWS4");
    if is_sqs { Err(StatusCode::METHOD_NOT_ALLOWED) } else { Ok(Json(json!({}))) }
}

async fn identity(user: User) -> Json<Value> {
    let clusters = json!({"kafka-cluster": cluster_id(&user), "schema-registry-cluster": "schema-registry"});
    Json(json!({"id": "", "scope": {"path": [], "clusters": clusters}}))
}
