//! TLS between the nodes of a cluster. Both sides show a certificate from `peer.ssl.truststore.location`'s issuer, and that of the called
//! node has to name its host. Any such certificate makes a node, so the issuer must not be that of clients.

use std::{io, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use replication::{Sealing, Stream};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    time::Instant,
};

use super::{Tls, call};
use crate::log_limit::Seldom;

/// The first byte of a handshake in TLS.
const HANDSHAKE: u8 = 0x16;

/// See the module.
#[derive(Debug)]
pub struct NodeTls {
    tls: Arc<Tls>,
    is_required: bool,
    begun: Instant,
    warnings: Seldom,
}

impl NodeTls {
    pub fn new(tls: Arc<Tls>, is_required: bool) -> Self {
        Self { tls, is_required, begun: Instant::now(), warnings: Seldom::default() }
    }
}

impl Sealing for NodeTls {
    fn call<'a>(
        &'a self,
        stream: Box<dyn Stream>,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let config = self.tls.loaded.load().caller.clone();
        async move {
            let config = config.ok_or_else(|| io::Error::other("no issuer of nodes is set"))?;
            let sealed = call(config, stream, address).await.inspect_err(|why| {
                if let Some(more) = self.warnings.pass(self.begun.elapsed()) {
                    tracing::warn!(more, "the node at {address}: {why}");
                }
            });
            Ok(Box::new(sealed.map_err(io::Error::other)?) as Box<dyn Stream>)
        }
        .boxed()
    }

    fn answer(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        async move {
            // Only the first byte goes through this buffer.
            let mut stream = BufReader::with_capacity(1, stream);
            match stream.fill_buf().await? == [HANDSHAKE] {
                true => Ok(Box::new(self.tls.accept(stream).await?) as Box<dyn Stream>),
                false if self.is_required => {
                    Err(io::Error::other("it speaks no TLS, which this node requires"))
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
