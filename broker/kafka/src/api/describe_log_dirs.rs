//! DescribeLogDirs (35), versions 1 to 4: disk usage per partition (KIP-113), and total and usable disk space (KIP-827,
//! v4).
//!
//! Each broker reports only its own, single data directory. A partition's size counts its segments, but not indexes or
//! the write-ahead log. Requested partitions that this broker does not host are omitted.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::describe_log_dirs::{
        DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
        DescribeLogDirsTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::{self, ReplicaUsage},
};

use super::error_response::ErrorResponse;

/// The lag reported for a replica that is currently neither leader nor follower.
const UNKNOWN_LAG: i64 = -1;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    mut request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let topics = request
        .topics
        .take()
        .map(|topics| topics.into_iter().map(|topic| (topic.topic, topic.partitions)).collect());
    let directory = match cluster::describe_log_dir(broker, context, topics) {
        Ok(directory) => directory,
        Err(code) => return request.error_response(code.number()),
    };

    let log_dir = Str::from(directory.path.to_string_lossy().into_owned());
    let result = match directory.usage {
        Ok(usage) => {
            let topics = usage.topics.into_iter().map(|(name, replicas)| DescribeLogDirsTopic {
                name: Str::from(&*name),
                partitions: replicas.into_iter().map(partition).collect(),
            });
            DescribeLogDirsResult {
                log_dir,
                topics: topics.collect(),
                total_bytes: bytes(usage.total_bytes),
                usable_bytes: bytes(usage.usable_bytes),
                ..Default::default()
            }
        }
        Err(code) => DescribeLogDirsResult { error_code: code.number(), log_dir, ..Default::default() },
    };
    DescribeLogDirsResponse { results: vec![result], ..DescribeLogDirsResponse::default() }
}

fn partition(replica: ReplicaUsage) -> DescribeLogDirsPartition {
    DescribeLogDirsPartition {
        partition_index: replica.partition,
        partition_size: bytes(replica.size_bytes),
        // The lag is 0 because a replica always has every record below its own high watermark.
        offset_lag: if replica.is_online { 0 } else { UNKNOWN_LAG },
        is_future_key: false,
        bytes_behind: bytes(replica.bytes_behind),
        bytes_to_compact: replica.compacted.map_or(-1, |compacted| bytes(compacted.waiting)),
        bytes_compacted_away: replica.compacted.map_or(0, |compacted| bytes(compacted.saved)),
        remote_bytes: replica.remote_bytes.map_or(-1, bytes),
    }
}

fn bytes(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
