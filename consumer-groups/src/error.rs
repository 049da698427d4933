//! Coordinator errors. The broker maps each variant to a Kafka error code.

use std::sync::Arc;

/// An error from the group coordinator, or from the broker code that runs it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// INVALID_GROUP_ID: the group ID is null, or empty where one is required.
    #[error("the group id is invalid")]
    InvalidGroupId,
    /// INVALID_SESSION_TIMEOUT: outside the configured range.
    #[error("session timeout {timeout_ms} ms is outside of {min_ms}..={max_ms}")]
    InvalidSessionTimeout {
        /// The requested timeout.
        timeout_ms: i32,
        /// `group.min.session.timeout.ms`.
        min_ms: i32,
        /// `group.max.session.timeout.ms`.
        max_ms: i32,
    },
    /// MEMBER_ID_REQUIRED: the client must rejoin with this member ID (KIP-394).
    #[error("join again as {member_id}")]
    MemberIdRequired {
        /// The ID generated for the member.
        member_id: Arc<str>,
    },
    /// UNKNOWN_MEMBER_ID: the group or the member does not exist.
    #[error("the coordinator does not know this member")]
    UnknownMember,
    /// FENCED_INSTANCE_ID: another member took over this group instance ID (KIP-345).
    #[error("another member uses this group instance id")]
    FencedInstance,
    /// ILLEGAL_GENERATION: not the group's current generation.
    #[error("generation {generation} is not the current one")]
    IllegalGeneration {
        /// The generation in the request.
        generation: i32,
    },
    /// INCONSISTENT_GROUP_PROTOCOL: the protocol type differs from the group's, or no protocol is common to all
    /// members.
    #[error("the member's protocols do not fit the group's")]
    InconsistentProtocol,
    /// REBALANCE_IN_PROGRESS: the member must rejoin.
    #[error("the group is rebalancing")]
    RebalanceInProgress,
    /// GROUP_MAX_SIZE_REACHED: the group already has `group.max.size` members.
    #[error("the group holds its maximum of {max_size} members")]
    GroupFull {
        /// `group.max.size`.
        max_size: usize,
    },
    /// Maps to GROUP_ID_NOT_FOUND.
    #[error("no such group")]
    GroupNotFound,
    /// Maps to GROUP_SUBSCRIBED_TO_TOPIC.
    #[error("members of the group read this topic")]
    SubscribedToTopic,
    /// NON_EMPTY_GROUP: the group still has members.
    #[error("the group is not empty")]
    NonEmptyGroup,
    /// OFFSET_METADATA_TOO_LARGE: the commit's metadata string is too long.
    #[error("commit metadata of {bytes} bytes is longer than {max_bytes}")]
    OffsetMetadataTooLarge {
        bytes: usize,
        /// `offset.metadata.max.bytes`.
        max_bytes: usize,
    },
    /// INVALID_COMMIT_OFFSET_SIZE: the total size of the commit's records exceeds the limit.
    #[error("a commit of {bytes} bytes is larger than {max_bytes}")]
    CommitTooLarge { bytes: usize, max_bytes: usize },
    /// UNKNOWN_SERVER_ERROR, as in Kafka: the group's state exceeds the maximum record size.
    #[error("the group's state of {bytes} bytes is larger than a record may be")]
    GroupTooLarge { bytes: usize },
    /// GROUP_ID_NOT_FOUND: the ID belongs to a group of a different type.
    #[error("a group of a different type has this ID")]
    OtherKind,
    /// FENCED_MEMBER_EPOCH: the member must abandon its partitions and rejoin.
    #[error("the member epoch is fenced; the member must abandon its partitions and rejoin")]
    FencedEpoch,
    /// UNRELEASED_INSTANCE_ID: the member with this group instance ID has not left.
    #[error("the member with this group instance id has not left")]
    UnreleasedInstance,
    /// Maps to STALE_MEMBER_EPOCH.
    #[error("the member epoch is stale")]
    StaleEpoch,
    /// UNSUPPORTED_VERSION: consumer group members must use OffsetCommit v9 or later.
    #[error("consumer group members must use OffsetCommit version 9 or later")]
    OldCommit,
    /// FENCED_LEADER_EPOCH: a newer partition leader has loaded the share partition.
    #[error("a newer partition leader has loaded the queue")]
    FencedLeader,
    /// FENCED_STATE_EPOCH: the share partition was reset, deleted or reloaded.
    #[error("the queue was reset, deleted or reloaded")]
    FencedProgress,
    /// INVALID_RECORD_STATE: this consumer does not hold the record's acquisition lock, which may have expired.
    #[error("the record is not locked by this consumer; its lock may have expired")]
    NotLocked,
    /// INVALID_REQUEST: the queue has not delivered this record yet.
    #[error("the queue has not delivered this record yet")]
    NotDelivered,
    /// COORDINATOR_LOAD_IN_PROGRESS: the coordinator is still replaying its partition.
    #[error("the coordinator is loading")]
    Loading,
    /// Maps to NOT_COORDINATOR.
    #[error("this node is not the group's coordinator")]
    NotCoordinator,
    /// Maps to COORDINATOR_NOT_AVAILABLE.
    #[error("the coordinator is not available")]
    NotAvailable,
}

/// Failure to decode a record of `__consumer_offsets`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The data ends before its last field.
    #[error("{what} is truncated at byte {position}")]
    Truncated {
        /// Describes the key or value being decoded.
        what: &'static str,
        position: usize,
    },
    /// A string is not UTF-8, or is null where it must not be.
    #[error("{what} holds an invalid string at byte {position}")]
    InvalidString {
        /// Describes the key or value being decoded.
        what: &'static str,
        position: usize,
    },
    /// A member id or an instance id occurs twice.
    #[error("{what} holds '{id}' twice")]
    Duplicate {
        /// Describes the value being decoded.
        what: &'static str,
        /// The duplicated member ID or instance ID.
        id: Arc<str>,
    },
    /// The record's format version is newer than this broker supports.
    #[error("version {version} of {what} is not known")]
    UnknownVersion {
        /// Describes the value being decoded.
        what: &'static str,
        version: i16,
    },
}
