//! AMQP 0-9-1, for RabbitMQ's clients. `deploy/manual/guides/amqp.md` is the manual.
//!
//! ```text
//!  socket ──> `connection`: `frame`s, `method`s, `content` ──> one `channel` task each ──> service operations
//!  socket <── `outbox` <── `reply` ─────────────────────────────────┘
//! ```
//! Invariants: a channel handles its commands in order. A method that has an answer waits for the channel's earlier
//! publishes and acknowledgements. No length from the wire sizes an allocation before the memory budget has granted it.

mod blocking;
mod channel;
mod connection;
mod content;
mod frame;
mod handshake;
mod input;
mod method;
mod outbox;
mod reply;

use alluvium_service::access::port::Protocol;

pub use self::frame::decode_all;

/// A static, so that the server is compiled in this crate and not where it is started.
pub static PROTOCOL: Protocol = Protocol {
    id: "amqp",
    name: "AMQP",
    serve: |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator)),
};
