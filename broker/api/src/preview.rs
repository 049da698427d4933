//! What a planned change would lose: `POST /v1/preview`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// New values by setting name. `None` restores the default.
pub type Edits = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlannedChanges {
    /// At most 10,000. Each is judged on its own.
    pub changes: Vec<PlannedChange>,
}

/// Offsets are keyed by partition. In `settings`, a value is a string, or null to restore the default.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PlannedChange {
    DeleteTopic {
        topic: String,
    },
    Trim {
        topic: String,
        #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, i64>))]
        before: BTreeMap<i32, i64>,
    },
    TopicSettings {
        topic: String,
        #[cfg_attr(feature = "openapi", schema(value_type = Object))]
        settings: Edits,
    },
    BrokerSettings {
        node: Option<i32>,
        #[cfg_attr(feature = "openapi", schema(value_type = Object))]
        settings: Edits,
    },
    GroupSettings {
        group: String,
        #[cfg_attr(feature = "openapi", schema(value_type = Object))]
        settings: Edits,
    },
    Seek {
        group: String,
        topic: String,
        #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, i64>))]
        offsets: BTreeMap<i32, i64>,
    },
    Purge {
        group: String,
        topic: String,
    },
    /// Without `topics`, the whole group is deleted.
    DeleteOffsets {
        group: String,
        topics: Option<Vec<String>>,
    },
    DeleteQueue {
        queue: String,
    },
    Decommission {
        node: i32,
    },
    /// The nodes start again with their current files. Needs ALTER on the cluster.
    Restart {
        nodes: Vec<i32>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LossPreview {
    /// Empty if nothing would be lost.
    pub losses: Vec<RecordLoss>,
    /// The same in at most 20 lines of text, as the command line and the console show it.
    pub lines: Vec<String>,
    /// Null unless records, a topic or a queue would be deleted.
    #[serde(default)]
    pub undo: Option<UndoProspect>,
}

/// Whether the changes can be undone.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UndoProspect {
    /// `undoable`, `partial`, `final`, `unknown`, or `refused` if the broker would refuse a deletion that it cannot undo.
    pub outcome: String,
    /// The same in sentences, as the command line and the console show it.
    pub text: String,
}

impl UndoProspect {
    pub fn is_refusal(&self) -> bool {
        self.outcome == "refused"
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecordLoss {
    /// `deleted`, `skipped`, `dead_lettered`, `offsets_deleted`, `at_risk` for a possible later loss, or `unknown`.
    pub effect: String,
    /// Null for the sum of the topics that the caller may not describe, and if the effect is unknown.
    pub topic: Option<String>,
    /// Null unless only this group or queue is affected.
    pub group: Option<String>,
    /// The number of offsets.
    pub records: u64,
    /// Whether `records` may be too high.
    pub upper_bound: bool,
    /// The size on one replica of each partition.
    pub local_bytes: u64,
    /// The size in the bucket; null if that cannot be read.
    pub remote_bytes: Option<u64>,
    /// Further records that exceed a retention limit, and are deleted later with the rest of their segment.
    pub overdue_records: u64,
    /// The number of partitions that the figures leave out.
    pub unmeasured_partitions: usize,
    /// By group, how many of the deleted and overdue records it has not read.
    pub unread: BTreeMap<String, u64>,
    /// Whether `unread` may lack groups.
    pub omits_groups: bool,
}
