//! DescribeProducers (61), version 0: the idempotent producer state of partitions (KIP-664).
//!
//! Tools use this API to find the producer of a hanging transaction.

use std::{collections::HashSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_producers::{
        DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic},
    topics,
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut seen = HashSet::new();
    let topics = request.topics.into_iter().map(|mut topic| {
        let known = broker.partitions.topic(&topic.name);
        topic.partition_indexes.retain(|index| seen.insert((topic.name.clone(), *index)));
        let partitions = topic.partition_indexes.iter().map(|index| {
            let (error, active_producers) = match producers(broker, &topic.name, known.as_deref(), *index) {
                Ok(producers) => (ErrorCode::None, producers),
                Err(error) => (error, Vec::new()),
            };
            PartitionResponse {
                partition_index: *index,
                error_code: error.number(),
                error_message: (error != ErrorCode::None).then(|| Str::from_static(error.name())),
                active_producers,
            }
        });
        TopicResponse { partitions: partitions.collect(), name: topic.name }
    });
    DescribeProducersResponse { throttle_time_ms: 0, topics: topics.collect() }
}

fn producers(
    broker: &Broker,
    name: &str,
    topic: Option<&Topic>,
    index: i32,
) -> Result<Vec<ProducerState>, ErrorCode> {
    if topics::name_error(name).is_some() {
        return Err(ErrorCode::InvalidTopicException);
    }
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = match broker.partitions.partition(topic, index) {
        Lookup::Here(partition) => partition,
        Lookup::Elsewhere => return Err(ErrorCode::NotLeaderOrFollower),
        Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition),
    };
    // Followers serve this request too.
    partition.offsets().or_else(|_| partition.follower_offsets()).map_err(|error| error.code())?;
    let producers = partition.producers().into_iter().map(|(producer_id, producer)| ProducerState {
        producer_id,
        producer_epoch: i32::from(producer.epoch),
        last_sequence: producer.last_sequence(),
        last_timestamp: match producer.batches().last() {
            Some(batch) if producer.coordinator_epoch < 0 || producer.transaction_start.is_some() => {
                batch.timestamp
            }
            // The producer's last write was a transaction marker.
            _ => producer.last_write_ms,
        },
        coordinator_epoch: producer.coordinator_epoch,
        current_txn_start_offset: producer.transaction_start.unwrap_or(-1),
    });
    Ok(producers.collect())
}
