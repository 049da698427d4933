//! The endpoint that says what a change would lose.

use alluvium_api::preview::{LossPreview, PlannedChange, PlannedChanges, RecordLoss, UndoProspect};
use alluvium_service::{
    error::ServiceError,
    operations::preview::{self, Change, Loss},
};
use axum::Json;
use replication::NodeId;

use crate::{Reply, User, body::Sent, openapi::routes, settings::plain_setting};

routes! {
    post "/v1/preview" => preview_changes,
}

const MAX_CHANGES: usize = 10_000;

/// Show which records a deletion, seek or change of settings would lose, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/preview", request_body = PlannedChanges,
    responses((status = 200, body = LossPreview), (status = "default", body = crate::Failure))))]
async fn preview_changes(user: User, Sent(mut planned): Sent<PlannedChanges>) -> Reply<LossPreview> {
    if planned.changes.len() > MAX_CHANGES {
        return Err(ServiceError::invalid(format!("a preview takes at most {MAX_CHANGES} changes")).into());
    }

    for change in &mut planned.changes {
        convert_units(change)?;
    }

    let changes = planned.changes.into_iter().map(service_change).collect();
    let previewed = preview::preview(&user, changes).await;
    let losses = previewed.losses;
    let lines = preview::lines(&losses);
    let undo =
        previewed.undo.map(|undo| UndoProspect { outcome: undo.outcome.name().to_owned(), text: undo.text });
    Ok(Json(LossPreview { losses: losses.into_iter().map(record_loss).collect(), lines, undo }))
}

/// A preview must read a setting as the request that changes it does.
fn convert_units(change: &mut PlannedChange) -> Result<(), ServiceError> {
    if let PlannedChange::TopicSettings { settings, .. }
    | PlannedChange::BrokerSettings { settings, .. }
    | PlannedChange::GroupSettings { settings, .. } = change
    {
        for (name, value) in settings {
            if let Some(value) = value {
                *value = plain_setting(name, value)?;
            }
        }
    }
    Ok(())
}

fn service_change(change: PlannedChange) -> Change {
    match change {
        PlannedChange::DeleteTopic { topic } => Change::DeleteTopic { topic },
        PlannedChange::Trim { topic, before } => Change::Trim { topic, before },
        PlannedChange::TopicSettings { topic, settings } => Change::TopicSettings { topic, settings },
        PlannedChange::BrokerSettings { node, settings } => {
            Change::BrokerSettings { node: node.map(NodeId), settings }
        }
        PlannedChange::GroupSettings { group, settings } => Change::GroupSettings { group, settings },
        PlannedChange::Seek { group, topic, offsets } => Change::Seek { group, topic, offsets },
        PlannedChange::Purge { group, topic } => Change::Purge { group, topic },
        PlannedChange::DeleteOffsets { group, topics } => Change::DeleteOffsets { group, topics },
        PlannedChange::DeleteQueue { queue } => Change::DeleteQueue { queue },
        PlannedChange::Decommission { node } => Change::Decommission { node: NodeId(node) },
        PlannedChange::Restart { nodes } => {
            Change::Restart { nodes: nodes.into_iter().map(NodeId).collect() }
        }
    }
}

fn record_loss(loss: Loss) -> RecordLoss {
    RecordLoss {
        effect: loss.effect.name().to_owned(),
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
