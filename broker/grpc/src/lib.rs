//! gRPC, on connections that the HTTP port hands over. `deploy/manual/guides/grpc.md` is the manual, and `proto/alluvium/v1.proto` the API.
//!
//! ```text
//! connection: HTTP/2, keepalive -> call: authentication, deadline, status -> topics, queues, work, jobs -> service operations
//!                                  inbox: messages from DATA frames          outbox: messages to DATA frames
//! ```
//! This crate uses HTTP/2 directly, because a gRPC library would buffer and decode messages before the memory budget has
//! granted them.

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
mod status;
mod topics;
mod work;

use alluvium_service::access::port::Server;

pub use self::inbox::fuzz;

/// A static, so that the server is compiled in this crate and not where it is started.
pub static SERVER: Server =
    |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator));
