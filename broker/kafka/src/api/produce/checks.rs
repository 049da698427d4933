//! Batches that cannot be appended at once. Those of a transaction may have to wait for its coordinator (`transactions.rs`).
//!
//! Others have so many records that checking them would block the thread that serves clients for too long: another thread checks them, one
//! batch at a time, in bounded memory and processor time. The connection starts no request behind such a produce until its batches are
//! appended or refused, so that the order stays that of arrival.

use std::{pin::Pin, sync::Arc, task, time::Duration};

use alluvium_protocol::ErrorCode;
use log_store::{
    RecordBatch,
    batch::{BatchError, BatchHeader, LongBatch},
};
use replication::{Acks, Completion, Partition, Question};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Semaphore, oneshot};

/// Processor time that a batch may take: many times what two gigabytes of records need.
const PROCESSOR_LIMIT: Duration = Duration::from_secs(30);
/// Lets one check run at a time.
static TURN: Semaphore = Semaphore::const_new(1);

/// A batch that may be appended.
#[derive(Debug)]
pub(in crate::api) struct Checked {
    pub(super) batch: RecordBatch,
    /// See [`Partition::question`].
    pub(super) asked: Option<Question>,
}

/// Why a batch is refused.
#[derive(Debug)]
pub(in crate::api) enum Refusal {
    /// It is malformed, or the topic does not accept it.
    Batch(BatchError),
    /// The transaction does not take the batch with this header.
    Transaction(ErrorCode, BatchHeader),
}

/// A batch that is being checked, and what to do with it afterwards.
#[derive(Debug)]
pub(in crate::api) struct Check {
    /// Its place in the produce.
    pub(super) place: usize,
    /// The partition that it is for.
    pub(super) partition: Arc<Partition>,
    /// When its append counts as done.
    pub(super) acks: Acks,
    /// Where the result of its append goes.
    pub(super) completion: Completion,
    pub(super) verdict: oneshot::Receiver<Result<Checked, Refusal>>,
}

impl Check {
    /// Starts to check `batch`. Dropping the returned [`Check`] ends that work.
    pub(super) fn start(
        batch: LongBatch,
        place: usize,
        partition: Arc<Partition>,
        acks: Acks,
        completion: Completion,
    ) -> Self {
        let (sender, verdict) = oneshot::channel();
        tokio::spawn(check_long(batch, None, sender));
        Self { place, partition, acks, completion, verdict }
    }

    /// The batch to append, or why it is refused, once that is known; `None` inside if the check itself failed.
    pub(super) fn poll(
        &mut self,
        context: &mut task::Context<'_>,
    ) -> task::Poll<Option<Result<Checked, Refusal>>> {
        Pin::new(&mut self.verdict).poll(context).map(Result::ok)
    }
}

/// Checks a batch with many records, unless nobody waits for the verdict any more.
pub(super) async fn check_long(
    batch: LongBatch,
    asked: Option<Question>,
    mut verdict: oneshot::Sender<Result<Checked, Refusal>>,
) {
    let turn = tokio::select! {
        turn = TURN.acquire() => turn,
        () = verdict.closed() => return,
    };
    let work = tokio::task::spawn_blocking(move || {
        let limit = processor_time() + PROCESSOR_LIMIT;
        let result = batch.validate(&mut || !verdict.is_closed() && processor_time() < limit);
        // The client may have left.
        let _ = verdict.send(result.map(|batch| Checked { batch, asked }).map_err(Refusal::Batch));
    });
    // A panic drops the sender, which the receiver notices.
    let _ = work.await;
    drop(turn);
}

/// Processor time that this thread has used.
fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}
