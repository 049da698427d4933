//! Runs the attempts of the jobs in a queue.
//!
//! The queue only decides which job is looked at next. Each step first commits an event through `jobs::store`, and then
//! `follow` makes the queue agree with the log. A job that is running under an earlier leader's event is adopted, not
//! delivered, and one that has ended is dropped when the queue reads it.
//! If the queue is behind the log, it offers a job once too often, and that offer changes nothing.
//!
//! Invariant: a record that is locked in the queue has an `Attempt`, whose lock will expire, or a task that will call
//! `follow` for it. These tasks are spawned, so that a client that disconnects does not cancel them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
    ops::{ControlFlow, Range},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::records::{self, bounded, json::ConsumedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    keys::{Keys, index::IndexedPartition},
    lock,
    partitions::local_log,
    tasks,
};
use bytes::Bytes;
use consumer_groups::share::{
    Cause,
    queue::{
        AckType, RecordMeta, jobs::Outcome, locks::RESTORE_GRACE_MS, receipts::Settlement, traces::Ending,
    },
};
use replication::Partition;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{
    event::{Event, State, Status},
    owner::loaded,
    store::{self, Tracked},
    transitions::{
        PROGRESS_INTERVAL_MS, RENEWAL_INTERVAL_MS, acknowledged, cancellation, failure, progressed,
    },
};
use crate::queues::{
    AckRanges, AcquiredBatches,
    driver::{Rejection, Report},
    hosted::HostedQueue,
    reading,
};

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a job waits after its event could not be appended.
const RETRY_MS: i64 = 1000;
/// The number of offsets that a purge handles in one step.
const PURGE_STEP: i64 = 4096;
/// The number of held jobs that are taken over or failed in one step.
const HELD_JOBS_STEP: usize = 256;

/// An attempt whose lock has expired.
struct ExpiredAttempt {
    /// The job's offset.
    offset: i64,
    attempt: i16,
    cause: Cause,
}

/// A worker's run of a job.
struct Attempt {
    id: Bytes,
    /// The last event, with the latest progress even if that is not stored yet.
    status: Status,
    /// When the lock expires. `None` once the worker's share session has ended.
    until: Option<Instant>,
}

/// The running attempts, by the offset of their job.
#[derive(Default)]
pub(super) struct Attempts {
    running: BTreeMap<i64, Attempt>,
    /// Those whose latest progress is not stored yet.
    unstored: BTreeSet<i64>,
    /// Those that an acknowledgement is about to end, with the number of such acknowledgements. They do not expire.
    ending: BTreeMap<i64, usize>,
    /// No lock expires before this time.
    next_expiry: Option<Instant>,
    /// Only the jobs below this offset can have an event that the queue does not know.
    changed_below: i64,
    /// While the queue reads the log, the jobs that were cancelled since it began.
    cancelled_during_scan: Option<Vec<i64>>,
}

impl Attempts {
    pub(super) fn note_change_below(&mut self, offset: i64) {
        self.changed_below = self.changed_below.max(offset);
    }

    /// Returns the offset below which the scan must check its jobs. `JobQueue::end_scan` must follow.
    pub(super) fn begin_scan(&mut self) -> i64 {
        self.cancelled_during_scan = Some(Vec::new());
        self.changed_below
    }

    fn note_cancellation(&mut self, offset: i64) {
        self.note_change_below(offset + 1);
        if let Some(cancelled) = &mut self.cancelled_during_scan {
            cancelled.push(offset);
        }
    }

    /// Makes sure that the locks are checked again at `time`, or earlier.
    fn expire_at(&mut self, time: Instant) {
        self.next_expiry = Some(self.next_expiry.map_or(time, |next| next.min(time)));
    }
}

impl Attempt {
    fn is_of(&self, member: &str) -> bool {
        self.status.event.worker.as_deref() == Some(member)
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    fn job(&self) -> Tracked {
        Tracked::new(self.id.clone(), Some(self.status.clone()))
    }
}

/// Keeps attempts from expiring while their acknowledgement is committed. A consumer that closes acknowledges in the
/// request that also ends its session, and with it its locks.
struct PendingAcknowledgement {
    attempts: Arc<Mutex<Attempts>>,
    offsets: Vec<i64>,
}

impl PendingAcknowledgement {
    fn new(attempts: &Arc<Mutex<Attempts>>, member: &str, reports: &[(i64, Report)]) -> Self {
        let mut locked = lock(attempts);
        let is_held = |offset: &i64| locked.running.get(offset).is_some_and(|attempt| attempt.is_of(member));
        let offsets: Vec<_> = reports.iter().map(|(offset, _)| *offset).filter(is_held).collect();

        for offset in &offsets {
            *locked.ending.entry(*offset).or_default() += 1;
        }
        Self { attempts: Arc::clone(attempts), offsets }
    }
}

impl Drop for PendingAcknowledgement {
    fn drop(&mut self) {
        let mut attempts = lock(&self.attempts);
        for offset in &self.offsets {
            if let Some(count) = attempts.ending.remove(offset)
                && count > 1
            {
                attempts.ending.insert(*offset, count - 1);
            }

            // The attempt still runs if the commit has failed.
            if let Some(until) = attempts.running.get(offset).map(|attempt| attempt.until) {
                attempts.expire_at(until.unwrap_or_else(Instant::now));
            }
        }
    }
}

fn after_ms(ms: i64) -> Instant {
    Instant::now() + Duration::from_millis(ms.max(0).unsigned_abs())
}

/// Runs `work` to its end, even if the returned future is dropped.
fn detached<T: Send + 'static, F: Future<Output = Result<T, ServiceError>> + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, ServiceError>> + use<T, F> {
    let task = tasks::spawn(work);
    async { task.await.map_err(|_| ErrorCode::NotLeaderOrFollower)? }
}

/// The queue of a job partition, with its running attempts.
#[derive(Clone)]
pub(super) struct JobQueue {
    pub(super) hosted: Arc<HostedQueue>,
    pub(super) attempts: Arc<Mutex<Attempts>>,
}

impl JobQueue {
    /// The partition's key index. Fails if it belongs to another leader epoch than the queue.
    pub(super) fn indexed(&self, broker: &Arc<Broker>) -> Result<Arc<IndexedPartition>, ServiceError> {
        let indexed = broker.state::<Keys>().open(broker, self.hosted.id())?;
        if indexed.epoch == self.hosted.epoch {
            Ok(indexed)
        } else {
            Err(ErrorCode::NotLeaderOrFollower.into())
        }
    }

    /// Removes the completed and cancelled jobs from `records`, which were just read, and marks the running and failed
    /// ones. `key_hashes` belongs to the first records.
    pub(super) async fn check_jobs(
        &self,
        broker: &Arc<Broker>,
        records: &mut Vec<RecordMeta>,
        key_hashes: &[u128],
    ) -> Result<(), ServiceError> {
        if key_hashes.is_empty() {
            return Ok(());
        }

        let indexed = self.indexed(broker)?;
        indexed.reach(0).await?;
        let mut last_records = indexed.last(key_hashes).await?.into_iter();

        records.retain_mut(|record| {
            let last_event = last_records.next().flatten().filter(|last| last.offset > record.offset);
            let state = last_event.map(|event| State::from(event.state));
            record.is_started = matches!(state, Some(State::Running | State::Failed));
            !matches!(state, Some(State::Completed | State::Cancelled))
        });
        Ok(())
    }

    /// Removes the jobs that were cancelled after the scan had checked them.
    pub(super) fn end_scan(&self, broker: &Broker) {
        let Some(cancelled) = lock(&self.attempts).cancelled_during_scan.take() else { return };
        let _ = self.hosted.with(broker, |queue, _, now_ms| {
            for offset in cancelled {
                queue.resolve(offset, Outcome::Finished, now_ms);
            }
        });
    }

    /// Makes the attempts and the queue agree with the status of the job at `offset`.
    fn follow(&self, broker: &Broker, offset: i64, job: &Tracked) {
        let attempts = &mut *lock(&self.attempts);
        let now_ms = broker.clock.now_ms();

        // The ID may belong to a later job by now.
        let status = job.status.as_ref().filter(|status| status.event.job == offset);
        let known = attempts.running.get_mut(&offset);
        if let Some(status) = status
            && let Some(known) = &known
            && status.offset <= known.status.offset
        {
            return;
        }

        let was_unstored = attempts.unstored.remove(&offset);
        if let Some(status) = status
            && status.event.state == State::Running
        {
            let event = &status.event;
            if let Some(known) = known
                && known.status.event.worker == event.worker
                && known.status.event.attempt == event.attempt
            {
                let latest = std::mem::replace(&mut known.status, status.clone()).event.progress;
                // The worker may have reported more during the append.
                if was_unstored && latest != event.progress {
                    known.status.event.progress = latest;
                    attempts.unstored.insert(offset);
                }
            } else {
                let until = lock_expiry(status, now_ms);
                let attempt = Attempt { id: job.id.clone(), status: status.clone(), until: Some(until) };
                attempts.running.insert(offset, attempt);
                attempts.expire_at(until);
            }
            return;
        }

        let event = status.map(|status| &status.event);
        let outcome = event.map_or(Outcome::Finished, |event| outcome_of(event, now_ms));
        let ending = event.map_or(Ending::Removed, ending_of);
        self.hosted.end_deliveries(broker, [(offset, ending)]);
        attempts.running.remove(&offset);
        // A queue that has stopped holds no locks.
        let _ = self.hosted.change(broker, |queue, _, now_ms| queue.resolve(offset, outcome, now_ms));
    }

    /// Appends the events that `decide` gives for records that were just locked in the queue. Returns the records that
    /// got an event, with their attempt numbers.
    async fn advance(
        &self,
        broker: &Arc<Broker>,
        mut records: Vec<(RecordMeta, i16)>,
        decide: impl Fn(&Status) -> Option<Event>,
    ) -> Result<AcquiredBatches, ServiceError> {
        records.sort_unstable_by_key(|(record, _)| record.offset);
        // The queue may have held a job twice, and `read_jobs` would take the second for a deleted one.
        records.dedup_by_key(|(record, _)| record.offset);
        let wanted: Vec<_> = records.iter().map(|(record, _)| *record).collect();

        let started = async {
            let (batches, mut jobs) = local_log::run_blocking(&self.hosted.partition, move |partition| {
                read_jobs(partition, &wanted)
            })
            .await?;
            let decide = |at: usize, status: &Status| {
                let is_pending =
                    status.event.state == State::Pending && status.event.job == records[at].0.offset;
                let event = decide(status)?;
                is_pending.then_some((event, None))
            };
            store::update(broker, &self.indexed(broker)?, &mut jobs, decide).await.map(|()| (batches, jobs))
        };
        let (batches, jobs) = started.await.inspect_err(|_| self.offer_again(broker, &records))?;

        let mut advanced = Vec::new();
        for ((record, _), job) in records.iter().zip(&jobs) {
            self.follow(broker, record.offset, job);

            let attempts = lock(&self.attempts);
            if !job.is_changed {
                continue;
            }
            if attempts.running.contains_key(&record.offset) {
                let _ = self.hosted.with(broker, |queue, _, now_ms| queue.keep_locked(*record, now_ms));
            }
            if let Some(status) = &job.status {
                advanced.push((*record, status.event.attempt));
            }
        }
        Ok(AcquiredBatches { records: advanced, batches: batches.into() })
    }

    /// Returns locked records to the queue after their events could not be appended. The delivery does not count.
    fn offer_again(&self, broker: &Broker, records: &[(RecordMeta, i16)]) {
        let _ = self.hosted.change(broker, |queue, _, now_ms| {
            for (record, delivery_count) in records {
                let retry = Outcome::Retry { attempts: delivery_count - 1, due_ms: now_ms + RETRY_MS };
                queue.resolve(record.offset, retry, now_ms);
            }
        });
    }

    /// Starts an attempt for each of the acquired records that is a pending job. If the returned future is dropped, the
    /// jobs return to the queue.
    pub(super) async fn start_attempts(
        &self,
        broker: &Arc<Broker>,
        records: Vec<(RecordMeta, i16)>,
        member: &str,
        lock_ms: Option<i64>,
    ) -> Result<AcquiredBatches, ServiceError> {
        let this = self.clone();
        let broker = Arc::clone(broker);
        let worker = member.to_owned();
        let lock_ms = lock_ms.or(Some(self.hosted.policy().lock_ms));

        let (sender, started) = oneshot::channel();
        tasks::spawn(async move {
            let run = |status: &Status| {
                if status.event.due_at.is_some_and(|due_ms| due_ms > broker.clock.now_ms()) {
                    return None;
                }
                Some(Event {
                    attempt: status.event.attempt.saturating_add(1),
                    worker: Some(worker.clone()),
                    lock_ms,
                    progress: None,
                    cause: None,
                    ..status.next(State::Running)
                })
            };

            // If the caller has gone, no worker has seen these jobs.
            if let Err(Ok(unseen)) = sender.send(this.advance(&broker, records, run).await) {
                let reports =
                    unseen.records.iter().map(|(record, _)| (record.offset, Report::default())).collect();
                let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
                // After an error, the locks expire.
                let _ = this.settle_jobs(&broker, &worker, reports, settlement).await;
            }
        });
        started.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?
    }

    /// Applies a worker's acknowledgement to the jobs at these offsets. Returns those for which it did not count.
    /// Repeating it succeeds until the job has another event.
    pub(super) fn settle_jobs(
        &self,
        broker: &Arc<Broker>,
        member: &str,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    ) -> impl Future<Output = Result<Vec<(i64, Rejection)>, ServiceError>> + use<> {
        let pending = if settlement.ack_type == Some(AckType::Renew) {
            None
        } else {
            Some(PendingAcknowledgement::new(&self.attempts, member, &reports))
        };
        let this = self.clone();
        let broker = Arc::clone(broker);
        let member = member.to_owned();

        detached(async move {
            let _pending = pending;
            let indexed = this.indexed(&broker)?;
            let policy = this.hosted.policy();
            let mut jobs = this.track(&member, &reports, &settlement).await?;

            // `store_progress` may come first, with older progress.
            let latest: Vec<_> = jobs.iter().map(|job| job.status.as_ref()?.event.progress.clone()).collect();
            let decide = |at: usize, status: &Status| {
                let (offset, report) = &reports[at];
                let event = &status.event;
                let is_own_attempt = event.state == State::Running
                    && event.job == *offset
                    && event.worker.as_ref() == Some(&member);
                if !is_own_attempt {
                    return None;
                }

                let next = acknowledged(status, &policy, &settlement, report, broker.clock.now_ms())?;
                let progress = report.progress.clone().or(latest[at].clone()).or(next.progress.clone());
                Some((Event { worker: Some(member.clone()), progress, ..next }, report.result.clone()))
            };
            store::update(&broker, &indexed, &mut jobs, decide).await?;
            if jobs.iter().any(|job| !job.is_changed) {
                indexed.confirm_leadership().await?;
            }

            let mut rejected = Vec::new();
            for ((offset, _), job) in reports.iter().zip(&jobs) {
                this.follow(&broker, *offset, job);
                if let Some(rejection) = this.rejection(*offset, job, &member, settlement.ack_type) {
                    rejected.push((*offset, rejection));
                }
            }
            Ok(rejected)
        })
    }

    /// Finds the jobs of an acknowledgement. A renewal takes effect here, so that a slow commit does not end the lock.
    async fn track(
        &self,
        member: &str,
        reports: &[(i64, Report)],
        settlement: &Settlement,
    ) -> Result<Vec<Tracked>, ServiceError> {
        let running = self.track_running(member, reports, settlement);

        let end = self.hosted.offsets()?.high_watermark;
        let mut unknown = Vec::new();
        for ((offset, _), job) in reports.iter().zip(&running) {
            if job.is_none() && (0..end).contains(offset) {
                unknown.push(*offset);
            }
        }
        let read = store::read(&self.hosted.partition, unknown, Tracked::of).await?;

        let jobs = reports.iter().zip(running).map(|((offset, _), job)| {
            job.or_else(|| read.get(offset).cloned()).unwrap_or_else(|| Tracked::new(Bytes::new(), None))
        });
        Ok(jobs.collect())
    }

    /// Returns each report's job if it has a running attempt, and applies a renewal to the member's own attempts.
    fn track_running(
        &self,
        member: &str,
        reports: &[(i64, Report)],
        settlement: &Settlement,
    ) -> Vec<Option<Tracked>> {
        let mut attempts = lock(&self.attempts);
        let now = Instant::now();
        let is_renewal = settlement.ack_type == Some(AckType::Renew);

        let mut jobs = Vec::with_capacity(reports.len());
        for (offset, report) in reports {
            let Some(attempt) = attempts.running.get_mut(offset) else {
                jobs.push(None);
                continue;
            };
            jobs.push(Some(attempt.job()));

            if is_renewal && attempt.is_of(member) && !attempt.has_expired(now) {
                let event = &mut attempt.status.event;
                let until = after_ms(settlement.delay_ms.or(event.lock_ms).unwrap_or_default());
                attempt.until = Some(until);
                if report.progress.is_some() && report.progress != event.progress {
                    event.progress.clone_from(&report.progress);
                    attempts.unstored.insert(*offset);
                }
                attempts.expire_at(until);
            }
        }
        jobs
    }

    /// Says why a member's acknowledgement did not count, judging by the job's status after it. `None` if it counted.
    fn rejection(
        &self,
        offset: i64,
        job: &Tracked,
        member: &str,
        ack_type: Option<AckType>,
    ) -> Option<Rejection> {
        let Some(event) = job.status.as_ref().map(|status| &status.event).filter(|event| event.job == offset)
        else {
            return Some(Rejection::LockLost);
        };

        let is_applied = match (ack_type, event.state) {
            (_, State::Cancelled) => return Some(Rejection::Cancelled),
            (Some(AckType::Accept), state) => state == State::Completed,
            (Some(AckType::Release), _) => event.cause == Some(Cause::Released),
            (Some(AckType::Reject), _) => event.cause == Some(Cause::Rejected),
            (Some(AckType::Renew), _) => lock(&self.attempts)
                .running
                .get(&offset)
                .is_some_and(|attempt| !attempt.has_expired(Instant::now())),
            (None, state) => state == State::Pending,
        };
        (!is_applied || event.worker.as_deref() != Some(member)).then_some(Rejection::LockLost)
    }

    /// Applies the acknowledgements of a share session. Fails if any offset is not one of its jobs, but applies the others.
    pub(super) fn acknowledge_jobs(
        &self,
        broker: &Arc<Broker>,
        member: &str,
        acks: &AckRanges,
    ) -> impl Future<Output = Result<(), ServiceError>> + use<> {
        let settle = |ack_type| {
            let reports = self.held_reports(member, acks, ack_type);
            if reports.is_empty() {
                return None;
            }
            let settlement = Settlement { ack_type: Some(ack_type), delay_ms: None, reason: None };
            Some((reports.len(), self.settle_jobs(broker, member, reports, settlement)))
        };
        let settlements = [AckType::Accept, AckType::Release, AckType::Reject, AckType::Renew].map(settle);
        let named: i128 =
            acks.iter().map(|(range, _)| i128::from(*range.end()) - i128::from(*range.start()) + 1).sum();

        async move {
            let mut applied = 0;
            for (count, settled) in settlements.into_iter().flatten() {
                applied += count - settled.await?.len();
            }
            if applied as i128 == named { Ok(()) } else { Err(consumer_groups::GroupError::NotLocked.into()) }
        }
    }

    /// An empty report for each of the member's attempts that `acks` acknowledges with `ack_type`.
    fn held_reports(&self, member: &str, acks: &AckRanges, ack_type: AckType) -> Vec<(i64, Report)> {
        let attempts = lock(&self.attempts);
        acks.iter()
            .filter(|(range, range_type)| *range_type == ack_type && !range.is_empty())
            .flat_map(|(range, _)| attempts.running.range(range.clone()))
            .filter(|(_, attempt)| attempt.is_of(member))
            .map(|(offset, _)| (*offset, Report::default()))
            .collect()
    }

    /// Ends the attempts of a worker whose share session has ended.
    pub(super) fn abandon_jobs(&self, member: &str) {
        let mut attempts = lock(&self.attempts);
        for attempt in attempts.running.values_mut().filter(|attempt| attempt.is_of(member)) {
            attempt.until = None;
        }
        attempts.expire_at(Instant::now());
    }

    /// Ends the attempts whose locks have expired, fails the jobs whose time to live has ended, and takes over those that
    /// an earlier leader started. Also stores the progress that is due.
    pub(super) async fn expire_jobs(&self, broker: &Arc<Broker>) -> Result<Infallible, ServiceError> {
        loop {
            sleep(EXPIRY_CHECK_INTERVAL).await;
            // After an error, the progress is still due in the next round.
            let _ = self.store_progress(broker).await;

            let policy = self.hosted.policy();
            let now_ms = broker.clock.now_ms();
            let held = self.hosted.with(broker, |queue, _, _| queue.take_held_jobs())?.unwrap_or_default();
            for (records, has_expired) in [(held.started, false), (held.expired, true)] {
                let decide = |status: &Status| {
                    has_expired.then(|| failure(status, &policy, Cause::TimeToLive, None, now_ms))
                };
                for records in records.chunks(HELD_JOBS_STEP) {
                    let records = records.iter().map(|record| (*record, 1)).collect();
                    // After an error, the queue offers the jobs again.
                    let _ = self.advance(broker, records, decide).await;
                }
            }

            let (expired, mut jobs) = self.expired_attempts();
            if jobs.is_empty() {
                continue;
            }
            let decide = |at: usize, status: &Status| {
                let ExpiredAttempt { offset, attempt, cause } = expired[at];
                let event = &status.event;
                let is_same =
                    event.state == State::Running && event.job == offset && event.attempt == attempt;
                is_same.then(|| (failure(status, &policy, cause, None, now_ms), None))
            };
            let updated =
                async { store::update(broker, &self.indexed(broker)?, &mut jobs, decide).await }.await;
            match updated {
                Ok(()) => {
                    for (ExpiredAttempt { offset, .. }, job) in expired.iter().zip(&jobs) {
                        self.follow(broker, *offset, job);
                    }
                }
                Err(_) => lock(&self.attempts).expire_at(after_ms(RETRY_MS)),
            }
        }
    }

    /// Stores the progress that was reported too soon after its job's last event.
    async fn store_progress(&self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        let (known, mut jobs) = self.due_progress(broker.clock.now_ms());
        if jobs.is_empty() {
            return Ok(());
        }

        let decide = |at: usize, status: &Status| {
            if status.offset != known[at].offset {
                return None;
            }
            Some((progressed(status, known[at].event.progress.clone()), None))
        };
        store::update(broker, &self.indexed(broker)?, &mut jobs, decide).await?;

        for (status, job) in known.iter().zip(&jobs) {
            self.follow(broker, status.event.job, job);
        }
        Ok(())
    }

    fn due_progress(&self, now_ms: i64) -> (Vec<Status>, Vec<Tracked>) {
        let attempts = lock(&self.attempts);
        attempts
            .unstored
            .iter()
            .filter_map(|offset| attempts.running.get(offset))
            .filter(|attempt| now_ms - attempt.status.time_ms >= PROGRESS_INTERVAL_MS)
            .map(|attempt| (attempt.status.clone(), attempt.job()))
            .unzip()
    }

    /// Each attempt whose lock has expired, and its job.
    fn expired_attempts(&self) -> (Vec<ExpiredAttempt>, Vec<Tracked>) {
        let mut attempts = lock(&self.attempts);
        let now = Instant::now();
        if attempts.next_expiry.is_none_or(|next| next > now) {
            return Default::default();
        }
        attempts.next_expiry =
            attempts.running.values().filter_map(|attempt| attempt.until).filter(|until| *until > now).min();

        let mut expired = Vec::new();
        let mut jobs = Vec::new();
        for (&offset, attempt) in &attempts.running {
            if attempt.has_expired(now) && !attempts.ending.contains_key(&offset) {
                let cause = if attempt.until.is_some() { Cause::Expired } else { Cause::Abandoned };
                expired.push(ExpiredAttempt { offset, attempt: attempt.status.event.attempt, cause });
                jobs.push(attempt.job());
            }
        }
        (expired, jobs)
    }

    /// Cancels the pending jobs at the start of `offsets`, and removes that part from it. Returns their number.
    pub(super) async fn purge_jobs(
        &self,
        broker: &Arc<Broker>,
        offsets: &mut Range<i64>,
    ) -> Result<u64, ServiceError> {
        let step = offsets.start..offsets.end.min(offsets.start.saturating_add(PURGE_STEP));
        let read = store::read(&self.hosted.partition, step.clone().collect(), Tracked::of).await?;
        let is_job = |(offset, job): &(i64, Tracked)| {
            job.status.as_ref().is_some_and(|status| status.event.job == *offset)
        };
        let (found, mut jobs): (Vec<_>, Vec<_>) = read.into_iter().filter(is_job).unzip();

        let cancel = |at: usize, status: &Status| {
            let cancelled = cancellation(status)?;
            let is_pending = status.event.state == State::Pending && status.event.job == found[at];
            is_pending.then_some(cancelled)
        };
        store::update(broker, &self.indexed(broker)?, &mut jobs, cancel).await?;

        jobs.retain(|job| job.is_changed);
        cancelled(broker, &self.hosted.partition, &jobs);
        offsets.start = step.end;
        Ok(jobs.len() as u64)
    }
}

/// When the lock of an attempt expires that this node knows only from its last event.
///
/// Renewals after that event may not have been stored; see `RENEWAL_INTERVAL_MS`.
fn lock_expiry(status: &Status, now_ms: i64) -> Instant {
    let lock_ms = status.event.lock_ms.unwrap_or_default().max(0);
    let latest_end_ms = status.time_ms.saturating_add(lock_ms.max(RENEWAL_INTERVAL_MS) + lock_ms);
    after_ms((latest_end_ms - now_ms).clamp(lock_ms.min(RESTORE_GRACE_MS), lock_ms))
}

/// What the queue does with a job that is not running.
fn outcome_of(event: &Event, now_ms: i64) -> Outcome {
    match event.state {
        State::Pending => {
            Outcome::Retry { attempts: event.attempt, due_ms: event.due_at.unwrap_or(now_ms + RETRY_MS) }
        }
        State::Failed => Outcome::Failed {
            attempts: event.attempt,
            cause: event.cause.unwrap_or(Cause::Rejected),
            reason: match event.cause {
                Some(Cause::Rejected | Cause::Released) => event.error.clone(),
                _ => None,
            },
        },
        _ => Outcome::Finished,
    }
}

/// How the delivery of a job that is not running has ended, for its trace.
fn ending_of(event: &Event) -> Ending {
    match (event.state, event.cause) {
        (State::Completed, _) => Ending::Accepted,
        (State::Pending | State::Failed, Some(cause)) => Ending::Failed(cause),
        (State::Pending, None) => Ending::Returned,
        _ => Ending::Removed,
    }
}

/// Reads the batches of jobs, and each job as it was submitted. A job that has been deleted has no status.
fn read_jobs(
    partition: &Arc<Partition>,
    wanted: &[RecordMeta],
) -> Result<(Vec<u8>, Vec<Tracked>), ServiceError> {
    let bytes = Bytes::from(reading::batches_of(partition, wanted, log_store::log::Waiting::ForDisk)?.bytes);

    let mut jobs = vec![Tracked::new(Bytes::new(), None); wanted.len()];
    for (batch, _) in records::batches(bytes.clone(), Vec::new()).map_err(local_log::corrupt)? {
        let visited = bounded::for_each(&batch, |record| {
            if let Ok(record) = record
                && let Ok(at) = wanted.binary_search_by_key(&record.offset, |meta| meta.offset)
            {
                jobs[at] = Tracked::of(&record);
            }
            ControlFlow::Continue(())
        });
        visited.map_err(local_log::corrupt)?;
    }
    Ok((bytes.into(), jobs))
}

/// Tells the partition's queue, if it is loaded, of jobs that were cancelled.
pub(super) fn cancelled(broker: &Broker, partition: &Partition, jobs: &[Tracked]) {
    let Some(queue) = loaded(broker, partition) else { return };
    for job in jobs.iter().filter(|job| job.is_changed) {
        let Some(offset) = job.status.as_ref().map(|status| status.event.job) else { continue };
        lock(&queue.attempts).note_cancellation(offset);
        queue.follow(broker, offset, job);
    }
}

/// Adds the progress that workers have reported but that is not stored yet.
pub(super) fn add_progress<'a>(
    broker: &Broker,
    partition: &Partition,
    statuses: impl Iterator<Item = &'a mut Status>,
) {
    let Some(queue) = loaded(broker, partition) else { return };
    let attempts = lock(&queue.attempts);
    for status in statuses {
        if let Some(attempt) = attempts.running.get(&status.event.job)
            && attempt.status.offset == status.offset
        {
            status.event.progress.clone_from(&attempt.status.event.progress);
        }
    }
}

/// For each failed job, by offset, the `alluvium-reuse` header with which a redrive submits it again under its ID, unless
/// the ID has been used for another run since.
pub(super) async fn reuse_headers(
    broker: &Arc<Broker>,
    queue: &JobQueue,
    records: &[ConsumedRecord],
) -> Result<HashMap<i64, String>, ServiceError> {
    let mut jobs: Vec<_> =
        records.iter().map(|record| Tracked::new(record.key.clone().unwrap_or_default(), None)).collect();
    store::refresh(&queue.indexed(broker)?, &mut jobs.iter_mut().collect::<Vec<_>>()).await?;

    let header = |(record, job): (&ConsumedRecord, Tracked)| {
        let value = match job.status.filter(|status| status.event.job == record.offset) {
            Some(status) if status.event.state == State::Failed => format!("failed@{}", status.offset),
            // The index has not reached the failure yet.
            Some(_) => "failed".to_owned(),
            None => "false".to_owned(),
        };
        (record.offset, value)
    };
    Ok(records.iter().zip(jobs).map(header).collect())
}
