//! Confluent's Schema Registry API: its routes, its content type and its errors. `deploy/manual/guides/schemas.md` is the
//! manual.
//!
//! `request` reads the requests. `subjects`, `schemas`, `settings` and `server` have the endpoints.

mod request;
mod schemas;
mod server;
mod settings;
mod subjects;

use alluvium_api::registry::RegistryFailure;
use alluvium_schemas::registry::RegistryError;
use alluvium_service::operations::schemas::SchemaError;
use axum::{
    Json, Router,
    extract::Request,
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get},
};
use serde_json::Value;

use crate::{
    admin::pages::text,
    failure::{HttpError, status_of},
};

/// The first segments of the API's paths.
const ROOTS: [&str; 7] =
    ["/subjects", "/schemas", "/compatibility", "/config", "/mode", "/contexts", "/associations"];
pub(super) const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// Room for a schema of the largest size, in a JSON string with escapes.
pub(super) const BODY_BYTES: usize = 4 << 20;
/// The error code for a request that the client should retry.
const UNAVAILABLE: u32 = 50301;

/// Whether the path belongs to this API.
pub(super) fn has_path(path: &str) -> bool {
    let mut remainders = ROOTS.iter().filter_map(|root| path.strip_prefix(root));
    remainders.any(|rest| rest.is_empty() || rest.starts_with('/'))
}

crate::openapi::routes! {
    subjects,
}

pub(super) fn routes() -> Router {
    // Confluent's serializers call the API `/associations`, which is not implemented. They go on after this response.
    let no_associations = any(async || error_response(StatusCode::NOT_FOUND, 404, "HTTP 404 Not Found"));

    Router::new()
        .merge(subjects::routes())
        .merge(schemas::routes())
        .merge(server::routes())
        .merge(settings::routes())
        // A context is a namespace of subjects. Only the default one, `.`, exists here.
        .route("/contexts", get(async || Json(["."])))
        .route("/associations", no_associations.clone())
        .route("/associations/{*rest}", no_associations)
        .route_layer(middleware::from_fn(set_content_type))
}

/// Gives JSON responses the registry's own content type, unless the client accepts only plain JSON.
async fn set_content_type(request: Request, next: Next) -> Response {
    let accepted = text(request.headers(), header::ACCEPT);
    let wants_plain_json = accepted.contains("application/json") && !accepted.contains("schemaregistry");

    let mut response = next.run(request).await;
    if !wants_plain_json
        && let Some(content_type) = response.headers_mut().get_mut(header::CONTENT_TYPE)
        && *content_type == "application/json"
    {
        *content_type = HeaderValue::from_static(CONTENT_TYPE);
    }
    response
}

type Reply = Result<Json<Value>, Rejection>;

/// An error, which becomes a response with Confluent's error code.
struct Rejection(SchemaError);

impl<E: Into<SchemaError>> From<E> for Rejection {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        match self.0 {
            SchemaError::Registry(RegistryError { code, message, .. }) => {
                let status = StatusCode::from_u16(code.status()).unwrap_or(StatusCode::BAD_REQUEST);
                error_response(status, code.0, &message)
            }
            // Clients take 404 for a missing subject, but here it is the registry's topic that a node does not know yet.
            SchemaError::Service(error)
                if error.error.is_retriable() && status_of(error.error) == StatusCode::NOT_FOUND =>
            {
                error_response(StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE, &error.reason)
            }
            SchemaError::Service(error) => HttpError(error).into_response(),
        }
    }
}

fn error_response(status: StatusCode, error_code: u32, message: &str) -> Response {
    (status, Json(RegistryFailure { error_code, message: message.to_owned() })).into_response()
}
