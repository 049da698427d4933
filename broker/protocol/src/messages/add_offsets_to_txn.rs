//! AddOffsetsToTxn (25) adds a group's offsets to a transaction (KIP-98). v2 adds PRODUCER_FENCED (KIP-588), and v4
//! TRANSACTION_ABORTABLE (KIP-890).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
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
    AddOffsetsToTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
    }
}
