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
//! Read `topic` and `image` first. `record` has the format, `replay` reads the log, and `rewrite` compacts it.
//! `context::metadata_store` holds the log and the current image, and `controller` makes changes.
//! [`access`] has users, ACLs and quotas, [`catalog`] schedules,
//! [`definitions`] the objects of AMQP, [`mirrors`] the state of mirrors, and [`features`] the feature levels.

pub mod access;
mod archive;
mod broker;
pub mod catalog;
pub(crate) mod cluster_id;
pub mod definitions;
pub(crate) mod delta;
mod error;
pub mod features;
mod image;
pub mod mirrors;
pub(crate) mod node_settings;
pub(crate) mod producer_ids;
pub(crate) mod record;
mod replay;
mod replica_counts;
mod rewrite;
#[cfg(test)]
mod tests;
mod tombstones;
mod topic;

use std::{collections::BTreeMap, ops::Range};

use log_store::{ReplicaId, Threshold};
use uuid::Uuid;

pub use self::{
    archive::ArchiveInfo,
    broker::{BrokerInfo, PeerInfo},
    error::{InvalidChange, UnreadableLog},
    image::MetadataImage,
    topic::{NewTopic, TopicInfo},
};
pub(crate) use self::{broker::Gone, record::MetadataRecord, replay::slice_bytes, topic::Moves};
use crate::ReplicationError;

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
/// The maximum number of records in a batch of a rewrite, or of another large change.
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

/// A group has this setting if its settings are those of a queue whose topic has been deleted.
pub const QUEUE_ENDED: &str = "internal.queue.ended";

/// Config values keyed by their Kafka names.
pub type Configs = BTreeMap<String, String>;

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
    #[error("{}", InvalidChange::Protected(.0.clone()))]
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
    Replication(#[from] ReplicationError),
}

impl From<InvalidChange> for MetadataError {
    fn from(error: InvalidChange) -> Self {
        match error {
            InvalidChange::Protected(topic) => Self::Protected(topic),
            InvalidChange::Limit(reason) => Self::Limit(reason),
            InvalidChange::Feature(reason) => Self::Feature(reason),
            InvalidChange::FeatureUnconfirmed(reason) => Self::FeatureUnconfirmed(reason),
        }
    }
}

impl From<UnreadableLog> for ReplicationError {
    fn from(error: UnreadableLog) -> Self {
        Self::Storage(error.reason)
    }
}
