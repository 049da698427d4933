//! Endpoints for tiered storage.

use alluvium_service::{
    error::ServiceError,
    operations::tier::{self, Outcome, Task},
};
use axum::Json;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Reply, User, body::Sent};
use crate::{failure::Cause, openapi::routes, parameters::Query};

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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierStatus {
    /// Null if the cluster has no bucket.
    url: Option<String>,
    /// The cluster's directory in the bucket. Null until the controller has created it.
    archive: Option<String>,
    /// Whether the cluster is a clone, which uploads nothing.
    read_only: bool,
    /// When the controller last uploaded the metadata.
    metadata_uploaded_ms: Option<i64>,
    /// The time of the group and queue offsets that a restore would get. Null until there is a checkpoint.
    checkpoint_ms: Option<i64>,
    /// Why there is no newer checkpoint.
    checkpoint_problem: Option<String>,
    /// The archive's directories that belong to no known topic. They are never deleted.
    unknown_directories: Vec<String>,
    /// The nodes that cannot use the bucket.
    problems: Vec<TierProblem>,
    /// The nodes that did not report.
    silent_nodes: Vec<TierProblem>,
    partitions: Vec<TierPartition>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierProblem {
    node: i32,
    problem: String,
}

#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierPartition {
    topic: String,
    partition: i32,
    leader: Option<i32>,
    /// `tiered`, `backup`, `read-only`, `failing`, `conflict`, or `unknown` if no leader reported; the numbers are then null.
    state: String,
    problem: Option<String>,
    log_start: Option<i64>,
    /// Records below this offset are only in the bucket.
    local_start: Option<i64>,
    /// The offset after the last uploaded record. Null until the leader has loaded the manifest.
    uploaded_end: Option<i64>,
    high_watermark: Option<i64>,
    objects: Option<u64>,
    remote_bytes: Option<u64>,
    /// On the leader.
    local_bytes: Option<u64>,
    /// The size of the records that are not uploaded.
    pending_bytes: Option<u64>,
    /// For how long this leader has had the oldest of them.
    pending_ms: Option<i64>,
}

impl From<tier::PartitionStatus> for TierPartition {
    fn from(tier::PartitionStatus { topic, partition, leader, storage }: tier::PartitionStatus) -> Self {
        let named = Self { topic: topic.to_string(), partition, leader, ..Self::default() };
        match storage {
            Err(problem) => Self { state: "unknown".to_owned(), problem: Some(problem), ..named },
            Ok(it) => Self {
                state: it.state,
                problem: it.problem,
                log_start: Some(it.log_start),
                local_start: Some(it.local_start),
                uploaded_end: it.uploaded_end,
                high_watermark: Some(it.high_watermark),
                objects: Some(it.objects),
                remote_bytes: Some(it.remote_bytes),
                local_bytes: Some(it.local_bytes),
                pending_bytes: Some(it.pending_bytes),
                pending_ms: Some(it.pending_ms),
                ..named
            },
        }
    }
}

/// Show what is in the bucket, and what keeps records from getting there
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/tier", params(StatusParams),
    responses((status = 200, body = TierStatus), (status = "default", body = crate::Failure))))]
async fn describe_tier(user: User, Query(query): Query<StatusParams>) -> Reply<TierStatus> {
    let names: Vec<_> = query.topics.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    let status = tier::status(&user, &names).await?;
    let [problems, silent_nodes] = [status.problems, status.silent_nodes]
        .map(|it| it.into_iter().map(|(node, problem)| TierProblem { node, problem }).collect());
    Ok(Json(TierStatus {
        url: status.url,
        archive: status.archive.map(|it| it.to_string()),
        read_only: status.is_read_only,
        metadata_uploaded_ms: status.metadata_uploaded_ms,
        checkpoint_ms: status.checkpoint.taken_ms,
        checkpoint_problem: status.checkpoint.holdup,
        unknown_directories: status.unknown_directories,
        problems,
        silent_nodes,
        partitions: status.partitions.into_iter().map(TierPartition::from).collect(),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TierTask {
    /// Empty for all topics.
    #[serde(default)]
    topics: Vec<String>,
    /// The UUID of the task to continue. Without it, or with a new one, a task starts.
    id: Option<String>,
    /// For a verification: also download the records, and check their CRCs.
    records: Option<bool>,
    /// For a reset: only report what it would discard.
    dry_run: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierProgress {
    id: String,
    /// While this is false, repeat the request with the `id`, on any node. After a minute without one, the task is cancelled.
    done: bool,
    results: Vec<TierResult>,
    /// The topics that are not uploaded.
    skipped: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierResult {
    /// Null for the cluster's metadata.
    topic: Option<String>,
    partition: Option<i32>,
    /// Also true after an error. A repeated request tries again if the error was that of a failover.
    done: bool,
    /// Null for flushed metadata, and where no reset is needed.
    outcome: Option<TierOutcome>,
    #[serde(flatten)]
    cause: Cause,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
enum TierOutcome {
    Flushed {
        uploaded_end: i64,
        /// The number of offsets that are not uploaded, because a transaction is open.
        held_back: i64,
    },
    Verified {
        objects: u64,
        bytes: u64,
        problems: Vec<String>,
    },
    Reset {
        reason: String,
        objects: u64,
        bytes: u64,
        /// The start and the exclusive end of the discarded offsets. Those that the log has are uploaded again.
        discarded: Option<[i64; 2]>,
        /// Likewise, the offsets that are deleted from the log.
        lost: Option<[i64; 2]>,
    },
}

impl From<tier::Item> for TierResult {
    fn from(item: tier::Item) -> Self {
        let (topic, partition) = item.partition.map(|(topic, index)| (topic.to_string(), index)).unzip();
        let done = !matches!(item.result, Ok(None));
        let cause = item.result.as_ref().err().cloned().into();
        let outcome = item.result.ok().flatten().and_then(|outcome| match outcome {
            Outcome::Done => None,
            Outcome::Flushed { uploaded_end, held_back } => {
                Some(TierOutcome::Flushed { uploaded_end, held_back })
            }
            Outcome::Verified { objects, bytes, problems } => {
                Some(TierOutcome::Verified { objects, bytes, problems })
            }
            Outcome::Reset { reason, objects, bytes, discarded, lost } => {
                let [discarded, lost] = [discarded, lost].map(|it| it.map(Into::into));
                Some(TierOutcome::Reset { reason, objects, bytes, discarded, lost })
            }
        });
        Self { topic, partition, done, outcome, cause }
    }
}

/// The handler has taken the option that its task has.
async fn run(user: User, task: Task, request: TierTask) -> Reply<TierProgress> {
    if request.records.or(request.dry_run).is_some() {
        return Err(
            ServiceError::invalid("only a verification has 'records', and only a reset 'dry_run'").into()
        );
    }
    let id = task_id(request.id)?;
    let progress = tier::run(&user, id, task, &request.topics).await?;
    Ok(Json(TierProgress::new(id, progress)))
}

/// A request without an ID starts a task.
fn task_id(given: Option<String>) -> Result<Uuid, ServiceError> {
    let id = given.map_or_else(|| Ok(Uuid::new_v4()), |text| text.parse());
    id.map_err(|_| ServiceError::invalid("the id is not a UUID"))
}

impl TierProgress {
    fn new(id: Uuid, progress: tier::Progress) -> Self {
        let results: Vec<_> = progress.items.into_iter().map(TierResult::from).collect();
        let done = results.iter().all(|result| result.done);
        Self { id: id.to_string(), done, results, skipped: progress.skipped }
    }
}

/// Upload the committed records, the group offsets and the metadata
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/flush", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn flush_tier(user: User, Sent(request): Sent<TierTask>) -> Reply<TierProgress> {
    run(user, Task::Flush, request).await
}

/// Check the objects in the bucket
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/verify", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn verify_tier(user: User, Sent(mut request): Sent<TierTask>) -> Reply<TierProgress> {
    run(user, Task::Verify { reads_records: request.records.take() == Some(true) }, request).await
}

/// Discard the objects that conflict with this cluster, so that uploads continue
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/reset", request_body = TierTask,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn reset_tier(user: User, Sent(mut request): Sent<TierTask>) -> Reply<TierProgress> {
    run(user, Task::Reset { is_preview: request.dry_run.take() == Some(true) }, request).await
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TierDetach {
    /// Only check that the cluster is superseded.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierDetachment {
    /// The ID that the restored cluster keeps.
    former_cluster_id: String,
    /// The new ID. Null in a dry run, unless the cluster has it already.
    cluster_id: Option<String>,
}

/// Let a cluster that a restored one has superseded accept writes again, as a clone with a new ID
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/detach", request_body = TierDetach,
    responses((status = 200, body = TierDetachment), (status = "default", body = crate::Failure))))]
async fn detach_tier(user: User, Sent(request): Sent<TierDetach>) -> Reply<TierDetachment> {
    let tier::Detachment { former_cluster_id, cluster_id } = tier::detach(&user, request.dry_run).await?;
    Ok(Json(TierDetachment { former_cluster_id, cluster_id }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierPause {
    /// The bucket that no longer changes.
    url: String,
}

/// Stop all writes to the bucket, so that it can be copied
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/pause",
    responses((status = 200, body = TierPause), (status = "default", body = crate::Failure))))]
async fn pause_tier(user: User) -> Reply<TierPause> {
    Ok(Json(TierPause { url: tier::pause(&user).await? }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TierResume {
    /// The UUID of the task to continue. Without it, or with a new one, a task starts.
    id: Option<String>,
    /// Resume even if the verification finds problems.
    #[serde(default)]
    force: bool,
}

/// Verify the bucket that the nodes have now, and continue the uploads in it if no result has an error or a problem
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/resume", request_body = TierResume,
    responses((status = 200, body = TierProgress), (status = "default", body = crate::Failure))))]
async fn resume_tier(user: User, Sent(request): Sent<TierResume>) -> Reply<TierProgress> {
    let id = task_id(request.id)?;
    let progress = tier::resume(&user, id, request.force).await?;
    Ok(Json(TierProgress::new(id, progress)))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TierRemove {
    /// Only check that no records are released.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TierRemoval {
    url: String,
    /// The cluster's directory in the bucket. It is not deleted.
    archive: String,
    /// In a dry run: the nodes that must first be restarted without `remote.log.storage.url`.
    nodes_with_url: Vec<i32>,
}

/// Stop using the bucket, if no records are only there
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/tier/remove", request_body = TierRemove,
    responses((status = 200, body = TierRemoval), (status = "default", body = crate::Failure))))]
async fn remove_tier(user: User, Sent(request): Sent<TierRemove>) -> Reply<TierRemoval> {
    let tier::Removal { url, archive, nodes_with_url } = tier::remove(&user, request.dry_run).await?;
    Ok(Json(TierRemoval { url, archive: archive.to_string(), nodes_with_url }))
}
