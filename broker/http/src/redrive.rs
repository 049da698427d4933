//! Redrive: sends dead-letter records back to their source queues.

use alluvium_api::redrive::{Redriven, Selected};
use alluvium_service::{
    error::ServiceError,
    operations::queues::redrive::{self, Selection, Totals},
};
use axum::Json;
use serde::Serialize;

use crate::{Reply, User, body::Sent, openapi::routes, parameters::Path};

routes! {
    post "/v1/queues/{group}/redrive" => redrive,
    get "/v1/queues/{group}/redrive" => redrive_progress,
}

/// Redrive the dead-letter records that have not been redriven yet
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/redrive", request_body = Option<Selected>,
    responses((status = 200, body = Redriven), (status = "default", body = crate::Failure))))]
async fn redrive(user: User, Path(group): Path<String>, Sent(selected): Sent<Selected>) -> Reply<Redriven> {
    // An empty list selects no dead letter, whereas a missing list does not restrict the selection.
    if selected.letters.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Json(Redriven::default()));
    }

    let letters = selected.letters.unwrap_or_default();
    let mut selection = Selection::parse(&letters, selected.filter).map_err(ServiceError::invalid)?;
    selection.from = selected.from;

    let Totals { sent, omitted, rejected } = redrive::redrive(&user, group, selection).await?;
    Ok(Json(Redriven { sent, omitted, refused: rejected }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RedriveProgress {
    partitions: Vec<RedrivenOffsets>,
}

/// The offsets in a partition of the dead-letter topic that a redrive has handled.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RedrivenOffsets {
    partition: i32,
    /// All offsets below this one.
    below: i64,
    /// Later offsets, as pairs of first and last offset.
    ranges: Vec<Vec<i64>>,
}

/// Show which dead-letter records have been redriven
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/queues/{group}/redrive",
    responses((status = 200, body = RedriveProgress), (status = "default", body = crate::Failure))))]
async fn redrive_progress(user: User, Path(group): Path<String>) -> Reply<RedriveProgress> {
    let mut partitions = Vec::new();
    for (partition, sent) in redrive::progress(&user, &group).await? {
        let ranges = sent.runs.iter().map(|run| vec![run.start, run.end - 1]).collect();
        partitions.push(RedrivenOffsets { partition, below: sent.below, ranges });
    }
    Ok(Json(RedriveProgress { partitions }))
}
