//! The loop that ends attempts whose locks have expired, and jobs whose time to live has ended.

use std::{convert::Infallible, sync::Arc, time::Duration};

use alluvium_service_core::{broker::Broker, error::ServiceError, lock};
use consumer_groups::share::Cause;
use tokio::time::{Instant, sleep};

use super::{JobQueue, RETRY_MS, after_ms};
use crate::jobs::{
    event::{State, Status},
    store::{self, Tracked},
    transitions::failure,
};

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of held jobs that are handled in one step. The queue holds a job, which locks it without a worker, if its
/// time to live has ended or an earlier leader has started it.
const HELD_JOBS_STEP: usize = 256;

/// An attempt whose lock has expired.
struct ExpiredAttempt {
    /// The job's offset.
    offset: i64,
    attempt: i16,
    cause: Cause,
}

impl JobQueue {
    /// Ends the attempts of a worker whose share session has ended.
    pub(in crate::jobs) fn abandon_jobs(&self, member: &str) {
        let mut attempts = lock(&self.attempts);
        for attempt in attempts.running.values_mut().filter(|attempt| attempt.is_of(member)) {
            attempt.until = None;
        }
        attempts.expire_at(Instant::now());
    }

    /// Ends the attempts whose locks have expired, fails the jobs whose time to live has ended, and takes over those that
    /// an earlier leader started. Also stores the progress that is due.
    pub(in crate::jobs) async fn expire_jobs(
        &self,
        broker: &Arc<Broker>,
    ) -> Result<Infallible, ServiceError> {
        loop {
            sleep(EXPIRY_CHECK_INTERVAL).await;
            // After an error, the progress is still due in the next round.
            let _ = self.store_progress(broker).await;

            let policy = self.hosted.policy();
            let now_ms = broker.clock.now_ms();
            let held = self.hosted.with(broker, |queue, _, _| queue.take_held_jobs())?.unwrap_or_default();
            // A started job gets no event: `advance` only makes the queue agree with its status.
            for (records, has_expired) in [(held.started, false), (held.expired, true)] {
                let decide = |status: &Status| {
                    has_expired.then(|| failure(status, &policy, Cause::TimeToLive, None, now_ms))
                };
                for records in records.chunks(HELD_JOBS_STEP) {
                    // `advance` needs a delivery count, which it uses only after an error.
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
}
