//! Forwards an append to another node as a Produce request.

use alluvium_protocol::messages::produce::{PartitionData, ProduceRequest, TopicData};
use bytes::Bytes;
use replication::NodeId;
use uuid::Uuid;

use crate::{
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
    rpc::routing::REQUEST_TIMEOUT,
};

const PRODUCE_VERSION: i16 = 13;
const ACKS_ALL: i16 = -1;

/// Returns the batch's base offset.
pub(super) async fn produce(
    caller: &Caller,
    node: NodeId,
    topic_id: Uuid,
    index: i32,
    batch: Bytes,
) -> Result<i64, ServiceError> {
    let partitions = vec![PartitionData { index, records: Some(batch) }];
    let request = ProduceRequest {
        acks: ACKS_ALL,
        timeout_ms: REQUEST_TIMEOUT.as_millis() as i32,
        topics: vec![TopicData { topic_id, partitions, ..Default::default() }],
        transactional_id: None,
    };

    let response = caller.send(node, &request, PRODUCE_VERSION).await?;
    let partition = only(only(response.responses)?.partitions)?;
    ServiceError::check(partition.error_code, partition.error_message.as_deref())?;
    Ok(partition.base_offset)
}
