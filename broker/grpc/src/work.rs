//! `Queues/Work`: a worker's stream, on which the broker holds the locks.
//!
//! ```text
//! listen    credit and verdicts from the worker
//! deliver   receives as many records as there is credit for
//! renew     extends the locks of the records that the worker holds
//! fence     reminds the leaders of the records that this stream has resumed
//! ```
//! The locks are ordinary ones, so they expire if this node fails. When the stream ends, the held records are released,
//! unless the node or the token has failed: the worker then resumes them on another stream, which fences this one.

use std::{
    collections::{HashMap, HashSet},
    sync::Mutex,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    lock,
    memory::{Share, is_exhausted},
    operations::queues::{
        HoldTerms, Lock, LockHolder, NOTE_INTERVAL, Receipt, Unrenewed, find_resumed, give_back,
        note_resumed, release_unless_resumed,
    },
};
use futures_util::FutureExt;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};

use crate::{
    call::User,
    inbox::Inbox,
    messages::{Action, Failure, ReceiveRequest, Verdict, WorkRequest, WorkResponse},
    outbox::Outbox,
    queues::{RENEW_TIMEOUT, VERDICT_BYTES, apply, receive, validate},
    records::RESPONSE_RECORDS,
    status::{Code, Status},
    topics::has_next,
};

const LOCK_MS: i64 = 30_000;
const TERMS: HoldTerms = HoldTerms {
    renewal_ms: Some(LOCK_MS),
    renewal_timeout: RENEW_TIMEOUT,
    retries_renewal: false,
    call_timeout: None,
    is_consumer: true,
};
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_MS: u32 = 2000;
/// What this node keeps of a held record.
const RECEIPT_BYTES: usize = 150;
/// Requests are merged up to this size, in which each counts with an overhead.
const MERGED_BYTES: usize = 256 << 10;
const REQUEST_BYTES: usize = 100;

struct Worker<'a> {
    user: &'a User,
    outbox: &'a Outbox,
    queue: String,
    locks: LockHolder,
    state: Mutex<State>,
    /// Signals new credit, or a change in the number of held or resumed records.
    may_deliver: Notify,
}

#[derive(Default)]
struct State {
    credit: usize,
    /// The records that this stream has taken over from another, until their verdicts succeed or their locks are lost.
    resumed: HashSet<Lock>,
    /// The held records of a response that is not sent in full yet.
    unsent: Vec<Lock>,
}

/// Requests that have arrived together, and share their commits.
#[derive(Default)]
struct Requests {
    credit: u32,
    verdicts: Vec<Verdict>,
    memory: Vec<Share>,
}

impl Requests {
    /// After an error, the earlier requests remain.
    async fn read(&mut self, inbox: &mut Inbox) -> Result<(), Status> {
        let mut total = 0;
        loop {
            let (WorkRequest { credit, verdicts, .. }, bytes, memory) = inbox.first().await?;
            validate(&verdicts)?;
            self.credit = self.credit.saturating_add(credit);
            self.verdicts.extend(verdicts);
            self.memory.extend(memory);
            total += REQUEST_BYTES + bytes.len();
            if total >= MERGED_BYTES || !inbox.has_more().now_or_never().transpose()?.unwrap_or(false) {
                return Ok(());
            }
        }
    }
}

pub(crate) async fn work(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let (WorkRequest { queue, topic, credit, verdicts }, _, memory) = inbox.first().await?;
    validate(&verdicts)?;
    let locks = LockHolder::new(Caller::clone(user), queue.clone(), TERMS);
    let worker = Worker { user, outbox, queue, locks, state: Mutex::default(), may_deliver: Notify::new() };
    // A renewal can wait for a failover, and a report for the worker. Neither may hold up the other.
    let (lost, reports) = mpsc::unbounded_channel();
    let result = async {
        worker.handle(Requests { credit, verdicts, memory: memory.into() }).await?;
        tokio::select! {
            result = worker.listen(inbox) => result,
            result = worker.deliver(topic) => result,
            result = worker.renew(lost) => result,
            result = worker.fence() => result,
            result = worker.report(reports) => result,
        }
    };
    result.await.inspect_err(|status| {
        if matches!(status.code, Code::Unavailable | Code::Unauthenticated) {
            worker.locks.forget_all();
        }
    })
}

fn lock_of(receipt: &str) -> Option<Lock> {
    Receipt::parse(receipt).map(Lock::from)
}

fn receipts_of<'a>(locks: impl IntoIterator<Item = &'a Lock>) -> Vec<Receipt> {
    locks.into_iter().cloned().map(Receipt::from).collect()
}

impl Worker<'_> {
    async fn listen(&self, mut inbox: Inbox) -> Result<(), Status> {
        while has_next(self.user, &mut inbox).await? {
            let mut requests = Requests::default();
            let result = requests.read(&mut inbox).await;
            self.handle(requests).await?;
            result?;
        }
        Ok(())
    }

    async fn handle(&self, Requests { credit, mut verdicts, memory }: Requests) -> Result<(), Status> {
        // A shorter lock could expire before this node renews it.
        for renewal in verdicts.iter_mut().filter(|it| it.action() == Action::Renew) {
            renewal.duration_ms = renewal.duration_ms.max(Some(LOCK_MS));
        }
        let receipts: Vec<_> = verdicts.iter().map(|verdict| verdict.receipt.clone()).collect();
        let (mut renewing, mut ending) = (HashSet::new(), HashSet::new());
        for (receipt, verdict) in receipts.iter().zip(&verdicts) {
            if verdict.action() == Action::Renew { &mut renewing } else { &mut ending }.insert(&**receipt);
        }
        let was_held = self.add_credit_and_stop_renewing(credit, &ending);
        if receipts.is_empty() {
            return Ok(());
        }
        let is_replaced =
            |verdict: &&Verdict| verdict.action() == Action::Renew && ending.contains(&*verdict.receipt);
        let replaced = verdicts.iter().filter(is_replaced).cloned().collect();
        // These records are no longer held, so their verdicts must be applied even if the stream ends now.
        let (caller, queue) = (Caller::clone(self.user), self.queue.clone());
        let applied = tokio::spawn(async move { (apply(&caller, &queue, verdicts).await, memory) }).await;
        let (failures, _memory) = applied.map_err(|_| ServiceError::from(ErrorCode::UnknownServerError))?;
        let mut failures = failures?;
        let mut renewed = self.apply_replaced(replaced, &mut failures).await?;
        let failed: HashMap<&str, ErrorCode> =
            failures.iter().map(|(code, failure)| (&*failure.receipt, *code)).collect();
        // The worker still holds a record whose verdict has failed, unless the lock is lost.
        for receipt in was_held {
            let is_unsettled = failed.get(receipt).is_some_and(|code| *code != ErrorCode::InvalidRecordState);
            if is_unsettled && let Some(record_lock) = lock_of(receipt) {
                self.locks.hold(record_lock);
            }
        }
        let succeeded = renewing.difference(&ending).filter(|it| !failed.contains_key(*it));
        renewed.extend(succeeded.map(|it| (*it).to_owned()));
        self.resume(renewed).await;
        let finished = ending.into_iter().filter(|it| !failed.contains_key(it)).map(str::to_owned).collect();
        let settled = receipts.into_iter().filter(|it| !failed.contains_key(&**it)).collect();
        let failures = failures.into_iter().map(|it| it.1).collect();
        self.outbox.send(WorkResponse { settled, finished, failures, deliveries: Vec::new() }).await
    }

    /// Returns those of `ending` that were held. A renewal that fails because of their verdicts must not be reported as a loss.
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

    /// Applies the renewals that a failed verdict has replaced, and returns the receipts of those that succeed. The
    /// failure of another replaces the verdict's, because the worker must learn that its record is not resumed.
    async fn apply_replaced(
        &self,
        mut renewals: Vec<Verdict>,
        failures: &mut Vec<(ErrorCode, Failure)>,
    ) -> Result<HashSet<String>, Status> {
        let unsettled = failures.iter().filter(|(code, _)| *code != ErrorCode::InvalidRecordState);
        let unsettled: HashSet<&str> = unsettled.map(|(_, failure)| &*failure.receipt).collect();
        renewals.retain(|renewal| unsettled.contains(&*renewal.receipt));
        let mut renewed: HashSet<_> = renewals.iter().map(|renewal| renewal.receipt.clone()).collect();
        let rejected = apply(self.user, &self.queue, renewals).await?;
        let lapsed: HashSet<String> =
            rejected.iter().filter_map(|(_, failure)| renewed.take(&failure.receipt)).collect();
        failures.retain(|it| !lapsed.contains(&it.1.receipt));
        failures.extend(rejected);
        Ok(renewed)
    }

    /// Takes over the renewed records that another stream holds: those that it has delivered, or resumed from this one.
    async fn resume(&self, renewed: HashSet<String>) {
        let (mut taken, own): (Vec<_>, Vec<_>) = {
            let resumed = &mut lock(&self.state).resumed;
            resumed.retain(|it| self.locks.holds(it));
            renewed
                .iter()
                .filter_map(|it| lock_of(it))
                .filter(|it| !resumed.contains(it))
                .partition(|it| self.locks.hold(it.clone()))
        };
        taken.extend(
            find_resumed(self.user, &self.queue, receipts_of(&own)).await.into_iter().map(Lock::from),
        );
        let receipts = receipts_of(&taken);
        lock(&self.state).resumed.extend(taken);
        self.may_deliver.notify_one();
        note_resumed(self.user, &self.queue, receipts).await;
    }

    async fn deliver(&self, topic: String) -> Result<(), Status> {
        let mut consuming = None;
        let mut _memory;
        loop {
            self.user.check()?;
            let held = self.locks.count();
            let credit = lock(&self.state).credit;
            let resumed = lock(&self.state).resumed.len();
            _memory = self.user.budget().charge((held + resumed) * RECEIPT_BYTES);
            let limit = credit.min(RESPONSE_RECORDS.saturating_sub(held)) as u32;
            if limit == 0 {
                self.may_deliver.notified().await;
                continue;
            }
            let request = ReceiveRequest {
                queue: self.queue.clone(),
                topic: topic.clone(),
                limit,
                wait_ms: WAIT_MS,
                lock_ms: Some(LOCK_MS),
            };
            let deliveries = match receive(self.user, request).await {
                Ok(received) => received.deliveries,
                Err(error) => {
                    let lacks_memory = is_exhausted(&error);
                    let status = Status::from(error);
                    let keeps_locks = status.code == Code::Unavailable && self.locks.count() > 0;
                    if !lacks_memory && !keeps_locks {
                        return Err(status);
                    }
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            // The worker is authorized now. It does not poll while it has no credit.
            consuming.get_or_insert_with(|| self.user.context.connection.consume_queue(&self.queue));
            if !deliveries.is_empty() {
                {
                    let mut state = lock(&self.state);
                    state.credit -= deliveries.len().min(state.credit);
                    state.unsent.extend(deliveries.iter().filter_map(|it| lock_of(&it.receipt)));
                    for record_lock in &state.unsent {
                        self.locks.hold(record_lock.clone());
                    }
                }
                self.outbox.send(WorkResponse { deliveries, ..WorkResponse::default() }).await?;
                lock(&self.state).unsent.clear();
            }
        }
    }

    async fn renew(&self, lost: mpsc::UnboundedSender<WorkResponse>) -> Result<(), Status> {
        let mut deadline = Instant::now() + RENEW_TIMEOUT;
        loop {
            sleep(RENEW_INTERVAL).await;
            let count = self.locks.count();
            let _memory = self.user.budget().charge(count * VERDICT_BYTES);
            let mut failures = self.locks.renew().await;
            if count == 0 || failures.iter().filter(|it| it.error.error.is_retriable()).count() < count {
                deadline = Instant::now() + RENEW_TIMEOUT;
            } else if Instant::now() >= deadline {
                // The locks last long enough for the worker to try another node.
                return Err(Code::Unavailable
                    .because("this broker cannot renew the locks: resume the records on another one"));
            }
            let mut state = lock(&self.state);
            failures.retain(|it| !it.error.error.is_retriable() && self.locks.forget(&it.lock));
            for failure in &failures {
                state.resumed.remove(&failure.lock);
            }
            if !failures.is_empty() {
                self.may_deliver.notify_one();
                let failures = failures.into_iter().map(|Unrenewed { lock, error, is_cancelled }| Failure {
                    receipt: Receipt::from(lock).to_string(),
                    error: error.error.name().to_owned(),
                    message: error.reason,
                    cancelled: is_cancelled,
                });
                let _ = lost.send(WorkResponse { failures: failures.collect(), ..WorkResponse::default() });
            }
        }
    }

    async fn fence(&self) -> Result<(), Status> {
        loop {
            let resumed = receipts_of(&lock(&self.state).resumed);
            tokio::join!(sleep(NOTE_INTERVAL), note_resumed(self.user, &self.queue, resumed));
        }
    }

    async fn report(&self, mut reports: mpsc::UnboundedReceiver<WorkResponse>) -> Result<(), Status> {
        while let Some(report) = reports.recv().await {
            self.outbox.send(report).await?;
        }
        Ok(())
    }
}

impl Drop for Worker<'_> {
    /// Each release counts as a delivery attempt, because the record may be what ended the worker.
    fn drop(&mut self) {
        let unsent = std::mem::take(&mut lock(&self.state).unsent);
        for record_lock in &unsent {
            self.locks.forget(record_lock);
        }
        let held = self.locks.forget_all();
        give_back(self.user, &self.queue, receipts_of(&unsent).into_iter());
        let (caller, queue) = (Caller::clone(self.user), std::mem::take(&mut self.queue));
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !held.is_empty()
        {
            runtime.spawn(release_unless_resumed(
                caller,
                queue,
                receipts_of(&held),
                "the worker's stream ended",
            ));
        }
    }
}
