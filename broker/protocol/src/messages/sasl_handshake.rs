//! SaslHandshake (17) selects the SASL mechanism (KIP-43).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    SaslHandshakeRequest {
        mechanism: Str = ..;
    }
}

impl Request for SaslHandshakeRequest {
    const KEY: i16 = 17;
    const FLEXIBLE: i16 = i16::MAX;
    type Response = SaslHandshakeResponse;
}

message! {
    SaslHandshakeResponse {
        error_code: i16 = ..;
        mechanisms: Vec<Str> = ..;
    }
}
