//! DescribeLogDirs (35) shows how much disk partitions take: KIP-113, KIP-784 an error for the whole answer v3, KIP-827 total and usable
//! bytes v4.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that asks for the directories.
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
    /// Partitions of one topic.
    DescribableLogDirTopic {
        topic: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    /// The answer.
    DescribeLogDirsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 3..;
        results: Vec<DescribeLogDirsResult> = ..;
    }
}

message! {
    /// One directory.
    DescribeLogDirsResult {
        error_code: i16 = ..;
        log_dir: Str = ..;
        topics: Vec<DescribeLogDirsTopic> = ..;
        total_bytes: i64 = 4.., default -1;
        usable_bytes: i64 = 4.., default -1;
    }
}

message! {
    /// A topic with partitions in the directory.
    DescribeLogDirsTopic {
        name: Str = ..;
        partitions: Vec<DescribeLogDirsPartition> = ..;
    }
}

message! {
    /// What one partition takes.
    DescribeLogDirsPartition {
        partition_index: i32 = ..;
        partition_size: i64 = ..;
        offset_lag: i64 = ..;
        is_future_key: bool = ..;
        /// Ours: what the slowest replica lacks, told by the leader.
        bytes_behind: i64 = 2.., tag 10000;
        /// Ours: what is still to be compacted; -1 where nothing is.
        bytes_to_compact: i64 = 2.., tag 10001, default -1;
        /// Ours: what compactions left out since the broker's start.
        bytes_compacted_away: i64 = 2.., tag 10002;
    }
}
