//! OffsetForLeaderEpoch (23), versions 2 to 4: returns the end offset of a leader epoch, so that clients can detect log
//! truncation after a leader change (KIP-101, KIP-320).
//!
//! The response has the largest known epoch at or below the requested one, and its end offset. The current epoch ends
//! at the log end offset. Both values are -1 if there is no such epoch.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::offset_for_leader_epoch::{
        EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
        OffsetForLeaderTopicResult,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::read::{self, PartitionQuery, PartitionResult},
};
use log_store::{EpochEnd, LeaderEpoch};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let topics = request
        .topics
        .into_iter()
        .map(|topic| (topic.topic, topic.partitions.into_iter().map(decode).collect()));
    let results = read::epoch_end_offsets(broker, context, topics.collect());

    let topics = results.into_iter().map(|(topic, partitions)| OffsetForLeaderTopicResult {
        topic,
        partitions: partitions.into_iter().map(encode).collect(),
    });
    OffsetForLeaderEpochResponse { topics: topics.collect(), ..OffsetForLeaderEpochResponse::default() }
}

fn decode(wanted: OffsetForLeaderPartition) -> PartitionQuery<LeaderEpoch> {
    let OffsetForLeaderPartition { partition, current_leader_epoch, leader_epoch } = wanted;
    PartitionQuery {
        partition,
        current_leader_epoch: LeaderEpoch::new(current_leader_epoch),
        query: LeaderEpoch::new(leader_epoch),
    }
}

fn encode((partition, result): PartitionResult<Option<EpochEnd>>) -> EpochEndOffset {
    let EpochEnd { epoch, end_offset } = result.ok().flatten().unwrap_or(EpochEnd::NONE);
    EpochEndOffset {
        error_code: result.err().map_or(0, ErrorCode::number),
        partition,
        leader_epoch: epoch.get(),
        end_offset,
    }
}
