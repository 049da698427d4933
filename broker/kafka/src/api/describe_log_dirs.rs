//! DescribeLogDirs (35), versions 1 to 4: what each partition takes on the disk (KIP-113), and how much room there is (KIP-827, v4).
//!
//! A broker answers only for itself, and has one directory. The size of a partition is that of its segments, without indexes and without
//! the write-ahead log. Partitions that are asked for but are not on this broker are left out.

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

/// The lag of a replica that neither leads nor follows, which is unknown.
const UNKNOWN_LAG: i64 = -1;

fn bytes(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Answers a request.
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
            // A replica has all records that it knows to be committed.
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
            let room = |blocks: u64| bytes(blocks.saturating_mul(disk.f_frsize));
            DescribeLogDirsResult {
                log_dir,
                topics: topics.collect(),
                total_bytes: room(disk.f_blocks),
                usable_bytes: room(disk.f_bavail),
                ..DescribeLogDirsResult::default()
            }
        }
        Err(error) => {
            tracing::warn!(directory = %absolute.display(), "the data directory cannot be looked at: {error}");
            DescribeLogDirsResult {
                error_code: ErrorCode::KafkaStorageError.number(),
                log_dir,
                ..DescribeLogDirsResult::default()
            }
        }
    };
    DescribeLogDirsResponse { results: vec![result], ..DescribeLogDirsResponse::default() }
}
