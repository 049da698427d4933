//! ElectLeaders (43) triggers preferred leader elections (KIP-183). v1 adds unclean elections (KIP-460).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

/// `election_type` value for a preferred leader election.
pub const PREFERRED: i8 = 0;
/// `election_type` value for an unclean leader election.
pub const UNCLEAN: i8 = 1;
/// Alluvium extension: the `election_type` for a dry run of an unclean election. A dry-run flag would be unsafe,
/// because a broker that did not know the flag would ignore it and run a real election.
pub const UNCLEAN_PREVIEW: i8 = 100;

message! {
    ElectLeadersRequest {
        election_type: i8 = 1..;
        topic_partitions: Option<Vec<TopicPartitions>> = ..;
        timeout_ms: i32 = .., default 60000;
        ignores_bucket: bool = .., tag 10000;
    }
}

impl Request for ElectLeadersRequest {
    const KEY: i16 = 43;
    const FLEXIBLE: i16 = 2;
    type Response = ElectLeadersResponse;
}

message! {
    TopicPartitions {
        topic: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    ElectLeadersResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 1..;
        replica_election_results: Vec<ReplicaElectionResult> = ..;
    }
}

message! {
    ReplicaElectionResult {
        topic: Str = ..;
        partition_result: Vec<PartitionResult> = ..;
    }
}

message! {
    PartitionResult {
        partition_id: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        new_leader: i32 = .., tag 10000, default -1;
        end_offset: i64 = .., tag 10001, default -1;
        loss: Str = .., tag 10002;
        is_from_bucket: bool = .., tag 10003;
    }
}
