//! Applies a worker's acknowledgements, which end its attempts or renew their locks.
//!
//! A `Settlement` says how a worker acknowledges, and a `Report` has one job's result and progress. `store::update`
//! appends the resulting events, and `follow` then makes the queue agree with them.

use std::sync::{Arc, Mutex};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{broker::Broker, error::ServiceError, lock, tasks};
use bytes::Bytes;
use consumer_groups::share::{
    Cause,
    queue::{AckType, receipts::Settlement},
};
use tokio::time::Instant;

use super::{Attempts, JobQueue, after_ms};
use crate::{
    jobs::{
        event::{Event, State, Status},
        store::{self, Tracked},
        transitions::acknowledged,
    },
    queues::{
        AckRanges,
        driver::{Rejection, Report},
    },
};

impl JobQueue {
    /// Applies a worker's acknowledgement to the jobs at these offsets. Returns those for which it did not count.
    /// Repeating it succeeds until the job has another event.
    pub(in crate::jobs) fn settle_jobs(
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

            // Keep the latest progress, because the expiry loop may append an event with older progress before this
            // one.
            let latest_progress: Vec<_> =
                jobs.iter().map(|job| job.status.as_ref()?.event.progress.clone()).collect();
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
                let progress =
                    report.progress.clone().or(latest_progress[at].clone()).or(next.progress.clone());
                Some((Event { worker: Some(member.clone()), progress, ..next }, report.result.clone()))
            };
            store::update(&broker, &indexed, &mut jobs, decide).await?;
            // An append proves that this node still leads. A result without one needs that confirmed.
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
            // An offset without a record gets a job without an ID or status, whose acknowledgement is rejected.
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
            // The job was returned before a worker saw it.
            (None, state) => state == State::Pending,
        };
        (!is_applied || event.worker.as_deref() != Some(member)).then_some(Rejection::LockLost)
    }

    /// Applies the acknowledgements of a share session. Fails if any offset is not one of its jobs, but applies the others.
    pub(in crate::jobs) fn acknowledge_jobs(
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
        let named_offsets: i128 =
            acks.iter().map(|(range, _)| i128::from(*range.end()) - i128::from(*range.start()) + 1).sum();

        async move {
            let mut applied = 0;
            for (count, settled) in settlements.into_iter().flatten() {
                applied += count - settled.await?.len();
            }
            if applied as i128 == named_offsets {
                Ok(())
            } else {
                Err(consumer_groups::GroupError::NotLocked.into())
            }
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

/// Runs `work` to its end, even if the returned future is dropped.
fn detached<T: Send + 'static, F: Future<Output = Result<T, ServiceError>> + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, ServiceError>> + use<T, F> {
    let task = tasks::spawn(work);
    async { task.await.map_err(|_| ErrorCode::NotLeaderOrFollower)? }
}
