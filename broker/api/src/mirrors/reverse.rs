//! The reversal of a mirror, after which a cluster follows the one that took over from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReversal {
    pub source_cluster_id: String,
    pub topics: Vec<MirrorReversalTopic>,
    /// What will not work: permissions, settings, groups and users.
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReversalTopic {
    pub name: String,
    /// `adopt`, `copy` if only the source has the topic, or `continue` if its adoption has begun before.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub action: ReversalAction,
    /// Why the topic cannot be mirrored. Only a dry run succeeds with one.
    pub problem: Option<String>,
    /// In the order of their indexes. Empty unless the action is `adopt`.
    pub partitions: Vec<MirrorReversalPartition>,
}

/// What a reversal does with a topic.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReversalAction {
    Adopt,
    Copy,
    Continue,
    #[serde(untagged)]
    Other(String),
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReversalPartition {
    /// The log start offset here.
    pub start: i64,
    /// The log end offset here.
    pub end: i64,
    /// The records from this offset on are only here, and will be truncated.
    pub fork: i64,
    /// From this offset to `fork`, there are records of transactions that the source has aborted.
    pub unstable: i64,
    /// Whether the records below `fork` are copied from the source again.
    pub copied_again: bool,
    /// The offsets from `fork` on that the source has deleted.
    pub missed: i64,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorAdoption {
    /// By topic, the `end` of each partition, up to which you have saved its records. A topic that ends elsewhere stays
    /// blocked.
    pub ends: BTreeMap<String, Vec<i64>>,
}
