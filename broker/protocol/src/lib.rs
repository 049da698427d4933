//! Kafka's wire protocol. All encoding and decoding happens here, except that connections read the frame length
//! themselves.
//!
//! Suggested reading order: `primitive` (`Reader` and `Writer`), `messages` (message definitions), `header`,
//! `error_code`.

pub mod apis;
mod conversions;
pub mod error_code;
pub mod header;
pub mod messages;
pub mod primitive;

pub use error_code::ErrorCode;
pub use header::{
    RequestHeader, decode_counted, decode_request, decode_response, encode_request, encode_response,
    encode_response_once, repeat_response,
};
pub use messages::Request;
pub use primitive::{DecodeError, Piece, Reader, Records, Str, Writer};
