//! The peer network: TCP with optional TLS, behind a trait so that simulations can replace it.

mod movable;
mod resolver;

use std::{
    fmt, io,
    net::TcpListener,
    sync::{Arc, Mutex},
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use self::{movable::Movable, resolver::Resolver};
use crate::lock;

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// TLS for connections between nodes. The broker implements this trait, because the broker has the certificates.
pub trait PeerEncryption: fmt::Debug + Send + Sync {
    /// Performs the client side of the TLS handshake with the node at `address` (`host:port`).
    fn call<'a>(
        &'a self,
        stream: Box<dyn Stream>,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Performs the server side of the TLS handshake. Plaintext peers are accepted unless TLS is required.
    fn respond(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// Whether peers must use TLS. This is `false` while a cluster migrates to TLS, so that a connection can fall back
    /// to plaintext if its handshake fails.
    fn is_required(&self) -> bool;
}

/// Opens and accepts peer connections.
pub(crate) trait Net: fmt::Debug + Send + Sync {
    /// Connects to the node at `host:port`.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Waits until another node connects.
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// Releases the port once no `Net::accept` call is pending.
    fn close(&self) {}

    /// The TLS layer for accepted connections. Separate from `accept`, so that a slow handshake does not block other
    /// connections.
    fn encryption(&self) -> Option<&dyn PeerEncryption> {
        None
    }
}

/// The TCP implementation of `Net`.
#[derive(Debug)]
pub(crate) struct Tcp {
    /// The listener, or `None` after `close`. An in-process restart binds the same port again, so `close` must release
    /// the port even while references to the node remain.
    port: Mutex<Option<TcpListener>>,
    encryption: Option<Arc<dyn PeerEncryption>>,
    resolver: Resolver,
}

impl Tcp {
    pub(crate) fn new(port: Option<TcpListener>, encryption: Option<Arc<dyn PeerEncryption>>) -> Self {
        Self { port: Mutex::new(port), encryption, resolver: Resolver::system() }
    }

    async fn accept_tcp(&self) -> io::Result<TcpStream> {
        // Wait on a duplicate of the socket, so that the lock is not held meanwhile.
        let listener = lock(&self.port).as_ref().ok_or(io::ErrorKind::NotConnected)?.try_clone()?;
        listener.set_nonblocking(true)?;

        let (stream, _peer_address) = tokio::net::TcpListener::from_std(listener)?.accept().await?;
        Ok(stream)
    }
}

/// Sets TCP_NODELAY, and lets the stream follow its task between runtimes.
fn into_peer_stream(stream: TcpStream) -> Box<dyn Stream> {
    let _ = stream.set_nodelay(true);
    Box::new(Movable::new(stream))
}

impl Net for Tcp {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        async move {
            let resolved = self.resolver.resolve(address).await?;
            let stream = into_peer_stream(TcpStream::connect(&*resolved).await?);

            let Some(encryption) = self.encryption() else { return Ok(stream) };
            match encryption.call(stream, address).await {
                // The peer may not have TLS yet. The failed handshake has consumed the first connection.
                Err(_) if !encryption.is_required() => {
                    TcpStream::connect(&*resolved).await.map(into_peer_stream)
                }
                encrypted => encrypted,
            }
        }
        .boxed()
    }

    fn encryption(&self) -> Option<&dyn PeerEncryption> {
        self.encryption.as_deref()
    }

    fn close(&self) {
        lock(&self.port).take();
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        async move { self.accept_tcp().await.map(into_peer_stream) }.boxed()
    }
}
