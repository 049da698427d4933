//! Endpoints that erase chosen records from topics.

use alluvium_api::{
    erasures::{EraseRequest, ErasureSearch, ErasureStatus},
    search::SearchRequest,
};
use alluvium_formats::records::matcher::Matcher;
use alluvium_service::{
    error::ServiceError,
    operations::erase::{self, Selection},
};
use axum::Json;
use base64::{Engine, engine::general_purpose::STANDARD};

use crate::{Reply, User, body::Sent, openapi::routes, parameters::Path, search::matcher_of};

routes! {
    post "/v1/erasures" => search_for_erasure,
    get "/v1/erasures/{id}" => poll_erasure_search,
    post "/v1/erasures/{id}/confirm" => confirm_erasure,
    get "/v1/topics/{topic}/erasure" => describe_erasure,
}

/// Search for the records to erase
///
/// This changes nothing. If the search takes more than a second, ask again with its `id`.
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/erasures", request_body = EraseRequest,
    responses((status = 200, body = ErasureSearch), (status = "default", body = crate::Failure))))]
async fn search_for_erasure(user: User, Sent(request): Sent<EraseRequest>) -> Reply<ErasureSearch> {
    let EraseRequest { topics, partitions, keys, base64, headers, fields, keep_undecided } = request;
    let reads_content = !headers.is_empty() || !fields.is_empty();
    let conditions = SearchRequest { headers, fields, ..SearchRequest::default() };
    let matcher = matcher_of(&conditions, user.broker.clock.now_ms())
        .and_then(|matcher| with_keys(matcher.with_exact_strings(), keys, base64))
        .map_err(ServiceError::invalid)?;

    let selection =
        Selection { matcher: matcher.into(), reads_content, partitions, keeps_undecided: keep_undecided };
    Ok(Json(erase::search(&user, &topics, selection).await?))
}

fn with_keys(matcher: Matcher, keys: Vec<String>, are_base64: bool) -> Result<Matcher, String> {
    if keys.is_empty() {
        return Ok(matcher);
    }
    if !are_base64 {
        return Ok(matcher.with_keys(keys));
    }

    let mut decoded = Vec::new();
    for (number, key) in (1..).zip(keys) {
        decoded.push(STANDARD.decode(key).map_err(|error| format!("key {number} is not base64: {error}"))?);
    }
    Ok(matcher.with_binary_keys(decoded))
}

/// Wait up to a second for a search for the records to erase
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/erasures/{id}",
    responses((status = 200, body = ErasureSearch), (status = "default", body = crate::Failure))))]
async fn poll_erasure_search(user: User, Path(id): Path<String>) -> Reply<ErasureSearch> {
    Ok(Json(erase::poll(&user, &id).await?))
}

/// Erase the records that a complete search has found; this cannot be undone
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/erasures/{id}/confirm",
    responses((status = 200, body = ErasureSearch), (status = "default", body = crate::Failure))))]
async fn confirm_erasure(user: User, Path(id): Path<String>) -> Reply<ErasureSearch> {
    Ok(Json(erase::confirm(&user, &id).await?))
}

/// Show what is left of a topic's erasures
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}/erasure",
    responses((status = 200, body = ErasureStatus), (status = "default", body = crate::Failure))))]
async fn describe_erasure(user: User, Path(topic): Path<String>) -> Reply<ErasureStatus> {
    Ok(Json(erase::status(&user, &topic).await?))
}
