//! Coordinator requests and responses, independent of protocol version.
//!
//! The broker converts Kafka requests to these types, and fills in the fields that older request versions lack. A
//! missing rebalance timeout defaults to the session timeout, and an old LeaveGroup gets a list of one member. Many
//! strings and byte arrays live as long as the group, so they are copied out of the request frame.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use uuid::Uuid;

use crate::{GroupError, Producer, State, transactions::Partitions};

/// Correlates a response with its request. Chosen by the caller; unique among pending requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token(pub u64);

#[derive(Clone, Debug)]
pub enum Request {
    JoinGroup(JoinGroup),
    SyncGroup(SyncGroup),
    Heartbeat(Heartbeat),
    LeaveGroup(LeaveGroup),
    OffsetCommit(OffsetCommit),
    /// TxnOffsetCommit. The offsets take effect when the transaction commits.
    TransactionalCommit(OffsetCommit, Producer),
    OffsetFetch(OffsetFetch),
    DescribeGroup(Arc<str>),
    ListGroups(ListGroups),
    /// Deletes an empty group and its offsets.
    DeleteGroup(Arc<str>),
    OffsetDelete(OffsetDelete),
}

/// Each variant is the response to the [`Request`] variant of the same name.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    JoinGroup(Result<JoinedGroup, GroupError>),
    SyncGroup(Result<SyncedGroup, GroupError>),
    Heartbeat(Result<(), GroupError>),
    /// One result per member, in request order.
    LeaveGroup(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// One result per partition, in request order. Also used for transactional commits.
    OffsetCommit(Result<Vec<Result<(), GroupError>>, GroupError>),
    /// The first field holds the committed offsets, and omits partitions that have none. The second lists the
    /// partitions with pending transactional offsets, if the request asked for them.
    OffsetFetch(OffsetsByTopic, Partitions),
    /// `None` if the group does not exist.
    DescribeGroup(Option<GroupDescription>),
    ListGroups(Vec<ListedGroup>),
    DeleteGroup(Result<(), GroupError>),
    /// One result per partition, in request order.
    OffsetDelete(Result<Vec<Result<(), GroupError>>, GroupError>),
}

#[derive(Clone, Debug)]
pub struct JoinGroup {
    pub group_id: Arc<str>,
    /// The member's id; empty on its first join.
    pub member_id: Arc<str>,
    /// The `group.instance.id` of a static member (KIP-345).
    pub instance_id: Option<Arc<str>>,
    /// Used as the prefix of a generated member ID.
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    /// A member that sends no heartbeat for this long is removed.
    pub session_timeout_ms: i32,
    /// How long the other members wait for this one to rejoin.
    pub rebalance_timeout_ms: i32,
    /// For example `consumer` or `connect`.
    pub protocol_type: Arc<str>,
    /// (name, metadata) pairs, in order of preference.
    pub protocols: Vec<(Arc<str>, Bytes)>,
    /// JoinGroup v4+: a dynamic member without an ID gets MEMBER_ID_REQUIRED and must rejoin with the assigned ID
    /// (KIP-394).
    pub requires_known_member_id: bool,
    /// JoinGroup v9+: the client supports `skip_assignment` (KIP-814).
    pub supports_skip_assignment: bool,
    /// The client-supplied reason for joining (KIP-800).
    pub reason: Option<Arc<str>>,
}

/// A successful JoinGroup response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedGroup {
    pub generation: i32,
    pub protocol_type: Option<Arc<str>>,
    pub protocol: Option<Arc<str>>,
    /// The leader's member id.
    pub leader: Arc<str>,
    /// Tells the leader to skip computing the assignment (JoinGroup v9+).
    pub skip_assignment: bool,
    /// The ID of the member that sent the request.
    pub member_id: Arc<str>,
    /// All members of the group if the response goes to the group leader; otherwise empty.
    pub members: Vec<JoinedMember>,
}

/// A member entry in the leader's JoinGroup response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    /// The member's metadata for the selected protocol.
    pub metadata: Bytes,
}

#[derive(Clone, Debug)]
pub struct SyncGroup {
    pub group_id: Arc<str>,
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    pub generation: i32,
    /// SyncGroup v5+: the protocol type that the member expects.
    pub protocol_type: Option<Arc<str>>,
    /// SyncGroup v5+: the protocol that the member expects.
    pub protocol: Option<Arc<str>>,
    /// (member ID, assignment) pairs; only the leader sends them.
    pub assignments: Vec<(Arc<str>, Bytes)>,
}

/// A successful SyncGroup response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncedGroup {
    pub protocol_type: Option<Arc<str>>,
    pub protocol: Option<Arc<str>>,
    pub assignment: Bytes,
}

#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub group_id: Arc<str>,
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    pub generation: i32,
}

#[derive(Clone, Debug)]
pub struct LeaveGroup {
    pub group_id: Arc<str>,
    pub members: Vec<LeavingMember>,
}

/// A member that is leaving, or that an administrator is removing.
#[derive(Clone, Debug)]
pub struct LeavingMember {
    /// May be empty to identify a static member by its instance ID alone.
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    /// The client-supplied reason for leaving (KIP-800).
    pub reason: Option<Arc<str>>,
}

/// An OffsetCommit request. The caller has already rejected unknown topics and partitions.
#[derive(Clone, Debug)]
pub struct OffsetCommit {
    pub group_id: Arc<str>,
    /// Empty for standalone consumers, which commit offsets without joining the group.
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    /// The generation or member epoch; negative for standalone consumers.
    pub generation: i32,
    /// OffsetCommit v9+: an unknown group is reported as GROUP_ID_NOT_FOUND instead of ILLEGAL_GENERATION.
    pub supports_group_not_found: bool,
    /// OffsetCommit v2 to v4: how long to keep the offsets; `None` means the broker's setting.
    pub retention_ms: Option<i64>,
    pub offsets: Vec<PartitionCommit>,
}

/// The offset to commit for one partition.
#[derive(Clone, Debug)]
pub struct PartitionCommit {
    pub topic: Arc<str>,
    /// The topic's current ID; nil if unknown.
    pub topic_id: Uuid,
    pub partition: i32,
    /// The next offset to read.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// Text that the client stores with the offset.
    pub metadata: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The next offset to read.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// Text that the client stored with the offset.
    pub metadata: Arc<str>,
    /// Milliseconds since the Unix epoch.
    pub commit_timestamp_ms: i64,
    /// Set only if the client requested a retention time (OffsetCommit v2 to v4).
    pub expire_timestamp_ms: Option<i64>,
    /// The topic's ID at commit time; nil if unknown.
    pub topic_id: Uuid,
    /// Whether a mirror has copied the offset from another cluster. Such an offset has no expiry time.
    pub is_mirrored: bool,
    /// The partition's leader epoch at commit time, or `leader_epoch` if that is from
    /// before a loss. It tells which log the offset belongs to, also for the many clients that send no epoch.
    pub log_epoch: Option<i32>,
    /// What later commits inherit.
    pub carried: crate::Carried,
}

/// Committed offsets by topic and partition.
pub type OffsetsByTopic = BTreeMap<Arc<str>, BTreeMap<i32, CommittedOffset>>;

/// An OffsetFetch request for one group.
#[derive(Clone, Debug)]
pub struct OffsetFetch {
    pub group_id: Arc<str>,
    /// The requested partitions by topic; `None` requests all committed offsets.
    pub topics: Option<Vec<(Arc<str>, Vec<i32>)>>,
    /// Whether to report partitions that have pending transactional offsets (KIP-447).
    pub report_unstable: bool,
}

/// An OffsetDelete request. The caller has already rejected unknown topics and partitions.
#[derive(Clone, Debug)]
pub struct OffsetDelete {
    pub group_id: Arc<str>,
    /// Topics and partitions whose offsets are to be removed.
    pub offsets: Vec<(Arc<str>, i32)>,
}

/// The filters of a ListGroups request.
#[derive(Clone, Debug, Default)]
pub struct ListGroups {
    /// State names, case-insensitive; empty matches all.
    pub states: Vec<Arc<str>>,
    /// Group types, case-insensitive; empty matches all.
    pub types: Vec<Arc<str>>,
}

/// A group in a ListGroups response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedGroup {
    /// `classic`, `consumer` or `share`.
    pub kind: &'static str,
    pub group_id: Arc<str>,
    /// Empty for a group that is only used to commit offsets.
    pub protocol_type: Arc<str>,
    pub state: State,
}

/// A group in a DescribeGroups response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    pub group_id: Arc<str>,
    pub state: State,
    pub generation: i32,
    /// Empty for a group that is only used to commit offsets.
    pub protocol_type: Arc<str>,
    /// The protocol chosen; empty unless the group is stable.
    pub protocol: Arc<str>,
    /// Sorted by member ID.
    pub members: Vec<MemberDescription>,
}

/// A member in a DescribeGroups response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDescription {
    pub member_id: Arc<str>,
    pub instance_id: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    /// The member's metadata for the selected protocol; empty unless the group is stable.
    pub metadata: Bytes,
    /// The member's assignment from the group leader.
    pub assignment: Bytes,
}

/// An entry in a group's rebalance history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebalance {
    /// Milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// The generation before the rebalance.
    pub generation: i32,
    pub cause: RebalanceCause,
}

/// Why a group rebalances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebalanceCause {
    MemberJoined {
        member_id: Arc<str>,
        /// The client-supplied reason (KIP-800).
        reason: Option<Arc<str>>,
    },
    /// A member left, or was removed.
    MemberLeft {
        member_id: Arc<str>,
        /// The client-supplied reason (KIP-800).
        reason: Option<Arc<str>>,
    },
    /// A member sent no heartbeat within its session timeout.
    SessionExpired { member_id: Arc<str> },
    /// Members did not send SyncGroup within the rebalance timeout.
    SyncExpired { member_ids: Vec<Arc<str>> },
    /// A member rejoined with different metadata, such as a new subscription.
    MetadataChanged {
        member_id: Arc<str>,
        /// The client-supplied reason (KIP-800).
        reason: Option<Arc<str>>,
    },
    /// The leader rejoined, for example because a topic's partition count changed.
    LeaderRejoined {
        member_id: Arc<str>,
        /// The client-supplied reason (KIP-800).
        reason: Option<Arc<str>>,
    },
    /// A static member restarted and could not simply keep its assignment.
    StaticMemberReplaced {
        /// The new member ID.
        member_id: Arc<str>,
        instance_id: Arc<str>,
    },
    /// The assignment exceeded the maximum record size.
    AssignmentTooLarge,
    /// The group exceeded `group.max.size` when it was loaded.
    OverCapacity,
    /// A subscribed topic was created or deleted, or got more partitions.
    TopicsChanged,
    /// The group was downgraded because only classic protocol members remain.
    ProtocolChanged,
    /// A member did not revoke partitions within its rebalance timeout.
    RevocationExpired { member_id: Arc<str> },
    /// Partitions were paused or resumed.
    PausesChanged,
}

/// How many rebalances are remembered per group.
const REBALANCES_KEPT: usize = 50;

impl Rebalance {
    /// Appends this rebalance to a group's history. If the history is full, evicts the oldest entry.
    pub(crate) fn append_to(self, history: &mut VecDeque<Self>) {
        if history.len() == REBALANCES_KEPT {
            history.pop_front();
        }
        history.push_back(self);
    }
}

impl std::fmt::Display for RebalanceCause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let write_reason = |f: &mut std::fmt::Formatter<'_>, reason: &Option<Arc<str>>| match reason {
            Some(reason) => write!(f, " ({reason})"),
            None => Ok(()),
        };
        match self {
            Self::MemberJoined { member_id, reason } => {
                write!(f, "member {member_id} joined")?;
                write_reason(f, reason)
            }
            Self::MemberLeft { member_id, reason } => {
                write!(f, "member {member_id} left")?;
                write_reason(f, reason)
            }
            Self::SessionExpired { member_id } => {
                write!(f, "the session of member {member_id} timed out")
            }
            Self::SyncExpired { member_ids } => {
                write!(f, "members {} did not sync in time", member_ids.join(", "))
            }
            Self::MetadataChanged { member_id, reason } => {
                write!(f, "member {member_id} changed its metadata")?;
                write_reason(f, reason)
            }
            Self::LeaderRejoined { member_id, reason } => {
                write!(f, "leader {member_id} rejoined")?;
                write_reason(f, reason)
            }
            Self::StaticMemberReplaced { member_id, instance_id } => {
                write!(f, "static member {instance_id} rejoined as {member_id}")
            }
            Self::AssignmentTooLarge => write!(f, "the assignment is too large to be stored"),
            Self::PausesChanged => write!(f, "partitions were paused or resumed"),
            Self::TopicsChanged => write!(f, "the subscribed topics changed"),
            Self::ProtocolChanged => write!(f, "only members of the classic protocol are left"),
            Self::RevocationExpired { member_id } => {
                write!(f, "member {member_id} did not revoke its partitions in time")
            }
            Self::OverCapacity => write!(f, "the loaded group is larger than group.max.size"),
        }
    }
}
