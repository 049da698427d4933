use crate::caller::Caller;
use crate::caller::REQUEST_TIMEOUT;
use crate::caller::RouteTarget;
use crate::caller::only;
use crate::error::ServiceError;
use alluvium_protocol::messages::produce::PartitionData;
use alluvium_protocol::messages::produce::ProduceRequest;
use alluvium_protocol::messages::produce::TopicData;
use log_store::RecordBatch;
use replication::metadata::TopicInfo;

impl Caller {
    /// Appends a batch with `acks=all` and returns its base offset. Retries may duplicate the batch.
    pub async fn produce(
        &self,
        topic: &TopicInfo,
        index: i32,
        batch: &RecordBatch,
    ) -> Result<i64, ServiceError> {
        let partitions = vec![PartitionData { index, records: Some(batch.to_bytes()) }];
        let topics = vec![TopicData { topic_id: topic.id, partitions, ..Default::default() }];
        let request = ProduceRequest {
            acks: -1,
            timeout_ms: REQUEST_TIMEOUT.as_millis() as i32,
            topics,
            transactional_id: None,
        };
        self.send_with_retries(RouteTarget::Leader(topic, index), &request, 13, |answer| {
            let answer = only(only(answer.responses)?.partitions)?;
            ServiceError::check(answer.error_code, answer.error_message.as_deref())
                .map(|()| answer.base_offset)
        })
        .await
    }
}
