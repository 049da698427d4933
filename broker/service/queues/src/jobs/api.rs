//! Submits, reads, lists and cancels jobs. Workers use the operations of `queues`.
//!
//! Submitting requires WRITE on the job topic, reading requires READ, and cancelling or retrying requires both.

pub mod schedules;

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_formats::records::{json::ProducedRecord, partition_of_key};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, byte_rate},
    append::{
        api::{
            WithinQuota, append, authorize_append, keyed::generated_id, validate_delivery_headers,
            validate_record, validate_size, wait_for_quota,
        },
        delivery_headers::{DELAY, DELIVER_AT},
    },
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    keys::checks::{EXPECT, EXPECT_END, ID, REUSE},
    memory::Share,
    partitions::Topic,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
    topics::api::{self as topics, TopicSpec},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use futures_util::{StreamExt, stream};
use replication::metadata::access::Quota;
use tokio::time::Instant;

use super::{
    calls::{Action, ListJobs, ReadJob},
    check_id,
    listing::Listed,
};
pub use crate::jobs::{
    event::{Event, JobCounts, State, Status},
    restore::unfinished_jobs,
    store::Job,
};
use crate::queues::named;

const CONCURRENT_CALLS: usize = 32;
/// A job up to this size is read without a reservation in the memory budget.
const SMALL_JOB_BYTES: usize = 16 << 10;
/// A job exists this many times in memory on its way from the log into a response.
const COPIES: usize = 4;
/// The largest size of a listed job: its ID, progress and error, and the rest of its status.
const LISTED_JOB_BYTES: usize = 2560;
/// Bounds the memory of a listing: with many partitions, each contributes fewer jobs.
const MAX_LISTED_JOBS: usize = 10_000;
/// How long the list of queues waits for the counts of one queue.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks up the topic of a job queue, requiring DESCRIBE on it.
pub async fn find(caller: &Caller, queue: &str) -> Result<Arc<Topic>, ServiceError> {
    match topics::find(caller, queue, false).await {
        Ok(topic) if topic.config.has_jobs => Ok(topic),
        Ok(_) => Err(ServiceError::invalid(format!(
            "topic '{queue}' is not a job queue: it lacks jobs.enable=true"
        ))),
        Err(ServiceError { error: error @ ErrorCode::UnknownTopicOrPartition, .. }) => {
            Err(ServiceError::new(error, format!("there is no job queue '{queue:.250}'")))
        }
        Err(error) => Err(error),
    }
}

/// Like `find`, but creates a missing queue if `auto.create.topics.enable` and the ACLs allow it.
async fn find_or_create(caller: &Caller, queue: &str) -> Result<Arc<Topic>, ServiceError> {
    match find(caller, queue).await {
        Err(error)
            if error.error == ErrorCode::UnknownTopicOrPartition
                && caller.broker.config().auto_create_topics => {}
        found => return found,
    }

    let spec = || TopicSpec {
        name: queue.into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: vec![("jobs.enable".into(), Some("true".into()))],
    };
    let retries = RetryBackoff::new();
    while let Err(error) = topics::create(caller, spec()).await
        && error.error != ErrorCode::TopicAlreadyExists
    {
        retries.back_off(error).await?;
    }

    let topic = find(caller, queue).await?;
    // If this fails, the partition leaders create the group when they load the queue.
    let _ = named::reserve_group(&caller.broker, &topic).await;
    Ok(topic)
}

pub struct Submitted {
    pub topic: Arc<Topic>,
    pub id: String,
    /// False if a job with this ID exists. That job is unchanged.
    pub is_new: bool,
}

/// Submits a job, whose ID is the record's key. Without a key, it gets a random ID, or one derived from `producer`,
/// which stands for the request's idempotency key.
pub async fn submit(
    caller: &Caller,
    within_quota: WithinQuota,
    queue: &str,
    mut record: ProducedRecord,
    producer: Option<i64>,
) -> Result<Submitted, ServiceError> {
    authorize_append(caller, queue)?;
    let key = record.key.get_or_insert_with(|| generated_id(producer, 0)).clone();

    // Check what is possible before the queue is created.
    check_id(&key).map_err(ServiceError::invalid)?;
    validate_delivery_headers(&record)?;
    let broker = &caller.broker;
    if broker.partitions().topic(queue).is_none() {
        let defaults = broker.node().metadata().log_defaults(broker.node_id, &broker.config().log_defaults);
        validate_size(&record, defaults.max_message_bytes)?;
    }

    let topic = find_or_create(caller, queue).await?;
    validate_record(broker, &topic, &record, caller.broker.clock.now_ms())?;
    let appended = append(caller, within_quota, &topic, &[record], producer).await?;
    appended.results.into_iter().try_for_each(|(_, result)| result.map(drop))?;
    Ok(Submitted {
        topic,
        id: String::from_utf8_lossy(&key).into_owned(),
        is_new: appended.duplicates.is_empty(),
    })
}

/// Checks that the caller may read the status of a queue's jobs.
pub fn authorize_read(caller: &Caller, queue: &str) -> Result<(), ServiceError> {
    Ok(AccessCheck::new(&caller.broker, &caller.context).reads(queue)?)
}

/// Reads a large job a second time, after reserving its memory. The size is not known before, and thousands of requests
/// may wait for the same job.
async fn read_within_budget(
    caller: &Caller,
    topic: &Topic,
    id: Bytes,
    mut action: Action,
) -> Result<Option<Job>, ServiceError> {
    let index = partition_of_key(&id, topic.partition_count()) as i32;
    let mut max_bytes = SMALL_JOB_BYTES;
    let mut memory = None;

    loop {
        let read =
            ReadJob { partition: PartitionId::new(topic.id(), index), id: id.clone(), action, max_bytes };
        match read.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index)).await? {
            None => return Ok(None),
            Some(Ok(job)) => return Ok(Some(Job { memory, ..job })),
            // The job is larger than `max_bytes`. The action has been applied, so the next call only reads.
            Some(Err(bytes)) => {
                drop(memory);
                action = Action::Wait(Duration::ZERO);
                max_bytes = bytes + SMALL_JOB_BYTES;
                memory = Some(caller.budget().reserve(COPIES * max_bytes).await?);
            }
        }
    }
}

async fn read(caller: &Caller, topic: &Topic, id: &str, action: Action) -> Result<Job, ServiceError> {
    authorize_read(caller, topic.name())?;
    check_id(id.as_bytes()).map_err(ServiceError::invalid)?;

    byte_rate::throttle(caller, Quota::Fetch).await;
    let job = read_within_budget(caller, topic, id.to_owned().into(), action).await?;
    let job = job.ok_or_else(|| {
        ServiceError::new(ErrorCode::ResourceNotFound, format!("queue '{}' has no job '{id}'", topic.name()))
    })?;

    // The users and the ACLs may have changed during a wait.
    if caller.broker.has_deleted(&caller.context) {
        return Err(ErrorCode::TopicAuthorizationFailed.into());
    }
    authorize_read(caller, topic.name())?;

    let bytes = job.payload().into_iter().chain(&job.result).map(Bytes::len).sum();
    byte_rate::charge(caller, Quota::Fetch, bytes);
    Ok(job)
}

/// Returns a job once it has ended, `wait` has passed, or `may_continue` no longer holds.
pub async fn get(
    caller: &Caller,
    topic: &Topic,
    id: &str,
    wait: Duration,
    may_continue: impl Fn() -> bool,
) -> Result<Job, ServiceError> {
    let deadline = Instant::now() + wait;
    loop {
        let job = read(caller, topic, id, Action::Wait(deadline - Instant::now())).await?;
        if job.status.event.state.is_final() || Instant::now() >= deadline || !may_continue() {
            return Ok(job);
        }
    }
}

/// Cancels a job. Fails with INVALID_RECORD_STATE if it has completed or failed.
pub async fn cancel(caller: &Caller, topic: &Topic, id: &str) -> Result<Job, ServiceError> {
    authorize_append(caller, topic.name())?;
    let job = read(caller, topic, id, Action::Cancel).await?;
    match job.status.event.state {
        state @ (State::Completed | State::Failed) => Err(ServiceError::new(
            ErrorCode::InvalidRecordState,
            format!("job '{id}' has already {}", state.name()),
        )),
        _ => Ok(job),
    }
}

/// Submits a job that has ended again, with its payload and headers but without its delay. A repetition with the same
/// `producer` changes nothing.
pub async fn retry(
    caller: &Caller,
    topic: &Topic,
    id: &str,
    producer: Option<i64>,
) -> Result<(), ServiceError> {
    authorize_append(caller, topic.name())?;
    // The new record carries this ID in a header, by which a repeated call recognizes it.
    let request_id = generated_id(producer, 0);
    let is_own = |job: &Job| job.headers().any(|header| header == (ID, Some(&request_id[..])));
    let conflict =
        |reason: &str| ServiceError::new(ErrorCode::InvalidRecordState, format!("job '{id}' {reason}"));

    let job = read(caller, topic, id, Action::Wait(Duration::ZERO)).await?;
    if is_own(&job) {
        return Ok(());
    }
    if !job.status.event.state.is_final() {
        return Err(conflict(&format!("is still {}", job.status.event.state.name())));
    }

    let mut record =
        ProducedRecord::from(job.record.ok_or_else(|| conflict("has lost its payload to retention"))?);
    record.timestamp = None;
    record
        .headers
        .retain(|(name, _)| ![DELAY, DELIVER_AT, EXPECT, EXPECT_END, ID, REUSE].contains(&&name[..]));
    // The record may reuse the job's ID, but only if the job's last event is still the one that was read.
    let added =
        [(REUSE, "true".into()), (EXPECT, job.status.offset.to_string().into()), (ID, request_id.clone())];
    record.headers.extend(added.map(|(name, value)| (name.into(), Some(value))));

    let appended = append(caller, wait_for_quota(caller).await, topic, &[record], None).await?;
    drop(job.memory);
    if appended.conflict.is_none() && appended.duplicates.is_empty() {
        return appended.results.into_iter().try_for_each(|(_, result)| result.map(drop));
    }

    let current = read(caller, topic, id, Action::Wait(Duration::ZERO)).await?;
    if !is_own(&current) {
        return Err(conflict("was submitted again in the meantime"));
    }
    Ok(())
}

pub struct JobList {
    pub counts: JobCounts,
    /// ID and status, most recently changed first.
    pub jobs: Vec<(String, Status)>,
    /// For each partition that may have more jobs, the offset below which to continue.
    pub next: BTreeMap<i32, i64>,
    /// The list's reservation in the memory budget, released on drop.
    pub memory: Share,
}

async fn list_partitions(
    caller: &Caller,
    topic: &Topic,
    request: impl Fn(PartitionId) -> ListJobs,
) -> Result<Vec<Listed>, ServiceError> {
    let calls: Vec<_> = (0..topic.partition_count() as i32)
        .map(|index| {
            request(PartitionId::new(topic.id(), index))
                .send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, index))
        })
        .collect();
    let results: Vec<_> = stream::iter(calls).buffered(CONCURRENT_CALLS).collect().await;
    results.into_iter().collect()
}

/// Parses the text form of `JobList::next`.
pub fn parse_cursor(text: &str) -> Result<BTreeMap<i32, i64>, ServiceError> {
    let position = |entry: &str| -> Option<(i32, i64)> {
        let (index, offset) = entry.split_once(':')?;
        Some((index.parse().ok()?, offset.parse().ok()?))
    };
    let cursor: Option<_> = text.split(',').map(position).collect();
    cursor.ok_or_else(|| {
        ServiceError::invalid(format!("cursor={text:.100} is not the next of an earlier response"))
    })
}

/// Lists up to `limit` jobs. Each call searches for a limited time, so it may return fewer although `next` is not empty.
pub async fn list(
    caller: &Caller,
    topic: &Topic,
    state: Option<State>,
    cursor: Option<BTreeMap<i32, i64>>,
    limit: usize,
) -> Result<JobList, ServiceError> {
    authorize_read(caller, topic.name())?;
    byte_rate::throttle(caller, Quota::Fetch).await;

    let per_partition = limit.min(MAX_LISTED_JOBS / topic.partition_count()).max(1);
    let memory = caller.budget().reserve(per_partition * topic.partition_count() * LISTED_JOB_BYTES).await?;
    // A partition that a cursor omits has no more jobs.
    let before =
        |index| cursor.as_ref().map_or(i64::MAX, |offsets| offsets.get(&index).copied().unwrap_or(0));
    let listed = list_partitions(caller, topic, |partition| ListJobs {
        partition,
        state,
        before: before(partition.index),
        limit: per_partition,
    })
    .await?;
    let list = merge(listed, limit, memory);

    let bytes = list.jobs.iter().map(|(id, status)| id.len() + status.size()).sum();
    byte_rate::charge(caller, Quota::Fetch, bytes);
    Ok(list)
}

/// Takes the `limit` most recently changed jobs from the lists of all partitions, which are in the order of their indexes.
fn merge(listed: Vec<Listed>, limit: usize, memory: Share) -> JobList {
    let mut list = JobList { counts: JobCounts::default(), jobs: Vec::new(), next: BTreeMap::new(), memory };
    let mut partitions = Vec::new();
    for Listed { counts, jobs, searched } in listed {
        list.counts.add(counts);
        partitions.push((jobs.into_iter().peekable(), searched.start));
    }

    while list.jobs.len() < limit {
        let newest = partitions
            .iter_mut()
            .filter_map(|(jobs, _)| Some((Reverse(jobs.peek()?.1.time_ms), jobs)))
            .min_by_key(|(time, _)| *time);
        let Some((id, status)) = newest.and_then(|(_, jobs)| jobs.next()) else { break };
        list.jobs.push((String::from_utf8_lossy(&id).into_owned(), status));
    }

    for (index, (mut omitted, searched_from)) in (0..).zip(partitions) {
        let before = omitted.next().map_or(searched_from, |(_, status)| status.offset + 1);
        if before > 0 {
            list.next.insert(index, before);
        }
    }
    list
}

/// The job queues that the caller may describe, by name. A queue has no counts while a partition has no leader.
pub async fn queues(caller: &Caller) -> Vec<(Arc<str>, Option<JobCounts>)> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let mut topics = caller.broker.partitions().topics();
    topics.retain(|topic| topic.config.has_jobs && access.may_describe_topic(topic.name()));
    topics.sort_by(|left, right| left.name().cmp(right.name()));

    let counted: Vec<_> = topics
        .into_iter()
        .map(|topic| async move {
            // With a limit of 0, the leaders return only their counts.
            let listed = list_partitions(caller, &topic, |partition| ListJobs {
                partition,
                state: None,
                before: 0,
                limit: 0,
            });
            let listed = tokio::time::timeout(COUNT_TIMEOUT, listed).await.ok().and_then(Result::ok);

            let mut counts = JobCounts::default();
            for partition in listed.iter().flatten() {
                counts.add(partition.counts);
            }
            (Arc::clone(topic.name()), listed.map(|_| counts))
        })
        .collect();
    stream::iter(counted).buffered(CONCURRENT_CALLS).collect().await
}
