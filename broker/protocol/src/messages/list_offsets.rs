//! ListOffsets (2) looks up offsets. v1 adds timestamps (KIP-79), v2 the isolation level (KIP-98), v4 leader epochs
//! (KIP-320), v7 max-timestamp lookup (KIP-734), v8 and v9 tiered storage (KIP-405), v10 a timeout (KIP-1075), and v11
//! the first offset that is not uploaded (KIP-1023).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ListOffsetsRequest {
        replica_id: i32 = .., default -1;
        isolation_level: i8 = 2..;
        topics: Vec<ListOffsetsTopic> = ..;
        timeout_ms: i32 = 10..;
    }
}

impl Request for ListOffsetsRequest {
    const KEY: i16 = 2;
    const FLEXIBLE: i16 = 6;
    type Response = ListOffsetsResponse;
}

message! {
    ListOffsetsTopic {
        name: Str = ..;
        partitions: Vec<ListOffsetsPartition> = ..;
    }
}

message! {
    /// A partition and the timestamp to look up. Negative values are special, such as -1 (latest) and -2 (earliest).
    ListOffsetsPartition {
        partition_index: i32 = ..;
        current_leader_epoch: i32 = 4.., default -1;
        timestamp: i64 = ..;
    }
}

message! {
    ListOffsetsResponse {
        throttle_time_ms: i32 = 2..;
        topics: Vec<ListOffsetsTopicResponse> = ..;
    }
}

message! {
    ListOffsetsTopicResponse {
        name: Str = ..;
        partitions: Vec<ListOffsetsPartitionResponse> = ..;
    }
}

message! {
    ListOffsetsPartitionResponse {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        timestamp: i64 = 1.., default -1;
        offset: i64 = 1.., default -1;
        leader_epoch: i32 = 4.., default -1;
    }
}
