//! What the broker tells these groups, and what they answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Assignor, Member};
use crate::State;

/// A topic's id and a partition of it.
pub type PartitionId = (Uuid, i32);

/// How the members of a group read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Each partition has one owner.
    #[default]
    Consumer,
    /// Each record has one owner.
    Share,
}

impl Kind {
    /// The name in Kafka's protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Share => "share",
        }
    }
}

/// The cluster's topics, and the settings of its groups.
pub trait Catalog: Debug + Send + Sync {
    /// Changes whenever topics do.
    fn version(&self) -> i64;
    /// A topic's id and its number of partitions.
    fn topic(&self, name: &str) -> Option<(Uuid, i32)>;
    /// A topic's name.
    fn name(&self, topic: Uuid) -> Option<Arc<str>>;
    /// The settings of a group.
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

/// The catalog of a coordinator that was given none.
#[derive(Debug)]
pub struct NoTopics;

impl Catalog for NoTopics {
    fn version(&self) -> i64 {
        0
    }

    fn topic(&self, _: &str) -> Option<(Uuid, i32)> {
        None
    }

    fn name(&self, _: Uuid) -> Option<Arc<str>> {
        None
    }
}

/// The settings of a group.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// A member that is silent for so long is removed.
    pub session_timeout_ms: i32,
    /// How often members send heartbeats.
    pub heartbeat_interval_ms: i32,
    /// Targets are computed at most this often.
    pub assignment_interval_ms: i32,
    /// Most members.
    pub max_size: usize,
    /// Whether a classic group with members may become a consumer group.
    pub upgrades: bool,
    /// Whether a consumer group with only classic members becomes a classic group.
    pub downgrades: bool,
}

/// A heartbeat. `None` means: as before.
#[derive(Clone, Debug, Default)]
pub struct MemberHeartbeat {
    /// The kind of group that the member wants.
    pub kind: Kind,
    /// The group.
    pub group_id: Arc<str>,
    /// The member.
    pub member_id: Arc<str>,
    /// The member's epoch; 0 joins, [`super::LEAVES`] and [`super::COMES_BACK`] leave.
    pub epoch: i32,
    /// The name of a static member.
    pub instance_id: Option<String>,
    /// The client's rack.
    pub rack: Option<String>,
    /// The client's id.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// How long it may take to give up partitions.
    pub rebalance_timeout_ms: Option<i32>,
    /// The topics that it subscribes to.
    pub names: Option<BTreeSet<String>>,
    /// The pattern that it subscribes to; empty for none.
    pub pattern: Option<String>,
    /// A version of the catalog, and its topics that match the pattern and that the client may see.
    pub matched: Option<(i64, BTreeSet<String>)>,
    /// The assignor that it wants.
    pub assignor: Option<Assignor>,
    /// The partitions that it reads.
    pub owned: Option<BTreeSet<PartitionId>>,
}

/// The answer to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beat {
    /// The member's epoch.
    pub epoch: i32,
    /// When the next heartbeat is due.
    pub interval_ms: i32,
    /// The partitions that it is to read, unless they are as before.
    pub assignment: Option<BTreeSet<PartitionId>>,
}

/// A group as tools show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// Its state.
    pub state: State,
    /// Rises with each change of members, subscriptions or topics.
    pub epoch: i32,
    /// The epoch for which the targets were computed.
    pub target_epoch: i32,
    /// What computes them.
    pub assignor: Assignor,
    /// Its members by id.
    pub members: BTreeMap<Arc<str>, Member>,
}
