//! TxnOffsetCommit (28) commits a group's offsets in a transaction (KIP-98). v2 adds leader epochs (KIP-320), v3 the
//! member ID (KIP-447), v4 TRANSACTION_ABORTABLE, and v5 an implicit AddOffsetsToTxn (KIP-890).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    TxnOffsetCommitRequest {
        transactional_id: Str = ..;
        group_id: Str = ..;
        producer_id: i64 = ..;
        producer_epoch: i16 = ..;
        generation_id: i32 = 3.., default -1;
        member_id: Str = 3..;
        group_instance_id: Option<Str> = 3..;
        topics: Vec<TxnOffsetCommitRequestTopic> = ..;
    }
}

impl Request for TxnOffsetCommitRequest {
    const KEY: i16 = 28;
    const FLEXIBLE: i16 = 3;
    type Response = TxnOffsetCommitResponse;
}

message! {
    TxnOffsetCommitRequestTopic {
        name: Str = ..;
        partitions: Vec<TxnOffsetCommitRequestPartition> = ..;
    }
}

message! {
    TxnOffsetCommitRequestPartition {
        partition_index: i32 = ..;
        committed_offset: i64 = ..;
        committed_leader_epoch: i32 = 2.., default -1;
        committed_metadata: Option<Str> = ..;
    }
}

message! {
    TxnOffsetCommitResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<TxnOffsetCommitResponseTopic> = ..;
    }
}

message! {
    TxnOffsetCommitResponseTopic {
        name: Str = ..;
        partitions: Vec<TxnOffsetCommitResponsePartition> = ..;
    }
}

message! {
    TxnOffsetCommitResponsePartition {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
