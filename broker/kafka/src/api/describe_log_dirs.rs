//! DescribeLogDirs (35), versions 1 to 4: disk usage per partition (KIP-113), and total and usable disk space (KIP-827,
//! v4).
//!
//! Each broker reports only its own, single data directory. A partition's size counts its segments, but not indexes or
//! the write-ahead log. Requested partitions that this broker does not host are omitted.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_log_dirs::{
        DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
        DescribeLogDirsTopic,
    },
};
use alluvium_service::broker::{Broker, Context};

/// The lag reported for a replica that is currently neither leader nor follower.
const UNKNOWN_LAG: i64 = -1;

fn bytes(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let wanted: Option<HashSet<(&str, i32)>> = request.topics.as_ref().map(|topics| {
        let named = topics.iter().flat_map(|topic| {
            let name = topic.topic.as_str();
            topic.partitions.iter().map(move |partition| (name, *partition))
        });
        named.collect()
    });
    let mut topics: BTreeMap<Arc<str>, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (topic, index, partition) in broker.node.partitions() {
        if wanted.as_ref().is_some_and(|wanted| !wanted.contains(&(&*topic.name, index))) {
            continue;
        }
        let compacted = partition.compacted();
        let behind = broker.node.bytes_behind(&topic, &partition).into_iter().map(|(_, bytes)| bytes);
        topics.entry(Arc::clone(&topic.name)).or_default().push(DescribeLogDirsPartition {
            partition_index: index,
            partition_size: bytes(partition.size()),
            // The lag is 0 because a replica always has every record below its own high watermark.
            offset_lag: match partition.offsets().or_else(|_| partition.follower_offsets()) {
                Ok(_) => 0,
                Err(_) => UNKNOWN_LAG,
            },
            is_future_key: false,
            bytes_behind: bytes(behind.max().unwrap_or(0)),
            bytes_to_compact: compacted.map_or(-1, |it| bytes(it.waiting)),
            bytes_compacted_away: compacted.map_or(0, |it| bytes(it.saved)),
        });
    }
    let topics = topics.into_iter().map(|(name, mut partitions)| {
        partitions.sort_by_key(|partition| partition.partition_index);
        DescribeLogDirsTopic { name: Str::from(&*name), partitions }
    });
    let directory = &broker.config.data_dir;
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.clone());
    let log_dir = Str::from(absolute.to_string_lossy().into_owned());
    let result = match rustix::fs::statvfs(directory) {
        Ok(disk) => {
            let blocks_to_bytes = |blocks: u64| bytes(blocks.saturating_mul(disk.f_frsize));
            DescribeLogDirsResult {
                log_dir,
                topics: topics.collect(),
                total_bytes: blocks_to_bytes(disk.f_blocks),
                usable_bytes: blocks_to_bytes(disk.f_bavail),
                ..DescribeLogDirsResult::default()
            }
        }
        Err(error) => {
            tracing::warn!(directory = %absolute.display(), "failed to stat the data directory: {error}");
            DescribeLogDirsResult {
                error_code: ErrorCode::KafkaStorageError.number(),
                log_dir,
                ..DescribeLogDirsResult::default()
            }
        }
    };
    DescribeLogDirsResponse { results: vec![result], ..DescribeLogDirsResponse::default() }
}
