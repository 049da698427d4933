//! The gRPC front end, which serves the connections that the HTTP port hands over. `deploy/manual/guides/grpc.md` is the
//! manual, and `proto/alluvium/v1.proto` the API.
//!
//! ```text
//! `connection`   HTTP/2 and keepalive
//! `call`         authentication, deadline and status of one call
//! `routes`       chooses the method: `topics`, `queues`, `work`, `jobs`, `health` or `reflection`
//! the method     reads messages from an `inbox`, calls service operations, and sends messages to an `outbox`
//! ```
//! This crate uses HTTP/2 directly, because a gRPC library would buffer and decode messages before the memory budget has
//! granted them. `admission`, `header_blocks`, `inflow` and `request_memory` account for what a client makes the broker
//! hold.

#![recursion_limit = "256"]

mod admission;
mod call;
mod connection;
mod header_blocks;
mod health;
mod inbox;
mod inflow;
mod jobs;
mod messages;
mod outbox;
mod queues;
mod records;
mod reflection;
mod request_memory;
mod routes;
mod status;
mod topics;
mod user;
mod verdicts;
mod work;

use alluvium_service::{access::port::Server, memory::Budget};

use self::header_blocks::HeaderBlocks;

/// The entry point for HTTP/2 connections. It is a static so that the server's code is compiled in this crate, and not in
/// the one that starts it.
pub static SERVER: Server =
    |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator));

/// Reads any bytes as a timeout, as HTTP/2 frames, and as requests.
pub fn fuzz(input: &[u8]) {
    _ = call::parse_timeout(&String::from_utf8_lossy(input));
    _ = HeaderBlocks::new(Budget::new(16 << 20).charge(0)).charge(input);
    request_memory::fuzz(input);
}
