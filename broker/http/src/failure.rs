//! Maps errors to HTTP status codes and JSON bodies.

use alluvium_protocol::ErrorCode;
use alluvium_service::error::ServiceError;
use axum::{
    Extension, Json,
    body::to_bytes,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;
use serde_json::json;

/// The last two digits of a REST Proxy error code, for cases where the Kafka error code does not determine them.
#[derive(Clone, Copy)]
pub(super) struct Detail(pub(super) u32);

/// An error response.
#[derive(Clone, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Failure {
    /// The name of the Kafka error code.
    error: &'static str,
    /// A human-readable description of the error.
    message: String,
}

impl From<ServiceError> for Failure {
    fn from(rejected: ServiceError) -> Self {
        Self { error: rejected.error.name(), message: rejected.reason }
    }
}

/// Error details, present only if part of the request failed.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Cause {
    /// The name of the Kafka error code.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'static str>,
    /// A human-readable description of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
}

impl From<Option<ServiceError>> for Cause {
    fn from(rejected: Option<ServiceError>) -> Self {
        let (error, message) = rejected.map(|it| (it.error.name(), it.reason)).unzip();
        Self { error, message }
    }
}

pub(super) fn status_of(error: ErrorCode) -> StatusCode {
    use ErrorCode as E;
    match error {
        E::SaslAuthenticationFailed => StatusCode::UNAUTHORIZED,
        E::TopicAuthorizationFailed
        | E::GroupAuthorizationFailed
        | E::ClusterAuthorizationFailed
        | E::TransactionalIdAuthorizationFailed
        | E::PolicyViolation
        | E::TopicDeletionDisabled => StatusCode::FORBIDDEN,
        E::UnknownTopicOrPartition
        | E::UnknownTopicId
        | E::GroupIdNotFound
        | E::TransactionalIdNotFound
        | E::ResourceNotFound => StatusCode::NOT_FOUND,
        E::TopicAlreadyExists
        | E::NonEmptyGroup
        | E::InvalidRecordState
        | E::DuplicateResource
        | E::UnknownMemberId => StatusCode::CONFLICT,
        E::MessageTooLarge | E::RecordListTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        E::UnsupportedCompressionType | E::UnsupportedForMessageFormat => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        E::ThrottlingQuotaExceeded => StatusCode::TOO_MANY_REQUESTS,
        E::UnknownServerError => StatusCode::INTERNAL_SERVER_ERROR,
        retriable if retriable.is_retriable() => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// The error type that HTTP handlers return.
pub(crate) struct HttpError(pub(crate) ServiceError);

impl<E: Into<ServiceError>> From<E> for HttpError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

/// Sets only the status code. `with_error_body` adds the JSON body later.
impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (status_of(self.0.error), Extension(self.0)).into_response()
    }
}

/// Adds a JSON body to every error response, including axum's own. Paths under `/v1` use `Failure`; the others use REST
/// Proxy's format.
pub(super) async fn with_error_body(response: Response, path: &str) -> Response {
    let kind = crate::admin::pages::text(response.headers(), header::CONTENT_TYPE);
    if response.status().as_u16() < 400
        || ["application/json", crate::registry::CONTENT_TYPE].contains(&kind)
        || kind.starts_with("text/html")
        || response.extensions().get::<crate::guests::OfGuest>().is_some()
    {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let rejected = match (head.extensions.remove(), to_bytes(body, 4096).await.unwrap_or_default()) {
        (Some(rejected), _) => rejected,
        (None, words) if words.is_empty() => ServiceError::invalid(format!(
            "{path}: {}; see /v1/openapi.json for the available endpoints",
            head.status
        )),
        (None, words) => ServiceError::invalid(String::from_utf8_lossy(&words)),
    };
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    if path.starts_with("/v1") {
        return (head, Json(Failure::from(rejected))).into_response();
    }
    let detail = match rejected.error {
        ErrorCode::DuplicateResource => 2,
        ErrorCode::ResourceNotFound => 3,
        _ => head.extensions.get().map_or(1, |Detail(detail)| *detail),
    };
    let body =
        json!({"error_code": u32::from(head.status.as_u16()) * 100 + detail, "message": rejected.reason});
    (head, Json(body)).into_response()
}
