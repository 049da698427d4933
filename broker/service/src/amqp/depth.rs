//! Asks the leaders of a queue's partitions how many messages wait in it.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use consumer_groups::share::queue::length::Length;
use futures_util::future::try_join_all;

use super::topology::Queue;
use crate::{
    broker::Broker,
    caller::RouteTarget,
    error::ServiceError,
    queues::{calls::Call, counts::Depth},
};

pub(crate) async fn depth(broker: &Arc<Broker>, queue: &Queue) -> Result<Depth, ServiceError> {
    let Some(topic) = broker.partitions.topic_by_id(queue.storage.topic_id) else {
        return Ok(Depth::default());
    };
    let (topic, group) = (&topic, || queue.storage.topic.clone());
    let each = (0..topic.partition_count() as i32).map(|index| async move {
        let (partition, leader) = ((topic.id(), index), RouteTarget::Leader(&topic.info, index));
        match (Call::Measure { group: group(), partition }).send_with_retries(broker, leader).await {
            Err(ServiceError { error: ErrorCode::UnsupportedVersion, .. }) => {
                let records =
                    Call::CountReady { group: group(), partition }.send_with_retries(broker, leader).await?;
                Ok(Depth { ready: Length { records, bytes: 0 }, others: 0 })
            }
            measured => measured,
        }
    });
    let sum = |sum: Depth, it: Depth| Depth {
        ready: Length {
            records: sum.ready.records + it.ready.records,
            bytes: sum.ready.bytes + it.ready.bytes,
        },
        others: sum.others + it.others,
    };
    Ok(try_join_all(Vec::from_iter(each)).await?.into_iter().fold(Depth::default(), sum))
}
