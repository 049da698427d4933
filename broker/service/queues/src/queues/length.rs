//! Counts the unfinished records of the queue that is named like its topic, for the limit `share.max.records`.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    admission::queue_length::QueueLength, broker::Broker, error::ServiceError, partitions::Topic,
};

use super::named;

pub(super) struct NamedQueues;

impl QueueLength for NamedQueues {
    fn measure(&self, broker: &Arc<Broker>, topic: &Topic, index: i32) -> Result<u64, ServiceError> {
        let queue = named::open(broker, topic, index)?;
        let offsets = queue.offsets()?;
        let length = queue.with(broker, |queue, _, _| queue.length(offsets.log_start..offsets.log_end))?;
        length.ok_or_else(|| ServiceError::new(ErrorCode::LeaderNotAvailable, "the queue is loading"))
    }
}
