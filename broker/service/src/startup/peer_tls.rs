//! Connects the TLS of `security` to the peer connections of `replication`. Neither crate depends on the other.

use std::{io, sync::Arc};

use alluvium_security::tls::{
    Tls,
    nodes::{Accepted, NodeTls},
};
use futures_util::{FutureExt, future::BoxFuture};
use replication::{PeerEncryption, Stream};

/// Mutual TLS between nodes. Unless `is_required` is set, plaintext peers are accepted too.
pub fn peer_encryption(tls: Arc<Tls>, is_required: bool) -> Arc<dyn PeerEncryption> {
    Arc::new(PeerTls(NodeTls::new(tls, is_required)))
}

#[derive(Debug)]
struct PeerTls(NodeTls);

impl PeerEncryption for PeerTls {
    fn call<'a>(
        &'a self,
        stream: Box<dyn Stream>,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        self.0.call(stream, address).map(|encrypted| Ok(Box::new(encrypted?) as Box<dyn Stream>)).boxed()
    }

    fn respond(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        self.0.respond(stream).map(|accepted| accepted.map(into_stream)).boxed()
    }

    fn is_required(&self) -> bool {
        self.0.is_required()
    }
}

fn into_stream(accepted: Accepted<Box<dyn Stream>>) -> Box<dyn Stream> {
    match accepted {
        Accepted::Encrypted(stream) => stream,
        Accepted::Plaintext(stream) => Box::new(stream),
    }
}
