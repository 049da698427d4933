//! Deleted topics and records that the bucket still has: `/v1/deleted-topics` and `/v1/undelete-policy`.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletedTopics {
    pub deleted: Vec<DeletedTopic>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletedTopic {
    /// For an undelete or a purge.
    pub id: String,
    pub name: String,
    /// `topic`; `records`, which a trim or a lowered retention has removed; `copy` of such records, by an undelete that
    /// has not ended; or `erasing`, if a purge has not.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: DeletedKind,
    /// The ID that the topic had, or has.
    pub topic_id: String,
    pub partitions: usize,
    /// Null for records.
    pub deleted_ms: Option<i64>,
    /// Its size in the bucket; null if that is unknown.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// When the first of it may leave the bucket.
    pub expires_ms: i64,
    /// The partitions whose last records may not have been uploaded.
    pub incomplete: Vec<i32>,
    /// Whether the offsets of all its groups were saved.
    pub has_all_groups: bool,
    /// For records.
    pub removed: Vec<RemovedRecords>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedRecords {
    pub partition: i32,
    pub start: i64,
    /// The offset after the last record.
    pub end: i64,
    pub bytes: u64,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Undelete {
    /// The name of the new topic. The default is the old name.
    pub name: Option<String>,
    /// Leave out the records of objects that the bucket has lost, instead of failing.
    #[serde(default)]
    pub accept_loss: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Undeletion {
    /// It differs from the request's if records are copied.
    pub id: String,
    pub name: String,
    /// While this is false, repeat the request with this `id`, on any node.
    pub done: bool,
    /// The dead-letter topic of the undeleted queue, if that could not be undeleted with it.
    #[serde(default)]
    pub missing_dead_letter_topic: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UndeletePolicy {
    /// For how long a deletion can be undone. Null if all are final, because the cluster writes no bucket.
    pub delay_ms: Option<i64>,
    /// The topics whose deletion is final, because they are not in the bucket.
    pub excluded_topics: Vec<String>,
    /// Whether uploads are paused. A deletion then loses what is not in the bucket yet.
    pub paused: bool,
}

/// What a [`DeletedTopic`] stands for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeletedKind {
    Topic,
    Records,
    Copy,
    Erasing,
    #[serde(untagged)]
    Other(String),
}

impl DeletedKind {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Topic => "topic",
            Self::Records => "records",
            Self::Copy => "copy",
            Self::Erasing => "erasing",
            Self::Other(name) => name,
        }
    }
}
