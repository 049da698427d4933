//! Enforces `share.max.records`, the length limit of a named queue. It applies to each partition.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;

use super::named;
use crate::{broker::Broker, error::ServiceError, groups::settings::GroupSettings, partitions::Topic};

pub(crate) fn limit(broker: &Broker, group: &str) -> Option<u64> {
    let image = broker.node.metadata();
    GroupSettings::of(&broker.config, &image, group).text("share.max.records").parse().ok()
}

/// Fails if `added` records do not fit. A batch that is larger than the limit fits into an empty queue, because it could
/// never be appended otherwise.
pub(crate) fn check(queue: &str, limit: Option<u64>, length: u64, added: u64) -> Result<(), ServiceError> {
    match limit.filter(|limit| length > 0 && length + added > *limit) {
        Some(limit) => Err(ServiceError::new(
            ErrorCode::ThrottlingQuotaExceeded,
            format!(
                "queue '{queue}' is full: the partition has {length} unfinished records (share.max.records={limit})"
            ),
        )),
        None => Ok(()),
    }
}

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
