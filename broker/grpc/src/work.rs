//! `Queues/Work`: a worker's stream, for which the broker holds the locks on the delivered records. The *worker* is a client
//! that processes a queue's records. It sends *credit*, the number of further records that it takes, and *verdicts*, which
//! acknowledge, release, reject or renew a record.
//!
//! The call runs five loops side by side, until one of them ends:
//!
//! ```text
//! listen    applies the worker's credit and verdicts (`requests`)
//! deliver   receives as many records as there is credit for, and sends them
//! renew     extends the locks on the records that the worker holds
//! report    tells the worker about the locks that could not be renewed
//! fence     keeps telling the partition leaders which records this stream has resumed (see below)
//! ```
//! The locks are ordinary ones, so they expire if this node fails. When the stream ends, the held records are released,
//! unless the node or the token has failed. A worker that loses its stream *resumes* its records with a RENEW on another
//! one. That *fences* the old stream: it does not release a record for as long as the leader is told that it is resumed.

mod requests;

use std::{collections::HashSet, mem, sync::Mutex, time::Duration};

use alluvium_service::{
    caller::Caller,
    lock,
    memory::is_exhausted,
    operations::queues::{
        HoldTerms, Lock, LockHolder, NOTE_INTERVAL, Receipt, Unrenewed, give_back, note_resumed,
        release_unless_resumed,
    },
};
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};

use self::requests::Requests;
use crate::{
    inbox::{Decoded, Inbox},
    messages::{Delivery, Failure, ReceiveRequest, WorkRequest, WorkResponse},
    outbox::Outbox,
    queues::receive,
    records::MAX_RESPONSE_RECORDS,
    status::{Code, Status},
    user::User,
    verdicts::{RENEW_TIMEOUT, VERDICT_BYTES, validate},
};

/// How long a record is locked at its delivery, and at each renewal.
const LOCK_MS: i64 = 30_000;
const HOLD_TERMS: HoldTerms = HoldTerms {
    renewal_ms: Some(LOCK_MS),
    renewal_timeout: RENEW_TIMEOUT,
    retries_renewal: false,
    call_timeout: None,
    is_consumer: true,
};
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// How long one attempt to receive waits for records.
const RECEIVE_WAIT_MS: u32 = 2000;
const RECEIVE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The memory that this node keeps for a held record.
const RECEIPT_BYTES: usize = 150;

pub(crate) async fn work(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let Decoded { message, memory, .. } = inbox.next_message::<WorkRequest>().await?;
    let WorkRequest { queue, topic, credit, verdicts } = message;
    validate(&verdicts)?;

    let locks = LockHolder::new(Caller::clone(user), queue.clone(), HOLD_TERMS);
    let worker = Worker { user, outbox, queue, locks, state: Mutex::default(), may_deliver: Notify::new() };
    let first_request = Requests { credit, verdicts, memory: memory.into() };
    let result = worker.run(first_request, topic, inbox).await;

    if let Err(status) = &result
        && matches!(status.code, Code::Unavailable | Code::Unauthenticated)
    {
        // The records stay locked, so that the worker can resume them on another stream.
        worker.locks.forget_all();
    }
    result
}

struct Worker<'a> {
    user: &'a User,
    outbox: &'a Outbox,
    queue: String,
    /// The locks on the records that the worker holds.
    locks: LockHolder,
    state: Mutex<State>,
    /// Signals new credit, or a change in the number of held or resumed records.
    may_deliver: Notify,
}

#[derive(Default)]
struct State {
    /// How many more records the worker takes.
    credit: usize,
    /// The records that this stream has taken over from another, until their verdicts succeed or their locks are lost.
    resumed: HashSet<Lock>,
    /// The held records of a response that is not sent in full yet.
    unsent: Vec<Lock>,
}

impl Worker<'_> {
    async fn run(&self, first_request: Requests, topic: String, inbox: Inbox) -> Result<(), Status> {
        self.handle(first_request).await?;

        // A renewal may have to wait for a failover, and a report for the worker to read. The channel keeps them independent.
        let (report_sender, reports) = mpsc::unbounded_channel();
        tokio::select! {
            result = self.listen(inbox) => result,
            result = self.deliver(topic) => result,
            result = self.renew(report_sender) => result,
            result = self.fence() => result,
            result = self.report(reports) => result,
        }
    }

    async fn deliver(&self, topic: String) -> Result<(), Status> {
        let mut consumer_registration = None;
        let mut _receipts_memory;

        loop {
            self.user.check()?;

            let held = self.locks.count();
            let credit = lock(&self.state).credit;
            let resumed = lock(&self.state).resumed.len();
            _receipts_memory = self.user.budget().charge((held + resumed) * RECEIPT_BYTES);

            let limit = credit.min(MAX_RESPONSE_RECORDS.saturating_sub(held)) as u32;
            if limit == 0 {
                self.may_deliver.notified().await;
                continue;
            }

            let Some(deliveries) = self.try_receive(&topic, limit).await? else {
                sleep(RECEIVE_RETRY_INTERVAL).await;
                continue;
            };

            // The receive succeeded, so the worker is authorized. Register it as a consumer of the queue, because while
            // it has no credit, no poll shows that it is one.
            consumer_registration
                .get_or_insert_with(|| self.user.context.connection.consume_queue(&self.queue));

            if !deliveries.is_empty() {
                self.hold_unsent(&deliveries);
                self.outbox.send(WorkResponse { deliveries, ..WorkResponse::default() }).await?;
                lock(&self.state).unsent.clear();
            }
        }
    }

    /// Receives up to `limit` records. Returns `None` after an error that does not end the stream: a lack of memory, or a
    /// queue that is unavailable while the worker holds records.
    async fn try_receive(&self, topic: &str, limit: u32) -> Result<Option<Vec<Delivery>>, Status> {
        let request = ReceiveRequest {
            queue: self.queue.clone(),
            topic: topic.to_owned(),
            limit,
            wait_ms: RECEIVE_WAIT_MS,
            lock_ms: Some(LOCK_MS),
        };
        let error = match receive(self.user, request).await {
            Ok(received) => return Ok(Some(received.deliveries)),
            Err(error) => error,
        };

        let lacks_memory = is_exhausted(&error);
        let status = Status::from(error);
        let keeps_locks = status.code == Code::Unavailable && self.locks.count() > 0;
        if lacks_memory || keeps_locks { Ok(None) } else { Err(status) }
    }

    /// Uses up the credit for records that are about to be sent, and starts to renew their locks.
    fn hold_unsent(&self, deliveries: &[Delivery]) {
        let mut state = lock(&self.state);
        state.credit = state.credit.saturating_sub(deliveries.len());

        state.unsent.extend(deliveries.iter().filter_map(|delivery| lock_of(&delivery.receipt)));
        for record_lock in &state.unsent {
            self.locks.hold(record_lock.clone());
        }
    }

    async fn renew(&self, reports: mpsc::UnboundedSender<WorkResponse>) -> Result<(), Status> {
        // The stream ends if no renewal at all gets an answer until this time.
        let mut give_up_at = Instant::now() + RENEW_TIMEOUT;

        loop {
            sleep(RENEW_INTERVAL).await;

            let held = self.locks.count();
            let _memory = self.user.budget().charge(held * VERDICT_BYTES);
            let unrenewed = self.locks.renew().await;

            let unanswered = unrenewed.iter().filter(|record| record.error.error.is_retriable()).count();
            if held == 0 || unanswered < held {
                give_up_at = Instant::now() + RENEW_TIMEOUT;
            } else if Instant::now() >= give_up_at {
                // The locks last long enough for the worker to try another node.
                let message = "this broker cannot renew the locks: resume the records on another one";
                return Err(Code::Unavailable.because(message));
            }

            self.forget_lost(unrenewed, &reports);
        }
    }

    /// Stops holding the records whose renewal has failed for good, and queues a report of them.
    fn forget_lost(&self, unrenewed: Vec<Unrenewed>, reports: &mpsc::UnboundedSender<WorkResponse>) {
        let mut state = lock(&self.state);

        let mut failures = Vec::new();
        for record in unrenewed {
            // A record that is not held any more has had a verdict meanwhile, so it is no loss.
            if !record.error.error.is_retriable() && self.locks.forget(&record.lock) {
                state.resumed.remove(&record.lock);
                failures.push(failure_of(record));
            }
        }

        if !failures.is_empty() {
            self.may_deliver.notify_one();
            _ = reports.send(WorkResponse { failures, ..WorkResponse::default() });
        }
    }

    async fn report(&self, mut reports: mpsc::UnboundedReceiver<WorkResponse>) -> Result<(), Status> {
        while let Some(report) = reports.recv().await {
            self.outbox.send(report).await?;
        }
        Ok(())
    }

    async fn fence(&self) -> Result<(), Status> {
        loop {
            let resumed = receipts_of(&lock(&self.state).resumed);
            tokio::join!(sleep(NOTE_INTERVAL), note_resumed(self.user, &self.queue, resumed));
        }
    }
}

impl Drop for Worker<'_> {
    /// Returns the held records to the queue.
    ///
    /// A record that reached the worker uses up a delivery attempt, because it may be what ended the worker. An unsent one
    /// does not.
    fn drop(&mut self) {
        let unsent = mem::take(&mut lock(&self.state).unsent);
        for record_lock in &unsent {
            self.locks.forget(record_lock);
        }
        let delivered = self.locks.forget_all();

        give_back(self.user, &self.queue, receipts_of(&unsent).into_iter());

        if !delivered.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            let caller = Caller::clone(self.user);
            let queue = mem::take(&mut self.queue);
            runtime.spawn(release_unless_resumed(
                caller,
                queue,
                receipts_of(&delivered),
                "the worker's stream ended",
            ));
        }
    }
}

fn failure_of(record: Unrenewed) -> Failure {
    Failure {
        receipt: Receipt::from(record.lock).to_string(),
        error: record.error.error.name().to_owned(),
        message: record.error.reason,
        cancelled: record.is_cancelled,
    }
}

fn lock_of(receipt: &str) -> Option<Lock> {
    Receipt::parse(receipt).map(Lock::from)
}

fn receipts_of<'a>(locks: impl IntoIterator<Item = &'a Lock>) -> Vec<Receipt> {
    locks.into_iter().cloned().map(Receipt::from).collect()
}
