//! Endpoints for tiered storage.

use alluvium_api::{
    UnknownFields,
    tier::{
        Cause, TierDetach, TierDetachment, TierOutcome, TierPartition, TierPause, TierProblem, TierProgress,
        TierRemoval, TierRemove, TierResult, TierResume, TierStatus, TierTask,
    },
};
use alluvium_service::{
    error::ServiceError,
    operations::tier::{self, Outcome, Task},
};
use axum::Json;
use replication::NodeId;
use serde::Deserialize;
use uuid::Uuid;

use super::{Reply, User, body::Sent};
use crate::{openapi::routes, parameters::Query};

routes! {
    get "/v1/tier" => describe_tier,
    post "/v1/tier/flush" => flush_tier,
    post "/v1/tier/verify" => verify_tier,
    post "/v1/tier/reset" => reset_tier,
    post "/v1/tier/detach" => detach_tier,
    post "/v1/tier/pause" => pause_tier,
    post "/v1/tier/resume" => resume_tier,
    post "/v1/tier/remove" => remove_tier,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct StatusParams {
    /// Names, separated by commas. The default is all topics.
    topics: Option<String>,
}

/// Show what is in the bucket, and what keeps records from getting there
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/tier", params(StatusParams),
    responses((status = 200, body = TierStatus), (status = "default", body = crate::Failure))))]
async fn describe_tier(user: User, Query(query): Query<StatusParams>) -> Reply<TierStatus> {
    let names: Vec<_> = query.topics.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    let status = tier::status(&user, &names).await?;

    Ok(Json(TierStatus {
        url: status.url,
        archive: status.archive.map(|archive| archive.to_string()),
        read_only: status.is_read_only,
        paused: status.is_paused,
        metadata_uploaded_ms: status.metadata_uploaded_ms,
        checkpoint_ms: status.checkpoint.taken_ms,
        checkpoint_problem: status.checkpoint.holdup,
        unknown_directories: status.unknown_directories,
        problems: to_problems(status.problems),
        silent_nodes: to_problems(status.silent_nodes),
        partitions: status.partitions.into_iter().map(to_partition).collect(),
    }))
}

/// Upload the committed records, the group offsets and the metadata
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/flush", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn flush_tier(user: User, Sent(request): Sent<TierTask>) -> Reply<TierProgress> {
    run_task(user, Task::Flush, request).await
}

/// Check the objects in the bucket
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/verify", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn verify_tier(user: User, Sent(mut request): Sent<TierTask>) -> Reply<TierProgress> {
    let reads_records = request.records.take() == Some(true);
    run_task(user, Task::Verify { reads_records }, request).await
}

/// Discard the objects that conflict with this cluster, so that uploads continue
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/reset", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn reset_tier(user: User, Sent(mut request): Sent<TierTask>) -> Reply<TierProgress> {
    let is_preview = request.dry_run.take() == Some(true);
    run_task(user, Task::Reset { is_preview }, request).await
}

/// Let a cluster that a restored one has superseded accept writes again, as a clone with a new ID
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/detach", request_body = TierDetach,
    responses((status = 200, body = TierDetachment), (status = "default", body = crate::Failure))))]
async fn detach_tier(user: User, Sent(request): Sent<TierDetach>) -> Reply<TierDetachment> {
    let tier::Detachment { former_cluster_id, cluster_id } = tier::detach(&user, request.dry_run).await?;
    Ok(Json(TierDetachment { former_cluster_id, cluster_id, unknown: UnknownFields::new() }))
}

/// Stop all writes to the bucket, so that it can be copied
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/pause",
    responses((status = 200, body = TierPause), (status = "default", body = crate::Failure))))]
async fn pause_tier(user: User) -> Reply<TierPause> {
    Ok(Json(TierPause { url: tier::pause(&user).await?, unknown: UnknownFields::new() }))
}

/// Verify the bucket that the nodes have now, and continue the uploads in it if no result has an error or a problem
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/resume", request_body = TierResume,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn resume_tier(user: User, Sent(request): Sent<TierResume>) -> Reply<TierProgress> {
    let id = task_id(request.id)?;
    let progress = tier::resume(&user, id, request.force).await?;
    Ok(Json(to_progress(id, progress)))
}

/// Stop using the bucket, if no records are only there
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/remove", request_body = TierRemove,
    responses((status = 200, body = TierRemoval), (status = "default", body = crate::Failure))))]
async fn remove_tier(user: User, Sent(request): Sent<TierRemove>) -> Reply<TierRemoval> {
    let tier::Removal { url, archive, nodes_with_url } = tier::remove(&user, request.dry_run).await?;
    Ok(Json(TierRemoval {
        url,
        archive: archive.to_string(),
        nodes_with_url: nodes_with_url.into_iter().map(|node| node.0).collect(),
        unknown: UnknownFields::new(),
    }))
}

/// Starts or continues a task. The handler has taken `records` or `dry_run` out of `request` if its task has that
/// option, so one that is left is an error.
async fn run_task(user: User, task: Task, request: TierTask) -> Reply<TierProgress> {
    if request.records.is_some() || request.dry_run.is_some() {
        let reason = "only a verification has 'records', and only a reset 'dry_run'";
        return Err(ServiceError::invalid(reason).into());
    }

    let id = task_id(request.id)?;
    let progress = tier::run(&user, id, task, &request.topics).await?;
    Ok(Json(to_progress(id, progress)))
}

/// Parses the ID in a request. A request without one starts a task with a new ID.
fn task_id(given: Option<String>) -> Result<Uuid, ServiceError> {
    match given {
        Some(text) => text.parse().map_err(|_| ServiceError::invalid("the id is not a UUID")),
        None => Ok(Uuid::new_v4()),
    }
}

fn to_problems(by_node: impl IntoIterator<Item = (NodeId, String)>) -> Vec<TierProblem> {
    by_node.into_iter().map(|(node, problem)| TierProblem { node: node.0, problem }).collect()
}

fn to_partition(status: tier::PartitionStatus) -> TierPartition {
    let tier::PartitionStatus { topic, partition, leader, storage } = status;
    let named = TierPartition {
        topic: topic.to_string(),
        partition,
        leader: leader.map(|node| node.0),
        ..TierPartition::default()
    };

    match storage {
        Err(problem) => TierPartition { state: "unknown".to_owned(), problem: Some(problem), ..named },
        Ok(storage) => TierPartition {
            state: storage.state,
            problem: storage.problem,
            log_start: Some(storage.log_start),
            local_start: Some(storage.local_start),
            uploaded_end: storage.uploaded_end,
            high_watermark: Some(storage.high_watermark),
            // These three come from the manifest, as `uploaded_end` does.
            objects: storage.uploaded_end.and(Some(storage.objects)),
            remote_bytes: storage.uploaded_end.and(Some(storage.remote_bytes)),
            pending_bytes: storage.uploaded_end.and(Some(storage.pending_bytes)),
            local_bytes: Some(storage.local_bytes),
            pending_ms: Some(storage.pending_ms),
            ..named
        },
    }
}

fn to_progress(id: Uuid, progress: tier::Progress) -> TierProgress {
    let results: Vec<_> = progress.items.into_iter().map(to_result).collect();
    let done = results.iter().all(|result| result.done);
    TierProgress { id: id.to_string(), done, results, skipped: progress.skipped }
}

fn to_result(item: tier::Item) -> TierResult {
    let (topic, partition) = item.partition.map(|(topic, index)| (topic.to_string(), index)).unzip();
    // The result is `Ok(None)` until the work has ended.
    let done = !matches!(item.result, Ok(None));

    let (outcome, cause) = match item.result {
        Ok(outcome) => (outcome.and_then(to_outcome), Cause { error: None, message: None }),
        Err(error) => {
            (None, Cause { error: Some(error.error.name().to_owned()), message: Some(error.reason) })
        }
    };
    TierResult { topic, partition, done, outcome, cause }
}

fn to_outcome(outcome: Outcome) -> Option<TierOutcome> {
    let unknown = UnknownFields::new();
    match outcome {
        Outcome::Done => None,
        Outcome::Flushed { uploaded_end, held_back } => {
            Some(TierOutcome::Flushed { uploaded_end, held_back, unknown })
        }
        Outcome::Verified { objects, bytes, problems } => {
            Some(TierOutcome::Verified { objects, bytes, problems, unknown })
        }
        Outcome::Reset { reason, objects, bytes, discarded, lost } => Some(TierOutcome::Reset {
            reason,
            objects,
            bytes,
            discarded: discarded.map(Into::into),
            lost: lost.map(Into::into),
            unknown,
        }),
    }
}
