//! Mutual TLS between cluster nodes. Both sides present a certificate from a CA in `peer.ssl.truststore.location`, and
//! the accepting node's certificate must match its host name. Anyone with such a certificate is trusted as a node, so
//! that CA must not also issue client certificates.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader},
    time::Instant,
};
use tokio_rustls::{client, server};

use super::{Tls, call, reason};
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

        let first = stream.fill_buf().await?.first().copied();
        if first == Some(HANDSHAKE) {
            let accepted = self.tls.accept(buffered(stream)).await;
            if let Err(error) = &accepted
                && error.kind() == io::ErrorKind::InvalidData
            {
                self.tls.note_failed_peer(reason(error));
            }
            Ok(Accepted::Encrypted(Box::new(accepted?)))
        } else if self.is_required {
            const PLAINTEXT: &str = "the peer is not using TLS, which this node requires";
            if first.is_some() {
                self.tls.note_failed_peer(PLAINTEXT.to_owned());
            }
            Err(io::Error::other(PLAINTEXT))
        } else {
            Ok(Accepted::Plaintext(stream))
        }
    }

    pub fn is_required(&self) -> bool {
        self.is_required
    }
}

impl Tls {
    fn note_failed_peer(&self, reason: String) {
        self.failed_peer.store(Some(Arc::new((Instant::now(), reason))));
    }

    /// Why the last handshake failed that another node began within this time.
    pub fn failed_peer(&self, within: Duration) -> Option<String> {
        let failed = self.failed_peer.load();
        let (at, reason) = failed.as_deref()?;
        (at.elapsed() < within).then(|| reason.clone())
    }
}
