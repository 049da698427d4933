//! Builds responses that fail a whole request with one error code. The error message fields must stay null, because a
//! node that forwarded the request relies on that.

/// Builds a list with one response entry per request item. Unlisted fields take their defaults.
macro_rules! each {
    ($item:pat in $items:expr => $response:ident { $($field:ident $(: $value:expr)?),* }) => {
        $items.iter().map(|$item| response!($response { $($field $(: $value)?),* })).collect()
    };
}

/// Builds a message whose unlisted fields take their defaults.
macro_rules! response {
    ($response:ident { $($field:ident $(: $value:expr)?),* }) => {{
        #[allow(clippy::needless_update, reason = "some messages have no other fields")]
        $response { $($field $(: $value)?,)* ..Default::default() }
    }};
}

mod assigned_groups;
mod cluster;
mod groups;
mod topics;
mod transactions;

use alluvium_protocol::{Request, Str};
use alluvium_service::error::ServiceError;

pub(super) trait ErrorResponse: Request {
    /// Builds a response that fails every item of this request with `error_code`.
    fn error_response(&self, error_code: i16) -> Self::Response;
}

/// Converts a result to the `error_code` and `error_message` fields of a response.
pub(super) fn error_fields<T>(result: &Result<T, ServiceError>) -> (i16, Option<Str>) {
    match result {
        Ok(_) => (0, None),
        Err(error) => error.clone().fields(),
    }
}
