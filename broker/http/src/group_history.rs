//! The endpoint for a group's earlier offsets.

use alluvium_api::groups::{EarlierOffset, EarlierOffsets};
use alluvium_formats::offset_spec::{Bound, SeekTarget};
use alluvium_service::{error::ServiceError, operations::groups::history};
use axum::Json;
use serde::Deserialize;

use crate::{
    Reply, User,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    get "/v1/groups/{group}/history" => read_group_history,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct When {
    /// A time, such as `2026-11-21T09:00Z`, `-40m` or milliseconds since 1970.
    at: Option<String>,
    /// `seek`, for the offsets that the last seek moved, as they were before it.
    before: Option<String>,
}

/// Show the offsets that a group had committed at a time, or before its last seek
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}/history", params(When),
    responses((status = 200, body = EarlierOffsets), (status = "default", body = crate::Failure))))]
async fn read_group_history(
    user: User,
    Path(group): Path<String>,
    Query(when): Query<When>,
) -> Reply<EarlierOffsets> {
    let earlier = match (when.at.as_deref(), when.before.as_deref()) {
        (Some(time), None) => {
            let time_ms = parse_time(time, user.broker.clock.now_ms())?;
            history::offsets_at(&user, &group, time_ms).await?
        }
        (None, Some("seek")) => history::offsets_before_seek(&user, &group).await?,
        _ => return Err(ServiceError::invalid("give either at=TIME or before=seek").into()),
    };

    let mut reply =
        EarlierOffsets { time_ms: earlier.time_ms, offsets: Vec::new(), without_offset: Vec::new() };
    for history::EarlierOffset { topic, partition, offset } in earlier.partitions {
        let list = if offset.is_some() { &mut reply.offsets } else { &mut reply.without_offset };
        list.push(EarlierOffset { topic, partition, offset });
    }
    Ok(Json(reply))
}

/// Parses a time in the format of a seek's target, where the `@` is optional.
fn parse_time(text: &str, now_ms: i64) -> Result<i64, ServiceError> {
    let target = format!("@{}", text.strip_prefix('@').unwrap_or(text));
    match SeekTarget::parse(&target, now_ms) {
        Ok((SeekTarget::Bound(Bound::Time(time_ms)), _)) => Ok(time_ms),
        _ => Err(ServiceError::invalid(format!(
            "at={text:.100} is not a time such as 2026-11-21T09:00Z, -40m or milliseconds since 1970"
        ))),
    }
}
