//! Cluster metadata: brokers, topics, replica assignments, configs and producer ID blocks.
//!
//! The metadata is stored as `MetadataRecord`s in an ordinary log, `__cluster_metadata-0`. A `MetadataImage` is the
//! result of applying all committed records in order.
//!
//! ```text
//!  log    [ .. ][ cluster ][ topic a ][ topic b ][ a deleted ] ──apply──> image { b }
//!  at 10,000 mostly obsolete records, or 32 MiB: the whole image is appended again, and everything before it is deleted
//! ```
//!
//! Replica IDs are never reused. The absence of a topic from an image never counts as its deletion: a rewrite repeats
//! the records of recently deleted topics (`tombstones`).
//!
//! Successive images share their unchanged parts in memory (persistent data structures). So adding a topic costs about
//! the same with ten topics as with ten thousand.
//!
//! `context::metadata_store` holds the log and the current image, and `controller` makes changes.
//! [`access`] has users, ACLs and quotas, [`catalog`] schedules,
//! [`definitions`] the objects of AMQP, [`mirrors`] the state of mirrors, and [`features`] the feature levels.

pub mod access;
mod archive;
pub mod catalog;
pub(crate) mod cluster_id;
pub mod definitions;
pub(crate) mod delta;
pub mod features;
pub mod mirrors;
pub(crate) mod node_settings;
pub(crate) mod producer_ids;
pub(crate) mod record;
mod replica_counts;
mod tombstones;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use imbl::OrdMap;
use log_store::{
    Log, LogSlice, RecordBatch, ReplicaId, Threshold,
    batch::compression::RecordDecompressor,
    config::{LogConfig, TOPIC_SETTINGS},
    coverage,
};
use uuid::Uuid;

pub use self::archive::ArchiveInfo;
pub(crate) use self::record::MetadataRecord;
use self::{access::Access, features::FeatureLevels};
use crate::{ReplicationError, Waiting};

/// The metadata topic's name, which also names its directory.
pub const METADATA_TOPIC: &str = "__cluster_metadata";
/// The metadata topic's ID, the same as in Kafka.
pub const METADATA_TOPIC_ID: Uuid = Uuid::from_u128(1);
/// The metadata replica ID of a standalone node. A cluster's initial voters are numbered from 1.
pub(crate) const METADATA_REPLICA: ReplicaId = ReplicaId(1);
/// The ID range reserved for metadata replicas.
pub(crate) const METADATA_REPLICAS: Range<u64> = 1..FIRST_REPLICA;
/// The first replica ID for ordinary partitions.
const FIRST_REPLICA: u64 = 1 << 20;
/// The metadata log is compacted once it has at least this many records, most of them obsolete.
pub(crate) const REWRITE_RECORDS: Threshold<usize> = Threshold::new("metadata rewrite records", 1..=10_000);
/// The metadata log is compacted by appending the whole image again. Each batch of that image holds up to this many
/// records.
pub(crate) const REWRITE_BATCH: Threshold<usize> = Threshold::new("metadata rewrite batch", 1..=500);
/// Number of bytes of the log to read at a time.
pub(crate) const READ_CHUNK_BYTES: Threshold<usize> = Threshold::new("metadata read", 1..=1 << 20);
/// Number of producer IDs allocated per record.
pub(crate) const PRODUCER_ID_BLOCK: i64 = 1000;
/// Placeholder for a node that has no metadata replica ID yet.
pub(crate) const NO_REPLICA: ReplicaId = ReplicaId(0);
/// The default replication factor.
pub const STANDARD_REPLICATION_FACTOR: usize = 3;
/// The replication factor that tolerates two failures.
pub(crate) const WIDE_REPLICATION_FACTOR: usize = 5;

/// Config values keyed by their Kafka names.
pub type Configs = BTreeMap<String, String>;

/// A registered broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerInfo {
    pub id: i32,
    /// Advertised (listener name, host, port).
    pub endpoints: Vec<(String, String, u16)>,
    /// Rack, if configured.
    pub rack: Option<String>,
    /// The broker's identity within its cluster; `None` for a standalone node.
    pub peer: Option<PeerInfo>,
}

/// A broker's inter-node address and identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The inter-node address, `host:port`. Empty in a restored cluster until the node re-registers.
    pub address: String,
    /// The node's metadata replica ID.
    pub(crate) replica: ReplicaId,
    /// The ID of the node's data directory.
    pub(crate) directory: Uuid,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    pub name: Arc<str>,
    /// Changes when a topic is re-created under the same name.
    pub id: Uuid,
    /// Replicas (node ids) of each partition, the preferred leader first.
    pub partitions: Vec<Vec<i32>>,
    /// The replica IDs, parallel to `partitions`.
    pub(crate) replicas: Vec<Vec<ReplicaId>>,
    /// Topic-level config overrides.
    pub configs: Configs,
    /// Reassignment state.
    pub(crate) moves: Moves,
}

/// A topic's reassignment state and placement constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Moves {
    /// Replicas that were added to an existing Raft group. They must not initialize a new group.
    pub(crate) added: BTreeSet<ReplicaId>,
    /// Added replicas that are still catching up and do not count toward a majority yet.
    pub(crate) joining: BTreeSet<ReplicaId>,
    /// Joining replicas that replace a lost or corrupt one. Cancelling a reassignment does not remove them.
    pub(crate) replacements: BTreeSet<ReplicaId>,
    /// Replicas to remove when the reassignment completes. They come last in their partition's replica list.
    pub(crate) leaving: BTreeSet<ReplicaId>,
    /// Whether a low replication factor was chosen deliberately, even though the cluster had enough nodes for a higher
    /// one.
    pub(crate) fixed: bool,
    /// Partitions that a user has assigned explicitly. The balancer leaves them alone.
    pub(crate) pinned: BTreeSet<i32>,
    /// Replicas that were offline during an unclean election. They may have records that the partition lacks, so their files are kept.
    pub(crate) abandoned: BTreeSet<ReplicaId>,
    /// The replication factor that the topic had before `alluvium recover` dropped replicas. This factor is restored as
    /// nodes join.
    pub(crate) former_factor: Option<usize>,
}

/// The record of a decommissioned data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gone {
    /// The node's ID. A node with another data directory may have taken over this ID in the meantime.
    pub(crate) node: i32,
    /// The node's metadata replica ID, which is never reused.
    pub(crate) replica: ReplicaId,
}

impl TopicInfo {
    /// The first replica ID, if all IDs are consecutive.
    fn first_replica(&self) -> Option<ReplicaId> {
        let mut numbers = self.replicas.iter().flatten();
        let first = numbers.next().copied().unwrap_or(ReplicaId(0));
        numbers.zip(first.0 + 1..).all(|(replica, next)| replica.0 == next).then_some(first)
    }

    /// All replicas of a partition, the preferred leader first.
    pub(crate) fn replicas_of(&self, partition: i32) -> &[ReplicaId] {
        usize::try_from(partition).ok().and_then(|at| self.replicas.get(at)).map_or(&[], Vec::as_slice)
    }

    /// The initial voters of a partition's Raft group.
    pub(crate) fn initial_voters(&self, partition: i32) -> Vec<ReplicaId> {
        let replicas = self.replicas_of(partition).iter();
        replicas.copied().filter(|replica| !self.moves.added.contains(replica)).collect()
    }

    /// Whether a replica initializes its Raft group, rather than waiting to be added by a leader.
    pub(crate) fn begins(&self, replica: ReplicaId) -> bool {
        !self.moves.added.contains(&replica) && !self.moves.joining.contains(&replica)
    }

    /// A partition's target replicas after any reassignment, preferred leader first.
    pub(crate) fn wanted(&self, partition: i32) -> impl Iterator<Item = ReplicaId> + '_ {
        let replicas = self.replicas_of(partition).iter().copied();
        replicas.filter(|replica| !self.moves.leaving.contains(replica))
    }

    /// Whether a partition is being reassigned.
    pub fn is_moving(&self, partition: i32) -> bool {
        let moves = |replica: &ReplicaId| {
            self.moves.joining.contains(replica) || self.moves.leaving.contains(replica)
        };
        !self.is_settled() && self.replicas_of(partition).iter().any(moves)
    }

    /// Whether a partition's reassignment has already been cancelled. After a cancellation, a replica that was being
    /// added is in both `joining` and `leaving`. A replica that was being removed is in `joining` but not in `added`.
    pub(crate) fn is_reassignment_cancelled(&self, partition: i32) -> bool {
        let Moves { added, joining, leaving, .. } = &self.moves;
        let moving = self.replicas_of(partition).iter();
        let mut moving = moving.filter(|it| joining.contains(it) || leaving.contains(it));
        moving.all(|it| joining.contains(it) && (leaving.contains(it) || !added.contains(it)))
    }

    /// The nodes that host a partition's replicas, excluding those that an ongoing reassignment is adding.
    pub(crate) fn counted_nodes(&self, partition: i32) -> impl Iterator<Item = i32> + '_ {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied().zip(self.replicas_of(partition));
        let Moves { added, joining, .. } = &self.moves;
        placed.filter(|(_, it)| !(joining.contains(it) && added.contains(it))).map(|(node, _)| node)
    }

    /// A partition's replication factor before `alluvium recover` dropped replicas, or 0 if none were dropped.
    pub fn former_factor(&self, partition: i32) -> usize {
        let factor = self.moves.former_factor.unwrap_or(0);
        if self.is_pinned(partition) { factor.min(self.wanted(partition).count()) } else { factor }
    }

    /// The nodes that will host a partition once any ongoing reassignment completes.
    pub(crate) fn wanted_nodes(&self, partition: i32) -> impl Iterator<Item = i32> + '_ {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied().zip(self.replicas_of(partition));
        placed.filter(|(_, replica)| !self.moves.leaving.contains(replica)).map(|(node, _)| node)
    }

    /// Whether a user has assigned a partition's replicas explicitly.
    pub fn is_pinned(&self, partition: i32) -> bool {
        self.moves.pinned.contains(&partition)
    }

    /// The indexes of all partitions.
    pub(crate) fn indexes(&self) -> Range<i32> {
        0..i32::try_from(self.partitions.len()).unwrap_or(i32::MAX)
    }

    /// Whether no partition of the topic is being reassigned.
    pub(crate) fn is_settled(&self) -> bool {
        self.moves.joining.is_empty() && self.moves.leaving.is_empty()
    }

    /// Returns two lists of node IDs for a partition: the replicas that a reassignment is adding, and those that it is
    /// removing.
    pub fn moving(&self, partition: i32) -> (Vec<i32>, Vec<i32>) {
        let nodes = usize::try_from(partition).ok().and_then(|at| self.partitions.get(at));
        let placed = || nodes.into_iter().flatten().zip(self.replicas_of(partition));
        let among = |set: &BTreeSet<ReplicaId>| {
            placed().filter(|(_, replica)| set.contains(replica)).map(|(node, _)| *node).collect()
        };
        (among(&self.moves.joining), among(&self.moves.leaving))
    }

    /// The replica of a partition on `node`.
    pub(crate) fn replica(&self, partition: i32, node: i32) -> Option<ReplicaId> {
        let partition = usize::try_from(partition).ok()?;
        let place = self.partitions.get(partition)?.iter().position(|replica| *replica == node)?;
        self.replicas.get(partition)?.get(place).copied()
    }

    /// The node of a partition's replica.
    pub(crate) fn node_of(&self, partition: i32, replica: ReplicaId) -> Option<i32> {
        let partition = usize::try_from(partition).ok()?;
        let place = self.replicas.get(partition)?.iter().position(|it| *it == replica)?;
        self.partitions.get(partition)?.get(place).copied()
    }

    /// See `NewTopic::is_automatic`. The version in the topic's UUID stores that, so that older releases preserve it.
    pub fn is_automatic(&self) -> bool {
        self.id.get_version() == Some(uuid::Version::Custom)
    }

    /// Whether the topic keeps the unfinished records of the share group that has its name.
    pub fn has_queue(&self) -> bool {
        self.configs.get("jobs.enable").is_some_and(|it| it == "true")
            || self
                .configs
                .get("retention.wait.for.groups")
                .is_some_and(|all| all.split(',').any(|it| *it.trim() == *self.name))
    }

    /// Fails if the topic is protected against deletion and trimming.
    pub fn require_unprotected(&self) -> Result<(), MetadataError> {
        match self.configs.get(log_store::config::DELETION_PROTECTION).is_some_and(|it| it == "true") {
            true => Err(MetadataError::Protected(self.name.to_string())),
            false => Ok(()),
        }
    }

    /// Partitions that have a replica on `node`.
    pub(crate) fn placed_on(&self, node: i32) -> impl Iterator<Item = (i32, ReplicaId)> {
        (0..self.partitions.len()).filter_map(move |partition| {
            let partition = i32::try_from(partition).ok()?;
            Some((partition, self.replica(partition, node)?))
        })
    }
}

/// The mark among a group's settings that says that they were those of a queue whose topic has been deleted.
pub const QUEUE_ENDED: &str = "internal.queue.ended";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// Must already be validated.
    pub name: String,
    /// Replicas (node ids) of each partition.
    pub partitions: Vec<Vec<i32>>,
    /// Config overrides, already validated.
    pub configs: Configs,
    /// Whether the user specified the replica assignment.
    pub is_pinned: bool,
    /// Whether `auto.create.topics.enable` creates it.
    pub is_automatic: bool,
}

/// Why the metadata was not changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MetadataError {
    /// The name is taken.
    #[error("topic '{0}' already exists")]
    TopicExists(String),
    /// The name differs from an existing one only by `.` versus `_`, or by case on a case-insensitive file system.
    #[error("topic '{0}' collides with '{1}'")]
    NameCollision(String, String),
    /// No such topic.
    #[error("no such topic")]
    UnknownTopic,
    /// The topic has `deletion.protection=true`.
    #[error("topic '{0}' is protected: set deletion.protection=false on it first")]
    Protected(String),
    /// More replicas than brokers.
    #[error("replication factor {factor} is larger than the number of brokers, {brokers}")]
    ReplicationFactor { factor: usize, brokers: usize },
    /// The current and the added partitions do not sum to the requested partition count.
    #[error("the topic has {current} partitions, and {wanted} were requested")]
    PartitionCount { current: usize, wanted: usize },
    /// The request exceeds a limit.
    #[error("{0}")]
    Limit(String),
    /// The requested replica assignment is invalid.
    #[error("{0}")]
    Assignment(String),
    /// The requested feature level is invalid.
    #[error("{0}")]
    Feature(String),
    /// A feature cannot be raised yet, because a node has not reported the levels that it supports.
    #[error("{0}")]
    FeatureUnconfirmed(String),
    /// The partition has no reassignment in progress.
    #[error("no replica of the partition is being moved")]
    NotReassigning,
    /// The controller, which is another node, rejected the change with this Kafka error code.
    #[error("{reason}")]
    Rejected { code: i16, reason: String },
    /// An error from the metadata Raft group.
    #[error(transparent)]
    Replication(#[from] crate::ReplicationError),
}

/// An immutable snapshot of the cluster metadata. Each change creates a new image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataImage {
    /// The cluster's id (22 characters, URL-safe base64 of a UUID as Kafka writes it).
    pub cluster_id: String,
    /// Brokers by node id.
    pub brokers: Arc<BTreeMap<i32, BrokerInfo>>,
    /// Topics by name.
    pub topics: OrdMap<Arc<str>, Arc<TopicInfo>>,
    /// Topics by id.
    pub topics_by_id: OrdMap<Uuid, Arc<TopicInfo>>,
    pub(crate) deleted_topics: tombstones::Tombstones,
    /// Dynamic broker configs by node ID; the key `None` holds the cluster-wide defaults.
    pub(crate) broker_configs: OrdMap<Option<i32>, Configs>,
    /// For collision checks: topic names that contain `.` or `_`, keyed by the name with each `.` replaced by `_`.
    pub(crate) by_plain_name: OrdMap<String, Arc<str>>,
    /// The number of replicas on each node that has any.
    pub(crate) replica_counts: OrdMap<i32, u64>,
    /// The number of replica IDs allocated so far.
    pub(crate) allocated_replica_ids: u64,
    /// The first unallocated producer ID.
    pub(crate) next_producer_id: i64,
    /// Decommissioned data directories, which may never rejoin.
    pub(crate) gone: OrdMap<Uuid, Gone>,
    /// The finalized feature levels.
    pub features: Arc<FeatureLevels>,
    /// Users, ACLs and quotas.
    pub access: Arc<Access>,
    /// Config overrides by group ID.
    pub group_configs: imbl::OrdMap<String, Configs>,
    pub catalog: catalog::Catalog,
    pub definitions: definitions::Definitions,
    pub mirrors: mirrors::MirrorEntries,
    pub archive: Option<ArchiveInfo>,
    /// Offset of the next metadata record to apply.
    pub next_offset: i64,
    /// This node's static values for dynamic settings. They are not replicated, and apply where no dynamic value is
    /// set.
    pub(crate) static_settings: Arc<Configs>,
}

/// The topic name as it appears in metrics, with each `.` replaced by `_`. Returns `None` if the name contains neither
/// `.` nor `_`, because such a name cannot collide with another.
fn plain_name(name: &str) -> Option<String> {
    name.contains(['.', '_']).then(|| name.replace('.', "_"))
}

impl MetadataImage {
    /// The topic whose name differs from `name` only by `.` and `_`, and so looks the same in metrics.
    pub fn colliding(&self, name: &str) -> Option<&Arc<TopicInfo>> {
        let other = self.by_plain_name.get(&plain_name(name)?)?;
        self.topics.get(other).filter(|topic| &*topic.name != name)
    }

    /// The dynamic configs of one broker, or the cluster-wide defaults for `None`.
    pub fn broker_configs(&self, broker: Option<i32>) -> &Configs {
        static NONE: Configs = Configs::new();
        self.broker_configs.get(&broker).unwrap_or(&NONE)
    }

    /// A broker's default topic config: its static defaults, overridden by cluster-wide dynamic configs, then by its
    /// own dynamic configs.
    pub fn log_defaults(&self, broker: i32, own: &LogConfig) -> LogConfig {
        let (all, this) = (self.broker_configs(None), self.broker_configs(Some(broker)));
        let changed = |name: &str| this.get(name).or_else(|| all.get(name)).cloned();
        let configs: Configs = TOPIC_SETTINGS
            .iter()
            .filter_map(|setting| Some((setting.name.to_owned(), setting.broker_value(changed)?.1)))
            .collect();
        LogConfig::from_settings(&configs, own).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring invalid dynamic broker settings");
            own.clone()
        })
    }

    /// A preview of the image after a change of dynamic broker configs.
    pub fn with_broker_configs(&self, broker: Option<i32>, configs: Configs) -> Self {
        Self { broker_configs: self.broker_configs.update(broker, configs), ..self.clone() }
    }

    pub(crate) fn peer(&self, node: i32) -> Option<&PeerInfo> {
        self.brokers.get(&node)?.peer.as_ref()
    }

    /// The id for the next replica.
    pub(crate) fn next_replica(&self) -> u64 {
        FIRST_REPLICA + self.allocated_replica_ids
    }

    /// Marks all replica IDs below `next` as allocated.
    fn count_replicas(&mut self, next: u64) {
        self.allocated_replica_ids = self.allocated_replica_ids.max(next.saturating_sub(FIRST_REPLICA));
    }

    /// Whether a replica ID has been allocated. If not, the replica is newer than this metadata image.
    pub(crate) fn is_replica_id_allocated(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_replica()
    }

    /// Chooses replica IDs for new partitions. The IDs are consecutive and have not been allocated yet.
    pub(crate) fn number(&self, partitions: &[Vec<i32>]) -> Vec<Vec<ReplicaId>> {
        let mut numbers = (self.next_replica()..).map(ReplicaId);
        partitions.iter().map(|nodes| numbers.by_ref().take(nodes.len()).collect()).collect()
    }

    pub(crate) fn apply(&mut self, record: MetadataRecord) {
        match record {
            MetadataRecord::Cluster { id } => self.cluster_id = id,
            MetadataRecord::Archive(archive) => self.archive = Some(archive),
            MetadataRecord::Broker(broker) => _ = Arc::make_mut(&mut self.brokers).insert(broker.id, broker),
            MetadataRecord::Topic(topic) => {
                let last = topic.replicas.iter().flatten().max();
                self.count_replicas(last.map_or(0, |last| last.0 + 1));
                if self.topics_by_id.get(&topic.id).is_some_and(|known| **known == topic) {
                    // The topic is unchanged. This record is a duplicate that compaction of the metadata log appended.
                    return;
                }
                self.remove_topic(topic.id);
                if let Some(plain) = plain_name(&topic.name) {
                    self.by_plain_name.insert(plain, Arc::clone(&topic.name));
                }
                self.count_nodes(&topic, 1);
                let topic = Arc::new(topic);
                self.topics.insert(Arc::clone(&topic.name), Arc::clone(&topic));
                self.topics_by_id.insert(topic.id, topic);
            }
            MetadataRecord::TopicChanged(delta) => {
                coverage::mark("a topic changes by a delta");
                // The topic is unknown only in the obsolete start of a log that has been compacted since.
                if let Some(topic) =
                    self.topics_by_id.get(&delta.id).and_then(|topic| delta.applied_to(topic))
                {
                    self.apply(MetadataRecord::Topic(topic));
                }
            }
            MetadataRecord::TopicDeleted { id } => {
                self.remove_topic(id);
                self.catalog.remove_topic(id);
                self.deleted_topics.insert(id);
            }
            MetadataRecord::CatalogEntry { topic, name, value } => self.catalog.apply(topic, name, value),
            MetadataRecord::Definition { key, value: Some(value) } => _ = self.definitions.insert(key, value),
            MetadataRecord::Definition { key, value: None } => _ = self.definitions.remove(&key),
            MetadataRecord::MirrorEntry { key, value: Some(value) } => _ = self.mirrors.insert(key, value),
            MetadataRecord::MirrorEntry { key, value: None } => _ = self.mirrors.remove(&key),
            MetadataRecord::ProducerIds { next } => self.next_producer_id = self.next_producer_id.max(next),
            MetadataRecord::Replicas { next } => self.count_replicas(next),
            MetadataRecord::BrokerGone { directory, gone } => {
                let of = |broker: &BrokerInfo| broker.peer.as_ref().map(|peer| peer.directory);
                // A new node may have reused the node ID with a different data directory. So remove the broker only if
                // its directory matches.
                if self.brokers.get(&gone.node).and_then(of) == Some(directory) {
                    Arc::make_mut(&mut self.brokers).remove(&gone.node);
                    self.broker_configs.remove(&Some(gone.node));
                }
                self.gone.insert(directory, gone);
            }
            MetadataRecord::Access(change) => Arc::make_mut(&mut self.access).apply(change),
            MetadataRecord::GroupConfigs { group, configs } => match configs.is_empty() {
                true => _ = self.group_configs.remove(&group),
                false => _ = self.group_configs.insert(group, configs),
            },
            MetadataRecord::Features(features) => self.features = Arc::new(features),
            MetadataRecord::BrokerConfigs { broker, configs } => match configs.is_empty() {
                true => _ = self.broker_configs.remove(&broker),
                false => _ = self.broker_configs.insert(broker, configs),
            },
        }
    }

    /// The number of replicas that are assigned to a node.
    pub fn replica_count(&self, node: i32) -> u64 {
        self.replica_counts.get(&node).copied().unwrap_or(0)
    }

    /// Adds a topic's replicas to the counts of their nodes, or subtracts them if `sign` is -1.
    fn count_nodes(&mut self, topic: &TopicInfo, sign: i64) {
        let mut changes = BTreeMap::new();
        topic.partitions.iter().flatten().for_each(|node| *changes.entry(*node).or_insert(0) += sign);
        for (node, change) in changes {
            match self.replica_count(node).saturating_add_signed(change) {
                0 => self.replica_counts.remove(&node),
                count => self.replica_counts.insert(node, count),
            };
        }
    }

    fn remove_topic(&mut self, id: Uuid) {
        let Some(topic) = self.topics_by_id.remove(&id) else { return };
        self.topics.remove(&topic.name);
        self.count_nodes(&topic, -1);
        if let Some(plain) = plain_name(&topic.name) {
            self.by_plain_name.remove(&plain);
        }
    }

    /// Builds an image from a metadata log before its Raft group is opened.
    ///
    /// # Errors
    /// As [`MetadataImage::catch_up`].
    pub(crate) fn of(log: &Log) -> Result<Self, ReplicationError> {
        let mut image = Self { next_offset: log.log_start(), ..Self::default() };
        let end = log.next_offset();
        while image.next_offset < end {
            let read = log.read(image.next_offset, READ_CHUNK_BYTES.get(), true, end, Waiting::ForDisk)?;
            if read.slices.is_empty() {
                break;
            }
            image.apply_slices(read.slices)?;
        }
        Ok(image)
    }

    /// Empties the image, to rebuild it from the rewrite at `offset`.
    pub(crate) fn restart_at(&mut self, offset: i64) {
        *self = Self {
            next_offset: offset,
            static_settings: Arc::clone(&self.static_settings),
            ..Self::default()
        };
    }

    pub(crate) fn apply_slices(&mut self, slices: Vec<LogSlice>) -> Result<(), ReplicationError> {
        // A batch that is still in memory spans two slices, so concatenate the slices before parsing.
        let slices = slices.into_iter().map(slice_bytes).collect::<Result<Vec<_>, _>>()?;
        let mut bytes = match <[Bytes; 1]>::try_from(slices) {
            Ok([bytes]) => bytes,
            Err(slices) => Bytes::from(slices.concat()),
        };
        while let Some(batch) = RecordBatch::take_first(&mut bytes).map_err(unreadable)? {
            // Reject corrupt batches: a topic missing from the image would count as deleted, and its files would be
            // removed
            if !batch.is_crc_valid() {
                return Err(unreadable(format!("the batch at offset {} is corrupt", batch.base_offset())));
            }
            self.apply_batch(&batch)?;
        }
        Ok(())
    }

    /// The number of records needed to write the metadata image to the log again, without the deleted topics.
    fn live_records(&self) -> usize {
        4 + self.gone.len()
            + self.brokers.len()
            + self.broker_configs.len()
            + self.topics.len()
            + self.access.count()
            + self.group_configs.len()
            + self.catalog.iter().len()
            + self.definitions.len()
            + self.mirrors.len()
    }

    /// Whether the metadata log, which begins at `log_start`, should be compacted.
    pub(crate) fn wants_rewrite(&self, log_start: i64) -> bool {
        let records = usize::try_from(self.next_offset - log_start).unwrap_or(0);
        records >= REWRITE_RECORDS.get().max(4 * self.live_records() + 3 * self.deleted_topics.len())
    }

    /// The whole image as records.
    pub(crate) fn to_records(&self) -> Vec<MetadataRecord> {
        let mut records = vec![
            MetadataRecord::Cluster { id: self.cluster_id.clone() },
            MetadataRecord::Replicas { next: self.next_replica() },
            MetadataRecord::ProducerIds { next: self.next_producer_id },
        ];
        if *self.features != FeatureLevels::default() {
            records.push(MetadataRecord::Features((*self.features).clone()));
        }
        records.extend(self.archive.clone().map(MetadataRecord::Archive));
        // Write group configs and access rules before the topics, so that no node sees a topic without its ACLs.
        records.extend(
            self.group_configs
                .clone()
                .into_iter()
                .map(|(group, configs)| MetadataRecord::GroupConfigs { group, configs }),
        );
        records.extend(self.access.to_changes().into_iter().map(MetadataRecord::Access));
        let gone = self.gone.iter().map(|(directory, gone)| (*directory, *gone));
        records.extend(gone.map(|(directory, gone)| MetadataRecord::BrokerGone { directory, gone }));
        records.extend(self.brokers.values().cloned().map(MetadataRecord::Broker));
        records.extend(self.broker_configs.iter().map(|(broker, configs)| MetadataRecord::BrokerConfigs {
            broker: *broker,
            configs: configs.clone(),
        }));
        records.extend(self.deleted_topics.iter().map(|id| MetadataRecord::TopicDeleted { id }));
        records.extend(self.topics.values().map(|topic| MetadataRecord::Topic((**topic).clone())));
        records.extend(self.catalog.iter().map(|(topic, name, value)| MetadataRecord::CatalogEntry {
            topic,
            name: name.to_owned(),
            value: Some(value.clone()),
        }));
        let definitions = self.definitions.clone().into_iter();
        records
            .extend(definitions.map(|(key, value)| MetadataRecord::Definition { key, value: Some(value) }));
        let mirrors = self.mirrors.clone().into_iter();
        records.extend(mirrors.map(|(key, value)| MetadataRecord::MirrorEntry { key, value: Some(value) }));
        records
    }

    pub(crate) fn apply_batch(&mut self, batch: &RecordBatch) -> Result<(), ReplicationError> {
        if batch.next_offset() <= self.next_offset {
            return Ok(());
        }
        let mut decompressor = RecordDecompressor::default();
        for record in batch.records_in(&mut decompressor).map_err(unreadable)? {
            let record = record.map_err(unreadable)?;
            if record.offset < self.next_offset {
                continue;
            }
            let value = record.value.unwrap_or_default();
            self.apply(MetadataRecord::decode(value).map_err(unreadable)?);
        }
        self.next_offset = batch.next_offset();
        Ok(())
    }
}

/// Returns a slice's bytes. Reads them from the file if they are not in memory.
pub(crate) fn slice_bytes(slice: LogSlice) -> Result<Bytes, ReplicationError> {
    match slice {
        LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => Ok(bytes),
        LogSlice::File { file, position, len } => {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, position).map_err(unreadable)?;
            Ok(Bytes::from(bytes))
        }
    }
}

fn unreadable(error: impl std::fmt::Display) -> ReplicationError {
    ReplicationError::Storage(format!("{METADATA_TOPIC}-0: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::{collection::vec, option, prelude::*, sample};

    use super::*;

    /// Builds a topic with three partitions of two replicas each. The replica IDs start at `first`.
    fn topic(name: &str, id: u128, first: u64) -> TopicInfo {
        let numbers: Vec<_> = (first..first + 6).map(ReplicaId).collect();
        TopicInfo {
            name: Arc::from(name),
            id: Uuid::from_u128(id),
            partitions: vec![vec![1, 2], vec![2, 1], vec![1, 3]],
            replicas: numbers.chunks(2).map(<[_]>::to_vec).collect(),
            configs: BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]),
            moves: Moves::default(),
        }
    }

    #[test]
    fn records_survive_their_encoding() {
        let mut grown = topic("b", 6, 9);
        grown.partitions.push(vec![3]);
        grown.replicas.push(vec![ReplicaId(70)]);
        let mut spread = grown.clone();
        spread.moves.added.insert(ReplicaId(70));
        let fixed = TopicInfo { moves: Moves { fixed: true, ..Moves::default() }, ..topic("c", 7, 20) };
        let mut moved = spread.clone();
        moved.moves.joining.insert(ReplicaId(70));
        moved.moves.leaving.insert(ReplicaId(9));
        let mut marked = moved.clone();
        marked.moves.pinned.extend([0, 3]);
        marked.moves.abandoned.insert(ReplicaId(8));
        marked.moves.former_factor = Some(5);
        let configs = BTreeMap::from([("log.retention.ms".to_owned(), "5".to_owned())]);
        let records = [
            MetadataRecord::Cluster { id: "abc".to_owned() },
            MetadataRecord::Broker(BrokerInfo {
                id: 7,
                endpoints: vec![("PLAINTEXT".to_owned(), "host".to_owned(), 9092)],
                rack: Some(String::new()),
                peer: None,
            }),
            MetadataRecord::Broker(BrokerInfo {
                id: 8,
                endpoints: Vec::new(),
                rack: None,
                peer: Some(PeerInfo {
                    address: "host:9093".to_owned(),
                    replica: ReplicaId(3),
                    directory: Uuid::from_u128(9),
                }),
            }),
            MetadataRecord::Topic(topic("a", 5, 9)),
            MetadataRecord::Topic(grown),
            MetadataRecord::Topic(spread),
            MetadataRecord::Topic(fixed),
            MetadataRecord::Topic(moved),
            MetadataRecord::Topic(marked),
            MetadataRecord::BrokerGone {
                directory: Uuid::from_u128(8),
                gone: Gone { node: 3, replica: ReplicaId(4) },
            },
            MetadataRecord::TopicDeleted { id: Uuid::from_u128(5) },
            MetadataRecord::Definition { key: "k".into(), value: None },
            MetadataRecord::Definition { key: "k".into(), value: Some("v".into()) },
            MetadataRecord::CatalogEntry { topic: Uuid::max(), name: "n".to_owned(), value: None },
            MetadataRecord::CatalogEntry {
                topic: Uuid::max(),
                name: "n".to_owned(),
                value: Some("v".into()),
            },
            MetadataRecord::ProducerIds { next: 4000 },
            MetadataRecord::Replicas { next: 4000 },
            MetadataRecord::BrokerConfigs { broker: None, configs: configs.clone() },
            MetadataRecord::GroupConfigs { group: "g".to_owned(), configs: configs.clone() },
            MetadataRecord::BrokerConfigs { broker: Some(0), configs },
            MetadataRecord::Features(FeatureLevels {
                epoch: 3,
                levels: BTreeMap::from([("a".to_owned(), 1)]),
            }),
        ];
        for record in records {
            let bytes = record.encode();
            assert_eq!(MetadataRecord::decode(&bytes).unwrap(), record);
            for len in 0..bytes.len() {
                assert!(MetadataRecord::decode(&bytes[..len]).is_err(), "{record:?} cut to {len}");
            }
        }
    }

    /// Topic records use version 0 whenever possible, so that older releases can read them.
    #[test]
    fn topic_uses_version_0_while_replica_ids_are_consecutive() {
        let version = |topic: &TopicInfo| MetadataRecord::Topic(topic.clone()).encode()[2..4].to_vec();
        let mut topic = topic("a", 5, 9);
        assert_eq!(version(&topic), [0, 0]);
        topic.partitions.push(vec![1, 2]);
        topic.replicas.push(vec![ReplicaId(15), ReplicaId(16)]);
        assert_eq!(version(&topic), [0, 0], "no topic was created in between");
        topic.replicas[3] = vec![ReplicaId(25), ReplicaId(26)];
        assert_eq!(version(&topic), [0, 1]);
    }

    #[test]
    fn replica_ids_are_never_reused() {
        let mut image = MetadataImage::default();
        let first = image.next_replica();
        image.apply(MetadataRecord::Topic(topic("a", 5, first)));
        let a = Arc::clone(&image.topics["a"]);
        assert_eq!(a.replica(0, 1), Some(ReplicaId(first)));
        assert_eq!(a.replica(1, 1), Some(ReplicaId(first + 3)));
        assert_eq!(a.replica(2, 3), Some(ReplicaId(first + 5)));
        assert_eq!(a.replica(2, 2), None);
        assert_eq!(a.replica(3, 1), None);
        assert_eq!(
            a.placed_on(1).collect::<Vec<_>>(),
            [(0, ReplicaId(first)), (1, ReplicaId(first + 3)), (2, ReplicaId(first + 4))]
        );
        image.apply(MetadataRecord::TopicDeleted { id: a.id });
        assert!(image.topics.is_empty() && image.topics_by_id.is_empty());
        assert_eq!(image.next_replica(), first + 6);
        assert!(
            image.is_replica_id_allocated(ReplicaId(first + 5))
                && !image.is_replica_id_allocated(ReplicaId(first + 6))
        );
    }

    #[test]
    fn a_log_is_rewritten_when_it_is_long() {
        let mut image = MetadataImage::default();
        assert!(!image.wants_rewrite(0));
        image.next_offset = 10_100;
        assert!(image.wants_rewrite(0) && !image.wants_rewrite(9_000));
    }

    #[test]
    fn names_collide_by_dot_and_underscore() {
        let mut image = MetadataImage::default();
        image.apply(MetadataRecord::Topic(topic("a.b", 5, 1)));
        assert_eq!(image.colliding("a_b").map(|topic| &*topic.name), Some("a.b"));
        assert!(image.colliding("a.b").is_none(), "the same name is no collision");
        assert!(image.colliding("ab").is_none());
        image.apply(MetadataRecord::TopicDeleted { id: Uuid::from_u128(5) });
        assert!(image.colliding("a_b").is_none());
    }

    /// Dynamic broker configs apply to topics without overrides. Per-broker values take precedence over cluster-wide
    /// ones.
    #[test]
    fn settings_of_brokers_are_defaults_of_topics() {
        let mut image = MetadataImage::default();
        let own = LogConfig { retention_bytes: Some(7), ..LogConfig::default() };
        assert_eq!(image.log_defaults(1, &own), own);
        let mut set = |broker, value: Option<&str>| {
            let configs = value.map(|value| ("log.retention.ms".to_owned(), value.to_owned()));
            image.apply(MetadataRecord::BrokerConfigs { broker, configs: configs.into_iter().collect() });
            (image.log_defaults(1, &own).retention_ms, image.log_defaults(2, &own).retention_ms)
        };
        assert_eq!(set(None, Some("1000")), (Some(1000), Some(1000)));
        assert_eq!(set(Some(1), Some("-1")), (None, Some(1000)));
        assert_eq!(set(Some(1), None), (Some(1000), Some(1000)));
        assert_eq!(set(None, None), (own.retention_ms, own.retention_ms));
        assert_eq!(image.log_defaults(1, &own), own);
    }

    /// A change that users can make to the metadata.
    #[derive(Clone, Debug)]
    enum Change {
        Create(&'static str, Vec<Vec<i32>>),
        Delete(sample::Index),
        Grow(sample::Index, Vec<Vec<i32>>),
        Alter(sample::Index, Configs),
        Brokers(Option<i32>, Configs),
        Catalog(sample::Index, String, Option<String>),
        Definition(String, Option<String>),
        ProducerIds,
    }

    fn changes() -> impl Strategy<Value = Vec<Change>> {
        let placements = || vec(sample::subsequence(vec![1, 2, 3], 1..=3), 1..4);
        let configs = || {
            let name = sample::select(vec!["retention.ms", "retention.bytes", "log.retention.ms"]);
            vec((name.prop_map(str::to_owned), "[0-9]{1,3}"), 0..3)
                .prop_map(|configs| configs.into_iter().collect::<Configs>())
        };
        let name = sample::select(vec!["a", "a.b", "a_b", "c.d_e", "c_d.e", "f"]);
        let index = any::<sample::Index>;
        vec(
            prop_oneof![
                4 => (name, placements()).prop_map(|(name, placed)| Change::Create(name, placed)),
                2 => index().prop_map(Change::Delete),
                2 => (index(), placements()).prop_map(|(topic, placed)| Change::Grow(topic, placed)),
                1 => (index(), configs()).prop_map(|(topic, configs)| Change::Alter(topic, configs)),
                1 => (option::of(1..3), configs()).prop_map(|(broker, configs)| Change::Brokers(broker, configs)),
                2 => (index(), "[ab]", option::of("[0-9]")).prop_map(|(topic, name, value)| Change::Catalog(topic, name, value)),
                2 => ("[ab]", option::of("[0-9]")).prop_map(|(key, value)| Change::Definition(key, value)),
                1 => Just(Change::ProducerIds),
            ],
            0..40,
        )
    }

    /// The record that makes the change; `None` if there is nothing to change.
    fn planned(image: &MetadataImage, change: Change, id: u128) -> Option<MetadataRecord> {
        let pick = |index: sample::Index| {
            let topics: Vec<_> = image.topics.values().cloned().collect();
            (!topics.is_empty()).then(|| (**index.get(&topics)).clone())
        };
        Some(match change {
            Change::Create(name, partitions) => {
                if image.topics.contains_key(name) || image.colliding(name).is_some() {
                    return None;
                }
                let replicas = image.number(&partitions);
                let (name, id) = (Arc::from(name), Uuid::from_u128(id));
                let (configs, moves) = (Configs::new(), Moves::default());
                MetadataRecord::Topic(TopicInfo { name, id, partitions, replicas, configs, moves })
            }
            Change::Delete(index) => MetadataRecord::TopicDeleted { id: pick(index)?.id },
            Change::Grow(index, added) => {
                let mut topic = pick(index)?;
                topic.replicas.extend(image.number(&added));
                topic.partitions.extend(added);
                MetadataRecord::Topic(topic)
            }
            Change::Alter(index, configs) => MetadataRecord::Topic(TopicInfo { configs, ..pick(index)? }),
            Change::Brokers(broker, configs) => MetadataRecord::BrokerConfigs { broker, configs },
            Change::Catalog(index, name, value) => {
                MetadataRecord::CatalogEntry { topic: pick(index)?.id, name, value: value.map(Bytes::from) }
            }
            Change::Definition(key, value) => {
                MetadataRecord::Definition { key: key.into(), value: value.map(Bytes::from) }
            }
            Change::ProducerIds => {
                MetadataRecord::ProducerIds { next: image.next_producer_id + PRODUCER_ID_BLOCK }
            }
        })
    }

    /// The image of a node that reads these records from its log.
    fn replayed(records: &[MetadataRecord]) -> MetadataImage {
        let mut image = MetadataImage::default();
        for record in records {
            image.apply(MetadataRecord::decode(&record.encode()).unwrap());
        }
        image
    }

    proptest! {
        /// No sequence of changes allocates a replica ID twice, and the name collision index agrees with a full scan.
        #[test]
        fn any_changes_read_the_same_from_the_log_and_from_its_rewrite(changes in changes()) {
            let (mut image, mut log) = (MetadataImage::default(), Vec::new());
            let mut allocated = HashSet::new();
            for (id, change) in changes.into_iter().enumerate() {
                let Some(record) = planned(&image, change, id as u128) else { continue };
                let before = image.clone();
                image.apply(record.clone());
                log.push(record);
                for topic in image.topics.values() {
                    let known = before.topics_by_id.get(&topic.id).map_or(0, |known| known.replicas.len());
                    for replica in topic.replicas[known..].iter().flatten() {
                        prop_assert!(allocated.insert(*replica), "{replica:?} was already allocated");
                        prop_assert!(image.is_replica_id_allocated(*replica) && !before.is_replica_id_allocated(*replica));
                    }
                }
            }
            prop_assert!(image.catalog.iter().all(|(topic, ..)| image.topics_by_id.contains_key(&topic)));
            prop_assert_eq!(&replayed(&log), &image);
            prop_assert_eq!(&replayed(&image.to_records()), &image);
            // Compaction appends the whole image to the metadata log, so replaying the old and the appended records
            // must give the same image.
            log.extend(image.to_records());
            prop_assert_eq!(&replayed(&log), &image);
            for name in ["a", "a.b", "a_b", "c.d_e", "c_d.e", "c.d.e", "f"] {
                let collides = |topic: &&Arc<TopicInfo>| {
                    *topic.name != *name && topic.name.replace('.', "_") == name.replace('.', "_")
                };
                prop_assert_eq!(image.colliding(name), image.topics.values().find(collides));
            }
        }

        /// On arbitrary input the parser neither panics nor allocates for a count that exceeds the input.
        #[test]
        fn parser_handles_arbitrary_bytes(
            kind in prop_oneof![0..10_u16, Just(17)],
            version in 0..4_u16,
            body in vec(prop_oneof![4 => Just(0), 2 => 0..4_u8, 1 => any::<u8>()], 0..200),
        ) {
            let bytes = [&kind.to_be_bytes()[..], &version.to_be_bytes(), &body].concat();
            if let Ok(record) = MetadataRecord::decode(&bytes) {
                prop_assert_eq!(MetadataRecord::decode(&record.encode()).unwrap(), record);
            }
        }
    }
}
