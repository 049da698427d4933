//! The service `Jobs`, which submits and inspects jobs. Workers take them through the service `Queues`.

use std::{mem, time::Duration};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{single_use_producer_id, wait_for_quota},
        jobs::{self, JobCounts, State},
        keys::REUSE,
        read::format_cursor,
    },
};
use bytes::Bytes;

use crate::{
    inbox::{Decoded, Inbox},
    messages::{Header, Job, JobRequest, JobState, ListJobsRequest, ListJobsResponse, SubmitRequest},
    outbox::Outbox,
    status::Status,
    user::{User, wait_duration},
};

const DEFAULT_LISTED_JOBS: u32 = 100;
const MAX_LISTED_JOBS: u32 = 1000;

/// `Jobs/Submit`.
pub(crate) async fn submit(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    // A throttled client waits before its request is read and after it is freed, so that it holds no memory meanwhile.
    let within_quota = wait_for_quota(user).await;
    let Decoded { message: mut request, encoded, memory } = inbox.only_message::<SubmitRequest>().await?;
    let wait_ms = request.wait_ms;
    if wait_ms > 0 {
        jobs::authorize_read(user, &request.queue)?;
    }

    let record = take_record(&mut request);
    let producer_id = producer_id_for(user, &request.idempotency_key, &encoded, "grpc job");
    let jobs::Submitted { topic, id, is_new } =
        jobs::submit(user, within_quota, &request.queue, record, producer_id).await?;
    drop(encoded);
    drop(memory);
    wait_for_quota(user).await;

    let state = if is_new { JobState::Pending } else { JobState::Unspecified };
    let mut job = Job { id, state: state.into(), ..Job::default() };

    // The job is stored, so a failure to read it must not look like a failure to submit it.
    let needs_reading = !is_new || wait_ms > 0;
    if needs_reading
        && let Ok(stored) =
            jobs::get(user, &topic, &job.id, wait_duration(wait_ms), || user.check().is_ok()).await
    {
        job = full_job(job.id, stored);
    }
    outbox.send(Job { created: is_new, ..job }).await
}

/// `Jobs/Get`.
pub(crate) async fn get(user: &User, request: JobRequest) -> Result<Job, ServiceError> {
    let topic = jobs::find(user, &request.queue).await?;

    let max_wait = wait_duration(request.wait_ms);
    let job = jobs::get(user, &topic, &request.id, max_wait, || user.check().is_ok()).await?;
    Ok(full_job(request.id, job))
}

/// `Jobs/Cancel`.
pub(crate) async fn cancel(user: &User, request: JobRequest) -> Result<Job, ServiceError> {
    let topic = jobs::find(user, &request.queue).await?;

    let job = jobs::cancel(user, &topic, &request.id).await?;
    Ok(full_job(request.id, job))
}

/// `Jobs/Retry`.
pub(crate) async fn retry(user: &User, request: JobRequest) -> Result<Job, ServiceError> {
    let topic = jobs::find(user, &request.queue).await?;

    let producer_id = producer_id_for(user, &request.idempotency_key, request.id.as_bytes(), "retry");
    jobs::retry(user, &topic, &request.id, producer_id).await?;

    let may_keep_waiting = || false;
    let job = jobs::get(user, &topic, &request.id, Duration::ZERO, may_keep_waiting).await?;
    Ok(full_job(request.id, job))
}

/// `Jobs/List`.
pub(crate) async fn list(user: &User, request: ListJobsRequest) -> Result<ListJobsResponse, ServiceError> {
    // `Unspecified` matches no state, and so selects all.
    let state = State::ALL.into_iter().find(|&state| api_state(state) == request.state());
    let cursor = if request.cursor.is_empty() { None } else { Some(jobs::parse_cursor(&request.cursor)?) };
    let limit = if request.limit == 0 { DEFAULT_LISTED_JOBS } else { request.limit.min(MAX_LISTED_JOBS) };

    let topic = jobs::find(user, &request.queue).await?;
    let list = jobs::list(user, &topic, state, cursor, limit as usize).await?;

    let JobCounts { pending, running, completed, failed, cancelled } = list.counts;
    Ok(ListJobsResponse {
        jobs: list.jobs.into_iter().map(|(id, status)| job_summary(id, status)).collect(),
        next: format_cursor(&list.next),
        pending,
        running,
        completed,
        failed,
        cancelled,
    })
}

/// Moves the job's ID, payload and headers out of `request` into a record. The job's options become further headers.
fn take_record(request: &mut SubmitRequest) -> ProducedRecord {
    let options: [(&'static [u8], Option<String>); 4] = [
        (b"alluvium-delay", request.delay_ms.map(|delay_ms| delay_ms.to_string())),
        (b"alluvium-ttl", request.ttl_ms.map(|ttl_ms| ttl_ms.to_string())),
        (b"alluvium-priority", request.priority.map(|priority| priority.to_string())),
        (REUSE, request.reuse.then(|| "true".to_owned())),
    ];
    let option_headers = options
        .into_iter()
        .filter_map(|(name, value)| Some((Bytes::from_static(name), Some(Bytes::from(value?)))));
    let own_headers = mem::take(&mut request.headers).into_iter().map(Header::into_pair);

    let id = mem::take(&mut request.id);
    ProducedRecord {
        key: if id.is_empty() { None } else { Some(id.into()) },
        value: Some(mem::take(&mut request.payload)),
        headers: own_headers.chain(option_headers).collect(),
        ..ProducedRecord::default()
    }
}

/// The producer ID that makes a repetition of a request store nothing, if the request has an idempotency key. It is a hash
/// of the arguments, in which `format` keeps different kinds of request apart.
fn producer_id_for(user: &User, idempotency_key: &str, content: &[u8], format: &str) -> Option<i64> {
    if idempotency_key.is_empty() {
        return None;
    }
    Some(single_use_producer_id(user, idempotency_key.as_bytes(), [content], Some(format)))
}

/// A job with its payload, result and headers.
fn full_job(id: String, job: jobs::Job) -> Job {
    let headers =
        job.headers().map(|(name, value)| Header::new(name, value.map(Bytes::copy_from_slice))).collect();
    let payload = job.payload().cloned();
    Job { payload, result: job.result, headers, ..job_summary(id, job.status) }
}

/// A job as a list shows it.
fn job_summary(id: String, status: jobs::Status) -> Job {
    let jobs::Status { time_ms, event, .. } = status;
    Job {
        id,
        state: api_state(event.state).into(),
        attempts: event.attempt.into(),
        submitted_at: event.submitted_at,
        updated_at: time_ms,
        retry_at: event.due_at,
        progress: event.progress,
        error: event.error,
        ..Job::default()
    }
}

fn api_state(state: State) -> JobState {
    match state {
        State::Pending => JobState::Pending,
        State::Running => JobState::Running,
        State::Completed => JobState::Completed,
        State::Failed => JobState::Failed,
        State::Cancelled => JobState::Cancelled,
    }
}
