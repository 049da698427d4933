//! DescribeShareGroupOffsets (90) returns the start offsets of share groups (KIP-932). v1 adds the lag.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeShareGroupOffsetsRequest {
        groups: Vec<RequestGroup> = ..;
        with_counts: bool = .., tag 10000;
    }
}

message! {
    RequestGroup {
        group_id: Str = ..;
        topics: Option<Vec<RequestTopic>> = ..;
    }
}

message! {
    RequestTopic {
        topic_name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

impl Request for DescribeShareGroupOffsetsRequest {
    const KEY: i16 = 90;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeShareGroupOffsetsResponse;
}

message! {
    DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        groups: Vec<ResponseGroup> = ..;
    }
}

message! {
    ResponseGroup {
        group_id: Str = ..;
        topics: Vec<ResponseTopic> = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}

message! {
    ResponseTopic {
        topic_name: Str = ..;
        topic_id: Uuid = ..;
        partitions: Vec<ResponsePartition> = ..;
    }
}

message! {
    ResponsePartition {
        partition_index: i32 = ..;
        start_offset: i64 = ..;
        leader_epoch: i32 = ..;
        lag: i64 = 1.., default -1;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        ready: i64 = .., tag 10000, default -1;
        in_flight: i64 = .., tag 10001, default -1;
        delayed: i64 = .., tag 10002, default -1;
        dead_lettered: i64 = .., tag 10003, default -1;
        oldest_age_ms: i64 = .., tag 10004, default -1;
    }
}
