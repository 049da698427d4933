//! The errors of metadata changes.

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
