//! DescribeLogDirs (35) reports disk usage per partition (KIP-113). v3 adds a top-level error code (KIP-784), and v4
//! total and usable bytes (KIP-827).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeLogDirsRequest {
        topics: Option<Vec<DescribableLogDirTopic>> = ..;
    }
}

impl Request for DescribeLogDirsRequest {
    const KEY: i16 = 35;
    const FLEXIBLE: i16 = 2;
    type Response = DescribeLogDirsResponse;
}

message! {
    DescribableLogDirTopic {
        topic: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    DescribeLogDirsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 3..;
        results: Vec<DescribeLogDirsResult> = ..;
    }
}

message! {
    DescribeLogDirsResult {
        error_code: i16 = ..;
        log_dir: Str = ..;
        topics: Vec<DescribeLogDirsTopic> = ..;
        total_bytes: i64 = 4.., default -1;
        usable_bytes: i64 = 4.., default -1;
    }
}

message! {
    DescribeLogDirsTopic {
        name: Str = ..;
        partitions: Vec<DescribeLogDirsPartition> = ..;
    }
}

message! {
    DescribeLogDirsPartition {
        partition_index: i32 = ..;
        partition_size: i64 = ..;
        offset_lag: i64 = ..;
        is_future_key: bool = ..;
        /// Alluvium extension: the lag of the slowest replica in bytes, reported by the leader.
        bytes_behind: i64 = 2.., tag 10000;
        /// Alluvium extension: bytes awaiting compaction, or -1 if the partition is not compacted.
        bytes_to_compact: i64 = 2.., tag 10001, default -1;
        /// Alluvium extension: bytes removed by compaction since the broker started.
        bytes_compacted_away: i64 = 2.., tag 10002;
        /// Alluvium extension: the size in the bucket, reported by the leader, or else -1.
        remote_bytes: i64 = 2.., tag 10003, default -1;
    }
}
