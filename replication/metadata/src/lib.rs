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
//! This crate knows neither Raft nor the network: `replication` holds the log and the current image, and makes changes.
//! [`access`] has users, ACLs and quotas, [`catalog`] schedules,
//! [`definitions`] the objects of AMQP, [`mirrors`] the state of mirrors, [`erasures`] the records that are being erased,
//! and [`features`] the feature levels.

pub mod access;
mod archive;
mod broker;
pub mod catalog;
pub mod cluster_id;
pub mod definitions;
pub mod delta;
pub mod erasures;
mod error;
pub mod features;
mod image;
pub mod mirrors;
mod node_id;
pub mod node_settings;
pub mod producer_ids;
pub mod record;
mod replay;
mod replica_counts;
mod rewrite;
pub mod stated;
#[cfg(test)]
mod tests;
pub mod tombstones;
mod topic;

use std::{collections::BTreeMap, ops::Range};

use log_store::{ReplicaId, Threshold};
use uuid::Uuid;

pub use self::{
    archive::{ArchiveInfo, UndeleteStage, Undeleted},
    broker::{BrokerInfo, Gone, PeerInfo},
    error::{InvalidChange, UnreadableLog},
    image::MetadataImage,
    node_id::NodeId,
    record::MetadataRecord,
    replay::slice_bytes,
    topic::{Moves, NewTopic, TopicInfo},
};

/// The metadata topic's name, which also names its directory.
pub const METADATA_TOPIC: &str = "__cluster_metadata";
/// The metadata topic's ID, the same as in Kafka.
pub const METADATA_TOPIC_ID: Uuid = Uuid::from_u128(1);
/// The metadata replica ID of a standalone node. A cluster's initial voters are numbered from 1.
pub const METADATA_REPLICA: ReplicaId = ReplicaId(1);
/// The ID range reserved for metadata replicas.
pub const METADATA_REPLICAS: Range<u64> = 1..FIRST_REPLICA;
/// The first replica ID for ordinary partitions.
const FIRST_REPLICA: u64 = 1 << 20;
/// The metadata log is compacted once it has at least this many records, most of them obsolete.
pub const REWRITE_RECORDS: Threshold<usize> = Threshold::new("metadata rewrite records", 1..=10_000);
/// The maximum number of records in a batch of a rewrite, or of another large change.
pub const REWRITE_BATCH: Threshold<usize> = Threshold::new("metadata rewrite batch", 1..=500);
/// Number of bytes of the log to read at a time.
pub const READ_CHUNK_BYTES: Threshold<usize> = Threshold::new("metadata read", 1..=1 << 20);
/// Number of producer IDs allocated per record.
pub const PRODUCER_ID_BLOCK: i64 = 1000;
/// Placeholder for a node that has no metadata replica ID yet.
pub const NO_REPLICA: ReplicaId = ReplicaId(0);
/// The default replication factor.
pub const STANDARD_REPLICATION_FACTOR: usize = 3;
/// The replication factor that tolerates two failures.
pub const WIDE_REPLICATION_FACTOR: usize = 5;

/// A group has this setting if its settings are those of a queue whose topic has been deleted.
pub const QUEUE_ENDED: &str = "internal.queue.ended";

/// Config values keyed by their Kafka names.
pub type Configs = BTreeMap<String, String>;

/// Two nodes' clocks agree if they differ by no more than this. Heartbeats measure the difference to within a second.
pub const CLOCK_TOLERANCE_MS: i64 = 2000;
