//! The running attempts of the jobs in a queue. The submodules start, renew and end them.
//!
//! The queue only decides which job is looked at next. Each step first commits an event through `jobs::store`, and then
//! `follow` makes the queue agree with the log. A job that is running under an earlier leader's event is adopted, not
//! delivered, and one that has ended is dropped when the queue reads it.
//! If the queue is behind the log, it offers a job once too often, and that offer changes nothing.
//!
//! Invariant: a record that is locked in the queue has an `Attempt`, whose lock will expire, or a task that will call
//! `follow` for it. These tasks are spawned, so that a client that disconnects does not cancel them.

mod acknowledging;
mod cancelling;
mod expiry;
mod progress;
mod redrive;
mod starting;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    keys::{Keys, index::IndexedPartition},
    lock,
};
use bytes::Bytes;
use consumer_groups::share::{
    Cause,
    queue::{RecordMeta, jobs::Outcome, locks::RESTORE_GRACE_MS, traces::Ending},
};
use tokio::time::Instant;

pub(super) use self::{cancelling::cancelled, progress::add_progress, redrive::reuse_headers};
use super::{
    event::{Event, State, Status},
    store::Tracked,
    transitions::RENEWAL_INTERVAL_MS,
};
use crate::queues::hosted::HostedQueue;

/// How long a job waits after its event could not be appended.
const RETRY_MS: i64 = 1000;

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
    /// Only the jobs below this offset can have an event that the queue does not know: one from an earlier leader, or a
    /// cancellation.
    changed_below: i64,
    /// During a scan, in which the queue reads records from the log, the jobs that were cancelled since it began.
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

fn after_ms(ms: i64) -> Instant {
    Instant::now() + Duration::from_millis(ms.max(0).unsigned_abs())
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
        // Waits until the index is loaded.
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
        // Ignore a status that is no newer than the known one.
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
}

/// When an attempt's lock expires, judging only by its last event.
///
/// A renewal is not stored while the last event is younger than both the lock's duration and `RENEWAL_INTERVAL_MS`, so
/// this assumes the latest such renewal. The worker gets at least a grace period, and at most one duration from now.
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
