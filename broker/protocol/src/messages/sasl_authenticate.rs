//! SaslAuthenticate (36) carries one message of a SASL exchange (KIP-152).

use bytes::Bytes;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    SaslAuthenticateRequest {
        auth_bytes: Bytes = ..;
    }
}

impl Request for SaslAuthenticateRequest {
    const KEY: i16 = 36;
    const FLEXIBLE: i16 = 2;
    type Response = SaslAuthenticateResponse;
}

message! {
    SaslAuthenticateResponse {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        auth_bytes: Bytes = ..;
        session_lifetime_ms: i64 = 1..;
    }
}
