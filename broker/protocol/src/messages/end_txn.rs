//! EndTxn (26) commits or aborts a transaction (KIP-98). v2 adds PRODUCER_FENCED (KIP-588), v4 TRANSACTION_ABORTABLE,
//! and v5 the next producer epoch (KIP-890).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    EndTxnRequest {
        transactional_id: Str = ..;
        producer_id: i64 = ..;
        producer_epoch: i16 = ..;
        committed: bool = ..;
    }
}

impl Request for EndTxnRequest {
    const KEY: i16 = 26;
    const FLEXIBLE: i16 = 3;
    type Response = EndTxnResponse;
}

message! {
    EndTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        producer_id: i64 = 5.., default -1;
        producer_epoch: i16 = 5.., default -1;
    }
}
