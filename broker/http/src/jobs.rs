//! Submits, shows, lists, cancels and retries jobs. Workers use the endpoints in `queues`.

use std::time::Duration;

use alluvium_api::{
    UnknownFields,
    jobs::{Job, JobChange, JobQueue, JobQueues, JobState, JobTotals, Jobs},
};
use alluvium_formats::records::{
    Header,
    json::{ProducedRecord, bytes_to_json},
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
use serde::Deserialize;

use crate::{
    Reply, User,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query, duration_ms, ttl_ms},
    reading::{limit_of, wait_of},
};

const DEFAULT_LISTED: usize = 100;
const MAX_LISTED: usize = 1000;

routes! {
    get "/v1/jobs" => list_job_queues,
    post "/v1/jobs/{queue}" => submit_job,
    get "/v1/jobs/{queue}" => list_jobs,
    get "/v1/jobs/{queue}/{id}" => show_job,
    delete "/v1/jobs/{queue}/{id}" => cancel_job,
    post "/v1/jobs/{queue}/{id}/retry" => retry_job,
}

/// List the job queues with their counts
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs", responses((status = 200, body = JobQueues), (status = "default", body = crate::Failure))))]
async fn list_job_queues(user: User) -> Reply<JobQueues> {
    let mut queues = Vec::new();
    for (name, counts) in jobs::queues(&user).await {
        queues.push(JobQueue { name: name.to_string(), counts: counts.map(job_totals) });
    }
    Ok(Json(JobQueues { queues }))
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
    /// The job fails if it is still waiting this long after its submission. It needs a unit, as in `1h`.
    ttl: Option<String>,
    /// Whether to replace a job with this ID that has ended.
    reuse: Option<bool>,
    /// How long to wait for the job to end. At most one minute.
    wait: Option<String>,
}

impl SubmitParams {
    /// The headers that carry these options in the job's record.
    fn record_headers(&self) -> Result<Vec<Header>, ServiceError> {
        let delay = self.delay.as_deref().map(|text| duration_ms("delay", text)).transpose()?;
        let time_to_live = self.ttl.as_deref().map(ttl_ms).transpose()?;
        let options: [(&[u8], _); 4] = [
            (b"alluvium-delay", delay.map(|ms| ms.to_string())),
            (b"alluvium-ttl", time_to_live.map(|ms| ms.to_string())),
            (b"alluvium-priority", self.priority.map(|priority| priority.to_string())),
            (REUSE, self.reuse.map(|reuse| reuse.to_string())),
        ];

        let mut headers = Vec::new();
        for (name, value) in options {
            if let Some(value) = value {
                headers.push((name.into(), Some(value.into())));
            }
        }
        Ok(headers)
    }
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
    let raw_query = uri.query().unwrap_or_default();
    // The query's decoder replaces invalid bytes, which would make different IDs equal.
    if percent_decode_str(raw_query).decode_utf8().is_err() {
        return Err(ServiceError::invalid("a job's ID and the other parameters must be UTF-8 text").into());
    }
    if !wait.is_zero() {
        jobs::authorize_read(&user, &queue)?;
    }

    let record_headers = query.record_headers()?;
    // A repeated request hashes to the same producer ID, so its record is not appended twice. The label keeps a
    // submission apart from other requests with the same key.
    let producer = idempotency_key(&headers)
        .map(|key| single_use_producer_id(&user, key, [&body[..], raw_query.as_bytes()], Some("job")));
    let record = ProducedRecord {
        key: query.id.map(Bytes::from),
        value: Some(body),
        headers: record_headers,
        ..ProducedRecord::default()
    };
    let jobs::Submitted { topic, id, is_new } =
        jobs::submit(&user, within_quota, &queue, record, producer).await?;

    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    // The job is stored, so a failure to read it must not look like a failure to submit it.
    if (!is_new || !wait.is_zero())
        && let Ok(job) = jobs::get(&user, &topic, &id, wait, || user.may_continue()).await
    {
        return Ok((status, Json(described_job(id, job))));
    }

    let mut job = Job { id, ..Job::default() };
    if is_new {
        job.state = Some(JobState::Pending);
        job.attempts = Some(0);
    }
    Ok((status, Json(job)))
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

/// Count the jobs of a queue by state, and list them
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}", params(ListParams),
    responses((status = 200, body = Jobs), (status = "default", body = crate::Failure))))]
async fn list_jobs(user: User, Path(queue): Path<String>, Query(query): Query<ListParams>) -> Reply<Jobs> {
    let cursor = match query.cursor.as_deref() {
        None | Some("") => None,
        Some(text) => Some(jobs::parse_cursor(text)?),
    };
    let limit = limit_of(query.limit.unwrap_or(DEFAULT_LISTED))?.min(MAX_LISTED);

    let topic = jobs::find(&user, &queue).await?;
    let page = jobs::list(&user, &topic, query.state, cursor, limit).await?;
    Ok(Json(Jobs {
        counts: job_totals(page.counts),
        jobs: page.jobs.into_iter().map(|(id, status)| listed_job(id, status)).collect(),
        next: (!page.next.is_empty()).then(|| format_cursor(&page.next)),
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

    let topic = jobs::find(&user, &queue).await?;
    let job = jobs::get(&user, &topic, &id, wait, || user.may_continue()).await?;
    Ok(Json(described_job(id, job)))
}

/// Cancel a job; its worker finds out when it renews its lock
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/jobs/{queue}/{id}",
    responses((status = 200, body = Job), (status = "default", body = crate::Failure))))]
async fn cancel_job(user: User, Path((queue, id)): Path<(String, String)>) -> Reply<Job> {
    let topic = jobs::find(&user, &queue).await?;
    let job = jobs::cancel(&user, &topic, &id).await?;
    Ok(Json(described_job(id, job)))
}

/// Submit a job that has ended again
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/jobs/{queue}/{id}/retry",
    params(("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not run the job once more")),
    responses((status = 200, body = Job), (status = "default", body = crate::Failure))))]
async fn retry_job(user: User, Path((queue, id)): Path<(String, String)>, headers: HeaderMap) -> Reply<Job> {
    let topic = jobs::find(&user, &queue).await?;
    let producer = idempotency_key(&headers)
        .map(|key| single_use_producer_id(&user, key, [id.as_bytes()], Some("retry")));
    jobs::retry(&user, &topic, &id, producer).await?;

    let may_keep_waiting = || false;
    let job = jobs::get(&user, &topic, &id, Duration::ZERO, may_keep_waiting).await?;
    Ok(Json(described_job(id, job)))
}

/// An empty key counts as none.
fn idempotency_key(headers: &HeaderMap) -> Option<&[u8]> {
    let key = headers.get("idempotency-key")?;
    (!key.is_empty()).then_some(key.as_bytes())
}

/// A job with the fields that a list has.
fn listed_job(id: String, Status { time_ms, event, .. }: Status) -> Job {
    Job {
        id,
        state: Some(job_state(event.state)),
        attempts: Some(event.attempt),
        submitted_at: Some(event.submitted_at),
        updated_at: Some(time_ms),
        retry_at: event.due_at,
        progress: event.progress,
        error: event.error,
        ..Job::default()
    }
}

/// A job with its payload, result, headers and history.
fn described_job(id: String, job: jobs::Job) -> Job {
    let payload = job.payload().map(|bytes| bytes_to_json(Some(bytes)));
    let result = job.result.as_ref().map(|bytes| bytes_to_json(Some(bytes)));
    let headers =
        job.headers().map(|(name, value)| [bytes_to_json(Some(name)), bytes_to_json(value)]).collect();
    let history = job.history.into_iter().map(job_change).collect();

    Job { payload, result, headers: Some(headers), history: Some(history), ..listed_job(id, job.status) }
}

fn job_change(Status { time_ms, event, .. }: Status) -> JobChange {
    let may_end_attempt = matches!(event.state, State::Pending | State::Failed);
    JobChange {
        time: time_ms,
        state: job_state(event.state),
        attempt: event.attempt,
        error: if may_end_attempt { event.error } else { None },
        unknown: UnknownFields::new(),
    }
}

fn job_state(state: State) -> JobState {
    match state {
        State::Pending => JobState::Pending,
        State::Running => JobState::Running,
        State::Completed => JobState::Completed,
        State::Failed => JobState::Failed,
        State::Cancelled => JobState::Cancelled,
    }
}

fn job_totals(JobCounts { pending, running, completed, failed, cancelled }: JobCounts) -> JobTotals {
    JobTotals { pending, running, completed, failed, cancelled }
}
