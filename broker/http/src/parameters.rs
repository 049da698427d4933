//! Extracts the parameters of a URL's query and path, with errors that name the parameter and what it takes.

use alluvium_formats::{quantity, records::json_errors::explain_parameters, time::parse_seconds_or_duration};
use alluvium_service::error::ServiceError;
use axum::{
    extract::{self, FromRequestParts, RawPathParams},
    http::request::Parts,
};
use serde::de::DeserializeOwned;

use crate::failure::HttpError;

/// Parses seconds, or a duration such as `1h30m`, from a parameter or from JSON.
pub(crate) fn duration_ms(name: &str, text: &str) -> Result<i64, ServiceError> {
    let text = text.trim_matches('"');
    parse_seconds_or_duration(text).ok_or_else(|| {
        ServiceError::invalid(format!(
            "the {name} '{text:.100}' is neither seconds nor a duration such as 1h30m"
        ))
    })
}

/// Parses the parameter or field `ttl`, which needs a unit.
pub(crate) fn ttl_ms(text: &str) -> Result<i64, ServiceError> {
    quantity::time_to_live(text.trim_matches('"'))
        .map_err(|reason| ServiceError::invalid(format!("the ttl {reason}")))
}

/// Like axum's `Query`, with better errors.
pub(crate) struct Query<T>(pub(crate) T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        if let Ok(extract::Query(value)) = extract::Query::try_from_uri(&parts.uri) {
            return Ok(Self(value));
        }

        let pairs = extract::Query::<Vec<_>>::try_from_uri(&parts.uri).ok();
        let reason = pairs.and_then(|extract::Query(pairs)| explain_parameters::<T>(&pairs));
        Err(ServiceError::invalid(reason.unwrap_or_else(|| "the query is malformed".to_owned())).into())
    }
}

/// Like axum's `Path`, with better errors.
pub(crate) struct Path<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        if let Ok(extract::Path(value)) = extract::Path::from_request_parts(parts, state).await {
            return Ok(Self(value));
        }

        let parameters = RawPathParams::from_request_parts(parts, state).await.ok();
        let reason = parameters.and_then(|parameters| {
            let pairs: Vec<_> =
                parameters.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            explain_parameters::<T>(&pairs)
        });
        Err(ServiceError::invalid(reason.unwrap_or_else(|| "the path is not valid UTF-8".to_owned())).into())
    }
}
