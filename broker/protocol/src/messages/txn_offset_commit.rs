//! TxnOffsetCommit (28) stores offsets of a group with a transaction: KIP-98, KIP-320 leader epochs v2, KIP-447 the member v3, KIP-890 error 120 v4, adds the
//! offsets to the transaction by itself v5.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that stores offsets with a transaction.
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
    /// One topic.
    TxnOffsetCommitRequestTopic {
        name: Str = ..;
        partitions: Vec<TxnOffsetCommitRequestPartition> = ..;
    }
}

message! {
    /// One partition.
    TxnOffsetCommitRequestPartition {
        partition_index: i32 = ..;
        committed_offset: i64 = ..;
        committed_leader_epoch: i32 = 2.., default -1;
        committed_metadata: Option<Str> = ..;
    }
}

message! {
    /// The answer.
    TxnOffsetCommitResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<TxnOffsetCommitResponseTopic> = ..;
    }
}

message! {
    /// One topic.
    TxnOffsetCommitResponseTopic {
        name: Str = ..;
        partitions: Vec<TxnOffsetCommitResponsePartition> = ..;
    }
}

message! {
    /// One partition.
    TxnOffsetCommitResponsePartition {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
