//! The AMQP 0-9-1 front end, for RabbitMQ's clients. `deploy/manual/guides/amqp.md` is the manual.
//!
//! `connection` reads a socket's bytes, which `frame`, `method` and `content` decode. It passes the results as commands
//! to one task per `channel`, which calls the service's operations. `reply` encodes the answers, and `outbox` writes
//! them to the socket.
//!
//! Invariants:
//! - a channel handles its commands in order;
//! - a method that has an answer waits for the channel's earlier publishes and acknowledgements;
//! - no length from the wire sizes an allocation before the memory budget has granted it.

mod blocking;
mod channel;
mod client;
mod connection;
mod content;
mod fault;
mod frame;
mod handshake;
mod ids;
mod input;
mod memory;
mod method;
mod outbox;
mod reply;

use alluvium_service::access::port::Protocol;

pub use self::frame::decode_all;

/// The entry point of the AMQP port. It is a static so that the server's code is compiled in this crate, and not in the
/// one that starts it.
pub static PROTOCOL: Protocol = Protocol {
    id: "amqp",
    name: "AMQP",
    serve: |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator)),
};
