//! UnregisterBroker (64) decommissions a broker (KIP-631).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    UnregisterBrokerRequest {
        broker_id: i32 = ..;
    }
}

impl Request for UnregisterBrokerRequest {
    const KEY: i16 = 64;
    const FLEXIBLE: i16 = 0;
    type Response = UnregisterBrokerResponse;
}

message! {
    UnregisterBrokerResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
