//! ListOffsets (2), versions 1 to 10: looks up offsets by timestamp.
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | a single offset and its timestamp (KIP-79); the oldest supported version |
//! | 2 | isolation level (KIP-98) |
//! | 4 | leader epochs (KIP-320) |
//! | 6 | flexible encoding |
//! | 7 | `MAX_TIMESTAMP` (KIP-734) |
//! | 8, 9 | `EARLIEST_LOCAL`, `LATEST_TIERED` (KIP-405) |
//! | 10 | timeout (KIP-1075) |
//!
//! A timestamp lookup reads index files and batches, so it runs on a blocking thread. Before returning the latest
//! offset, the leader confirms its leadership with the other replicas, because an isolated former leader would return a
//! stale offset.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::list_offsets::{
        ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
        ListOffsetsTopicResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic},
};
use futures_util::{StreamExt, stream};
use replication::{Isolation, Partition, ReplicationError};

use super::fetch::check_epoch;

/// Maximum number of concurrent partition lookups per topic.
const MAX_CONCURRENT: usize = 64;
/// The offset after the last visible record.
const LATEST: i64 = -1;
/// The log start offset.
const EARLIEST: i64 = -2;
/// The record with the largest timestamp.
const MAX_TIMESTAMP: i64 = -3;
/// The first offset on local disk. It equals the log start offset, because there is no tiered storage.
const EARLIEST_LOCAL: i64 = -4;
/// The last offset in tiered storage. The result is always -1, because there is no tiered storage.
const LATEST_TIERED: i64 = -5;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let isolation = match request.isolation_level {
        1 => Isolation::ReadCommitted,
        _ => Isolation::ReadUncommitted,
    };
    let mut twice = duplicate_partitions(&request);
    let mut topics = Vec::with_capacity(request.topics.len());
    let version = context.version;
    for topic in request.topics {
        let known = broker.partitions.topic(&topic.name);
        let mut duplicate_partitions = twice.get_mut(&topic.name);
        let wanted = topic.partitions.into_iter().filter_map(|wanted| {
            // A partition listed twice gets a single INVALID_REQUEST result.
            match duplicate_partitions.as_mut().and_then(|twice| twice.get_mut(&wanted.partition_index)) {
                Some(answered) if *answered => None,
                Some(answered) => {
                    *answered = true;
                    Some((wanted, Err(ErrorCode::InvalidRequest)))
                }
                None => Some((wanted, Ok(()))),
            }
        });
        let wanted: Vec<_> = wanted.collect();
        let answers = wanted.into_iter().map(async |(wanted, allowed)| {
            let index = wanted.partition_index;
            let answer = match allowed {
                Ok(()) => offset(broker, version, known.as_deref(), wanted, isolation).await,
                Err(code) => Err(code),
            };
            match answer {
                Ok(answer) => ListOffsetsPartitionResponse { partition_index: index, ..answer },
                Err(code) => ListOffsetsPartitionResponse {
                    partition_index: index,
                    error_code: code.number(),
                    ..ListOffsetsPartitionResponse::default()
                },
            }
        });
        let partitions = stream::iter(answers).buffered(MAX_CONCURRENT).collect().await;
        topics.push(ListOffsetsTopicResponse { name: topic.name, partitions });
    }
    ListOffsetsResponse { topics, ..ListOffsetsResponse::default() }
}

/// Finds the partitions listed more than once. Each maps to a flag, initially false, that the caller sets after
/// reporting the error.
fn duplicate_partitions(request: &ListOffsetsRequest) -> HashMap<Str, HashMap<i32, bool>> {
    let mut once: HashMap<&Str, HashSet<i32>> = HashMap::new();
    let mut twice: HashMap<Str, HashMap<i32, bool>> = HashMap::new();
    for topic in &request.topics {
        let once = once.entry(&topic.name).or_default();
        let again = topic.partitions.iter().map(|partition| partition.partition_index);
        let again: HashMap<i32, bool> =
            again.filter(|index| !once.insert(*index)).map(|index| (index, false)).collect();
        if !again.is_empty() {
            twice.entry(topic.name.clone()).or_default().extend(again);
        }
    }
    twice
}

async fn offset(
    broker: &Broker,
    version: i16,
    topic: Option<&Topic>,
    wanted: ListOffsetsPartition,
    isolation: Isolation,
) -> Result<ListOffsetsPartitionResponse, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = match broker.partitions.partition(topic, wanted.partition_index) {
        Lookup::Here(partition) => partition,
        Lookup::Elsewhere => return Err(ErrorCode::NotLeaderOrFollower),
        Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition),
    };
    if wanted.timestamp == LATEST {
        partition.confirm_leadership().await.map_err(|error| error.code())?;
    }
    let offsets = partition.offsets().map_err(|error| error.code())?;
    check_epoch(wanted.current_leader_epoch, offsets.epoch)?;
    let at = |offset: i64, epoch: i32| ListOffsetsPartitionResponse {
        offset,
        leader_epoch: epoch,
        ..ListOffsetsPartitionResponse::default()
    };
    match wanted.timestamp {
        LATEST => Ok(match isolation {
            Isolation::ReadUncommitted => at(offsets.high_watermark, offsets.epoch),
            Isolation::ReadCommitted => at(offsets.last_stable, offsets.epoch),
        }),
        EARLIEST => Ok(at(offsets.log_start, epoch_at(&partition, offsets.log_start))),
        EARLIEST_LOCAL if version >= 8 => Ok(at(offsets.log_start, epoch_at(&partition, offsets.log_start))),
        LATEST_TIERED if version >= 9 => Ok(at(-1, -1)),
        MAX_TIMESTAMP if version >= 7 => {
            // As in Kafka, a read_committed consumer gets no offset if the record is at or beyond the last stable
            // offset.
            let end = match isolation {
                Isolation::ReadUncommitted => i64::MAX,
                Isolation::ReadCommitted => offsets.last_stable,
            };
            found(partition, move |partition| {
                Ok(partition.offset_of_max_timestamp()?.filter(|(offset, ..)| *offset < end))
            })
            .await
        }
        timestamp if timestamp >= 0 => {
            found(partition, move |partition| partition.offset_for_time(timestamp, isolation)).await
        }
        _ => Err(ErrorCode::UnsupportedVersion),
    }
}

/// The leader epoch in which the record at `offset` was or will be written.
fn epoch_at(partition: &Partition, offset: i64) -> i32 {
    let Ok(offsets) = partition.offsets() else { return -1 };
    let mut epoch = offsets.epoch;
    while epoch > 0 {
        // The previous epoch's end offset is this epoch's start offset.
        match partition.end_offset_for_epoch(epoch - 1) {
            Ok(Some((before, end))) if end > offset => epoch = before,
            _ => break,
        }
    }
    epoch
}

async fn found(
    partition: Arc<Partition>,
    lookup: impl FnOnce(&Partition) -> Result<Option<(i64, i64, i32)>, ReplicationError> + Send + 'static,
) -> Result<ListOffsetsPartitionResponse, ErrorCode> {
    let result = tokio::task::spawn_blocking(move || lookup(&partition)).await;
    let found = result.map_err(|_| ErrorCode::UnknownServerError)?.map_err(|error| error.code())?;
    Ok(match found {
        Some((offset, timestamp, leader_epoch)) => ListOffsetsPartitionResponse {
            offset,
            timestamp,
            leader_epoch,
            ..ListOffsetsPartitionResponse::default()
        },
        None => ListOffsetsPartitionResponse::default(),
    })
}
