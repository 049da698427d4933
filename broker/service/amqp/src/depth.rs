//! Asks the leaders of a queue's partitions how many messages wait in it.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};
use alluvium_service_queues::queues::{calls::Measure, counts::Depth};
use consumer_groups::{assigned::PartitionId, share::queue::length::Length};
use futures_util::future::try_join_all;

use super::topology::Queue;

pub(crate) async fn depth(broker: &Arc<Broker>, queue: &Queue) -> Result<Depth, ServiceError> {
    let Some(topic) = broker.partitions().topic_by_id(queue.storage.topic_id) else {
        return Ok(Depth::default());
    };
    let each = (0..topic.partition_count() as i32).map(|index| {
        let measure =
            Measure { group: queue.storage.topic.clone(), partition: PartitionId::new(topic.id(), index) };
        measure.send_with_retries(broker, RouteTarget::Leader(&topic.info, index))
    });
    let sum = |sum: Depth, it: Depth| Depth {
        ready: Length {
            records: sum.ready.records + it.ready.records,
            bytes: sum.ready.bytes + it.ready.bytes,
        },
        others: sum.others + it.others,
    };
    Ok(try_join_all(each.collect::<Vec<_>>()).await?.into_iter().fold(Depth::default(), sum))
}

/// Gives the dead letters of a queue that is about to be deleted a moment to leave.
pub(crate) async fn wait_for_dead_letters(broker: &Arc<Broker>, queue: &Queue) {
    let left = async {
        while queue.options.dead_letter_exchange.is_some()
            && depth(broker, queue).await.is_ok_and(|it| it.others > 0)
        {
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    };
    if Box::pin(tokio::time::timeout(Duration::from_millis(1500), left)).await.is_err() {
        tracing::warn!(
            group = queue.storage.topic,
            "a queue is being deleted with delayed messages or dead letters that could not leave"
        );
    }
}
