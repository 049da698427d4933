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
    error::HasErrorCode,
    partitions::{Lookup, Topic},
};

use super::fetch::check_epoch;

pub async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let topics = request
        .topics
        .into_iter()
        .map(|topic| {
            let known = broker.partitions.topic(&topic.topic);
            let partitions = topic
                .partitions
                .iter()
                .map(|wanted| match end_offset(broker, known.as_deref(), wanted) {
                    Ok((leader_epoch, end_offset)) => EpochEndOffset {
                        partition: wanted.partition,
                        leader_epoch,
                        end_offset,
                        ..EpochEndOffset::default()
                    },
                    Err(code) => EpochEndOffset {
                        partition: wanted.partition,
                        error_code: code.number(),
                        ..EpochEndOffset::default()
                    },
                })
                .collect();
            OffsetForLeaderTopicResult { topic: topic.topic, partitions }
        })
        .collect();
    OffsetForLeaderEpochResponse { topics, ..OffsetForLeaderEpochResponse::default() }
}

fn end_offset(
    broker: &Broker,
    topic: Option<&Topic>,
    wanted: &OffsetForLeaderPartition,
) -> Result<(i32, i64), ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = match broker.partitions.partition(topic, wanted.partition) {
        Lookup::Here(partition) => partition,
        Lookup::Elsewhere => return Err(ErrorCode::NotLeaderOrFollower),
        Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition),
    };
    let offsets = partition.offsets().map_err(|error| error.code())?;
    check_epoch(wanted.current_leader_epoch, offsets.epoch)?;
    let known = partition.end_offset_for_epoch(wanted.leader_epoch).map_err(|error| error.code())?;
    Ok(match known {
        Some(known) if wanted.leader_epoch <= offsets.epoch => known,
        // The requested epoch is outside the range of known epochs.
        _ => (-1, -1),
    })
}
