//! The replicated part of a node: starts and stops it, runs its regular tasks, and gives access to its partitions and
//! metadata.
//!
//! ```text
//!  start     lock the directory -> recover -> flusher -> open all groups at once: vote, committed vote, blank entry,
//!            in three shared rounds -> image from the metadata log -> reconcile the replicas with it
//!  run       `controller` changes the metadata, `replicas` follows
//!  stop      end the groups -> flusher finishes its rounds -> checkpoint
//! ```

mod start;

use std::{
    collections::HashMap,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use log_store::{
    ReplicaId, config::LogConfig, data_directory::DataDirectory, disk::Disk, recovery::Progress,
};
use uuid::Uuid;

#[cfg(test)]
pub(crate) use self::start::Opened;
pub(crate) use self::start::Unopened;
use crate::{
    ClusterOptions, FlusherStats, Offsets, Partition, ReplicationError,
    cleaner::Compactions,
    cluster::{Cluster, events::Events, reconfiguration::Changing},
    metadata::{BrokerInfo, Configs, MetadataImage, TopicInfo, controller::Controller},
    partition::replicas::Replicas,
    peers::known_loss,
    retention::Trimming,
    storage::{
        flusher::Flusher,
        space::{DiskSpace, Space},
    },
    supervise,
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

/// The replicated side of a node.
pub struct Node {
    pub(crate) options: NodeOptions,
    pub(crate) directory: DataDirectory,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) space: Arc<Space>,
    pub(crate) metadata: Arc<Partition>,
    pub(crate) controller: Controller,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) changing: Changing,
    /// Shared by requests that change the metadata; a leader of the metadata takes it alone while it hands over.
    pub(crate) deciding: tokio::sync::RwLock<()>,
    /// Damaged replicas that were asked about, each with the epoch of its partition's leader.
    pub(crate) asked_to_renew: Mutex<HashMap<ReplicaId, i32>>,
    /// How many damaged replicas this node has had replaced.
    pub(crate) repairs: std::sync::atomic::AtomicU64,
    /// How many unclean elections this node has held as the controller.
    pub(crate) unclean_elections: std::sync::atomic::AtomicU64,
    pub(crate) events: Events,
    pub(crate) compactions: Compactions,
    pub(crate) trimming: Trimming,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Node {
    /// The current metadata.
    pub fn metadata(&self) -> Arc<MetadataImage> {
        self.controller.image()
    }

    /// The offsets of the metadata group's log.
    ///
    /// # Errors
    /// This node does not lead the group.
    pub fn metadata_offsets(&self) -> Result<Offsets, ReplicationError> {
        self.metadata.offsets()
    }

    /// [`Node::confirmed_metadata`] without waiting, which is possible only on the metadata's sole voter. Any other controller may have been
    /// deposed without knowing it.
    pub fn complete_metadata(&self) -> Option<Arc<MetadataImage>> {
        let image = self.metadata();
        let committed = self.metadata.offsets().ok()?.high_watermark;
        (self.metadata.is_alone() && image.next_offset >= committed).then_some(image)
    }

    /// The partition, if this node has a replica of it.
    pub fn partition(&self, topic_id: Uuid, partition: i32) -> Option<Arc<Partition>> {
        self.replicas.partition(topic_id, partition)
    }

    /// All partitions with a replica on this node, except the metadata group.
    pub fn partitions(&self) -> Vec<(Arc<TopicInfo>, i32, Arc<Partition>)> {
        let image = self.metadata();
        let partitions = self.replicas.partitions().into_iter();
        partitions
            .filter_map(|partition| {
                Some((
                    Arc::clone(image.topics_by_id.get(&partition.topic_id())?),
                    partition.index(),
                    partition,
                ))
            })
            .collect()
    }

    /// Number of partitions with a replica on this node.
    pub fn partition_count(&self) -> usize {
        self.replicas.count()
    }

    /// The free space of the data disk.
    ///
    /// # Errors
    /// Those of the system.
    pub fn disk_space(&self) -> std::io::Result<DiskSpace> {
        self.space.state()
    }

    /// Why this node's replica of the metadata is offline, if it is. The node then learns of no change in the cluster.
    pub fn metadata_failure(&self) -> Option<ReplicationError> {
        self.metadata.applied_offsets().err()
    }

    /// Restarts a group that has stopped. Takes the turn to change the metadata, so that its topic is not deleted meanwhile.
    async fn revive(&self, replica: ReplicaId) {
        let _turn = self.controller.turn().await;
        let partition = match replica == self.metadata.replica() {
            true => Some(Arc::clone(&self.metadata)),
            false => self.replicas.by_replica(replica),
        };
        if let Some(partition) = partition {
            self.replicas.revive(partition, &self.metadata()).await;
        }
    }

    /// Runs one of the node's loops, and restarts it after a panic.
    pub(crate) fn spawn_loop<F>(self: &Arc<Self>, name: &'static str, run: fn(Weak<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let node = Arc::downgrade(self);
        self.replicas.lanes()[0].runtime().spawn(supervise(name, move || run(Weak::clone(&node))));
    }

    /// Waits until this node is taken out of the cluster: it can only stop then.
    pub async fn taken_out(&self) {
        match &self.cluster {
            Some(cluster) => cluster.wire.book.taken_out().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until another node says that this one lost what it had promised. It must stop then, and after
    /// [`ReplicationError::Suspect`] start again.
    pub async fn disowned(&self) -> ReplicationError {
        let Some(cluster) = &self.cluster else { return std::future::pending().await };
        let why = cluster.wire.book.disowned().await;
        self.remember_loss(&why);
        why
    }

    fn remember_loss(&self, why: &ReplicationError) {
        if let ReplicationError::Suspect(loss) = why {
            known_loss::write(&self.options, self.metadata.replica(), loss);
        }
    }

    /// Overwrites the records in the write-ahead log that segments have durably. Blocks for seconds.
    pub fn wipe_wal(&self) {
        self.flusher.wipe();
    }

    /// Counters of the flusher.
    pub fn flusher_stats(&self) -> FlusherStats {
        self.flusher.stats()
    }

    /// Has other nodes lead what this one leads, as far as they have replicas in sync. Clients are still served.
    pub async fn prepare_shutdown(&self) {
        self.leave_leadership().await;
    }

    /// Finishes all queued work, writes a checkpoint, and closes everything.
    pub async fn shutdown(&self) {
        let _turn = self.controller.turn().await;
        self.replicas.stop(&self.metadata).await;
        if let Some(cluster) = &self.cluster {
            cluster.wire.stop();
        }
        let flusher = Arc::clone(&self.flusher);
        // on a thread that may block, because it waits for syncs
        let _ = tokio::task::spawn_blocking(move || flusher.stop()).await;
    }
}
