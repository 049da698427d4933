//! Handles the requests of a worker's stream: adds their credit, applies their verdicts, and reports the results.
//!
//! The worker is a client of a queue. *Credit* is the number of further records that it takes. A *verdict* acknowledges,
//! releases, rejects or renews the record that its *receipt* names. The stream *holds* a record while this node renews its
//! lock. A RENEW of a record from another stream *resumes* it: this stream takes it over.

use std::collections::{HashMap, HashSet};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    lock,
    memory::Share,
    operations::queues::{Lock, find_resumed, note_resumed},
};
use futures_util::FutureExt;

use super::{LOCK_MS, Worker, lock_of, receipts_of};
use crate::{
    inbox::{Decoded, Inbox},
    messages::{Action, Verdict, WorkRequest, WorkResponse},
    status::Status,
    user::wait_for_message,
    verdicts::{FailedVerdict, apply, validate},
};

/// Requests are merged up to this size.
const MAX_MERGED_BYTES: usize = 256 << 10;
/// What each request counts against that size, besides its bytes.
const REQUEST_OVERHEAD_BYTES: usize = 100;

/// Requests that have arrived together, merged so that their verdicts are applied together.
#[derive(Default)]
pub(super) struct Requests {
    pub(super) credit: u32,
    pub(super) verdicts: Vec<Verdict>,
    pub(super) memory: Vec<Share>,
}

impl Requests {
    /// Adds the next request, and those that have arrived with it. After an error, the earlier requests remain.
    async fn read(&mut self, inbox: &mut Inbox) -> Result<(), Status> {
        let mut merged_bytes = 0;

        loop {
            let Decoded { message, encoded, memory } = inbox.next_message::<WorkRequest>().await?;
            validate(&message.verdicts)?;

            self.credit = self.credit.saturating_add(message.credit);
            self.verdicts.extend(message.verdicts);
            self.memory.extend(memory);

            merged_bytes += REQUEST_OVERHEAD_BYTES + encoded.len();
            if merged_bytes >= MAX_MERGED_BYTES {
                return Ok(());
            }
            let has_more = inbox.has_more().now_or_never().unwrap_or(Ok(false))?;
            if !has_more {
                return Ok(());
            }
        }
    }
}

impl Worker<'_> {
    /// Handles requests until the worker ends its stream.
    pub(super) async fn listen(&self, mut inbox: Inbox) -> Result<(), Status> {
        while wait_for_message(self.user, &mut inbox).await? {
            let mut requests = Requests::default();
            let read = requests.read(&mut inbox).await;

            // The requests before an invalid one still count.
            self.handle(requests).await?;
            read?;
        }
        Ok(())
    }

    /// Adds the credit, applies the verdicts, and sends their results.
    pub(super) async fn handle(&self, requests: Requests) -> Result<(), Status> {
        let Requests { credit, mut verdicts, memory } = requests;
        lengthen_renewals(&mut verdicts);

        // A receipt is in both sets if it has a RENEW, and also a verdict that ends its lock.
        let receipts: Vec<String> = verdicts.iter().map(|verdict| verdict.receipt.clone()).collect();
        let mut renewing = HashSet::new();
        let mut ending = HashSet::new();
        for (receipt, verdict) in receipts.iter().zip(&verdicts) {
            if is_renewal(verdict) {
                renewing.insert(receipt.as_str());
            } else {
                ending.insert(receipt.as_str());
            }
        }

        let was_held = self.add_credit_and_stop_renewing(credit, &ending);
        if receipts.is_empty() {
            return Ok(());
        }

        // A verdict that ends a lock replaces the RENEW of the same receipt. That RENEW is needed only if the verdict fails.
        let replaced_renewals = renewals_among(&verdicts, &ending);
        let (mut failed_verdicts, _memory) = self.apply_in_task(verdicts, memory).await?;
        let mut renewed = self.apply_replaced_renewals(replaced_renewals, &mut failed_verdicts).await?;

        let failed: HashMap<&str, &FailedVerdict> =
            failed_verdicts.iter().map(|failed| (failed.failure.receipt.as_str(), failed)).collect();
        self.hold_unsettled(was_held, &failed);

        for &receipt in renewing.difference(&ending) {
            if !failed.contains_key(receipt) {
                renewed.insert(receipt.to_owned());
            }
        }
        self.resume(renewed).await;

        // `settled` has the receipts of all verdicts that succeeded, and `finished` those whose locks have ended.
        let finished =
            ending.into_iter().filter(|&receipt| !failed.contains_key(receipt)).map(str::to_owned).collect();
        let settled = receipts.into_iter().filter(|receipt| !failed.contains_key(receipt.as_str())).collect();
        let failures = failed_verdicts.into_iter().map(|failed| failed.failure).collect();
        self.outbox.send(WorkResponse { deliveries: Vec::new(), settled, failures, finished }).await
    }

    /// Adds credit, and stops renewing the locks of the receipts in `ending`. Returns those that were held.
    ///
    /// This precedes their verdicts, because a renewal that fails due to a verdict must not be reported as a loss.
    fn add_credit_and_stop_renewing<'a>(&self, credit: u32, ending: &HashSet<&'a str>) -> Vec<&'a str> {
        let mut state = lock(&self.state);
        state.credit = state.credit.saturating_add(credit as usize);

        let mut was_held = Vec::new();
        for &receipt in ending {
            if let Some(record_lock) = lock_of(receipt)
                && self.locks.forget(&record_lock)
            {
                was_held.push(receipt);
            }
        }

        if credit > 0 || !was_held.is_empty() {
            self.may_deliver.notify_one();
        }
        was_held
    }

    /// Applies verdicts in a task of their own, which keeps their `memory` meanwhile. Their records are not held any more,
    /// so the verdicts must be applied even if the stream ends first.
    async fn apply_in_task(
        &self,
        verdicts: Vec<Verdict>,
        memory: Vec<Share>,
    ) -> Result<(Vec<FailedVerdict>, Vec<Share>), Status> {
        let caller = Caller::clone(self.user);
        let queue = self.queue.clone();
        let task = tokio::spawn(async move { (apply(&caller, &queue, verdicts).await, memory) });

        let (applied, memory) = task.await.map_err(|_| ServiceError::from(ErrorCode::UnknownServerError))?;
        Ok((applied?, memory))
    }

    /// Applies the renewals that were replaced by a verdict which has failed, and returns the receipts of those that
    /// succeed.
    ///
    /// If such a renewal fails too, its failure replaces the verdict's, because the worker must learn that its record is
    /// not resumed.
    async fn apply_replaced_renewals(
        &self,
        mut renewals: Vec<Verdict>,
        failed_verdicts: &mut Vec<FailedVerdict>,
    ) -> Result<HashSet<String>, Status> {
        let unsettled: HashSet<&str> = failed_verdicts
            .iter()
            .filter(|failed| !failed.is_lock_lost())
            .map(|failed| failed.failure.receipt.as_str())
            .collect();
        renewals.retain(|renewal| unsettled.contains(renewal.receipt.as_str()));

        let mut renewed: HashSet<String> = renewals.iter().map(|renewal| renewal.receipt.clone()).collect();
        let failed_renewals = apply(self.user, &self.queue, renewals).await?;

        let mut unrenewed = HashSet::new();
        for failed in &failed_renewals {
            if let Some(receipt) = renewed.take(&failed.failure.receipt) {
                unrenewed.insert(receipt);
            }
        }
        failed_verdicts.retain(|failed| !unrenewed.contains(&failed.failure.receipt));
        failed_verdicts.extend(failed_renewals);
        Ok(renewed)
    }

    /// Renews again the locks whose verdicts have failed. The worker still holds such a record, unless its lock is lost.
    fn hold_unsettled(&self, was_held: Vec<&str>, failed: &HashMap<&str, &FailedVerdict>) {
        for receipt in was_held {
            let is_unsettled = failed.get(receipt).is_some_and(|verdict| !verdict.is_lock_lost());
            if is_unsettled && let Some(record_lock) = lock_of(receipt) {
                self.locks.hold(record_lock);
            }
        }
    }

    /// Takes over the renewed records that this stream did not hold, or that another stream has resumed from it meanwhile.
    /// Tells their partition leaders, so that the other stream does not release them when it ends.
    async fn resume(&self, renewed: HashSet<String>) {
        let RenewedLocks { newly_held: mut taken_over, already_held } = self.hold_renewed(&renewed);
        let resumed_elsewhere = find_resumed(self.user, &self.queue, receipts_of(&already_held)).await;
        taken_over.extend(resumed_elsewhere.into_iter().map(Lock::from));

        let receipts = receipts_of(&taken_over);
        lock(&self.state).resumed.extend(taken_over);
        self.may_deliver.notify_one();
        note_resumed(self.user, &self.queue, receipts).await;
    }

    /// Holds the locks of the `renewed` receipts, and returns those that this stream has not resumed already.
    fn hold_renewed(&self, renewed: &HashSet<String>) -> RenewedLocks {
        let mut state = lock(&self.state);
        state.resumed.retain(|record_lock| self.locks.holds(record_lock));

        let mut locks = RenewedLocks::default();
        for receipt in renewed {
            let Some(record_lock) = lock_of(receipt) else { continue };
            if state.resumed.contains(&record_lock) {
                continue;
            }

            if self.locks.hold(record_lock.clone()) {
                locks.newly_held.push(record_lock);
            } else {
                locks.already_held.push(record_lock);
            }
        }
        locks
    }
}

/// The locks that a worker has renewed, by whether this stream held them before.
#[derive(Default)]
struct RenewedLocks {
    newly_held: Vec<Lock>,
    already_held: Vec<Lock>,
}

/// Makes each renewal last at least `LOCK_MS`. A shorter lock could expire before this node renews it.
fn lengthen_renewals(verdicts: &mut [Verdict]) {
    for verdict in verdicts {
        if is_renewal(verdict) {
            verdict.duration_ms = verdict.duration_ms.max(Some(LOCK_MS));
        }
    }
}

/// Copies the renewals whose receipts are in `receipts`.
fn renewals_among(verdicts: &[Verdict], receipts: &HashSet<&str>) -> Vec<Verdict> {
    verdicts
        .iter()
        .filter(|verdict| is_renewal(verdict) && receipts.contains(verdict.receipt.as_str()))
        .cloned()
        .collect()
}

fn is_renewal(verdict: &Verdict) -> bool {
    verdict.action() == Action::Renew
}
