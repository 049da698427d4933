//! The crate `metadata`, and the error of a change, which can also fail in the metadata's Raft group.
//!
//! `context::metadata_store` holds the log and the current image, and `controller` makes changes.

pub use ::metadata::*;

use crate::ReplicationError;

/// The stored state of mirrors, and its changes.
pub mod mirrors {
    use std::sync::Arc;

    pub use ::metadata::mirrors::*;

    use super::{MetadataError, MetadataImage};

    /// Derives a change from the controller's current image.
    pub type MirrorPlan = Box<dyn FnOnce(&Arc<MetadataImage>) -> Result<MirrorEdits, MetadataError> + Send>;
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
