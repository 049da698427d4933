//! Redrive: sends dead-letter records back to their source queues.

use alluvium_service::{
    error::ServiceError,
    operations::queues::redrive::{self, Selection, Totals},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent};
use crate::{openapi::routes, parameters::Path};

routes! {
    post "/v1/queues/{group}/redrive" => redrive,
    get "/v1/queues/{group}/redrive" => redrive_progress,
}

/// Selects the dead-letter records to redrive. Without a body, all are selected.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Selected {
    /// Only these records, each given as `PARTITION:OFFSET` in the dead-letter topic.
    letters: Option<Vec<String>>,
    /// Only records with this text in their key, value or headers.
    filter: Option<String>,
    /// The queue that holds them, if a dead-letter exchange routes to several.
    from: Option<String>,
}

#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Redriven {
    sent: usize,
    /// Dead-letter records skipped because they do not contain the original record.
    omitted: usize,
    /// Dead-letter records skipped because their source topic rejects them, is compacted, is not consumed by the group,
    /// or is not visible to the user.
    refused: usize,
}

/// Redrive the dead-letter records that have not been redriven yet
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/redrive", request_body = Option<Selected>,
    responses((status = 200, body = Redriven), (status = "default", body = crate::Failure))))]
async fn redrive(user: User, Path(group): Path<String>, Sent(selected): Sent<Selected>) -> Reply<Redriven> {
    if selected.letters.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Json(Redriven::default()));
    }
    let mut selection = Selection::parse(&selected.letters.unwrap_or_default(), selected.filter)
        .map_err(ServiceError::invalid)?;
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
    let partitions =
        redrive::progress(&user, &group).await?.into_iter().map(|(partition, sent)| RedrivenOffsets {
            partition,
            below: sent.below,
            ranges: sent.runs.iter().map(|it| vec![it.start, it.end - 1]).collect(),
        });
    Ok(Json(RedriveProgress { partitions: partitions.collect() }))
}
