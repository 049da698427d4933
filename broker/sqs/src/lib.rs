//! The front end for Amazon SQS's JSON protocol. It serves the requests that the HTTP port hands over.
//! `deploy/manual/guides/sqs.md` is the manual.
//!
//! `server` authenticates a request, and finds its action in `actions`. The actions are in `queues`, `sending`, `receiving`
//! and `receipts`, and call the service's operations.
//!
//! Each action parses its parameters from a `Request`, and returns the JSON that `response` sends. The names of the
//! structs that hold parameters appear in the errors for invalid JSON.

#![recursion_limit = "256"]

mod actions;
mod attributes;
mod authentication;
mod batch;
mod contents;
mod digests;
mod error;
mod queues;
mod receipts;
mod receiving;
mod request;
mod response;
mod sending;
mod server;
mod signature;

pub use self::server::{MAX_BODY_BYTES, is_request, serve};

/// Runs the parsers on any input.
pub fn fuzz(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    signature::Authorization::parse(&text);
    signature::parse_time_ms(&text);
    signature::canonical_query(&text);

    sending::fuzz(input);
    if let Ok(given) = request::parse(input) {
        _ = attributes::apply(&mut Default::default(), &given);
    }
}
