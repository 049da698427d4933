//! Asks who listens at an address, without becoming known there.

use std::{io, sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    frame::{Hello, hear_hello, say_hello},
    lost_writes::Run,
    net::{Net, Sealing, Tcp},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The node ID in a probe's greeting.
pub(super) const NOBODY: i32 = -1;

/// The greeting of the node at an address. `None`: nothing listens there, or it does not respond in time.
///
/// # Errors
/// Something accepts the connection, and does not greet.
pub(crate) async fn probe(address: &str, sealing: Option<Arc<dyn Sealing>>) -> io::Result<Option<Hello>> {
    let greet = async {
        if Tcp::new(None, None).connect(address).await.is_err() {
            return Ok(None);
        }
        let mut stream = Tcp::new(None, sealing).connect(address).await?;
        let nobody =
            Hello { node: NOBODY, run: Some(Run::default()), is_suspect: Some(true), ..Hello::default() };
        say_hello(&mut stream, &nobody).await?;
        hear_hello(&mut stream).await.map(Some)
    };
    timeout(PROBE_TIMEOUT, greet).await.unwrap_or(Ok(None))
}
