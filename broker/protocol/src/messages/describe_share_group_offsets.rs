//! DescribeShareGroupOffsets (90) shows where share groups stand: KIP-932; lag v1.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
    DescribeShareGroupOffsetsRequest {
        groups: Vec<RequestGroup> = ..;
        with_counts: bool = .., tag 10000;
    }
}

message! {
    /// One of `groups` of [`DescribeShareGroupOffsetsRequest`].
    RequestGroup {
        group_id: Str = ..;
        topics: Option<Vec<RequestTopic>> = ..;
    }
}

message! {
    /// One of `topics` of [`RequestGroup`].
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
    /// The answer.
    DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        groups: Vec<ResponseGroup> = ..;
    }
}

message! {
    /// One of `groups` of [`DescribeShareGroupOffsetsResponse`].
    ResponseGroup {
        group_id: Str = ..;
        topics: Vec<ResponseTopic> = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}

message! {
    /// One of `topics` of [`ResponseGroup`].
    ResponseTopic {
        topic_name: Str = ..;
        topic_id: Uuid = ..;
        partitions: Vec<ResponsePartition> = ..;
    }
}

message! {
    /// One of `partitions` of [`ResponseTopic`].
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
