//! OffsetCommit (8) commits a group's offsets. v5 removes the retention time (KIP-211). v6 adds leader epochs
//! (KIP-320), v7 static members (KIP-345), v9 member epochs, and v10 topic IDs (KIP-848).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    OffsetCommitRequest {
        group_id: Str = ..;
        generation_id_or_member_epoch: i32 = .., default -1;
        member_id: Str = ..;
        group_instance_id: Option<Str> = 7..;
        retention_time_ms: i64 = ..=4, default -1;
        topics: Vec<OffsetCommitRequestTopic> = ..;
    }
}

impl Request for OffsetCommitRequest {
    const KEY: i16 = 8;
    const FLEXIBLE: i16 = 8;
    type Response = OffsetCommitResponse;
}

message! {
    OffsetCommitRequestTopic {
        name: Str = ..=9;
        topic_id: Uuid = 10..;
        partitions: Vec<OffsetCommitRequestPartition> = ..;
    }
}

message! {
    OffsetCommitRequestPartition {
        partition_index: i32 = ..;
        committed_offset: i64 = ..;
        committed_leader_epoch: i32 = 6.., default -1;
        committed_metadata: Option<Str> = ..;
    }
}

message! {
    OffsetCommitResponse {
        throttle_time_ms: i32 = 3..;
        topics: Vec<OffsetCommitResponseTopic> = ..;
    }
}

message! {
    OffsetCommitResponseTopic {
        name: Str = ..=9;
        topic_id: Uuid = 10..;
        partitions: Vec<OffsetCommitResponsePartition> = ..;
    }
}

message! {
    OffsetCommitResponsePartition {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
