//! Returns records that no consumer has seen to their queue, even if the partition's leader changes meanwhile.
//!
//! A new leader restores every stored lock, including that of a delivery that then failed. If that lock expired, it would
//! use up a delivery attempt, which may be the record's only one.

use std::sync::Arc;

use consumer_groups::{assigned::PartitionId, share::queue::receipts::Settlement};

use super::{Queues, ShareConsumer, calls::GiveBack, driver::Report};
use crate::{
    broker::Broker,
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
    tasks,
};

/// Asks the partition's current leader, in the background, to end the consumer's stored locks on these records. If that
/// fails, the locks expire.
pub(crate) fn give_back(
    broker: &Arc<Broker>,
    consumer: ShareConsumer,
    partition: PartitionId,
    offsets: Vec<i64>,
) {
    let Some(topic) = broker.partitions.topic_by_id(partition.0) else { return };
    let (own, call) = (Arc::clone(broker), GiveBack { consumer, partition, offsets });
    tasks::spawn_on(broker.worker(), async move {
        let _ = call.send_with_retries(&own, RouteTarget::Leader(&topic.info, partition.1)).await;
    });
}

impl Queues {
    /// Handles `give_back` at the leader, and waits until the change is persisted.
    pub(super) async fn give_back(
        &self,
        broker: &Arc<Broker>,
        ShareConsumer { group, member }: &ShareConsumer,
        id: PartitionId,
        offsets: Vec<i64>,
    ) -> Result<(), ServiceError> {
        let Some(queue) = self.load(broker, group, id).await? else { return Ok(()) };
        if let Some(driver) = &queue.driver {
            // `receive` uses a member ID only once, so this cannot end a later attempt.
            let reports = offsets.into_iter().map(|offset| (offset, Report::default())).collect();
            let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
            return driver.settle(broker, &queue, member, reports, settlement).await.map(drop);
        }
        queue.change(broker, |queue, _, now_ms| queue.give_back_restored(member, offsets, now_ms))?;
        queue.stored().await
    }
}
