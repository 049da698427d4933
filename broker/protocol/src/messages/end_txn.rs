//! EndTxn (26) commits or aborts a transaction: KIP-98, KIP-588 error 90 v2, KIP-890 error 120 v4, the next epoch v5.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that ends a transaction.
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
    /// The answer.
    EndTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        producer_id: i64 = 5.., default -1;
        producer_epoch: i16 = 5.., default -1;
    }
}
