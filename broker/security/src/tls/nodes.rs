//! Mutual TLS between cluster nodes. Both sides present a certificate from a CA in `peer.ssl.truststore.location`, and
//! the accepting node's certificate must match its host name. Anyone with such a certificate is trusted as a node, so
//! that CA must not also issue client certificates.

use std::{io, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use replication::{PeerEncryption, Stream};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    time::Instant,
};

use super::{Tls, call};
use crate::log_limit::WarningLimiter;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Buffers a stream, because rustls would otherwise read only 4 KiB per system call.
fn buffered<S: Stream>(stream: S) -> BufReader<S> {
    BufReader::with_capacity(64 << 10, stream)
}

/// Wraps peer connections in mutual TLS.
#[derive(Debug)]
pub struct NodeTls {
    tls: Arc<Tls>,
    is_required: bool,
    begun: Instant,
    warnings: WarningLimiter,
}

impl NodeTls {
    pub fn new(tls: Arc<Tls>, is_required: bool) -> Self {
        Self { tls, is_required, begun: Instant::now(), warnings: WarningLimiter::default() }
    }
}

impl PeerEncryption for NodeTls {
    fn call<'a>(
        &'a self,
        stream: Box<dyn Stream>,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let config = self.tls.loaded.load().caller.clone();
        async move {
            let config = config.ok_or_else(|| io::Error::other("peer.ssl.truststore.location is not set"))?;
            let encrypted = call(config, buffered(stream), address).await.inspect_err(|reason| {
                if let Some(more) = self.warnings.try_log(self.begun.elapsed()) {
                    tracing::warn!(more, "the node at {address}: {reason}");
                }
            });
            Ok(Box::new(encrypted.map_err(io::Error::other)?) as Box<dyn Stream>)
        }
        .boxed()
    }

    fn respond(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        async move {
            // A one-byte buffer is enough to peek at the first byte. Larger reads bypass it.
            let mut stream = BufReader::with_capacity(1, stream);
            match stream.fill_buf().await? == [HANDSHAKE] {
                true => Ok(Box::new(self.tls.accept(buffered(stream)).await?) as Box<dyn Stream>),
                false if self.is_required => {
                    Err(io::Error::other("the peer is not using TLS, which this node requires"))
                }
                false => Ok(Box::new(stream) as Box<dyn Stream>),
            }
        }
        .boxed()
    }

    fn is_required(&self) -> bool {
        self.is_required
    }
}
