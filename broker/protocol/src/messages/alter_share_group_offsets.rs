//! AlterShareGroupOffsets (91) resets a share group's start offsets (KIP-932).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    AlterShareGroupOffsetsRequest {
        group_id: Str = ..;
        topics: Vec<RequestTopic> = ..;
    }
}

message! {
    RequestTopic {
        topic_name: Str = ..;
        partitions: Vec<RequestPartition> = ..;
    }
}

message! {
    RequestPartition {
        partition_index: i32 = ..;
        start_offset: i64 = ..;
    }
}

impl Request for AlterShareGroupOffsetsRequest {
    const KEY: i16 = 91;
    const FLEXIBLE: i16 = 0;
    type Response = AlterShareGroupOffsetsResponse;
}

message! {
    AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ResponseTopic> = ..;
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
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
