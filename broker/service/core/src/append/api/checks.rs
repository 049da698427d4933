//! Asynchronous checks that must pass before a batch is appended. A transactional batch may need verification by its
//! coordinator, and the schemas of its records may need a lookup or decoding.
//!
//! Validating a very large batch would block the network thread for too long. Such batches are therefore validated on a
//! blocking thread, one at a time, with bounded memory and CPU time. To preserve ordering, the connection does not
//! start its next request until these batches have been appended or rejected.

use std::{pin::Pin, sync::Arc, task, time::Duration};

use alluvium_protocol::ErrorCode;
use log_store::{
    RecordBatch,
    batch::{BatchError, BatchHeader, LongBatch},
};
use replication::{Acks, Completion, Partition, VerificationGuard};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Semaphore, oneshot};

use crate::{
    broker::Broker, error::AppendError, keys::produce::Admitted, partitions::Topic, schemas::validation,
    tasks,
};

/// CPU time limit for validating one batch. It is many times what 2 GB of records need.
const CPU_TIME_LIMIT: Duration = Duration::from_secs(30);
/// Allows only one large batch to be validated at a time.
static VALIDATION_PERMIT: Semaphore = Semaphore::const_new(1);

/// A batch that passed its checks and can be appended.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) batch: RecordBatch,
    /// Set if the batch needed transaction verification; see `Partition::start_verification`.
    pub(super) verification: Option<VerificationGuard>,
}

/// The reason a batch was rejected.
#[derive(Debug)]
pub(super) enum Rejection {
    /// The batch is malformed or violates the topic's config.
    Batch(BatchError),
    /// Transaction verification failed for the batch with this header.
    Transaction(ErrorCode, BatchHeader),
    /// A record does not fit its schema, or the schema registry is unavailable.
    Schema(AppendError, BatchHeader),
}

pub(super) type CheckResult = oneshot::Receiver<Result<Checked, Rejection>>;

/// A batch check in progress, with the arguments for the append that follows.
pub(super) struct Check {
    /// Index into `PendingAppend::slots`.
    pub(super) slot: usize,
    pub(super) partition: Arc<Partition>,
    pub(super) acks: Acks,
    /// Receives the result of the append.
    pub(super) completion: Completion,
    pub(super) check_result: CheckResult,
    /// Set if the key index makes the append.
    pub(super) admitted: Option<(Arc<Broker>, Admitted)>,
}

impl std::fmt::Debug for Check {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Check").field("slot", &self.slot).finish_non_exhaustive()
    }
}

impl Check {
    /// Polls for the validated batch or its rejection. `Ready(None)` means that the check ended without a result, for
    /// example by a panic.
    pub(super) fn poll(
        &mut self,
        context: &mut task::Context<'_>,
    ) -> task::Poll<Option<Result<Checked, Rejection>>> {
        Pin::new(&mut self.check_result).poll(context).map(Result::ok)
    }
}

/// Validates a large batch on a blocking thread. Stops early if the result's receiver is dropped.
pub(super) async fn check_long(
    batch: LongBatch,
    verification: Option<VerificationGuard>,
    mut check_result: oneshot::Sender<Result<Checked, Rejection>>,
) {
    let permit = tokio::select! {
        permit = VALIDATION_PERMIT.acquire() => permit,
        () = check_result.closed() => return,
    };

    let work = tokio::task::spawn_blocking(move || {
        let limit = thread_cpu_time() + CPU_TIME_LIMIT;
        let mut may_continue = || !check_result.is_closed() && thread_cpu_time() < limit;
        let validated = batch.validate(&mut may_continue);

        let result = validated.map(|batch| Checked { batch, verification }).map_err(Rejection::Batch);
        // The client may have disconnected.
        let _ = check_result.send(result);
    });
    // If validation panics, the `check_result` sender is dropped, which its receiver notices.
    let _ = work.await;
    drop(permit);
}

/// Checks the schemas of a batch once it has passed the `earlier` checks. Stops if the result's receiver is dropped.
pub(super) fn check_schemas(
    broker: &Arc<Broker>,
    user: String,
    topic: &Arc<Topic>,
    earlier: CheckResult,
) -> CheckResult {
    let (mut sender, check_result) = oneshot::channel();
    let broker = Arc::clone(broker);
    let topic = Arc::clone(topic);

    // Yields `None` if the earlier checks ended without a result.
    let check = async move {
        let checked = match earlier.await.ok()? {
            Ok(checked) => checked,
            Err(rejection) => return Some(Err(rejection)),
        };
        match validation::check_batch(&broker, &user, &topic, &checked.batch).await {
            Ok(()) => Some(Ok(checked)),
            Err(error) => Some(Err(Rejection::Schema(error, checked.batch.header()))),
        }
    };

    tasks::spawn(async move {
        tokio::select! {
            result = check => if let Some(result) = result {
                let _ = sender.send(result);
            },
            () = sender.closed() => {}
        }
    });
    check_result
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}
