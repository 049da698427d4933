//! `share.max.records`, the length limit of a named queue: a share group that has its topic's name, and for which that
//! topic's retention waits. The limit applies to each partition.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;

use crate::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    error::ServiceError,
    partitions::Topic,
};

pub fn limit(broker: &Broker, group: &str) -> Option<u64> {
    let image = broker.node.metadata();
    GroupSettings::of(&broker.config(), &image, group).text("share.max.records").parse().ok()
}

/// Fails if `added` records do not fit. A batch that is larger than the limit fits into an empty queue, because it could
/// never be appended otherwise.
pub(crate) fn check(queue: &str, limit: Option<u64>, length: u64, added: u64) -> Result<(), ServiceError> {
    if let Some(limit) = limit
        && length > 0
        && length + added > limit
    {
        let reason = format!(
            "queue '{queue}' is full: the partition has {length} unfinished records (share.max.records={limit})"
        );
        return Err(ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, reason));
    }
    Ok(())
}

pub trait QueueLength: Sync {
    /// The unfinished records of the topic's named queue, in a partition that this node leads.
    fn measure(&self, broker: &Arc<Broker>, topic: &Topic, index: i32) -> Result<u64, ServiceError>;
}

/// Checks the limit of a topic's named queue, if it has one. With `jobs.enable`, the key index does that.
pub(crate) fn admit(broker: &Arc<Broker>, topic: &Topic, index: i32, added: u64) -> Result<(), ServiceError> {
    if topic.config.has_jobs || !topic.has_queue() {
        return Ok(());
    }
    let Some(limit) = limit(broker, topic.name()) else { return Ok(()) };

    for queue in broker.extensions::<dyn QueueLength>() {
        check(topic.name(), Some(limit), queue.measure(broker, topic, index)?, added)?;
    }
    Ok(())
}
