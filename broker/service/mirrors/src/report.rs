//! What the operations on mirrors return. Nodes exchange these types, so their encoded fields must not change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The state of a topic that a mirror has created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicState {
    Mirroring,
    /// It stops once nothing is missing from the copy.
    Promoting,
    /// The copying has ended, and its partitions are being prepared for clients' writes.
    Stopping,
    /// The topic is an ordinary one now.
    Stopped,
    /// It rejects writes, and `mirror return` has not finished.
    Returning,
    Returned,
}

impl TopicState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Mirroring => "mirroring",
            Self::Promoting => "promoting",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Returning => "returning",
            Self::Returned => "returned",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MirrorStatus {
    pub name: String,
    /// Secrets are replaced by `[hidden]`.
    pub settings: BTreeMap<String, String>,
    pub source_cluster_id: String,
    pub is_paused: bool,
    /// Whether new topics of the source are copied. That ends when the whole mirror is promoted or failed over.
    pub adds_topics: bool,
    /// Why the controller's last request for the source's topics failed.
    pub source_error: Option<String>,
    /// How long ago the group offsets that this cluster has were read. `None` if this controller has copied none yet.
    pub offsets_age_ms: Option<i64>,
    /// Whether copying them has been held up for 5 minutes.
    pub are_offsets_stale: bool,
    /// What the next copy of the group offsets waits for, or why the last one was incomplete.
    pub offsets_problem: Option<String>,
    /// The number of groups at the source that have offsets in the mirrored topics.
    pub groups: usize,
    /// Sorted by name.
    pub topics: Vec<TopicStatus>,
    /// The source's topics that match the patterns and cannot be copied, with the reason.
    pub skipped: BTreeMap<String, String>,
    #[serde(skip)]
    pub uncopied_groups: Vec<UncopiedGroup>,
    /// The stopped groups whose offsets were copied without waiting for a partition that has an error.
    #[serde(skip)]
    pub groups_ahead: Vec<String>,
    /// Why ACLs, or the settings, schedules or declarations of queues, are not copied. `DescribeDefinitions` fetches
    /// these.
    #[serde(skip)]
    pub definition_problems: Vec<String>,
}

/// A group that is in use in both clusters, so that its offsets here do not follow the source's.
#[derive(Clone, Debug)]
pub struct UncopiedGroup {
    pub group: String,
    pub topics: Vec<String>,
    pub reason: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicStatus {
    pub name: String,
    pub state: TopicState,
    pub partitions: usize,
    /// The offsets that the source had at the last contact, and that are missing here. For a stopped topic, these are the
    /// source's later writes. `None` if that is unknown for a partition. [`MirrorStatus::lag_of`] gives the present lag.
    pub last_lag: Option<i64>,
    /// How long ago every partition had all that the source had. `None` if one has never caught up, or the topic is stopped.
    pub behind_ms: Option<i64>,
    /// The offsets that the source's retention deleted before they were copied.
    pub missed: i64,
    /// The open transactions, counted in each partition. A failover aborts them.
    pub open_transactions: usize,
    /// What a promotion waits for, why the last one ended, or which of the source's settings are not copied. For a stopped
    /// topic, why it cannot be checked for late writes although the source is up.
    pub note: Option<String>,
    /// The partitions that are not being copied.
    pub problems: Vec<PartitionProblem>,
    /// For a stopped topic, where the copy of each partition ends.
    #[serde(skip)]
    pub ends: Option<Vec<i64>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionProblem {
    pub partition: i32,
    pub severity: Severity,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// The error is recent, and may be an election.
    Retrying,
    /// Copying continues once the cause is removed. Group offsets do not wait for the partition.
    Failed,
    /// The two logs differ, so the partition is never copied again.
    Diverged,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Retrying => "retrying",
            Self::Failed => "failed",
            Self::Diverged => "diverged",
        }
    }
}

/// What a new mirror copies, and what will not work.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub source_cluster_id: String,
    pub topics: Vec<PlannedTopic>,
    pub groups: Vec<String>,
    /// Whole sentences about permissions, settings, groups and users.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct PlannedTopic {
    pub name: String,
    pub partitions: usize,
    /// Why the topic cannot be copied.
    pub problem: Option<String>,
}

/// The result of comparing a part of a partition with the source.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Comparison {
    /// The records that are equal in both clusters.
    pub equal: u64,
    /// The records of a compacted topic that only one cluster still has.
    pub compacted: u64,
    /// The offset at which the next call continues. `None` if the partition is finished.
    pub next: Option<i64>,
    /// Where the comparison ends: the lower of the two high watermarks at the first call.
    pub end: i64,
    /// The source's offsets beyond this cluster's end. Those are not compared.
    pub lag: i64,
    /// The first difference, with its offset. It ends the comparison.
    pub difference: Option<String>,
}
