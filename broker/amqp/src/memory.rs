//! Reserves the memory of a client's commands from the broker's budget.

use std::time::Duration;

use alluvium_service::{
    memory::{Budget, Share},
    operations::amqp::{AmqpError, ReplyCode::ResourceError},
};
use tokio::time::timeout;

/// How long a connection waits for memory.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);
/// The memory of a command besides its frames.
const COMMAND_BYTES: usize = 1024;
/// How many copies of a frame's data can exist at once: the frame itself, its headers after `BCC` is removed from them,
/// the record's header that stores the properties, and the record batch.
const FRAME_COPIES: usize = 4;

/// Waits for the memory of a method or header frame, and of the record that it announces.
pub(crate) async fn reserve(
    budget: &Budget,
    frame_bytes: usize,
    record_bytes: usize,
) -> Result<Share, AmqpError> {
    let bytes = (COMMAND_BYTES + FRAME_COPIES * frame_bytes + record_bytes).min(budget.largest());
    if let Some(memory) = budget.try_take(bytes) {
        return Ok(memory);
    }

    Box::pin(timeout(MEMORY_TIMEOUT, budget.take(bytes))).await.map_err(|_| timed_out(budget))
}

/// Counts and logs that a connection has waited too long for memory, and returns the error for the client.
pub(crate) fn timed_out(budget: &Budget) -> AmqpError {
    budget.reject();
    exhausted()
}

pub(crate) fn exhausted() -> AmqpError {
    ResourceError.because("the broker's memory for clients is exhausted (queued.max.request.bytes)")
}
