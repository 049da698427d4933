//! Previews what changes would lose.
//!
//! A preview needs DESCRIBE on the topics and groups that a change names, and DESCRIBE_CONFIGS for settings. It names no
//! other topic or group that the caller may not describe.

use std::{collections::BTreeMap, time::Duration};

pub use alluvium_config::write_caching::caching_note;
use alluvium_service_core::{
    access::AccessCheck,
    broker::BrokerInternals,
    caller::Caller,
    configs::{api::BROKER, broker_settings::config_with},
    error::ServiceError,
};
use alluvium_service_queues::queues::retention::CONCURRENT_TOPICS;
use futures_util::{FutureExt, StreamExt, stream};
use replication::NodeId;
use tokio::time::timeout;

use super::{
    cluster,
    decommission::decommission,
    groups, readers,
    restart::restart,
    settings::{edited, is_rejected},
    topics, undo,
};
pub use super::{
    loss::{Effect, Loss},
    settings::Edits,
    summary::lines,
};
pub use crate::undelete::prospect::{Prospect, UndoOutcome};

const CONTROLLER_WAIT: Duration = Duration::from_secs(2);

pub enum Change {
    DeleteTopic {
        topic: String,
    },
    /// `before` has the new log start offset of each partition.
    Trim {
        topic: String,
        before: BTreeMap<i32, i64>,
    },
    TopicSettings {
        topic: String,
        settings: Edits,
    },
    /// Without a node, the settings of the whole cluster.
    BrokerSettings {
        node: Option<NodeId>,
        settings: Edits,
    },
    GroupSettings {
        group: String,
        settings: Edits,
    },
    Seek {
        group: String,
        topic: String,
        offsets: BTreeMap<i32, i64>,
    },
    Purge {
        group: String,
        topic: String,
    },
    /// Without topics, the whole group is deleted.
    DeleteOffsets {
        group: String,
        topics: Option<Vec<String>>,
    },
    DeleteQueue {
        queue: String,
    },
    Decommission {
        node: NodeId,
    },
    /// The nodes start again with their current files.
    Restart {
        nodes: Vec<NodeId>,
    },
}

pub struct Preview {
    /// Those that are not zero.
    pub losses: Vec<Loss>,
    /// `None` unless records, a topic or a queue would be deleted.
    pub undo: Option<Prospect>,
}

/// Each change is judged on its own.
pub async fn preview(caller: &Caller, changes: Vec<Change>) -> Preview {
    // A change that has just been made on another node must count. Without a controller, this node's view has to do.
    let _ = timeout(CONTROLLER_WAIT, caller.broker.node().confirmed_metadata()).await;

    let mut previews = Vec::new();
    for change in changes {
        let caller = caller.clone();
        let preview = async move {
            losses_of(&caller, &change).await.unwrap_or_else(|error| vec![Loss::unknown(&error)])
        };
        previews.push(preview.boxed());
    }
    let mut losses: Vec<Loss> = stream::iter(previews).buffered(CONCURRENT_TOPICS).concat().await;
    let undo = undo::prospect_of(caller, &losses).await;
    losses.retain(|loss| !loss.is_zero());

    hide_topics(caller, &mut losses);
    readers::add_unread(caller, &mut losses).await;
    Preview { losses, undo }
}

async fn losses_of(caller: &Caller, change: &Change) -> Result<Vec<Loss>, ServiceError> {
    match change {
        Change::DeleteTopic { topic } => Ok(vec![topics::delete(caller, topic).await?]),
        Change::Trim { topic, before } => Ok(vec![topics::trim(caller, topic, before).await?]),
        Change::TopicSettings { topic, settings } => topics::change_settings(caller, topic, settings).await,
        Change::BrokerSettings { node, settings } => broker_settings(caller, *node, settings).await,
        Change::GroupSettings { group, settings } => groups::change_settings(caller, group, settings).await,
        Change::Seek { group, topic, offsets } => {
            Ok(vec![groups::seek(caller, group, topic, offsets).await?])
        }
        Change::Purge { group, topic } => Ok(vec![groups::purge(caller, group, topic).await?]),
        Change::DeleteOffsets { group, topics } => {
            let is_selected = |topic: &String| topics.as_ref().is_none_or(|names| names.contains(topic));
            groups::delete_offsets(caller, group, is_selected).await
        }
        Change::DeleteQueue { queue } => groups::delete_queue(caller, queue).await,
        Change::Decommission { node } => decommission(caller, *node).await,
        Change::Restart { nodes } => restart(caller, nodes).await,
    }
}

async fn broker_settings(
    caller: &Caller,
    node: Option<NodeId>,
    edits: &Edits,
) -> Result<Vec<Loss>, ServiceError> {
    let mut losses = topics::change_defaults(caller, node, edits).await?;
    let dynamic = edited(caller.broker.node().metadata().broker_configs(None), edits);
    if let (None, Ok(after)) = (node, config_with(&caller.broker, &dynamic)) {
        losses.extend(cluster::change_settings(caller, &after));
    }

    let resource = node.map(|node| node.to_string()).unwrap_or_default();
    // A change that the controller would reject loses nothing.
    if !losses.is_empty() && is_rejected(caller, BROKER, &resource, edits).await {
        losses.clear();
    }
    Ok(losses)
}

/// Replaces the losses of the topics that the caller may not describe by one sum for each effect.
fn hide_topics(caller: &Caller, losses: &mut Vec<Loss>) {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let is_hidden =
        |loss: &mut Loss| loss.topic.as_deref().is_some_and(|topic| !access.may_describe_topic(topic));

    let mut sums: Vec<Loss> = Vec::new();
    for hidden in losses.extract_if(.., is_hidden) {
        if let Some(sum) = sums.iter_mut().find(|sum| sum.effect == hidden.effect) {
            sum.add(&hidden);
        } else {
            let mut sum = Loss::new(hidden.effect.clone(), None);
            sum.add(&hidden);
            sums.push(sum);
        }
    }
    losses.extend(sums);
}
