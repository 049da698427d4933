//! The network between nodes: TCP with or without TLS, which a simulation replaces.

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

use super::resolver::Resolver;
use crate::lock;

/// Bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// TLS between nodes. The broker, which has the certificates, provides it.
pub trait Sealing: fmt::Debug + Send + Sync {
    /// Begins TLS with the node at `host:port`, which this one has called.
    fn call<'a>(
        &'a self,
        stream: Box<dyn Stream>,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Begins TLS with a node that has called. Unless TLS is required, a caller in plain text stays in it.
    fn answer(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// False while a cluster changes over to TLS: then a node that does not speak it is called again in plain text.
    fn is_required(&self) -> bool;
}

/// See the module.
pub(crate) trait Net: fmt::Debug + Send + Sync {
    /// Connects to the node at `host:port`.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Waits until another node connects.
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// Frees the port, once nobody waits in [`Net::accept`].
    fn close(&self) {}

    /// What an accepted connection has to go through. That is no part of `accept`, so that a slow caller holds up no other one.
    fn sealing(&self) -> Option<&dyn Sealing> {
        None
    }
}

/// TCP, with the port where this node listens.
#[derive(Debug)]
pub(crate) struct Tcp {
    /// A restart inside the process binds the port again, so it must close even if something still refers to the node.
    port: Mutex<Option<TcpListener>>,
    sealing: Option<Arc<dyn Sealing>>,
    resolver: Resolver,
}

impl Tcp {
    pub(crate) fn new(port: Option<TcpListener>, sealing: Option<Arc<dyn Sealing>>) -> Self {
        Self { port: Mutex::new(port), sealing, resolver: Resolver::system() }
    }

    async fn next(&self) -> io::Result<TcpStream> {
        let listener = lock(&self.port).as_ref().ok_or(io::ErrorKind::NotConnected)?.try_clone()?;
        listener.set_nonblocking(true)?;
        Ok(tokio::net::TcpListener::from_std(listener)?.accept().await?.0)
    }
}

/// Sends small messages at once.
fn hurried(stream: TcpStream) -> Box<dyn Stream> {
    let _ = stream.set_nodelay(true);
    Box::new(stream)
}

impl Net for Tcp {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        async move {
            let resolved = self.resolver.resolve(address).await?;
            let stream = hurried(TcpStream::connect(&*resolved).await?);
            let Some(sealing) = self.sealing() else { return Ok(stream) };
            match sealing.call(stream, address).await {
                Err(_) if !sealing.is_required() => TcpStream::connect(&*resolved).await.map(hurried),
                sealed => sealed,
            }
        }
        .boxed()
    }

    fn sealing(&self) -> Option<&dyn Sealing> {
        self.sealing.as_deref()
    }

    fn close(&self) {
        lock(&self.port).take();
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        async move { self.next().await.map(hurried) }.boxed()
    }
}
