//! Requests between nodes.

mod inbound;
pub(crate) mod kafka;
pub(crate) mod record;
pub(crate) mod routing;

pub use inbound::serve_peers;
