//! Simulated connections for nodes that use the real peer protocol. Data is delayed, stalls on lossy or cut links, and
//! is occasionally corrupted. Connections close when their node stops.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::{Mutex, mpsc},
    time::{Duration, Instant, sleep},
};

use super::{faults::LARGE_FRAME, network::Network};
use crate::{
    NodeId,
    net::{Net, Stream},
    tasks,
};

/// Maximum bytes in flight in each direction.
const WINDOW: usize = 256 << 10;

/// Delay before lost data is retransmitted.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);
/// One in this many stream chunks arrives with a corrupt byte.
const CORRUPT_ONE_IN: u64 = 5000;

/// The channel that delivers incoming connections to a node's listener.
pub(super) type IncomingConnections = mpsc::UnboundedSender<Box<dyn Stream>>;

/// The endpoint through which a node opens and accepts simulated connections. A restarted node gets a new endpoint.
pub(super) struct Port {
    node: NodeId,
    network: Arc<Network>,
    arriving: Mutex<mpsc::UnboundedReceiver<Box<dyn Stream>>>,
    is_closed: AtomicBool,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Port").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The address of a node. Addresses sort in reverse order of node ID.
pub(super) fn address(node: NodeId) -> String {
    format!("node-{:02}:1", 99 - node.0)
}

impl Port {
    pub(super) fn open(node: NodeId, network: &Arc<Network>) -> Arc<Self> {
        let (sender, arriving) = mpsc::unbounded_channel();
        network.open_port(node, sender);
        Arc::new(Self {
            node,
            network: Arc::clone(network),
            arriving: Mutex::new(arriving),
            is_closed: AtomicBool::new(false),
        })
    }
}

impl Net for Port {
    fn connect<'a>(&'a self, to: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        async move {
            let from = self.node;
            let to =
                NodeId(99 - to.trim_start_matches("node-").trim_end_matches(":1").parse::<i32>().unwrap());
            let to = self.network.resolve(to).await;
            sleep(self.network.latency()).await;
            while self.network.is_blocked((from, to))
                || self.network.is_cut(from, to)
                || self.network.is_cut(to, from)
            {
                sleep(Duration::from_millis(50)).await;
            }
            // A killed node's tasks run on, but a dead process completes no connection.
            if self.is_closed.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::NotConnected.into());
            }
            let arriving = self.network.port(to).ok_or(io::ErrorKind::ConnectionRefused)?;
            let ((here, near), (far, there)) = (duplex(WINDOW), duplex(WINDOW));
            let ((from_here, to_here), (from_there, to_there)) = (split(near), split(far));
            tasks::spawn(carry(Arc::clone(&self.network), (from, to), (from, to), from_here, to_there));
            tasks::spawn(carry(Arc::clone(&self.network), (from, to), (to, from), from_there, to_here));
            arriving.send(Box::new(there)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(Box::new(here) as Box<dyn Stream>)
        }
        .boxed()
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        async move { self.arriving.lock().await.recv().await.ok_or(io::ErrorKind::NotConnected.into()) }
            .boxed()
    }
}

/// Forwards one direction of a connection. `call` is the (client, server) node pair.
async fn carry(
    network: Arc<Network>,
    call: (NodeId, NodeId),
    (from, to): (NodeId, NodeId),
    mut source: ReadHalf<DuplexStream>,
    mut sink: WriteHalf<DuplexStream>,
) {
    let (mut bytes, mut last_used) = (vec![0; WINDOW], Instant::now());
    while let Ok(read @ 1..) = source.read(&mut bytes).await {
        if network.is_silenced(last_used) {
            continue;
        }
        last_used = Instant::now();
        network.count_carried(read);
        sleep(network.latency() + network.transfer_time(read)).await;
        while network.loses() {
            sleep(RETRANSMIT_DELAY).await;
        }
        while network.is_cut(from, to)
            || network.is_blocked(call)
            || read >= LARGE_FRAME && network.drops_large_frames(from)
        {
            sleep(Duration::from_millis(20)).await;
        }
        if network.one_in(CORRUPT_ONE_IN) && network.may_corrupt_frames() {
            bytes[read / 2] ^= 1;
        }
        if sink.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
    let _ = sink.shutdown().await;
}
