//! CreatePartitions (37) adds partitions to topics (KIP-195). v3 adds mutation quotas (KIP-599).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    CreatePartitionsRequest {
        topics: Vec<CreatePartitionsTopic> = ..;
        timeout_ms: i32 = ..;
        validate_only: bool = ..;
    }
}

impl Request for CreatePartitionsRequest {
    const KEY: i16 = 37;
    const FLEXIBLE: i16 = 2;
    type Response = CreatePartitionsResponse;
}

message! {
    /// A topic and its new total partition count.
    CreatePartitionsTopic {
        name: Str = ..;
        count: i32 = ..;
        assignments: Option<Vec<CreatePartitionsAssignment>> = ..;
    }
}

message! {
    CreatePartitionsAssignment {
        broker_ids: Vec<i32> = ..;
    }
}

message! {
    CreatePartitionsResponse {
        throttle_time_ms: i32 = ..;
        results: Vec<CreatePartitionsTopicResult> = ..;
    }
}

message! {
    CreatePartitionsTopicResult {
        name: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
