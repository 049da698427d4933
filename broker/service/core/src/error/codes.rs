//! Maps the errors of the storage, replication and group crates to Kafka error codes.

use alluvium_protocol::ErrorCode;
use consumer_groups::{GroupError, transactions::TransactionError};
use log_store::{batch::BatchError, config::MirrorState};
use replication::{
    ReplicationError,
    metadata::{MetadataError, access::acl::ResourceType},
};

pub trait HasErrorCode {
    fn code(&self) -> ErrorCode;
}

impl HasErrorCode for ReplicationError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::NotLeader
            | Self::Stopping
            | Self::Rejected(_)
            | Self::Removed(_)
            | Self::Suspect(_)
            | Self::OtherBucket => ErrorCode::NotLeaderOrFollower,
            Self::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Self::Mirrored(MirrorState::Mirroring) | Self::Returned => ErrorCode::PolicyViolation,
            Self::NotEnoughReplicas | Self::Mirrored(_) => ErrorCode::NotEnoughReplicas,
            Self::OutOfOrderSequence { .. } => ErrorCode::OutOfOrderSequenceNumber,
            Self::DuplicateSequence { .. } => ErrorCode::DuplicateSequenceNumber,
            Self::ProducerFenced { .. } => ErrorCode::InvalidProducerEpoch,
            Self::SequenceReused { .. } => ErrorCode::UnknownProducerId,
            Self::NotInTransaction { .. } => ErrorCode::InvalidTxnState,
            Self::CoordinatorFenced { .. } => ErrorCode::TransactionCoordinatorFenced,
            Self::Storage(_) | Self::DiskFull { .. } | Self::Bucket(_) => ErrorCode::KafkaStorageError,
            Self::TopicDeleted => ErrorCode::UnknownTopicOrPartition,
            Self::BatchTooLarge { .. } => ErrorCode::MessageTooLarge,
            Self::Precondition { code, .. } => {
                ErrorCode::from_number(*code).unwrap_or(ErrorCode::InvalidRecord)
            }
        }
    }
}

impl HasErrorCode for BatchError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Length { .. } | Self::Crc { .. } => ErrorCode::CorruptMessage,
            // As in Kafka, an unknown magic byte is CORRUPT_MESSAGE, while an old message format is INVALID_RECORD.
            Self::UnsupportedMagic { magic } if !(0..=2).contains(magic) => ErrorCode::CorruptMessage,
            Self::TooLarge { .. } => ErrorCode::MessageTooLarge,
            Self::LargerThanSegment { .. } => ErrorCode::RecordListTooLarge,
            Self::Transactional { has_producer: true } => ErrorCode::TransactionalIdAuthorizationFailed,
            Self::ZstdUnsupported => ErrorCode::UnsupportedCompressionType,
            Self::TimestampOverflow { .. } => ErrorCode::InvalidTimestamp,
            Self::Rejected(records) if records.iter().any(|record| record.reason.is_timestamp()) => {
                ErrorCode::InvalidTimestamp
            }
            Self::Truncated { .. }
            | Self::UnsupportedMagic { .. }
            | Self::TrailingBytes { .. }
            | Self::Empty
            | Self::BaseOffset { .. }
            | Self::OffsetRange { .. }
            | Self::Control
            | Self::Producer { .. }
            | Self::Transactional { has_producer: false }
            | Self::Compression(_)
            | Self::Record(_)
            | Self::RecordCount { .. }
            | Self::OffsetDeltas
            | Self::Rejected(_) => ErrorCode::InvalidRecord,
        }
    }
}

impl HasErrorCode for GroupError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::InvalidGroupId => ErrorCode::InvalidGroupId,
            Self::InvalidSessionTimeout { .. } => ErrorCode::InvalidSessionTimeout,
            Self::MemberIdRequired { .. } => ErrorCode::MemberIdRequired,
            Self::UnknownMember => ErrorCode::UnknownMemberId,
            Self::FencedInstance => ErrorCode::FencedInstanceId,
            Self::IllegalGeneration { .. } => ErrorCode::IllegalGeneration,
            Self::InconsistentProtocol => ErrorCode::InconsistentGroupProtocol,
            Self::RebalanceInProgress => ErrorCode::RebalanceInProgress,
            Self::GroupFull { .. } => ErrorCode::GroupMaxSizeReached,
            Self::GroupNotFound => ErrorCode::GroupIdNotFound,
            Self::NonEmptyGroup => ErrorCode::NonEmptyGroup,
            Self::SubscribedToTopic => ErrorCode::GroupSubscribedToTopic,
            Self::OffsetMetadataTooLarge { .. } => ErrorCode::OffsetMetadataTooLarge,
            Self::CommitTooLarge { .. } => ErrorCode::InvalidCommitOffsetSize,
            Self::GroupTooLarge { .. } => ErrorCode::UnknownServerError,
            Self::OtherKind => ErrorCode::GroupIdNotFound,
            Self::FencedEpoch => ErrorCode::FencedMemberEpoch,
            Self::UnreleasedInstance => ErrorCode::UnreleasedInstanceId,
            Self::StaleEpoch => ErrorCode::StaleMemberEpoch,
            Self::OldCommit => ErrorCode::UnsupportedVersion,
            Self::FencedLeader => ErrorCode::FencedLeaderEpoch,
            Self::FencedProgress => ErrorCode::FencedStateEpoch,
            Self::NotLocked => ErrorCode::InvalidRecordState,
            Self::NotDelivered => ErrorCode::InvalidRequest,
            Self::Loading => ErrorCode::CoordinatorLoadInProgress,
            Self::NotCoordinator => ErrorCode::NotCoordinator,
            Self::NotAvailable => ErrorCode::CoordinatorNotAvailable,
        }
    }
}

impl HasErrorCode for TransactionError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::EmptyId => ErrorCode::InvalidRequest,
            Self::InvalidTimeout { .. } => ErrorCode::InvalidTransactionTimeout,
            Self::OtherProducer => ErrorCode::InvalidProducerIdMapping,
            Self::Fenced => ErrorCode::ProducerFenced,
            Self::Ending => ErrorCode::ConcurrentTransactions,
            Self::InvalidState => ErrorCode::InvalidTxnState,
            Self::Loading => ErrorCode::CoordinatorLoadInProgress,
            Self::NotCoordinator => ErrorCode::NotCoordinator,
            Self::NotAvailable => ErrorCode::CoordinatorNotAvailable,
        }
    }
}

impl HasErrorCode for MetadataError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::TopicExists(_) => ErrorCode::TopicAlreadyExists,
            Self::NameCollision(..) => ErrorCode::InvalidTopicException,
            Self::UnknownTopic => ErrorCode::UnknownTopicOrPartition,
            Self::ReplicationFactor { .. } => ErrorCode::InvalidReplicationFactor,
            Self::PartitionCount { .. } => ErrorCode::InvalidPartitions,
            Self::Feature(_) | Self::FeatureUnconfirmed(_) => ErrorCode::InvalidUpdateVersion,
            Self::Limit(_) | Self::Protected(_) => ErrorCode::PolicyViolation,
            Self::Assignment(_) => ErrorCode::InvalidReplicaAssignment,
            Self::NotReassigning => ErrorCode::NoReassignmentInProgress,
            Self::Rejected { code, .. } => {
                ErrorCode::from_number(*code).unwrap_or(ErrorCode::UnknownServerError)
            }
            Self::Replication(error) => error.code(),
        }
    }
}

/// Maps a resource type to its authorization error.
impl HasErrorCode for ResourceType {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Topic => ErrorCode::TopicAuthorizationFailed,
            Self::Group => ErrorCode::GroupAuthorizationFailed,
            Self::Cluster => ErrorCode::ClusterAuthorizationFailed,
            Self::TransactionalId => ErrorCode::TransactionalIdAuthorizationFailed,
            Self::DelegationToken | Self::User => ErrorCode::DelegationTokenAuthorizationFailed,
        }
    }
}
