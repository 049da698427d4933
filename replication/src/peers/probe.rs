//! Asks the node at an address to identify itself. The probed node does not record the caller as a peer.

use std::{io, sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    frame::{Hello, read_hello, write_hello},
    lost_writes::Run,
};
use crate::net::{Net, PeerEncryption, Tcp};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The node ID that marks a handshake as a probe.
pub(super) const PROBE_NODE_ID: i32 = -1;

/// Returns the handshake message of the node at `address`, or `None` if nothing is listening or it times out.
///
/// # Errors
/// The connection was accepted but the handshake failed.
pub(crate) async fn probe(
    address: &str,
    encryption: Option<Arc<dyn PeerEncryption>>,
) -> io::Result<Option<Hello>> {
    let handshake = async {
        if Tcp::new(None, None).connect(address).await.is_err() {
            return Ok(None);
        }
        let mut stream = Tcp::new(None, encryption).connect(address).await?;
        let anonymous = Hello {
            node: PROBE_NODE_ID,
            run: Some(Run::default()),
            is_suspect: Some(true),
            ..Hello::default()
        };
        write_hello(&mut stream, &anonymous).await?;
        read_hello(&mut stream).await.map(Some)
    };
    timeout(PROBE_TIMEOUT, handshake).await.unwrap_or(Ok(None))
}
