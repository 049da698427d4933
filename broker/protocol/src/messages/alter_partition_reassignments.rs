//! AlterPartitionReassignments (45) moves replicas to other brokers: KIP-455, KIP-860 may forbid another number of them v1.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

/// `pinning`: the balancer leaves the new assignments alone, as it does for Kafka's tools.
pub const PIN: i8 = 0;
/// `pinning`: it does so only for partitions that were pinned before.
pub const KEEP_PINNING: i8 = 1;
/// `pinning`: nothing moves, and the balancer may change the assignments from now on.
pub const RELEASE: i8 = 2;

message! {
    /// The request that moves replicas.
    AlterPartitionReassignmentsRequest {
        timeout_ms: i32 = .., default 60000;
        allow_replication_factor_change: bool = 1.., default true;
        topics: Vec<ReassignableTopic> = ..;
        pinning: i8 = .., tag 10000;
    }
}

impl Request for AlterPartitionReassignmentsRequest {
    const KEY: i16 = 45;
    const FLEXIBLE: i16 = 0;
    type Response = AlterPartitionReassignmentsResponse;
}

message! {
    /// Partitions of one topic.
    ReassignableTopic {
        name: Str = ..;
        partitions: Vec<ReassignablePartition> = ..;
    }
}

message! {
    /// Where the replicas of a partition are to be; null takes the present move back.
    ReassignablePartition {
        partition_index: i32 = ..;
        replicas: Option<Vec<i32>> = ..;
    }
}

message! {
    /// The answer.
    AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32 = ..;
        allow_replication_factor_change: bool = 1.., default true;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ReassignableTopicResponse> = ..;
    }
}

message! {
    /// The results of one topic.
    ReassignableTopicResponse {
        name: Str = ..;
        partitions: Vec<ReassignablePartitionResponse> = ..;
    }
}

message! {
    /// Whether a partition's replicas move.
    ReassignablePartitionResponse {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
