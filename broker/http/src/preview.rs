//! The endpoint that says what a change would lose.

use std::collections::BTreeMap;

use alluvium_service::{
    error::ServiceError,
    operations::preview::{self, Edits},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use crate::{Reply, User, body::Sent, openapi::routes};

routes! {
    post "/v1/preview" => preview_changes,
}

const MAX_CHANGES: usize = 10_000;

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct PlannedChanges {
    /// At most 10,000. Each is judged on its own.
    changes: Vec<PlannedChange>,
}

/// Offsets are keyed by partition. In `settings`, a value is a string, or null to restore the default.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum PlannedChange {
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

impl From<PlannedChange> for preview::Change {
    fn from(change: PlannedChange) -> Self {
        match change {
            PlannedChange::DeleteTopic { topic } => Self::DeleteTopic { topic },
            PlannedChange::Trim { topic, before } => Self::Trim { topic, before },
            PlannedChange::TopicSettings { topic, settings } => Self::TopicSettings { topic, settings },
            PlannedChange::BrokerSettings { node, settings } => Self::BrokerSettings { node, settings },
            PlannedChange::GroupSettings { group, settings } => Self::GroupSettings { group, settings },
            PlannedChange::Seek { group, topic, offsets } => Self::Seek { group, topic, offsets },
            PlannedChange::Purge { group, topic } => Self::Purge { group, topic },
            PlannedChange::DeleteOffsets { group, topics } => Self::DeleteOffsets { group, topics },
            PlannedChange::DeleteQueue { queue } => Self::DeleteQueue { queue },
            PlannedChange::Decommission { node } => Self::Decommission { node },
            PlannedChange::Restart { nodes } => Self::Restart { nodes },
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct LossPreview {
    /// Empty if nothing would be lost.
    losses: Vec<RecordLoss>,
    /// The same in at most 20 lines of text, as the command line and the console show it.
    lines: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RecordLoss {
    /// `deleted`, `skipped`, `dead_lettered`, `offsets_deleted`, `at_risk` for a possible later loss, or `unknown`.
    effect: &'static str,
    /// Null for the sum of the topics that the caller may not describe, and if the effect is unknown.
    topic: Option<String>,
    /// Null unless only this group or queue is affected.
    group: Option<String>,
    /// The number of offsets.
    records: u64,
    /// Whether `records` may be too high.
    upper_bound: bool,
    /// The size on one replica of each partition.
    local_bytes: u64,
    /// The size in the bucket; null if that cannot be read.
    remote_bytes: Option<u64>,
    /// Further records that exceed a retention limit, and are deleted later with the rest of their segment.
    overdue_records: u64,
    /// The number of partitions that the figures leave out.
    unmeasured_partitions: usize,
    /// By group, how many of the deleted and overdue records it has not read.
    unread: BTreeMap<String, u64>,
    /// Whether `unread` may lack groups.
    omits_groups: bool,
}

impl From<preview::Loss> for RecordLoss {
    fn from(loss: preview::Loss) -> Self {
        Self {
            effect: loss.effect.name(),
            topic: loss.topic.as_deref().map(str::to_owned),
            group: loss.group,
            records: loss.records,
            upper_bound: loss.is_upper_bound,
            local_bytes: loss.local_bytes,
            remote_bytes: loss.remote_bytes,
            overdue_records: loss.overdue_records,
            unmeasured_partitions: loss.unmeasured_partitions,
            unread: loss.unread,
            omits_groups: loss.omits_groups,
        }
    }
}

/// Show which records a deletion, seek or change of settings would lose, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/preview", request_body = PlannedChanges,
    responses((status = 200, body = LossPreview), (status = "default", body = crate::Failure))))]
async fn preview_changes(user: User, Sent(planned): Sent<PlannedChanges>) -> Reply<LossPreview> {
    if planned.changes.len() > MAX_CHANGES {
        return Err(ServiceError::invalid(format!("a preview takes at most {MAX_CHANGES} changes")).into());
    }

    let changes = planned.changes.into_iter().map(preview::Change::from).collect();
    let losses = preview::preview(&user, changes).await;
    let lines = preview::lines(&losses);
    Ok(Json(LossPreview { losses: losses.into_iter().map(RecordLoss::from).collect(), lines }))
}
