//! Replication errors.

use log_store::{LogStoreError, config::MirrorState};

/// A replication error. The broker maps each variant to a Kafka error code.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReplicationError {
    /// This replica is not the leader, is not ready yet, or lost leadership before the batch was committed.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The offset is outside of the log.
    #[error("offset {offset} is outside of {start}..={end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// Log start.
        start: i64,
        /// High watermark.
        end: i64,
    },
    /// Not enough live replicas for `min.insync.replicas`; nothing was appended.
    #[error("not enough replicas")]
    NotEnoughReplicas,
    /// The sequence does not follow the producer's last one.
    #[error("sequence {sequence} of producer {producer} is out of order, expected {expected}")]
    OutOfOrderSequence {
        producer: i64,
        /// The sequence number received.
        sequence: i32,
        expected: i32,
    },
    /// A transaction uses sequence numbers of an earlier one. Unlike `OutOfOrderSequence`, this is not fatal to librdkafka.
    #[error("producer {producer} has used sequence {sequence} in an earlier transaction: abort this one")]
    SequenceReused { producer: i64, sequence: i32 },
    /// The batch was appended before, but its offset is no longer known. Producers take this as success.
    #[error("sequence {sequence} of producer {producer} was already appended")]
    DuplicateSequence { producer: i64, sequence: i32 },
    /// The producer epoch is stale.
    #[error("epoch {epoch} of producer {producer} is fenced by {current}")]
    ProducerFenced {
        producer: i64,
        /// The epoch received.
        epoch: i16,
        /// The latest known epoch.
        current: i16,
    },
    /// Either the producer has no open transaction in this partition, or the batch is not part of the transaction that
    /// is open.
    #[error("the batch does not belong to an open transaction of producer {producer} in this partition")]
    NotInTransaction { producer: i64 },
    /// A transaction coordinator with a newer epoch has ended the transaction.
    #[error("epoch {epoch} of the transaction's coordinator is fenced by {current}")]
    CoordinatorFenced {
        /// The coordinator epoch received.
        epoch: i32,
        /// The latest known coordinator epoch.
        current: i32,
    },
    /// The partition's storage failed, is full, or is corrupt.
    #[error("storage: {0}")]
    Storage(String),
    /// A fault of tiered storage. It says nothing about the replica.
    #[error("bucket: {0}")]
    Bucket(String),
    /// The disk is nearly full, so appends are rejected.
    #[error("the data disk is nearly full: nothing is appended until {wanted} bytes are free")]
    DiskFull {
        /// Free bytes required to resume appends.
        wanted: u64,
    },
    /// The topic is deleted.
    #[error("the topic is deleted")]
    TopicDeleted,
    /// The batch does not fit into a file of the write-ahead log.
    #[error("a batch of {bytes} bytes does not fit into the write-ahead log's files, the limit is {limit}")]
    BatchTooLarge {
        /// The batch size.
        bytes: usize,
        /// The maximum batch size.
        limit: usize,
    },
    /// The broker checked the batch against the partition's contents, and did not append it.
    #[error("{reason}")]
    Precondition {
        /// The Kafka error code for the producer.
        code: i16,
        reason: String,
    },
    /// Only the topic's mirror may change it. The error is final in [`MirrorState::Mirroring`].
    #[error("{}", match .0 {
        MirrorState::Mirroring => "the topic is a read-only copy: 'alluvium mirror promote' or 'failover' makes it writable",
        MirrorState::Promoting | MirrorState::Stopping => "the topic is a copy that is about to become writable",
    })]
    Mirrored(MirrorState),
    /// The topic has a `ReturnState`.
    #[error(
        "the topic is read-only, because it returns to the source of its mirror: write there, or run 'alluvium mirror return --cancel'"
    )]
    Returned,
    /// The cluster rejected this node.
    #[error("{0}")]
    Rejected(String),
    /// This node's data directory has left the cluster for good.
    #[error("{0}")]
    Removed(String),
    /// This node lost acknowledged writes and must restart to get new replicas.
    #[error("{0}")]
    Suspect(String),
    #[error("the node must start again, with the cluster's bucket")]
    OtherBucket,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

impl From<LogStoreError> for ReplicationError {
    fn from(error: LogStoreError) -> Self {
        match error {
            LogStoreError::OffsetOutOfRange { offset, start, end } => {
                Self::OffsetOutOfRange { offset, start, end }
            }
            other => Self::Storage(other.to_string()),
        }
    }
}
