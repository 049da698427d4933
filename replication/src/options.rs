//! The options that a node starts with.

use std::{fmt, net::TcpListener, path::PathBuf, sync::Arc, time::Duration};

use log_store::{ReplicaId, Threshold, config::LogConfig, disk::Disk, recovery::Progress};

use crate::{
    bucket::TierOptions,
    metadata::{BrokerInfo, Configs, MetadataImage},
    net::{Net, PeerEncryption, Tcp},
};

/// Lets a member of a cluster use the cluster's bucket without having it in its own settings.
pub trait BucketChoice: fmt::Debug + Send + Sync {
    /// The options that replace the node's own, by the metadata that it had when it stopped.
    fn open(&self, known: &MetadataImage) -> Option<TierOptions>;

    /// Whether the current metadata leads to the same choice. Fails if it leads to a bucket that cannot be opened.
    fn confirm(&self, current: &MetadataImage) -> Result<bool, String>;
}

/// A node's configuration and injected dependencies, including its clocks and randomness.
#[derive(Clone)]
pub struct NodeOptions {
    pub data_dir: PathBuf,
    /// The WAL directory; defaults to `<data_dir>/wal`.
    pub wal_dir: Option<PathBuf>,
    /// The size of each WAL file.
    pub wal_file_bytes: u64,
    pub disk: Arc<dyn Disk>,
    /// The workers: single-threaded runtimes that share the partitions and the replication traffic. The control loops
    /// and the metadata Raft group run on the runtime that starts the node.
    pub runtimes: Vec<tokio::runtime::Handle>,
    /// The runtime that exchanges heartbeats with the other nodes.
    pub heartbeat_runtime: tokio::runtime::Handle,
    /// Wall clock, milliseconds since the epoch.
    pub now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// The host's own wall clock, which the nodes compare. `now` may follow the other nodes' clocks instead.
    pub system_now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// The time by which data expires. It is behind `now` while that may be wrong.
    pub expiry_now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Monotonic time since an arbitrary moment.
    pub monotonic: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Returns a fresh random number at each call.
    pub entropy: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Called with the progress of recovery.
    pub progress: Arc<dyn Fn(Progress) + Send + Sync>,
    /// Called with the duration of each WAL fsync, and of each segment fsync that a group commit waits for.
    pub synced: Arc<dyn Fn(Duration) + Send + Sync>,
    /// This broker's registration.
    pub broker: BrokerInfo,
    /// The default topic config.
    pub log_defaults: LogConfig,
    /// Topics that only the broker itself writes. They may use the reserved disk space.
    pub internal_topics: &'static [&'static str],
    /// Largest number of closed segments that are kept open for reading.
    pub open_segments: usize,
    /// Largest number of segments that are kept open for writing.
    pub written_segments: usize,
    /// Largest number of replicas that the controller may assign to this node on request.
    pub replica_limit: u64,
    pub tuning: Tuning,
    /// Static values of [`crate::cluster::placement::NODE_SETTINGS`].
    pub settings: Configs,
    /// If set, the node joins only this cluster. Bootstrapping then uses this ID and requires all seeds.
    pub cluster_id: Option<String>,
    /// `None` for a standalone node.
    pub cluster: Option<ClusterOptions>,
    /// `None` without tiered storage.
    pub tier: Option<TierOptions>,
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions")
            .field("data_dir", &self.data_dir)
            .field("broker", &self.broker)
            .finish_non_exhaustive()
    }
}

/// A node's cluster configuration.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub(crate) net: Arc<dyn Net>,
    /// The address advertised to other nodes, as `host:port`.
    pub(crate) address: String,
    pub(crate) seeds: Vec<String>,
    /// Whether a topic with fewer than three replicas gains replicas when nodes join. Internal topics gain replicas
    /// regardless of this option.
    pub(crate) topics_grow: bool,
    /// Whether bootstrapping a cluster requires all seeds rather than a majority.
    pub(crate) requires_all_seeds: bool,
    /// Whether the caller runs checks, and reports them with `Node::report_checks`.
    pub(crate) is_checked: bool,
    pub(crate) bucket_choice: Option<Arc<dyn BucketChoice>>,
}

impl ClusterOptions {
    /// The node accepts peer connections on `listener` and advertises `address` (`host:port`). If no cluster exists
    /// yet, it bootstraps one with `seeds`, which may include its own address. With `topics_grow`, topics with fewer
    /// than three replicas get more when nodes join; internal topics always do.
    pub fn new(
        listener: TcpListener,
        address: String,
        seeds: Vec<String>,
        topics_grow: bool,
        encryption: Option<Arc<dyn PeerEncryption>>,
    ) -> Self {
        let net = Arc::new(Tcp::new(Some(listener), encryption));
        Self {
            net,
            address,
            seeds,
            topics_grow,
            requires_all_seeds: false,
            is_checked: false,
            bucket_choice: None,
        }
    }

    /// If `requires_all_seeds` is true, a new cluster is bootstrapped only when every seed node is up and no seed
    /// already belongs to a cluster.
    #[must_use]
    pub fn require_all_seeds(self, requires_all_seeds: bool) -> Self {
        Self { requires_all_seeds, ..self }
    }

    /// Keeps replicas from a new node until `Node::report_checks` says that it has passed.
    #[must_use]
    pub fn await_checks(self) -> Self {
        Self { is_checked: true, ..self }
    }

    #[must_use]
    pub fn choose_bucket(self, choice: Arc<dyn BucketChoice>) -> Self {
        Self { bucket_choice: Some(choice), ..self }
    }

    /// The addresses of the initial voters, sorted.
    pub(crate) fn initial_voters(&self) -> Vec<String> {
        let mut initial_voters = self.seeds.clone();
        initial_voters.push(self.address.clone());
        initial_voters.sort();
        initial_voters.dedup();
        initial_voters
    }

    /// The ID that this node's metadata replica gets if the node is an initial voter: its position among the initial
    /// voters, starting at 1.
    pub(crate) fn replica(&self) -> ReplicaId {
        let position = self.initial_voters().iter().position(|initial_voter| *initial_voter == self.address);
        ReplicaId(position.unwrap_or(0) as u64 + 1)
    }
}

/// The sizes, or the limits, of a node's caches.
#[derive(Clone, Copy, Debug)]
pub struct CacheBytes {
    /// The indexes of sealed segments.
    pub segment_indexes: usize,
    /// Batches that are in the WAL and wait for their segment.
    pub write_behind: usize,
    /// Batches that leaders keep for their followers, on all workers together.
    pub replication: usize,
}

impl CacheBytes {
    /// Each cache still has a maximum of its own.
    pub(crate) const UNLIMITED: Self =
        Self { segment_indexes: usize::MAX, write_behind: usize::MAX, replication: usize::MAX };
}

/// The thresholds of one node. A server sets only the limits of the caches.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A replica hibernates (stops its Raft task) after being idle for one to two times this duration. Short in tests,
    /// so that simulations hibernate often.
    pub(crate) hibernate_after: Duration,
    /// After this long without heavy load, the node counts as idle and shrinks the WAL. Shorter gaps in the load leave
    /// the WAL at full size.
    pub(crate) idle_after: Duration,
    /// The producer state is saved again once the log has grown by at least this many entries and by at least
    /// `producer_snapshot_bytes` bytes.
    pub(crate) producer_snapshot_entries: u64,
    pub(crate) producer_snapshot_bytes: u64,
    pub(crate) caches: CacheBytes,
}

impl Tuning {
    pub fn with_cache_limits(caches: CacheBytes) -> Self {
        Self { caches, ..Self::default() }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        let shortest = Duration::from_millis(200);
        Self {
            hibernate_after: Threshold::new("hibernation", shortest..=Duration::from_secs(10)).get(),
            idle_after: Threshold::new("idle node", shortest..=Duration::from_secs(30)).get(),
            producer_snapshot_entries: Threshold::new("producer snapshot", 1..=256).get(),
            producer_snapshot_bytes: Threshold::new("producer snapshot", 0..=1 << 20).get(),
            caches: CacheBytes::UNLIMITED,
        }
    }
}
