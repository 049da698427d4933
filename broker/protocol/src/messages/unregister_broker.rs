//! UnregisterBroker (64) takes a broker out of the cluster: KIP-631.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that takes a broker out.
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
    /// The answer.
    UnregisterBrokerResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
