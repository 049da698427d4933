use crate::caller::Caller;
use crate::caller::by_leader;
use alluvium_protocol::messages::list_offsets::ListOffsetsPartition;
use alluvium_protocol::messages::list_offsets::ListOffsetsRequest;
use alluvium_protocol::messages::list_offsets::ListOffsetsTopic;
use replication::metadata::TopicInfo;
use std::collections::BTreeMap;

impl Caller {
    /// Looks up each partition's offset for `timestamp`, which may also be `START` or `END`. Partitions whose lookup
    /// fails are omitted.
    pub async fn offsets(
        &self,
        topic: &TopicInfo,
        partitions: Vec<i32>,
        timestamp: i64,
        reads_committed: bool,
    ) -> BTreeMap<i32, i64> {
        let mut offsets = BTreeMap::new();
        for (node, indexes) in by_leader(&self.broker, topic, partitions).await {
            let wanted = |partition_index| ListOffsetsPartition {
                partition_index,
                timestamp,
                current_leader_epoch: -1,
            };
            let topics = vec![ListOffsetsTopic {
                name: (*topic.name).into(),
                partitions: indexes.into_iter().map(wanted).collect(),
            }];
            let answer = self
                .ask(
                    node,
                    &ListOffsetsRequest {
                        topics,
                        isolation_level: reads_committed.into(),
                        ..Default::default()
                    },
                    7,
                )
                .await
                .unwrap_or_default();
            let found =
                answer.topics.into_iter().flat_map(|topic| topic.partitions).filter(|it| it.error_code == 0);
            offsets.extend(found.map(|it| (it.partition_index, it.offset)));
        }
        offsets
    }
}
