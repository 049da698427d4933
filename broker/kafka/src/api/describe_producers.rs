//! DescribeProducers (61), version 0: the idempotent producer state of partitions (KIP-664).
//!
//! Tools use this API to find the producer of a hanging transaction.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_producers::{
        DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions,
};
use log_store::producer_state::Producer;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let topics = request.topics.into_iter().map(|topic| (topic.name, topic.partition_indexes));
    let results = transactions::describe_producers(broker, context, topics, producer_state);
    let topics = results.into_iter().map(|(name, partitions)| TopicResponse {
        name,
        partitions: partitions.into_iter().map(partition).collect(),
    });
    DescribeProducersResponse { throttle_time_ms: 0, topics: topics.collect() }
}

fn partition((partition_index, result): (i32, Result<Vec<ProducerState>, ErrorCode>)) -> PartitionResponse {
    match result {
        Ok(active_producers) => PartitionResponse { partition_index, active_producers, ..Default::default() },
        Err(error) => PartitionResponse {
            partition_index,
            error_code: error.number(),
            error_message: (error != ErrorCode::TopicAuthorizationFailed)
                .then(|| Str::from_static(error.name())),
            active_producers: Vec::new(),
        },
    }
}

fn producer_state(producer_id: i64, producer: &Producer) -> ProducerState {
    ProducerState {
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
    }
}
