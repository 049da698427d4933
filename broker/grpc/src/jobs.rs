//! The service `Jobs`. Workers use the service `Queues`.

use std::time::Duration;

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
    call::{User, wait_of},
    inbox::Inbox,
    messages::{Header, Job, JobRequest, JobState, ListJobsRequest, ListJobsResponse, SubmitRequest},
    outbox::Outbox,
    status::Status,
};

const MAX_LISTED: u32 = 1000;

fn state_of(state: State) -> JobState {
    match state {
        State::Pending => JobState::Pending,
        State::Running => JobState::Running,
        State::Completed => JobState::Completed,
        State::Failed => JobState::Failed,
        State::Cancelled => JobState::Cancelled,
    }
}

fn listed(id: String, jobs::Status { time_ms, event, .. }: jobs::Status) -> Job {
    Job {
        id,
        state: state_of(event.state).into(),
        attempts: event.attempt.into(),
        submitted_at: event.submitted_at,
        updated_at: time_ms,
        retry_at: event.due_at,
        progress: event.progress,
        error: event.error,
        ..Job::default()
    }
}

fn described(id: String, job: jobs::Job) -> Job {
    let headers =
        job.headers().map(|(name, value)| Header::new(name, value.map(Bytes::copy_from_slice))).collect();
    Job { payload: job.payload().cloned(), result: job.result, headers, ..listed(id, job.status) }
}

pub(crate) async fn submit(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let within_quota = wait_for_quota(user).await;
    let (request, bytes, memory) = inbox.last().await?;
    let SubmitRequest {
        queue,
        payload,
        id,
        delay_ms,
        ttl_ms,
        priority,
        reuse,
        wait_ms,
        headers,
        idempotency_key: key,
    } = request;
    if wait_ms > 0 {
        jobs::authorize_read(user, &queue)?;
    }
    let options: [(&[u8], _); 4] = [
        (b"alluvium-delay", delay_ms.map(|it| it.to_string())),
        (b"alluvium-ttl", ttl_ms.map(|it| it.to_string())),
        (b"alluvium-priority", priority.map(|it| it.to_string())),
        (REUSE, reuse.then(|| "true".to_owned())),
    ];
    let options = options.into_iter().filter_map(|(name, value)| Some((name.into(), Some(value?.into()))));
    let record = ProducedRecord {
        key: (!id.is_empty()).then(|| id.into()),
        value: Some(payload),
        headers: headers.into_iter().map(Header::into_pair).chain(options).collect(),
        ..ProducedRecord::default()
    };
    let producer = (!key.is_empty())
        .then(|| single_use_producer_id(user, key.as_bytes(), [&bytes[..]], Some("grpc job")));
    let jobs::Submitted { topic, id, is_new } =
        jobs::submit(user, within_quota, &queue, record, producer).await?;
    drop((bytes, memory));
    wait_for_quota(user).await;
    let mut job = Job {
        id,
        state: if is_new { JobState::Pending } else { JobState::Unspecified }.into(),
        ..Job::default()
    };
    // The job is stored, so a failure to read it must not look like a failure to submit it.
    if (!is_new || wait_ms > 0)
        && let Ok(read) = jobs::get(user, &topic, &job.id, wait_of(wait_ms), || user.check().is_ok()).await
    {
        job = described(job.id, read);
    }
    outbox.send(Job { created: is_new, ..job }).await
}

pub(crate) async fn get(
    user: &User,
    JobRequest { queue, id, wait_ms, .. }: JobRequest,
) -> Result<Job, ServiceError> {
    let job =
        jobs::get(user, &*jobs::find(user, &queue).await?, &id, wait_of(wait_ms), || user.check().is_ok())
            .await?;
    Ok(described(id, job))
}

pub(crate) async fn cancel(
    user: &User,
    JobRequest { queue, id, .. }: JobRequest,
) -> Result<Job, ServiceError> {
    let job = jobs::cancel(user, &*jobs::find(user, &queue).await?, &id).await?;
    Ok(described(id, job))
}

pub(crate) async fn retry(
    user: &User,
    JobRequest { queue, id, idempotency_key: key, .. }: JobRequest,
) -> Result<Job, ServiceError> {
    let topic = jobs::find(user, &queue).await?;
    let producer = (!key.is_empty())
        .then(|| single_use_producer_id(user, key.as_bytes(), [id.as_bytes()], Some("retry")));
    jobs::retry(user, &topic, &id, producer).await?;
    let job = jobs::get(user, &topic, &id, Duration::ZERO, || false).await?;
    Ok(described(id, job))
}

pub(crate) async fn list(user: &User, request: ListJobsRequest) -> Result<ListJobsResponse, ServiceError> {
    let state = State::ALL.into_iter().find(|it| state_of(*it) == request.state());
    let cursor = Some(&*request.cursor).filter(|it| !it.is_empty()).map(jobs::parse_cursor).transpose()?;
    let limit = if request.limit == 0 { 100 } else { request.limit.min(MAX_LISTED) };
    let list =
        jobs::list(user, &*jobs::find(user, &request.queue).await?, state, cursor, limit as usize).await?;
    let JobCounts { pending, running, completed, failed, cancelled } = list.counts;
    let jobs = list.jobs.into_iter().map(|(id, status)| listed(id, status)).collect();
    Ok(ListJobsResponse {
        jobs,
        next: format_cursor(&list.next),
        pending,
        running,
        completed,
        failed,
        cancelled,
    })
}
