//! ListPartitionReassignments (46) lists partitions whose replicas are being moved: KIP-455.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ListPartitionReassignmentsRequest {
        timeout_ms: i32 = .., default 60000;
        topics: Option<Vec<ListPartitionReassignmentsTopics>> = ..;
    }
}

impl Request for ListPartitionReassignmentsRequest {
    const KEY: i16 = 46;
    const FLEXIBLE: i16 = 0;
    type Response = ListPartitionReassignmentsResponse;
}

message! {
    ListPartitionReassignmentsTopics {
        name: Str = ..;
        partition_indexes: Vec<i32> = ..;
    }
}

message! {
    ListPartitionReassignmentsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        topics: Vec<OngoingTopicReassignment> = ..;
    }
}

message! {
    /// Partitions of one topic that are being moved.
    OngoingTopicReassignment {
        name: Str = ..;
        partitions: Vec<OngoingPartitionReassignment> = ..;
    }
}

message! {
    OngoingPartitionReassignment {
        partition_index: i32 = ..;
        replicas: Vec<i32> = ..;
        adding_replicas: Vec<i32> = ..;
        removing_replicas: Vec<i32> = ..;
    }
}
