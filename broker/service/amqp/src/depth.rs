//! Asks the leaders of a queue's partitions how many messages wait in it.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};
use alluvium_service_queues::queues::{calls::Measure, counts::Depth};
use consumer_groups::assigned::PartitionId;
use futures_util::future::try_join_all;

use super::topology::Queue;

const DEAD_LETTER_POLL_INTERVAL: Duration = Duration::from_millis(25);
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The sum over all partitions. A queue that has lost its topic is empty.
pub(crate) async fn depth(broker: &Arc<Broker>, queue: &Queue) -> Result<Depth, ServiceError> {
    let Some(topic) = broker.partitions().topic_by_id(queue.storage.topic_id) else {
        return Ok(Depth::default());
    };

    let calls = (0..topic.partition_count() as i32).map(|index| {
        let measure =
            Measure { group: queue.storage.topic.clone(), partition: PartitionId::new(topic.id(), index) };
        measure.send_with_retries(broker, RouteTarget::Leader(&topic.info, index))
    });
    let depths = try_join_all(calls.collect::<Vec<_>>()).await?;

    let mut total = Depth::default();
    for Depth { ready, others } in depths {
        total.ready.records += ready.records;
        total.ready.bytes += ready.bytes;
        total.others += others;
    }
    Ok(total)
}

/// Gives the dead letters of a queue that is about to be deleted a moment to leave. `Depth::others` counts them,
/// together with the delayed messages.
pub(crate) async fn wait_for_dead_letters(broker: &Arc<Broker>, queue: &Queue) {
    let drained = async {
        while queue.options.dead_letter_exchange.is_some()
            && depth(broker, queue).await.is_ok_and(|depth| depth.others > 0)
        {
            tokio::time::sleep(DEAD_LETTER_POLL_INTERVAL).await;
        }
    };
    if Box::pin(tokio::time::timeout(DEAD_LETTER_TIMEOUT, drained)).await.is_err() {
        tracing::warn!(
            group = queue.storage.topic,
            "a queue is being deleted with delayed messages or dead letters that could not leave"
        );
    }
}
