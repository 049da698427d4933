//! InitProducerId (22) allocates producer IDs (KIP-98). v3 adds epoch bumps (KIP-360), v4 PRODUCER_FENCED (KIP-588),
//! and v5 TRANSACTION_ABORTABLE (KIP-890).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    InitProducerIdRequest {
        transactional_id: Option<Str> = ..;
        transaction_timeout_ms: i32 = ..;
        producer_id: i64 = 3.., default -1;
        producer_epoch: i16 = 3.., default -1;
    }
}

impl Request for InitProducerIdRequest {
    const KEY: i16 = 22;
    const FLEXIBLE: i16 = 2;
    type Response = InitProducerIdResponse;
}

message! {
    InitProducerIdResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        producer_id: i64 = .., default -1;
        producer_epoch: i16 = ..;
    }
}
