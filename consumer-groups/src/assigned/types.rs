//! Request, response and settings types for consumer groups and share groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Assignor, Member};
use crate::{State, pause::Pauses};

/// Identifies a partition. Sorts by topic, then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartitionId {
    pub topic_id: Uuid,
    pub index: i32,
}

impl PartitionId {
    pub const fn new(topic_id: Uuid, index: i32) -> Self {
        Self { topic_id, index }
    }
}

/// A topic's ID and its number of partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SizedTopic {
    pub id: Uuid,
    pub partition_count: i32,
}

/// The group type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Each partition is assigned to one member (KIP-848).
    #[default]
    Consumer,
    /// Members share partitions, and acquire individual records (KIP-932).
    Share,
}

impl Kind {
    /// The group type's name in the Kafka protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Share => "share",
        }
    }
}

/// Gives the coordinator access to topic metadata and per-group settings.
pub trait Catalog: Debug + Send + Sync {
    /// A number that changes whenever topic metadata changes.
    fn version(&self) -> i64;
    fn topic(&self, name: &str) -> Option<SizedTopic>;
    fn name(&self, topic: Uuid) -> Option<Arc<str>>;
    /// The latest leader epoch that this node knows.
    fn leader_epoch(&self, _: PartitionId) -> Option<i32> {
        None
    }
    /// Whether records may have been lost between two leader epochs. An offset from the earlier epoch may then refer
    /// to a different record in the later one.
    fn has_jumped(&self, _earlier: i32, _later: i32) -> bool {
        false
    }
    /// The group's setting `paused`. A change of it changes `version`.
    fn pauses(&self, _group: &str) -> Pauses {
        Pauses::default()
    }
    fn rules(&self, _group: &str, _kind: Kind) -> Rules {
        Rules {
            session_timeout_ms: 45_000,
            heartbeat_interval_ms: 5_000,
            assignment_interval_ms: 1_000,
            max_size: usize::MAX,
            upgrades: true,
            downgrades: true,
        }
    }
}

/// The default `Catalog`, which has no topics.
#[derive(Debug)]
pub struct NoTopics;

impl Catalog for NoTopics {
    fn version(&self) -> i64 {
        0
    }

    fn topic(&self, _: &str) -> Option<SizedTopic> {
        None
    }

    fn name(&self, _: Uuid) -> Option<Arc<str>> {
        None
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// A member that sends no heartbeat for this long is removed.
    pub session_timeout_ms: i32,
    /// How often members send heartbeats.
    pub heartbeat_interval_ms: i32,
    /// Minimum interval between computations of the target assignment.
    pub assignment_interval_ms: i32,
    /// Maximum number of members.
    pub max_size: usize,
    /// Whether a classic group with members may become a KIP-848 consumer group.
    pub upgrades: bool,
    /// Whether a KIP-848 consumer group with only classic members becomes a classic group.
    pub downgrades: bool,
}

/// A ConsumerGroupHeartbeat or ShareGroupHeartbeat request. `None` means unchanged since the last heartbeat.
#[derive(Clone, Debug, Default)]
pub struct MemberHeartbeat {
    /// The group type that the request is for.
    pub kind: Kind,
    pub group_id: Arc<str>,
    pub member_id: Arc<str>,
    /// The member epoch: 0 to join, `LEAVE_GROUP_EPOCH` or `STATIC_LEAVE_EPOCH` to leave.
    pub epoch: i32,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    pub rack: Option<String>,
    pub client_id: String,
    pub client_host: String,
    /// How long the member may take to revoke partitions.
    pub rebalance_timeout_ms: Option<i32>,
    /// Subscribed topic names.
    pub names: Option<BTreeSet<String>>,
    /// Subscribed topic regex; an empty string clears it.
    pub pattern: Option<String>,
    /// The result of evaluating the regex: (topic metadata version used, matching topics). Includes only topics that
    /// the client is authorized to see.
    pub matched: Option<(i64, BTreeSet<String>)>,
    /// The member's preferred server-side assignor.
    pub assignor: Option<Assignor>,
    /// The partitions that the member currently owns.
    pub owned: Option<BTreeSet<PartitionId>>,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberHeartbeatResponse {
    pub epoch: i32,
    /// Time until the next heartbeat is due.
    pub interval_ms: i32,
    /// The member's assignment; `None` if unchanged.
    pub assignment: Option<BTreeSet<PartitionId>>,
}

/// A group as reported by ConsumerGroupDescribe and ShareGroupDescribe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub state: State,
    /// The group epoch, bumped on every change of members, subscriptions or topics.
    pub epoch: i32,
    /// The group epoch for which the target assignment was computed.
    pub target_epoch: i32,
    pub assignor: Assignor,
    /// Keyed by member ID.
    pub members: BTreeMap<Arc<str>, Member>,
}
