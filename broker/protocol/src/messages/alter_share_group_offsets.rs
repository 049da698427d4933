//! AlterShareGroupOffsets (91) moves a share group: KIP-932.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
    AlterShareGroupOffsetsRequest {
        group_id: Str = ..;
        topics: Vec<RequestTopic> = ..;
    }
}

message! {
    /// One of `topics` of [`AlterShareGroupOffsetsRequest`].
    RequestTopic {
        topic_name: Str = ..;
        partitions: Vec<RequestPartition> = ..;
    }
}

message! {
    /// One of `partitions` of [`RequestTopic`].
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
    /// The answer.
    AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ResponseTopic> = ..;
    }
}

message! {
    /// One of `responses` of [`AlterShareGroupOffsetsResponse`].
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
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
