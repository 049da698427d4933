//! OffsetDelete (47) deletes committed offsets of a group: KIP-496.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    OffsetDeleteRequest {
        group_id: Str = ..;
        topics: Vec<OffsetDeleteRequestTopic> = ..;
    }
}

impl Request for OffsetDeleteRequest {
    const KEY: i16 = 47;
    const FLEXIBLE: i16 = i16::MAX;
    type Response = OffsetDeleteResponse;
}

message! {
    OffsetDeleteRequestTopic {
        name: Str = ..;
        partitions: Vec<OffsetDeleteRequestPartition> = ..;
    }
}

message! {
    OffsetDeleteRequestPartition {
        partition_index: i32 = ..;
    }
}

message! {
    OffsetDeleteResponse {
        error_code: i16 = ..;
        throttle_time_ms: i32 = ..;
        topics: Vec<OffsetDeleteResponseTopic> = ..;
    }
}

message! {
    OffsetDeleteResponseTopic {
        name: Str = ..;
        partitions: Vec<OffsetDeleteResponsePartition> = ..;
    }
}

message! {
    OffsetDeleteResponsePartition {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
