//! DeleteRecords (21) moves the start of partitions, which deletes the records before it: KIP-107.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that deletes records from the start of partitions.
    DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic> = ..;
        timeout_ms: i32 = ..;
    }
}

impl Request for DeleteRecordsRequest {
    const KEY: i16 = 21;
    const FLEXIBLE: i16 = 2;
    type Response = DeleteRecordsResponse;
}

message! {
    /// Partitions of one topic.
    DeleteRecordsTopic {
        name: Str = ..;
        partitions: Vec<DeleteRecordsPartition> = ..;
    }
}

message! {
    /// One partition and its new first offset.
    DeleteRecordsPartition {
        partition_index: i32 = ..;
        offset: i64 = ..;
    }
}

message! {
    /// The answer.
    DeleteRecordsResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<DeleteRecordsTopicResult> = ..;
    }
}

message! {
    /// The partitions of one topic.
    DeleteRecordsTopicResult {
        name: Str = ..;
        partitions: Vec<DeleteRecordsPartitionResult> = ..;
    }
}

message! {
    /// What became of one partition.
    DeleteRecordsPartitionResult {
        partition_index: i32 = ..;
        low_watermark: i64 = ..;
        error_code: i16 = ..;
    }
}
