//! AlterPartitionReassignments (45) moves replicas to other brokers (KIP-455). v1 can forbid replication factor changes
//! (KIP-860).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

/// A value of the `pinning` field: pin the new assignments, so that the balancer does not change them. Kafka's tools do
/// not send the field, so they get this default.
pub const PIN: i8 = 0;
/// `pinning` value: keep each partition pinned or unpinned, as it was before.
pub const KEEP_PINNING: i8 = 1;
/// `pinning` value: move nothing, but unpin the partitions so that the balancer may reassign them.
pub const RELEASE: i8 = 2;

message! {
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
    ReassignableTopic {
        name: Str = ..;
        partitions: Vec<ReassignablePartition> = ..;
    }
}

message! {
    /// A partition's target replicas. Null cancels the reassignment in progress.
    ReassignablePartition {
        partition_index: i32 = ..;
        replicas: Option<Vec<i32>> = ..;
    }
}

message! {
    AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32 = ..;
        allow_replication_factor_change: bool = 1.., default true;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ReassignableTopicResponse> = ..;
    }
}

message! {
    ReassignableTopicResponse {
        name: Str = ..;
        partitions: Vec<ReassignablePartitionResponse> = ..;
    }
}

message! {
    ReassignablePartitionResponse {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
