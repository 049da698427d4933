//! The options that a node starts with.
use std::{fmt, net::TcpListener, path::PathBuf, sync::Arc, time::Duration};

use log_store::{ReplicaId, config::LogConfig, disk::Disk, recovery::Progress};

use crate::{
    metadata::{BrokerInfo, Configs},
    peers::net::{Net, Sealing, Tcp},
};

/// Everything that a node gets from outside. It reads no clock and creates no random numbers itself.
#[derive(Clone)]
pub struct NodeOptions {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The write-ahead log's directory, where it is not `<data_dir>/wal`.
    pub wal_dir: Option<PathBuf>,
    /// Bytes of each file of the write-ahead log.
    pub wal_file_bytes: u64,
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// Runtimes, each with one thread. Partitions are distributed over them in turn.
    pub runtimes: Vec<tokio::runtime::Handle>,
    /// Wall clock, milliseconds since the epoch.
    pub now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Monotonic time since an arbitrary moment.
    pub monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Returns a fresh random number at each call.
    pub entropy: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Called with the progress of recovery.
    pub progress: Arc<dyn Fn(Progress) + Send + Sync>,
    /// Called with the duration of each sync of the write-ahead log, and of each sync of a segment that a round waits for.
    pub synced: Arc<dyn Fn(Duration) + Send + Sync>,
    /// This broker's entry for the metadata.
    pub broker: BrokerInfo,
    /// Settings for topics that set nothing themselves.
    pub log_defaults: LogConfig,
    /// Topics that only the broker itself writes. They may use the reserved disk space.
    pub internal_topics: &'static [&'static str],
    /// Largest number of closed segments that are kept open for reading.
    pub open_segments: usize,
    pub tuning: Tuning,
    /// Static values of [`crate::cluster::placement::NODE_SETTINGS`].
    pub settings: Configs,
    /// The only cluster to which the node may belong. A new cluster gets this ID, and needs all its seeds.
    pub cluster_id: Option<String>,
    /// How it reaches the other nodes; `None` if it is alone.
    pub cluster: Option<ClusterOptions>,
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions")
            .field("data_dir", &self.data_dir)
            .field("broker", &self.broker)
            .finish_non_exhaustive()
    }
}

/// How a node is part of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub(crate) net: Arc<dyn Net>,
    /// Where the other nodes reach it, `host:port`.
    pub(crate) address: String,
    pub(crate) seeds: Vec<String>,
    /// Whether topics with fewer than three replicas get more when nodes join. The broker's own always do.
    pub(crate) topics_grow: bool,
    /// Whether a new cluster needs all seeds, and not only a majority.
    pub(crate) founds_with_all: bool,
}

impl ClusterOptions {
    /// A node that listens for the others with `listener`, which they reach at `address` (`host:port`). Together with the nodes at
    /// the addresses of `seeds`, where its own may be, too, it founds a cluster if there is none yet.
    /// With `topics_grow`, topics with fewer than three replicas get more when nodes join; the broker's own always do.
    pub fn new(
        listener: TcpListener,
        address: String,
        seeds: Vec<String>,
        topics_grow: bool,
        sealing: Option<Arc<dyn Sealing>>,
    ) -> Self {
        let net = Arc::new(Tcp::new(Some(listener), sealing));
        Self { net, address, seeds, topics_grow, founds_with_all: false }
    }

    /// Whether a cluster is founded only when every seed is up and belongs to none.
    #[must_use]
    pub fn founding_with_all(self, founds_with_all: bool) -> Self {
        Self { founds_with_all, ..self }
    }

    /// The founders' addresses, sorted.
    pub(crate) fn founders(&self) -> Vec<String> {
        let mut founders = self.seeds.clone();
        founders.push(self.address.clone());
        founders.sort();
        founders.dedup();
        founders
    }

    /// The replica of the metadata that a founder has.
    pub(crate) fn replica(&self) -> ReplicaId {
        let place = self.founders().iter().position(|founder| *founder == self.address);
        ReplicaId(place.unwrap_or(0) as u64 + 1)
    }
}

/// Thresholds that are not settings. A server uses the defaults; tests lower them to reach rare paths sooner.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A follower rests when it had nothing to do for so long, or up to twice as long. In simulations that is to happen all the time.
    pub(crate) hibernate_after: Duration,
    /// A node that was not busy for this time counts as idle, and the write-ahead log gives up files. If producers come back
    /// earlier, they find the ring as large as before.
    pub(crate) idle_after: Duration,
    /// The state is saved again once the log has grown by so many entries and so many bytes.
    pub(crate) producer_snapshot_entries: u64,
    pub(crate) producer_snapshot_bytes: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            hibernate_after: Duration::from_secs(10),
            idle_after: Duration::from_secs(30),
            producer_snapshot_entries: 256,
            producer_snapshot_bytes: 1 << 20,
        }
    }
}
