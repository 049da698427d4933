//! Returns acquired records to their queue if their client goes away before it has them.

use std::{mem::take, sync::Arc};

use alluvium_protocol::ErrorCode;
use consumer_groups::share::queue::receipts::Settlement;
use tokio::{runtime::Handle, sync::oneshot};

use super::{Receipt, ReceiveOptions, Received, acknowledge, receive};
use crate::{budget::Share, caller::Caller, error::ServiceError};

/// What the task of `acquire` takes besides the records.
pub(crate) const TASK_BYTES: usize = 32 << 10;

/// Records that are locked, but not yet on their way to the client. Dropping it gives back those that are left.
pub struct Undelivered {
    pub received: Received,
    caller: Caller,
    queue: String,
}

impl Drop for Undelivered {
    fn drop(&mut self) {
        give_back(
            &self.caller,
            &self.queue,
            take(&mut self.received.records).into_iter().map(|it| it.receipt),
        );
    }
}

/// Returns records to the queue in the background, without a delivery attempt. If that fails, their locks expire.
pub fn give_back(caller: &Caller, queue: &str, receipts: impl Iterator<Item = Receipt>) {
    let receipts = Vec::from_iter(receipts);
    if let Some(runtime) = Handle::try_current().ok().filter(|_| !receipts.is_empty()) {
        let (caller, queue) = (caller.clone(), queue.to_owned());
        let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
        runtime.spawn(async move { drop(acknowledge(&caller, &queue, receipts, settlement).await) });
    }
}

/// A cancel-safe `receive`: the records are acquired by a task, which outlives the call only to finish an attempt.
pub async fn acquire(
    caller: Caller,
    names: (String, String),
    options: ReceiveOptions,
) -> Result<Undelivered, ServiceError> {
    let memory = Arc::new(caller.budget().charge(TASK_BYTES));
    acquire_within(memory, caller, names, options, || true).await
}

/// Like `acquire`, for a caller that has reserved `TASK_BYTES`. The task keeps that reservation until it ends. If
/// `may_load` does not hold before an attempt, the result is empty.
pub(crate) async fn acquire_within(
    memory: Arc<Share>,
    caller: Caller,
    (queue, topic): (String, String),
    options: ReceiveOptions,
    may_load: impl Fn() -> bool + Send + Sync + 'static,
) -> Result<Undelivered, ServiceError> {
    let (mut sender, result) = oneshot::channel();
    tokio::spawn(async move {
        let may_continue = || may_load() && !caller.context.is_deleted(&caller.broker);
        let received = receive(&caller, queue.clone(), &topic, options, may_continue, sender.closed()).await;
        drop((sender.send(received.map(|received| Undelivered { received, caller, queue })), memory));
    });
    result.await.map_err(|_| ErrorCode::UnknownServerError)?
}
