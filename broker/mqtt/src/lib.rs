//! The front end for MQTT 3.1.1 and 5. `deploy/manual/guides/mqtt.md` is the manual.
//!
//! Each connection is one task, in `connection`. `input` reads its packets. The first is decoded by `connect` and
//! handled by `handshake`. The others are decoded by `packet` and handled by `client`, which calls the service's
//! operations. `reply` encodes the broker's packets, and `output` writes them to the socket.
//!
//! Invariants:
//! - a packet is sent only after the state that it promises is durable;
//! - no length from the wire sizes an allocation.

#![recursion_limit = "256"]

mod client;
mod connect;
mod connection;
mod handshake;
mod header;
mod input;
mod output;
mod packet;
mod properties;
mod reason;
mod reply;
mod window;
mod wire;

use alluvium_service::access::port::Protocol;
use bytes::Bytes;

use self::packet::Version;

/// The entry point of the MQTT port. It is a static so that the server's code is compiled in this crate, and not in the
/// one that starts it.
pub static PROTOCOL: Protocol = Protocol {
    id: "mqtt",
    name: "MQTT",
    serve: |stream, caller, authenticator| Box::pin(connection::serve(stream, caller, authenticator)),
};

/// Decodes any input as packets of each version.
pub fn fuzz(input: &[u8]) {
    for version in [Version::V3, Version::V5] {
        let mut rest = input;
        while let Ok(Some(range)) = input::complete_body_range(rest, input::MAX_PACKET_BYTES) {
            let body = Bytes::copy_from_slice(&rest[range.clone()]);
            _ = connect::decode(body.clone());
            _ = packet::decode(version, rest[0], body);
            rest = &rest[range.end..];
        }
    }
}
