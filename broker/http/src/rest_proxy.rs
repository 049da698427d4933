//! Endpoints compatible with Confluent REST Proxy v2, with all its formats of keys and values. This file has the
//! routes, and the types that their handlers share.

mod consumers;
mod format;
mod instance;
mod instances;
mod metadata;
mod producing;
mod schemas;

use std::str::FromStr;

use alluvium_service::error::ServiceError;
use axum::{
    Extension, Router,
    http::{HeaderValue, Uri, header},
    middleware,
    response::{IntoResponse, Response},
    routing::get,
};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::value::RawValue;

use self::{
    metadata::{brokers, offsets, partition, partitions, topic, topics},
    producing::produce,
};
use crate::{
    erased::erased,
    failure::{Detail, HttpError},
    registry,
};

pub(super) fn routes(scheme: &'static str) -> Router {
    Router::new()
        .route("/brokers", get(erased(brokers)))
        .route("/topics", get(erased(topics)))
        .route("/topics/{topic}", get(erased(topic)).post(erased(produce)))
        .route("/topics/{topic}/partitions", get(erased(partitions)))
        .route("/topics/{topic}/partitions/{partition}", get(erased(partition)).post(erased(produce)))
        .route("/topics/{topic}/partitions/{partition}/offsets", get(erased(offsets)))
        .merge(consumers::routes(scheme))
        .route_layer(middleware::map_response(with_proxy_content_type))
}

/// Removes a trailing slash from the paths of REST Proxy and the schema registry, which accept both forms.
pub(super) fn strip_trailing_slash(uri: &mut Uri) {
    let Some(path) = uri.path().strip_suffix('/') else { return };
    let is_proxy_path = ["/topics", "/consumers", "/brokers"].iter().any(|root| path.starts_with(root));
    if !is_proxy_path && !registry::has_path(path) {
        return;
    }

    let stripped = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    if let Ok(stripped) = stripped.parse() {
        *uri = stripped;
    }
}

async fn with_proxy_content_type(mut response: Response) -> Response {
    if let Some(content_type) = response.headers_mut().get_mut(header::CONTENT_TYPE)
        && *content_type == "application/json"
    {
        *content_type = HeaderValue::from_static("application/vnd.kafka.v2+json");
    }
    response
}

/// The topic in a request's path, and the partition if the path has one.
#[derive(Deserialize)]
struct Target {
    topic: String,
    partition: Option<i32>,
}

/// A number that clients may also send as a JSON string.
#[derive(Clone, Copy)]
struct Number<T>(T);

impl<'a, T: FromStr> Deserialize<'a> for Number<T> {
    fn deserialize<D: Deserializer<'a>>(number: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(number)?;
        match json.get().trim_matches('"').parse() {
            Ok(number) => Ok(Self(number)),
            Err(_) => Err(Error::custom(format!("{:.40} is not an integer in the valid range", json.get()))),
        }
    }
}

/// An error and the last two digits of its REST Proxy error code.
struct Rejection {
    error: ServiceError,
    detail: Detail,
}

impl<T: Into<ServiceError>> From<T> for Rejection {
    fn from(error: T) -> Self {
        Self { error: error.into(), detail: Detail(1) }
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        (Extension(self.detail), HttpError(self.error)).into_response()
    }
}

/// REST Proxy tells a missing partition from a missing topic, although Kafka has one error code for both.
fn no_partition(error: ServiceError) -> Rejection {
    Rejection { error, detail: Detail(2) }
}
