//! Mutual TLS between cluster nodes. Both sides present a certificate from a CA in `peer.ssl.truststore.location`, and
//! the accepting node's certificate must match its host name. Anyone with such a certificate is trusted as a node, so
//! that CA must not also issue client certificates.

use std::{io, sync::Arc};

use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader},
    time::Instant,
};
use tokio_rustls::{client, server};

use super::{Tls, call};
use crate::log_limit::WarningLimiter;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Buffers a stream, because rustls would otherwise read only 4 KiB per system call.
fn buffered<S: AsyncRead>(stream: S) -> BufReader<S> {
    BufReader::with_capacity(64 << 10, stream)
}

/// A connection that another node has opened.
pub enum Accepted<S> {
    Encrypted(Box<server::TlsStream<BufReader<BufReader<S>>>>),
    /// Only while TLS is not required.
    Plaintext(BufReader<S>),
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

    /// Performs the client side of the handshake with the node at `address` (`host:port`).
    pub async fn call<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        address: &str,
    ) -> io::Result<client::TlsStream<BufReader<S>>> {
        let config = self.tls.loaded.load().caller.clone();
        let config = config.ok_or_else(|| io::Error::other("peer.ssl.truststore.location is not set"))?;

        call(config, buffered(stream), address).await.map_err(|reason| {
            if let Some(more) = self.warnings.try_log(self.begun.elapsed()) {
                tracing::warn!(more, "the node at {address}: {reason}");
            }
            io::Error::other(reason)
        })
    }

    /// Performs the server side of the handshake, if the peer begins one.
    pub async fn respond<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<Accepted<S>> {
        // A one-byte buffer is enough to peek at the first byte. Larger reads bypass it.
        let mut stream = BufReader::with_capacity(1, stream);

        if stream.fill_buf().await? == [HANDSHAKE] {
            Ok(Accepted::Encrypted(Box::new(self.tls.accept(buffered(stream)).await?)))
        } else if self.is_required {
            Err(io::Error::other("the peer is not using TLS, which this node requires"))
        } else {
            Ok(Accepted::Plaintext(stream))
        }
    }

    pub fn is_required(&self) -> bool {
        self.is_required
    }
}
