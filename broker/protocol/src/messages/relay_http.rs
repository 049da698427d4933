//! RelayHttp (30000) is Alluvium's own. It carries one request of the HTTP API, so that the command line needs only the
//! Kafka port.

use bytes::Bytes;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    RelayHttpRequest {
        method: Str = ..;
        /// The path with its query, such as `/v1/tier?topics=orders`.
        target: Str = ..;
        idempotency_key: Str = ..;
        body: Bytes = ..;
    }
}

impl Request for RelayHttpRequest {
    const KEY: i16 = 30000;
    const FLEXIBLE: i16 = 0;
    type Response = RelayHttpResponse;
}

message! {
    RelayHttpResponse {
        throttle_time_ms: i32 = ..;
        /// Set if the request did not reach the HTTP API.
        error_code: i16 = ..;
        status: i16 = ..;
        body: Bytes = ..;
    }
}
