//! Tiered storage: the status of the uploads, and the tasks that check or change the bucket.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierStatus {
    /// Null if the cluster has no bucket.
    pub url: Option<String>,
    /// The cluster's directory in the bucket. Null until the controller has created it.
    pub archive: Option<String>,
    /// Whether the cluster is a clone, which uploads nothing.
    pub read_only: bool,
    /// Whether an operator has paused the uploads. Each node then reports that as its problem.
    #[serde(default)]
    pub paused: bool,
    /// When the controller last uploaded the metadata.
    pub metadata_uploaded_ms: Option<i64>,
    /// The time of the group and queue offsets that a restore would get. Null until there is a checkpoint.
    pub checkpoint_ms: Option<i64>,
    /// Why there is no newer checkpoint.
    pub checkpoint_problem: Option<String>,
    /// The archive's directories that belong to no known topic. They are never deleted.
    pub unknown_directories: Vec<String>,
    /// The nodes that cannot use the bucket.
    pub problems: Vec<TierProblem>,
    /// The nodes that did not report.
    pub silent_nodes: Vec<TierProblem>,
    pub partitions: Vec<TierPartition>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierProblem {
    pub node: i32,
    pub problem: String,
}

#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierPartition {
    pub topic: String,
    pub partition: i32,
    pub leader: Option<i32>,
    /// `tiered`, `backup`, `read-only`, `paused`, `failing`, `conflict`, or `unknown` if no leader reported; the numbers are then null.
    pub state: String,
    pub problem: Option<String>,
    pub log_start: Option<i64>,
    /// Records below this offset are only in the bucket.
    pub local_start: Option<i64>,
    /// The offset after the last uploaded record. Null until the leader has loaded the manifest.
    pub uploaded_end: Option<i64>,
    pub high_watermark: Option<i64>,
    pub objects: Option<u64>,
    pub remote_bytes: Option<u64>,
    /// On the leader.
    pub local_bytes: Option<u64>,
    /// The size of the records that are not uploaded.
    pub pending_bytes: Option<u64>,
    /// For how long this leader has had the oldest of them.
    pub pending_ms: Option<i64>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TierTask {
    /// Empty for all topics.
    #[serde(default)]
    pub topics: Vec<String>,
    /// The UUID of the task to continue. Without it, or with a new one, a task starts.
    pub id: Option<String>,
    /// For a verification: also download the records, and check their CRCs.
    pub records: Option<bool>,
    /// For a reset: only report what it would discard.
    pub dry_run: Option<bool>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierProgress {
    pub id: String,
    /// While this is false, repeat the request with the `id`, on any node. After a minute without one, the task is cancelled.
    pub done: bool,
    pub results: Vec<TierResult>,
    /// The topics that are not uploaded.
    pub skipped: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierResult {
    /// Null for the cluster's metadata.
    pub topic: Option<String>,
    pub partition: Option<i32>,
    /// Also true after an error. A repeated request tries again if the error was that of a failover.
    pub done: bool,
    /// Null for flushed metadata, and where no reset is needed.
    pub outcome: Option<TierOutcome>,
    #[serde(flatten)]
    pub cause: Cause,
}

/// Error details, present only if part of the request failed.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Cause {
    /// The name of the Kafka error code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// A human-readable description of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum TierOutcome {
    Flushed {
        uploaded_end: i64,
        /// The number of offsets that are not uploaded, because a transaction is open.
        held_back: i64,
        #[serde(flatten)]
        #[cfg_attr(feature = "openapi", schema(ignore))]
        unknown: UnknownFields,
    },
    Verified {
        objects: u64,
        bytes: u64,
        problems: Vec<String>,
        #[serde(flatten)]
        #[cfg_attr(feature = "openapi", schema(ignore))]
        unknown: UnknownFields,
    },
    Reset {
        reason: String,
        objects: u64,
        bytes: u64,
        /// The start and the exclusive end of the discarded offsets. Those that the log has are uploaded again.
        discarded: Option<[i64; 2]>,
        /// Likewise, the offsets that are deleted from the log.
        lost: Option<[i64; 2]>,
        #[serde(flatten)]
        #[cfg_attr(feature = "openapi", schema(ignore))]
        unknown: UnknownFields,
    },
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TierDetach {
    /// Only check that the cluster is superseded.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierDetachment {
    /// The ID that the restored cluster keeps.
    pub former_cluster_id: String,
    /// The new ID. Null in a dry run, unless the cluster has it already.
    pub cluster_id: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierPause {
    /// The bucket that no longer changes.
    pub url: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TierResume {
    /// The UUID of the task to continue. Without it, or with a new one, a task starts.
    pub id: Option<String>,
    /// Resume even if the verification finds problems.
    #[serde(default)]
    pub force: bool,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TierRemove {
    /// Only check that no records are released.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TierRemoval {
    pub url: String,
    /// The cluster's directory in the bucket. It is not deleted.
    pub archive: String,
    /// In a dry run: the nodes that must first be restarted without `remote.log.storage.url`.
    pub nodes_with_url: Vec<i32>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}
