//! MQTT 3.1.1 and 5. `deploy/manual/guides/mqtt.md` is the manual.
//!
//! ```text
//!  socket ──> `input`: `packet`s with their `properties` ──> `handshake`, then `client` ──> service operations
//!  socket <── `connection` <── `reply` <── `window`: the deliveries that are not acknowledged
//! ```
//! Invariants: a packet is sent only after the state that it promises is durable. No length from the wire sizes an allocation.

#![recursion_limit = "256"]

mod client;
mod connection;
mod handshake;
mod input;
mod packet;
mod properties;
mod reason;
mod reply;
mod window;

use alluvium_service::access::port::Protocol;

/// A static, so that the server is compiled in this crate and not where it is started.
pub static PROTOCOL: Protocol = Protocol {
    id: "mqtt",
    name: "MQTT",
    serve: |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator)),
};

/// Decodes any input as packets of each version.
pub fn fuzz(input: &[u8]) {
    for version in [packet::Version::V3, packet::Version::V5] {
        let mut rest = input;
        while let Ok(Some(frame)) = input::frame(rest, input::MAX_PACKET_BYTES) {
            let body = bytes::Bytes::copy_from_slice(&rest[frame.clone()]);
            let _ = (packet::connect(body.clone()), packet::decode(version, rest[0], body));
            rest = &rest[frame.end..];
        }
    }
}
