//! Maps errors to HTTP status codes and JSON bodies.

pub(super) use alluvium_api::error::Failure;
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

/// The longest body of an error from axum that becomes a message.
const MAX_MESSAGE_BYTES: usize = 4096;

/// The last two digits of a REST Proxy error code, for cases where the Kafka error code does not determine them.
#[derive(Clone, Copy)]
pub(super) struct Detail(pub(super) u32);

pub(super) fn to_failure(rejected: ServiceError) -> Failure {
    Failure { error: Some(rejected.error.name().to_owned()), message: Some(rejected.reason) }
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
        let (error, message) = rejected.map(|rejected| (rejected.error.name(), rejected.reason)).unzip();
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
    if !needs_error_body(&response) {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let text = to_bytes(body, MAX_MESSAGE_BYTES).await.unwrap_or_default();
    let rejected = match head.extensions.remove::<ServiceError>() {
        Some(rejected) => rejected,
        None if text.is_empty() => ServiceError::invalid(format!(
            "{path}: {}; see /v1/openapi.json for the available endpoints",
            head.status
        )),
        None => ServiceError::invalid(String::from_utf8_lossy(&text)),
    };

    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    if path.starts_with("/v1") {
        return (head, Json(to_failure(rejected))).into_response();
    }

    // REST Proxy's error code is the status and two more digits: 40902 means that a consumer instance exists, and 40403
    // that it does not.
    let detail = match rejected.error {
        ErrorCode::DuplicateResource => 2,
        ErrorCode::ResourceNotFound => 3,
        _ => head.extensions.get().map_or(1, |Detail(detail)| *detail),
    };
    let body =
        json!({"error_code": u32::from(head.status.as_u16()) * 100 + detail, "message": rejected.reason});
    (head, Json(body)).into_response()
}

/// Whether the response is an error that has no body in its protocol's own format yet.
fn needs_error_body(response: &Response) -> bool {
    let content_type = crate::admin::pages::text(response.headers(), header::CONTENT_TYPE);

    response.status().as_u16() >= 400
        && !["application/json", crate::registry::CONTENT_TYPE].contains(&content_type)
        && !content_type.starts_with("text/html")
        // `OfGuest` marks the response of another front end, such as SQS.
        && response.extensions().get::<crate::guests::OfGuest>().is_none()
}
