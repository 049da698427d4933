//! Asks the leaders of a queue's partitions how many messages wait in it.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use consumer_groups::{assigned::PartitionId, share::queue::length::Length};
use futures_util::future::try_join_all;

use super::topology::Queue;
use crate::{
    broker::Broker,
    error::ServiceError,
    queues::{
        calls::Call,
        counts::{Counted, Depth},
    },
    rpc::routing::{RetryBackoff, RouteTarget},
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
                of_older_leader(broker, &group(), partition, leader).await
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

/// An older version knows no sizes. The other messages are counted only if none is ready.
async fn of_older_leader(
    broker: &Arc<Broker>,
    group: &str,
    partition: PartitionId,
    leader: RouteTarget<'_>,
) -> Result<Depth, ServiceError> {
    let records =
        Call::CountReady { group: group.to_owned(), partition }.send_with_retries(broker, leader).await?;
    let (ready, retries) = (Length { records, bytes: 0 }, RetryBackoff::new());
    if records > 0 {
        return Ok(Depth { ready, others: 0 });
    }
    loop {
        let count = Call::Count { group: group.to_owned(), partitions: vec![partition] };
        match count.send_with_retries::<Vec<(i32, Counted)>>(broker, leader).await?.pop() {
            Some((_, Counted { counts, .. })) => {
                return Ok(Depth { ready, others: counts.delayed + counts.ready });
            }
            None => retries.back_off(ErrorCode::NotLeaderOrFollower.into()).await?,
        }
    }
}
