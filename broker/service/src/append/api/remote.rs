//! Forwards an append to another node as a Produce request.

use alluvium_protocol::messages::produce::{PartitionData, ProduceRequest, TopicData};
use bytes::Bytes;
use uuid::Uuid;

use crate::{
    caller::{Caller, only},
    error::ServiceError,
    rpc::routing::REQUEST_TIMEOUT,
};

pub(super) async fn produce(
    caller: &Caller,
    node: i32,
    topic_id: Uuid,
    index: i32,
    batch: Bytes,
) -> Result<i64, ServiceError> {
    let partitions = vec![PartitionData { index, records: Some(batch) }];
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: REQUEST_TIMEOUT.as_millis() as i32,
        topics: vec![TopicData { topic_id, partitions, ..Default::default() }],
        transactional_id: None,
    };
    let response = only(only(caller.send(node, &request, 13).await?.responses)?.partitions)?;
    ServiceError::check(response.error_code, response.error_message.as_deref()).map(|()| response.base_offset)
}
