//! The pauses of groups and queues.

use serde::{Deserialize, Serialize};

use crate::{UnknownFields, lists::bounded};

/// One pause of a group or queue.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PauseEntry {
    /// Null for all topics.
    pub topic: Option<String>,
    /// Null for all partitions.
    pub partition: Option<i32>,
    /// When the pause ends; null if it lasts until the group is resumed.
    pub until_ms: Option<i64>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PauseState {
    /// The pauses that are in effect.
    pub pauses: Vec<PauseEntry>,
    /// Whether there is a pause, and the members have committed and given up every paused partition.
    pub released: bool,
    /// The members that have yet to do so.
    pub waiting_for: Vec<AwaitedMember>,
    /// Why the members cannot be paused, if so.
    pub without_effect: Option<String>,
    /// The broker's clock, by which pauses end.
    pub now_ms: i64,
    /// The entries that this request has added. Resume with them as `entries`, to end only these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AwaitedMember {
    pub id: String,
    pub client: String,
    pub host: String,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// Each is `TOPIC` or `TOPIC:PARTITION`. Without any, everything is paused.
    #[serde(default, deserialize_with = "bounded")]
    pub partitions: Vec<String>,
    /// The pause ends after this time, and is rejected if an earlier one lasts longer. Without this and `until_ms`, it lasts
    /// until the group is resumed.
    pub duration_ms: Option<u64>,
    /// The pause ends at this time. Unlike a request with a duration, one with this adds no second entry if it is repeated.
    pub until_ms: Option<i64>,
    /// Where a running group continues in partitions that have records but no committed offset: `start` skips nothing, and
    /// `end` skips what it has not read yet. It is required only if there are such partitions.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub uncommitted: Option<Uncommitted>,
}

/// Where a group continues in a partition that has records, but no committed offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Uncommitted {
    Start,
    End,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResumeRequest {
    /// Each is `TOPIC` or `TOPIC:PARTITION`. Without these and `entries`, everything is resumed.
    #[serde(default, deserialize_with = "bounded")]
    pub partitions: Vec<String>,
    /// Ends only these entries, from the `added` of a pause. Other pauses of the same partitions continue.
    pub entries: Option<Vec<String>>,
}
