//! The checks before and after a mirror's cutover.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorGoal {
    /// Check that these groups have no members at the source, and the same offsets here.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Check a promotion of these topics, or of the whole mirror if the list is empty. With neither field, check that every
    /// topic has caught up and the group offsets are current.
    pub promote: Option<Vec<String>>,
    /// Accept a reading of the source that began this long ago. A client that polls passes the time since its first request.
    #[serde(default)]
    pub max_age_ms: u64,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReadiness {
    /// Empty if the goal is reached. Those that need an operator come first.
    pub obstacles: Vec<MirrorObstacle>,
    /// What a promotion would not wait for, and the operator should know.
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorObstacle {
    /// `source`, `excluded_topic`, `missing_topic`, `uncopied_group`, `moved_group`, `behind_start`, `failed`,
    /// `active_group`, `open_transaction`, `writes`, `lag` or `offsets`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: ObstacleKind,
    pub topics: Vec<String>,
    pub partition: Option<i32>,
    pub group: Option<String>,
    pub reason: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// What a cutover waits for.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObstacleKind {
    Source,
    ExcludedTopic,
    MissingTopic,
    UncopiedGroup,
    MovedGroup,
    BehindStart,
    Failed,
    ActiveGroup,
    OpenTransaction,
    Writes,
    Lag,
    Offsets,
    #[serde(untagged)]
    Other(String),
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorRecopy {
    pub group: String,
    /// Only list the changes.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorOffsetChanges {
    pub changes: Vec<MirrorOffsetChange>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorOffsetChange {
    pub topic: String,
    pub partition: i32,
    /// The group's offset in this cluster, before the change.
    pub here: Option<i64>,
    pub source: i64,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorLateWrites {
    /// For each stopped topic, how many offsets the source has beyond the copy. Null if a partition cannot be checked.
    pub topics: BTreeMap<String, Option<i64>>,
}
