//! The events that follow from acknowledgements, failures and cancellations.

use bytes::Bytes;
use consumer_groups::share::{
    Cause,
    queue::{AckType, Policy, receipts::Settlement},
};

use super::event::{Event, State, Status};
use crate::queues::driver::Report;

/// Progress is stored at most this often.
pub(super) const PROGRESS_INTERVAL_MS: i64 = 1000;
/// A renewal is stored only if the last event is older than this and than the lock's duration. A new leader can derive
/// an upper bound on the lock's end from that.
pub(crate) const RENEWAL_INTERVAL_MS: i64 = 60_000;

/// The event for a worker's acknowledgement of its running attempt. `None` for a renewal that need not be stored.
pub(crate) fn acknowledged(
    status: &Status,
    policy: &Policy,
    settlement: &Settlement,
    report: &Report,
    now_ms: i64,
) -> Option<Event> {
    let event = &status.event;
    let next = match settlement.ack_type {
        Some(AckType::Accept) => Event { error: None, ..status.next(State::Completed) },
        Some(AckType::Release) => failure(status, policy, Cause::Released, Some(settlement), now_ms),
        Some(AckType::Reject) => failure(status, policy, Cause::Rejected, Some(settlement), now_ms),
        // The job never reached its worker, so the attempt is undone.
        None => Event { attempt: event.attempt - 1, due_at: Some(now_ms), ..status.next(State::Pending) },
        Some(AckType::Renew) => {
            let lock_ms = settlement.delay_ms.or(event.lock_ms);
            let age_ms = now_ms - status.time_ms;
            let is_renewal_due = age_ms >= lock_ms.unwrap_or_default().max(RENEWAL_INTERVAL_MS);
            let is_progress_due = age_ms >= PROGRESS_INTERVAL_MS && report.progress.is_some();
            if lock_ms == event.lock_ms && !is_renewal_due && !is_progress_due {
                return None;
            }
            Event { is_update: true, lock_ms, ..status.next(State::Running) }
        }
    };
    Some(next)
}

/// The event that stores the progress of a running attempt, and keeps its lock.
pub(super) fn progressed(status: &Status, progress: Option<String>) -> Event {
    Event {
        is_update: true,
        worker: status.event.worker.clone(),
        lock_ms: status.event.lock_ms,
        progress,
        ..status.next(State::Running)
    }
}

/// The event that ends an attempt without success.
pub(crate) fn failure(
    status: &Status,
    policy: &Policy,
    cause: Cause,
    settlement: Option<&Settlement>,
    now_ms: i64,
) -> Event {
    let attempt = status.event.attempt;
    let is_last = matches!(cause, Cause::Rejected | Cause::TimeToLive) || policy.is_exhausted(attempt);
    let pause_ms =
        settlement.and_then(|settlement| settlement.delay_ms).unwrap_or(policy.backoff_after(attempt));
    let error = settlement.and_then(|settlement| settlement.reason.as_deref()).unwrap_or(match cause {
        Cause::Rejected => "the worker rejected the job",
        Cause::Released => "the worker released the job",
        Cause::Expired => "the worker did not renew its lock",
        Cause::Abandoned => "the worker disconnected",
        Cause::TimeToLive => "the job's time to live ended",
        Cause::Overflow => "the queue was too long",
    });

    Event {
        due_at: (!is_last).then(|| now_ms.saturating_add(pause_ms)),
        error: Some(error.to_owned()),
        cause: Some(cause),
        ..status.next(if is_last { State::Failed } else { State::Pending })
    }
}

/// Cancels a job unless it has ended.
pub(crate) fn cancellation(status: &Status) -> Option<(Event, Option<Bytes>)> {
    (!status.event.state.is_final()).then(|| (status.next(State::Cancelled), None))
}
