//! The body of a response that reports an error.

use serde::{Deserialize, Serialize};

// Under `/v1`, the broker sets both fields. The CLI reads every error body as this type, though: the schema registry's
// has no `error`, and a proxy's may have neither.
/// An error response.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Failure {
    /// The name of the Kafka error code.
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = true))]
    pub error: Option<String>,
    /// A human-readable description of the error.
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = true))]
    pub message: Option<String>,
}
