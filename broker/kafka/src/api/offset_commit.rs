//! OffsetCommit (8), versions 2 to 10: commits a group's offsets.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 to 4 | client-specified retention time (removed by KIP-211) |
//! | 6 | leader epochs (KIP-320) |
//! | 7 | static members (KIP-345) |
//! | 8 | flexible encoding |
//! | 9 | GROUP_ID_NOT_FOUND instead of ILLEGAL_GENERATION for an unknown group (KIP-848) |
//! | 10 | topic IDs instead of names |

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::offset_commit::{
        OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponse,
        OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups::{self, Commit, PartitionOffset},
};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let commit = Commit {
        group_id: request.group_id,
        member_id: request.member_id,
        instance_id: request.group_instance_id,
        generation: request.generation_id_or_member_epoch,
        supports_group_not_found: context.version >= 9,
        retention_ms: (context.version <= 4 && request.retention_time_ms >= 0)
            .then_some(request.retention_time_ms),
        topics: Vec::new(),
    };

    let topics = if context.version >= 10 {
        let topics =
            request.topics.into_iter().map(|topic| (topic.topic_id, decode(topic.partitions))).collect();
        let results = groups::commit_offsets_by_id(broker, context, commit, topics).await.into_iter();
        results.map(|(topic_id, codes)| OffsetCommitResponseTopic { topic_id, ..encode(codes) }).collect()
    } else {
        let topics = request.topics.into_iter().map(|topic| (topic.name, decode(topic.partitions))).collect();
        let results = groups::commit_offsets(broker, context, Commit { topics, ..commit }).await.into_iter();
        results.map(|(name, codes)| OffsetCommitResponseTopic { name, ..encode(codes) }).collect()
    };
    OffsetCommitResponse { topics, ..Default::default() }
}

fn decode(partitions: Vec<OffsetCommitRequestPartition>) -> Vec<PartitionOffset> {
    let partitions = partitions.into_iter().map(|partition| PartitionOffset {
        partition: partition.partition_index,
        offset: partition.committed_offset,
        leader_epoch: partition.committed_leader_epoch,
        metadata: partition.committed_metadata.unwrap_or_default(),
    });
    partitions.collect()
}

fn encode(codes: Vec<(i32, ErrorCode)>) -> OffsetCommitResponseTopic {
    let partitions = codes.into_iter().map(|(partition_index, code)| OffsetCommitResponsePartition {
        partition_index,
        error_code: code.number(),
    });
    OffsetCommitResponseTopic { partitions: partitions.collect(), ..Default::default() }
}
