//! OffsetForLeaderEpoch (23) returns the end offset of a leader epoch (KIP-101). v1 adds the epoch to the response
//! (KIP-279), v2 the client's current leader epoch (KIP-320), and v3 the replica ID (KIP-392).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    OffsetForLeaderEpochRequest {
        replica_id: i32 = 3.., default -2;
        topics: Vec<OffsetForLeaderTopic> = ..;
    }
}

impl Request for OffsetForLeaderEpochRequest {
    const KEY: i16 = 23;
    const FLEXIBLE: i16 = 4;
    type Response = OffsetForLeaderEpochResponse;
}

message! {
    OffsetForLeaderTopic {
        topic: Str = ..;
        partitions: Vec<OffsetForLeaderPartition> = ..;
    }
}

message! {
    OffsetForLeaderPartition {
        partition: i32 = ..;
        current_leader_epoch: i32 = .., default -1;
        leader_epoch: i32 = ..;
    }
}

message! {
    OffsetForLeaderEpochResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<OffsetForLeaderTopicResult> = ..;
    }
}

message! {
    OffsetForLeaderTopicResult {
        topic: Str = ..;
        partitions: Vec<EpochEndOffset> = ..;
    }
}

message! {
    EpochEndOffset {
        error_code: i16 = ..;
        partition: i32 = ..;
        leader_epoch: i32 = .., default -1;
        end_offset: i64 = .., default -1;
    }
}
