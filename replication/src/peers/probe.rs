//! Asks the node at an address to identify itself. The probed node does not record the caller as a peer.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::{
    PeerTransport,
    frame::{Hello, read_hello, write_hello},
};
use crate::{
    NodeId,
    net::{Net, PeerEncryption, Tcp},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The node ID that marks a handshake as a probe.
pub(super) const PROBE_NODE_ID: NodeId = NodeId(-1);

/// Returns the handshake message of the node at `address`, or `None` if nothing is listening or it times out.
///
/// # Errors
/// The connection was accepted but the handshake failed.
pub(crate) async fn probe(
    address: &str,
    encryption: Option<Arc<dyn PeerEncryption>>,
) -> io::Result<Option<Hello>> {
    let handshake = async {
        // Connect without TLS first, to tell a closed port from a failed TLS handshake.
        if Tcp::new(None, None).connect(address).await.is_err() {
            return Ok(None);
        }
        identify(&Tcp::new(None, encryption), address).await.map(Some)
    };
    timeout(PROBE_TIMEOUT, handshake).await.unwrap_or(Ok(None))
}

/// Whether a TLS server responds at `address`. A proxy in front of a node that is gone only accepts the connection.
pub(crate) async fn responds_to_tls(address: &str) -> bool {
    /// A handshake record with an empty ClientHello, to which a server responds with an alert.
    const EMPTY_CLIENT_HELLO: [u8; 9] = [0x16, 3, 1, 0, 4, 1, 0, 0, 0];
    const ALERT: u8 = 0x15;

    let first_byte = async {
        let mut stream = Tcp::new(None, None).connect(address).await?;
        stream.write_all(&EMPTY_CLIENT_HELLO).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    matches!(timeout(PROBE_TIMEOUT, first_byte).await, Ok(Ok(ALERT)))
}

/// Connects as a probe, and returns the peer's handshake message.
async fn identify(net: &dyn Net, address: &str) -> io::Result<Hello> {
    let mut stream = net.connect(address).await?;

    let anonymous = Hello { node: PROBE_NODE_ID, is_suspect: true, ..Hello::default() };
    write_hello(&mut stream, &anonymous).await?;
    read_hello(&mut stream).await
}

impl PeerTransport {
    /// Why a new TLS connection to a node fails, which the open ones would hide until the next network failure.
    pub(crate) async fn try_new_connection(&self, node: NodeId) -> Option<String> {
        self.net.encryption()?;
        let address =
            self.registry.address_of_node(node).filter(|address| self.relay_of(address).is_none())?;
        let error = timeout(PROBE_TIMEOUT, identify(&*self.net, &address)).await.ok()?.err()?;
        Some(error.to_string())
    }

    /// The current handshake message of another node. That of an open connection may be old.
    pub(super) async fn identify(&self, address: &str) -> Option<Hello> {
        if address == self.registry.own().address {
            return None;
        }
        timeout(PROBE_TIMEOUT, identify(&*self.net, address)).await.ok()?.ok()
    }
}
