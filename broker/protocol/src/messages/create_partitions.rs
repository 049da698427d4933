//! CreatePartitions (37) adds partitions to topics: KIP-195, KIP-599 quotas v3.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that adds partitions.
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
    /// One topic and how many partitions it is to have.
    CreatePartitionsTopic {
        name: Str = ..;
        count: i32 = ..;
        assignments: Option<Vec<CreatePartitionsAssignment>> = ..;
    }
}

message! {
    /// The brokers of one new partition.
    CreatePartitionsAssignment {
        broker_ids: Vec<i32> = ..;
    }
}

message! {
    /// The answer.
    CreatePartitionsResponse {
        throttle_time_ms: i32 = ..;
        results: Vec<CreatePartitionsTopicResult> = ..;
    }
}

message! {
    /// What became of one topic.
    CreatePartitionsTopicResult {
        name: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
