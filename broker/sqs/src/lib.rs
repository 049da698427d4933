//! Amazon SQS's JSON protocol, for the requests that the HTTP port hands over. `deploy/manual/guides/sqs.md` is the manual.
//!
//! ```text
//! request: `signature`, body -> `queues` with their `attributes`, `sending`, `receiving` -> service operations
//! ```

#![recursion_limit = "256"]

mod attributes;
mod batch;
mod contents;
mod error;
mod queues;
mod receiving;
mod request;
mod sending;
mod signature;

pub use request::{MAX_BODY_BYTES, is_request, serve};

/// Runs the parsers on any input.
pub fn fuzz(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    signature::Authorization::parse(&text);
    signature::time_ms(&text);
    signature::canonical_query(&text);
    sending::fuzz(input);
    if let Ok(given) = request::parse(input) {
        let _ = attributes::apply(&mut Default::default(), &given);
    }
}
