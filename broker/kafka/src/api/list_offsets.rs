//! ListOffsets (2), versions 1 to 11: looks up offsets by timestamp.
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
//! | 11 | `EARLIEST_PENDING_UPLOAD` (KIP-1023) |

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode,
    messages::list_offsets::{
        ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
        ListOffsetsTopicResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::read::{self, ListedOffset, OffsetQuery, PartitionQuery, PartitionResult},
};
use log_store::LeaderEpoch;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let topics = request.topics.into_iter().map(|topic| {
        let queries = topic.partitions.into_iter().map(|partition| decode(context.version, &partition));
        (topic.name, queries.collect())
    });
    let isolation = read::isolation(request.isolation_level == 1);
    let timeout = u64::try_from(request.timeout_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis);
    let results = read::list_offsets(broker, context, topics.collect(), isolation, timeout).await;

    let topics = results.into_iter().map(|(name, partitions)| ListOffsetsTopicResponse {
        name,
        partitions: partitions.into_iter().map(encode).collect(),
    });
    ListOffsetsResponse { topics: topics.collect(), ..ListOffsetsResponse::default() }
}

fn decode(version: i16, wanted: &ListOffsetsPartition) -> PartitionQuery<OffsetQuery> {
    let query = match wanted.timestamp {
        LATEST => OffsetQuery::Latest,
        EARLIEST => OffsetQuery::Earliest,
        MAX_TIMESTAMP if version >= 7 => OffsetQuery::MaxTimestamp,
        EARLIEST_LOCAL if version >= 8 => OffsetQuery::EarliestLocal,
        LATEST_TIERED if version >= 9 => OffsetQuery::LatestTiered,
        EARLIEST_PENDING_UPLOAD if version >= 11 => OffsetQuery::EarliestPendingUpload,
        timestamp @ 0.. => OffsetQuery::Timestamp(timestamp),
        _ => OffsetQuery::Unsupported,
    };
    PartitionQuery {
        partition: wanted.partition_index,
        current_leader_epoch: LeaderEpoch::new(wanted.current_leader_epoch),
        query,
    }
}

fn encode((partition_index, result): PartitionResult<ListedOffset>) -> ListOffsetsPartitionResponse {
    let ListedOffset { offset, timestamp, leader_epoch } = result.unwrap_or(ListedOffset::NONE);
    let error_code = result.err().map_or(0, ErrorCode::number);
    ListOffsetsPartitionResponse {
        partition_index,
        error_code,
        timestamp,
        offset,
        leader_epoch: leader_epoch.get(),
    }
}
