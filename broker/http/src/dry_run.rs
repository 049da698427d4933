//! The endpoint behind `alluvium produce --dry-run`.
//!
//! It has a path of its own, so that a broker without it cannot take the request for a write. The path ends in
//! `/records`, for which the guard checks WRITE, waits for the quota and allows a large body.

use alluvium_api::topics::{CheckedBatches, RejectedBatch};
use alluvium_service::operations::{
    append::{WithinQuota, dry_run},
    topics::find,
};
use axum::{Extension, Json};
use bytes::Bytes;
use serde::Deserialize;

use crate::{
    Reply, User,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    post "/v1/topics/{topic}/dry-run/records" => check_batches,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct DryRunParams {
    /// The partition that the batches are for. The default is 0.
    partition: Option<i32>,
    /// The transactional ID, if the batches are transactional.
    transactional_id: Option<String>,
}

/// Check concatenated Kafka record batches against the topic's settings and schemas, without storing them
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/dry-run/records", params(DryRunParams),
    request_body(content(("application/octet-stream"))),
    responses((status = 200, body = CheckedBatches), (status = "default", body = crate::Failure))))]
async fn check_batches(
    user: User,
    Path(topic): Path<String>,
    Query(query): Query<DryRunParams>,
    Extension(within_quota): Extension<WithinQuota>,
    body: Bytes,
) -> Reply<CheckedBatches> {
    let auto_create = false;
    let topic = find(&user, &topic, auto_create).await?;
    let index = query.partition.unwrap_or(0);
    let results =
        dry_run(&user, within_quota, &topic, index, query.transactional_id.as_deref(), body).await?;

    let mut rejected = Vec::new();
    for (batch, result) in results.into_iter().enumerate() {
        if let Err(error) = result {
            let reason = error.records.first().map_or(&error.message, |(_, reason)| reason);
            rejected.push(RejectedBatch { batch, code: error.code.number(), message: reason.to_string() });
        }
    }
    Ok(Json(CheckedBatches { rejected }))
}
