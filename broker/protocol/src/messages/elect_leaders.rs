//! ElectLeaders (43) has preferred replicas lead: KIP-183, KIP-460 unclean elections v1.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

/// The election types.
pub const PREFERRED: i8 = 0;
/// See [`PREFERRED`].
pub const UNCLEAN: i8 = 1;
/// As [`UNCLEAN`], but nothing changes. It is Alluvium's own, and a type rather than a flag, so that no other broker holds the election.
pub const UNCLEAN_PREVIEW: i8 = 100;

message! {
    /// The request that asks for elections.
    ElectLeadersRequest {
        election_type: i8 = 1..;
        topic_partitions: Option<Vec<TopicPartitions>> = ..;
        timeout_ms: i32 = .., default 60000;
    }
}

impl Request for ElectLeadersRequest {
    const KEY: i16 = 43;
    const FLEXIBLE: i16 = 2;
    type Response = ElectLeadersResponse;
}

message! {
    /// Partitions of one topic.
    TopicPartitions {
        topic: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    /// The answer.
    ElectLeadersResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 1..;
        replica_election_results: Vec<ReplicaElectionResult> = ..;
    }
}

message! {
    /// The results of one topic.
    ReplicaElectionResult {
        topic: Str = ..;
        partition_result: Vec<PartitionResult> = ..;
    }
}

message! {
    /// Whether a partition has another leader.
    PartitionResult {
        partition_id: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        new_leader: i32 = .., tag 10000, default -1;
        end_offset: i64 = .., tag 10001, default -1;
        loss: Str = .., tag 10002;
    }
}
