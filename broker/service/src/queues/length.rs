//! Enforces `share.max.records`, the length limit of a named queue. It applies to each partition.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;

use super::named;
use crate::{
    admission::queue_length::{check, limit},
    broker::Broker,
    error::ServiceError,
    partitions::Topic,
};

/// Checks the limit of a topic's named queue, if it has one. For a job topic, the key index does that.
pub(crate) fn admit(broker: &Arc<Broker>, topic: &Topic, index: i32, added: u64) -> Result<(), ServiceError> {
    if topic.config.has_jobs || !named::has_queue(topic) {
        return Ok(());
    }
    let Some(limit) = limit(broker, topic.name()) else { return Ok(()) };
    let queue = named::open(broker, topic, index)?;
    let offsets = queue.offsets()?;
    let length = queue.with(broker, |queue, _, _| queue.length(offsets.log_start..offsets.log_end))?;
    let loading = || ServiceError::new(ErrorCode::LeaderNotAvailable, "the queue is loading");
    check(topic.name(), Some(limit), length.ok_or_else(loading)?, added)
}
