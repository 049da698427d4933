//! DeleteRecords (21) deletes records by advancing the log start offset (KIP-107).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic> = ..;
        timeout_ms: i32 = ..;
        /// An Alluvium extension: delete even the records that the bucket lacks.
        is_final: bool = 2.., tag 10000;
    }
}

impl Request for DeleteRecordsRequest {
    const KEY: i16 = 21;
    const FLEXIBLE: i16 = 2;
    type Response = DeleteRecordsResponse;
}

message! {
    DeleteRecordsTopic {
        name: Str = ..;
        partitions: Vec<DeleteRecordsPartition> = ..;
    }
}

message! {
    /// A partition and its new log start offset.
    DeleteRecordsPartition {
        partition_index: i32 = ..;
        offset: i64 = ..;
    }
}

message! {
    DeleteRecordsResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<DeleteRecordsTopicResult> = ..;
    }
}

message! {
    DeleteRecordsTopicResult {
        name: Str = ..;
        partitions: Vec<DeleteRecordsPartitionResult> = ..;
    }
}

message! {
    DeleteRecordsPartitionResult {
        partition_index: i32 = ..;
        low_watermark: i64 = ..;
        error_code: i16 = ..;
    }
}
