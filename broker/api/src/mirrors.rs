//! Mirrors, which copy topics and group offsets from another cluster: their status, settings, promotion and failover.

pub mod cutover;
pub mod returns;
pub mod reverse;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mirrors {
    pub mirrors: Vec<Mirror>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mirror {
    pub name: String,
    /// Secrets are replaced by `[hidden]`.
    pub settings: BTreeMap<String, String>,
    pub source_cluster_id: String,
    pub paused: bool,
    /// Whether new topics of the source are copied. That ends when the whole mirror is promoted or failed over.
    pub adds_topics: bool,
    /// Why the last request for the source's topics failed.
    pub source_error: Option<String>,
    /// How long ago the copied group offsets were read. Null if the current controller has copied none yet.
    pub offsets_age_ms: Option<i64>,
    /// Whether copying the group offsets has been held up for 5 minutes.
    pub offsets_stale: bool,
    /// What the next copy of the group offsets waits for, or why the last one was incomplete.
    pub offsets_problem: Option<String>,
    /// The number of groups at the source that have offsets in the mirrored topics.
    pub groups: usize,
    pub topics: Vec<MirrorTopic>,
    /// The source's topics that match the patterns and cannot be copied, with the reason.
    pub skipped: BTreeMap<String, String>,
    /// The groups that are in use in both clusters, so that their offsets here do not follow the source's.
    pub uncopied_groups: Vec<MirrorUncopiedGroup>,
    /// The stopped groups whose offsets were copied without waiting for a partition that has an error. After a failover, they
    /// may skip input whose output is missing.
    pub groups_ahead: Vec<String>,
    /// Why definitions of queues, or ACLs, do not follow the source.
    pub definition_problems: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorUncopiedGroup {
    pub group: String,
    pub topics: Vec<String>,
    /// A sentence that also says what to do.
    pub reason: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorTopic {
    pub name: String,
    /// `mirroring`, `promoting`, `stopping`, `stopped`, `returning` or `returned`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: TopicState,
    pub partitions: usize,
    /// The source's offsets that are missing here. For a stopped topic, these are the source's later writes. Null if that is
    /// unknown, as it is while the mirror is paused or a partition cannot be fetched.
    pub lag: Option<i64>,
    /// The lag at the last contact with the source. Null if a partition's leader has had none.
    pub lag_at_least: Option<i64>,
    /// How long ago every partition had all that the source had. Null if one has never caught up, or the topic is stopped.
    pub behind_ms: Option<i64>,
    /// The offsets that the source's retention deleted before they were copied.
    pub missed: i64,
    /// The open transactions, counted in each partition. A failover aborts them.
    pub open_transactions: usize,
    /// What a promotion waits for, why the last one ended, or which of the source's settings are not copied. For a stopped
    /// topic, why it cannot be checked for late writes although the source is up.
    pub note: Option<String>,
    /// The partitions that are not being copied.
    pub problems: Vec<MirrorProblem>,
    /// For a stopped topic, the offset at which the copy of each partition ends, by partition.
    pub ends: Option<Vec<i64>>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// How far a topic is on its way from a read-only copy to a writable topic, and back to the source.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicState {
    Mirroring,
    Promoting,
    Stopping,
    Stopped,
    Returning,
    Returned,
    #[serde(untagged)]
    Other(String),
}

impl TopicState {
    /// Whether the topic is no longer copied, and has ended its promotion or failover.
    pub fn has_stopped(&self) -> bool {
        matches!(self, Self::Stopped | Self::Returning | Self::Returned)
    }
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorProblem {
    pub partition: i32,
    /// `retrying`, `failed` (until the cause is removed) or `diverged` (final).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub severity: Severity,
    pub reason: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// What it takes for a partition to be copied again.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Retrying,
    Failed,
    Diverged,
    #[serde(untagged)]
    Other(String),
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorSettings {
    /// Values by setting name. Null stands for the default.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, serde_json::Value>))]
    pub settings: BTreeMap<String, Box<RawValue>>,
}

impl MirrorSettings {
    /// Takes values by setting name. `None` stands for the default.
    pub fn new(values: impl IntoIterator<Item = (String, Option<String>)>) -> Self {
        let to_json = |value| to_raw_value(&value).expect("a string has a JSON form");
        Self { settings: values.into_iter().map(|(name, value)| (name, to_json(value))).collect() }
    }
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorPlan {
    pub source_cluster_id: String,
    pub topics: Vec<MirrorPlanTopic>,
    pub groups: Vec<String>,
    /// What will not work: permissions, settings, groups and users.
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorPlanTopic {
    pub name: String,
    pub partitions: usize,
    /// Why the topic cannot be copied.
    pub problem: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorPromotion {
    /// Empty for the whole mirror, which then copies no new topics either.
    #[serde(default)]
    pub topics: Vec<String>,
    /// After this time, the topics return to `mirroring`. The default is 60,000.
    pub timeout_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorFailover {
    /// Empty for the whole mirror, which then copies no new topics either.
    #[serde(default)]
    pub topics: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorSwitch {
    /// The topics that are not `stopped` yet. The mirror's status shows their progress.
    pub topics: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorComparison {
    /// The records that are equal in both clusters.
    pub equal: u64,
    /// The records of a compacted topic that only one cluster still has.
    pub compacted: u64,
    /// The offset at which the next request continues, which can be the same as before. Null if the partition is finished.
    pub next: Option<i64>,
    /// Where the comparison ends: the lower of the two high watermarks, or last stable offsets in a compacted topic.
    pub end: i64,
    /// The source's offsets beyond this cluster's end. Those are not compared.
    pub lag: i64,
    /// The first difference, with its offset. It ends the comparison.
    pub difference: Option<String>,
}
