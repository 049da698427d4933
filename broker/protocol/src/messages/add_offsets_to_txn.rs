//! AddOffsetsToTxn (25) adds the offsets of a group to a transaction: KIP-98, KIP-588 error 90 v2, KIP-890 error 120 v4.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that adds a group's offsets.
    AddOffsetsToTxnRequest {
        transactional_id: Str = ..;
        producer_id: i64 = ..;
        producer_epoch: i16 = ..;
        group_id: Str = ..;
    }
}

impl Request for AddOffsetsToTxnRequest {
    const KEY: i16 = 25;
    const FLEXIBLE: i16 = 3;
    type Response = AddOffsetsToTxnResponse;
}

message! {
    /// The answer.
    AddOffsetsToTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
    }
}
