//! Submits, shows, lists, cancels and retries jobs. Workers use the endpoints in `queues`.

use std::time::Duration;

use alluvium_formats::records::{
    json::{ProducedRecord, bytes_to_json},
    json_parts::{Part, header_parts},
};
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{WithinQuota, single_use_producer_id},
        jobs::{self, JobCounts, State, Status},
        keys::REUSE,
        read::format_cursor,
    },
};
use axum::{
    Extension, Json,
    http::{HeaderMap, StatusCode, Uri},
};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Reply, User,
    failure::HttpError,
    reading::{limit_of, wait_of},
};
use crate::{
    openapi::routes,
    parameters::{Path, Query, duration_ms},
};

const MAX_LISTED: usize = 1000;

routes! {
    get "/v1/jobs" => list_job_queues,
    post "/v1/jobs/{queue}" => submit_job,
    get "/v1/jobs/{queue}" => list_jobs,
    get "/v1/jobs/{queue}/{id}" => show_job,
    delete "/v1/jobs/{queue}/{id}" => cancel_job,
    post "/v1/jobs/{queue}/{id}/retry" => retry_job,
}

/// A job. Times are milliseconds since the Unix epoch. Fields that have no value are left out.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Job {
    id: String,
    /// `pending`, `running`, `completed`, `failed` or `cancelled`. Left out if the caller may not read the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
    /// The number of attempts that have started.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<i16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    submitted_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    updated_at: Option<i64>,
    /// The earliest time of the next attempt, after one has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<String>,
    /// Why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// A string, or `{"base64": ".."}`. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<Value>,
    /// A string, or `{"base64": ".."}`. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Value>,
    /// The name-value pairs of the job's record, which include its delay, priority and time to live. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    headers: Option<Vec<[Part; 2]>>,
    /// The last 200 changes of state since the submission, oldest first. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<Vec<JobChange>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct JobChange {
    time: i64,
    state: &'static str,
    attempt: i16,
    /// Why the attempt failed, if this change ended it.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Job {
    fn listed(id: String, Status { time_ms, event, .. }: Status) -> Self {
        Self {
            id,
            state: Some(event.state.name()),
            attempts: Some(event.attempt),
            submitted_at: Some(event.submitted_at),
            updated_at: Some(time_ms),
            retry_at: event.due_at,
            progress: event.progress,
            error: event.error,
            ..Self::default()
        }
    }

    fn described(id: String, job: jobs::Job) -> Self {
        let [payload, result] =
            [job.payload(), job.result.as_ref()].map(|it| it.map(|bytes| bytes_to_json(Some(bytes))));
        let copy = bytes::Bytes::copy_from_slice;
        let headers = Some(header_parts(job.headers().map(|(name, value)| (copy(name), value.map(copy)))));
        let history = job.history.into_iter().map(|Status { time_ms, event, .. }| JobChange {
            time: time_ms,
            state: event.state.name(),
            attempt: event.attempt,
            error: if matches!(event.state, State::Pending | State::Failed) { event.error } else { None },
        });
        Self { payload, result, headers, history: Some(history.collect()), ..Self::listed(id, job.status) }
    }
}

/// The final states also count jobs that were replaced or deleted since, until retention has emptied a partition.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct JobTotals {
    pending: u64,
    running: u64,
    completed: u64,
    failed: u64,
    cancelled: u64,
}

impl From<JobCounts> for JobTotals {
    fn from(JobCounts { pending, running, completed, failed, cancelled }: JobCounts) -> Self {
        Self { pending, running, completed, failed, cancelled }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct JobQueues {
    queues: Vec<JobQueue>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct JobQueue {
    name: String,
    /// Null while a partition has no leader.
    counts: Option<JobTotals>,
}

/// List the job queues with their counts
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs", responses((status = 200, body = JobQueues), (status = "default", body = crate::Failure))))]
async fn list_job_queues(user: User) -> Reply<JobQueues> {
    let queues = jobs::queues(&user).await.into_iter();
    Ok(Json(JobQueues {
        queues: queues
            .map(|(name, it)| JobQueue { name: name.to_string(), counts: it.map(Into::into) })
            .collect(),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct SubmitParams {
    /// A unique ID of up to 255 bytes. If a job with this ID exists, it is returned instead. The default is random.
    id: Option<String>,
    /// How long the job waits before it may run: seconds, or a duration such as `1h30m`.
    delay: Option<String>,
    /// 0 (the default) to 255. Higher priorities run first.
    priority: Option<u8>,
    /// The job fails if it is still waiting this long after its submission.
    ttl: Option<String>,
    /// Whether to replace a job with this ID that has ended.
    reuse: Option<bool>,
    /// How long to wait for the job to end. At most one minute.
    wait: Option<String>,
}

/// Submit a job, whose payload is the body; creates the queue if needed
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/jobs/{queue}",
    params(SubmitParams, ("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not submit another job")),
    request_body(content(("application/octet-stream"))),
    responses((status = 200, body = Job), (status = 201, body = Job), (status = "default", body = crate::Failure))))]
async fn submit_job(
    user: User,
    Path(queue): Path<String>,
    Query(query): Query<SubmitParams>,
    Extension(within_quota): Extension<WithinQuota>,
    (headers, uri): (HeaderMap, Uri),
    body: Bytes,
) -> Result<(StatusCode, Json<Job>), HttpError> {
    let wait = wait_of(query.wait.as_deref())?;
    // The query's decoder replaces invalid bytes, which would make different IDs equal.
    if percent_decode_str(uri.query().unwrap_or_default()).decode_utf8().is_err() {
        return Err(ServiceError::invalid("a job's ID and the other parameters must be UTF-8 text").into());
    }
    if !wait.is_zero() {
        jobs::authorize_read(&user, &queue)?;
    }
    let ms = |name, text: &Option<String>| {
        text.as_ref().map(|it| duration_ms(name, it).map(|ms| ms.to_string())).transpose()
    };
    let options: [(&[u8], _); 4] = [
        (b"alluvium-delay", ms("delay", &query.delay)?),
        (b"alluvium-ttl", ms("ttl", &query.ttl)?),
        (b"alluvium-priority", query.priority.map(|it| it.to_string())),
        (REUSE, query.reuse.map(|it| it.to_string())),
    ];
    let producer = headers.get("idempotency-key").filter(|it| !it.is_empty()).map(|key| {
        single_use_producer_id(
            &user,
            key.as_bytes(),
            [&body[..], uri.query().unwrap_or_default().as_bytes()],
            Some("job"),
        )
    });
    let record = ProducedRecord {
        key: query.id.map(Bytes::from),
        value: Some(body),
        headers: options
            .into_iter()
            .filter_map(|(name, value)| Some((name.into(), Some(value?.into()))))
            .collect(),
        ..ProducedRecord::default()
    };
    let jobs::Submitted { topic, id, is_new } =
        jobs::submit(&user, within_quota, &queue, record, producer).await?;
    let mut job =
        Job { id, state: is_new.then_some("pending"), attempts: is_new.then_some(0), ..Job::default() };
    // The job is stored, so a failure to read it must not look like a failure to submit it.
    if (!is_new || !wait.is_zero())
        && let Ok(read) = jobs::get(&user, &topic, &job.id, wait, || user.may_continue()).await
    {
        job = Job::described(job.id, read);
    }
    Ok((if is_new { StatusCode::CREATED } else { StatusCode::OK }, Json(job)))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ListParams {
    /// Only jobs in this state.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>))]
    state: Option<State>,
    /// The `next` of an earlier response.
    cursor: Option<String>,
    /// The default is 100, and the maximum 1000.
    limit: Option<usize>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Jobs {
    counts: JobTotals,
    /// Most recently changed first.
    jobs: Vec<Job>,
    /// Pass this as `cursor` to continue. Null at the end. A search is limited in time, so a page may be short or empty.
    next: Option<String>,
}

/// Count the jobs of a queue by state, and list them
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}", params(ListParams),
    responses((status = 200, body = Jobs), (status = "default", body = crate::Failure))))]
async fn list_jobs(user: User, Path(queue): Path<String>, Query(query): Query<ListParams>) -> Reply<Jobs> {
    let cursor = query.cursor.as_deref().filter(|it| !it.is_empty()).map(jobs::parse_cursor);
    let (cursor, limit) = (cursor.transpose()?, limit_of(query.limit.unwrap_or(100))?.min(MAX_LISTED));
    let list = jobs::list(&user, &*jobs::find(&user, &queue).await?, query.state, cursor, limit).await?;
    Ok(Json(Jobs {
        counts: list.counts.into(),
        jobs: list.jobs.into_iter().map(|(id, status)| Job::listed(id, status)).collect(),
        next: (!list.next.is_empty()).then(|| format_cursor(&list.next)),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ShowParams {
    /// How long to wait for the job to end: seconds, or a duration such as `500ms`. At most one minute.
    wait: Option<String>,
}

/// Show a job with its attempts and result
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}/{id}", params(ShowParams),
    responses((status = 200, body = Job), (status = "default", body = crate::Failure))))]
async fn show_job(
    user: User,
    Path((queue, id)): Path<(String, String)>,
    Query(query): Query<ShowParams>,
) -> Reply<Job> {
    let wait = wait_of(query.wait.as_deref())?;
    let job = jobs::get(&user, &*jobs::find(&user, &queue).await?, &id, wait, || user.may_continue()).await?;
    Ok(Json(Job::described(id, job)))
}

/// Cancel a job; its worker finds out when it renews its lock
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/jobs/{queue}/{id}",
    responses((status = 200, body = Job), (status = "default", body = crate::Failure))))]
async fn cancel_job(user: User, Path((queue, id)): Path<(String, String)>) -> Reply<Job> {
    let job = jobs::cancel(&user, &*jobs::find(&user, &queue).await?, &id).await?;
    Ok(Json(Job::described(id, job)))
}

/// Submit a job that has ended again
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/jobs/{queue}/{id}/retry",
    params(("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not run the job once more")),
    responses((status = 200, body = Job), (status = "default", body = crate::Failure))))]
async fn retry_job(user: User, Path((queue, id)): Path<(String, String)>, headers: HeaderMap) -> Reply<Job> {
    let topic = jobs::find(&user, &queue).await?;
    let key = headers.get("idempotency-key").filter(|it| !it.is_empty());
    let producer =
        key.map(|key| single_use_producer_id(&user, key.as_bytes(), [id.as_bytes()], Some("retry")));
    jobs::retry(&user, &topic, &id, producer).await?;
    let job = jobs::get(&user, &topic, &id, Duration::ZERO, || false).await?;
    Ok(Json(Job::described(id, job)))
}
