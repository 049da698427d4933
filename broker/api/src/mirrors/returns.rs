//! The return of topics to a mirror's source.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReturn {
    pub topics: Vec<MirrorReturnTopic>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReturnTopic {
    pub name: String,
    /// The topic's ID in this cluster, as a UUID.
    pub id: String,
    /// The state in the mirror's status, or `local` for a topic that matches the mirror's patterns and was created here,
    /// or `excluded` for a stopped one that matches `topics.exclude`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: ReturnState,
    pub partitions: usize,
    /// The topic's ID at the source. All zeros if it is unknown.
    pub source_id: String,
    /// Where the copy of each partition ends. Partitions that were created here have no entry.
    pub copy_ends: Vec<i64>,
    /// When the topic became writable; 0 if that is unknown.
    pub stopped_ms: i64,
    /// Null until the topic is first blocked.
    pub producer: Option<MirrorReturnProducer>,
}

/// A topic's state, as far as it concerns a return.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReturnState {
    Mirroring,
    Promoting,
    Stopping,
    Stopped,
    /// The topic is stopped, and matches `topics.exclude`. It returns only if it is named.
    Excluded,
    /// The topic was created in this cluster.
    Local,
    Returning,
    Returned,
    #[serde(untagged)]
    Other(String),
}

impl From<&str> for ReturnState {
    fn from(name: &str) -> Self {
        match name {
            "mirroring" => Self::Mirroring,
            "promoting" => Self::Promoting,
            "stopping" => Self::Stopping,
            "stopped" => Self::Stopped,
            "excluded" => Self::Excluded,
            "local" => Self::Local,
            "returning" => Self::Returning,
            "returned" => Self::Returned,
            other => Self::Other(other.to_owned()),
        }
    }
}

/// The idempotent producer that appends the records at the source.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorReturnProducer {
    /// The producer ID that the source has assigned.
    pub id: i64,
    /// Its epoch.
    pub epoch: i16,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorReturnBlock {
    /// The topics' IDs in this cluster.
    pub topic_ids: Vec<String>,
    /// A topic that already has a producer keeps it.
    pub producer: MirrorReturnProducer,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MirrorReturnSelection {
    /// The topics' IDs in this cluster.
    pub topic_ids: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorReturnEnds {
    /// The end offsets of each topic's partitions. They are complete and final if `waiting_for` is null.
    pub ends: BTreeMap<String, Vec<i64>>,
    /// Why the request must be repeated.
    pub waiting_for: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MirrorCopiedOffsets {
    /// The partitions in which no consumer has committed here since.
    pub partitions: Vec<i32>,
}
