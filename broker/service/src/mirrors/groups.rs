//! Stores copied group offsets at their coordinators.

use std::sync::Arc;

use consumer_groups::{
    GroupError,
    assigned::PartitionId,
    request::{OffsetCommit, PartitionCommit},
};
use log_store::config::MirrorState;
use replication::metadata::{Configs, features::QUEUES};
use serde::{Deserialize, Serialize};

use crate::{
    broker::Broker,
    caller::Caller,
    configs::{
        api as configs,
        group_settings::{
            self, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELIVERY_LIMIT, LACKS_DEAD_LETTERS, TIME_TO_LIVE,
        },
        queue_policy::QueuePolicy,
    },
    error::ServiceError,
    feature_levels,
    groups::Groups,
    queues::calls::notify_leaders,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupKind {
    Consumer,
    /// Its offsets are start offsets.
    Share,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOffset {
    /// With the topic's ID in this cluster.
    pub partition: PartitionId,
    pub offset: i64,
    pub metadata: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOffsets {
    pub group: String,
    pub kind: GroupKind,
    pub offsets: Vec<GroupOffset>,
}

/// Serves `CommitMirrored` on the coordinator.
pub(super) async fn commit(broker: &Arc<Broker>, copied: GroupOffsets) -> Result<(), ServiceError> {
    let offsets = copied.offsets.into_iter().filter_map(|source| {
        let topic = broker.partitions.topic_by_id(source.partition.topic_id);
        let Some(topic) = topic else { return Some(Err(GroupError::NotAvailable)) };
        if !topic.config.mirror.is_some_and(MirrorState::is_copying) {
            return None;
        }
        Some(Ok(PartitionCommit {
            topic: Arc::clone(topic.name()),
            topic_id: topic.id(),
            partition: source.partition.index,
            offset: source.offset,
            leader_epoch: -1,
            metadata: source.metadata.into(),
        }))
    });
    let offsets = offsets.collect::<Result<Vec<_>, _>>()?;
    let group: Arc<str> = copied.group.into();
    let groups = broker.state::<Groups>();
    let context = Caller::of(broker).context;
    let commit = OffsetCommit {
        group_id: Arc::clone(&group),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        supports_group_not_found: true,
        retention_ms: None,
        offsets: offsets.clone(),
    };
    if copied.kind == GroupKind::Consumer {
        groups.admit_commit(broker, &context, commit)?;
        let committed = groups.execute(broker, &group, |it, now_ms, outcome| {
            it.commit_mirrored(&group, &offsets, now_ms, outcome)
        });
        return Ok(committed.await?);
    }
    if offsets.is_empty() || crate::groups::has_other_consumers(broker, &group) {
        return Ok(());
    }
    feature_levels::raise(broker, (QUEUES, 1)).await?;
    groups.admit_commit(broker, &context, commit)?;
    if groups
        .execute(broker, &group, |it, now_ms, outcome| it.advance_mirrored(&group, &offsets, now_ms, outcome))
        .await?
    {
        notify_leaders(broker, &group).await;
    }
    Ok(())
}

/// Applies a share group's settings, unless it has others here. A dead-letter destination is left out, because it needs a
/// user's permissions. So are the settings that would then drop records instead of moving them there.
pub(super) async fn copy_settings(
    broker: &Arc<Broker>,
    group: &str,
    mut settings: Configs,
) -> Result<(), ServiceError> {
    let has_dead_letters = settings.get(DEAD_LETTERS).is_some_and(|topic| !topic.is_empty())
        || settings.contains_key(DEAD_LETTER_EXCHANGE);
    settings.retain(|name, _| name.starts_with("share.") && group_settings::find(name).is_ok());
    let mut wanted = settings.clone();
    if has_dead_letters {
        wanted.retain(|name, _| name != TIME_TO_LIVE && name != DELIVERY_LIMIT);
    }

    // An older version has copied all of them.
    let mut current = QueuePolicy::of(broker, &broker.node.metadata(), group).own();
    current.remove(replication::metadata::features::PAUSED);
    if !current.is_empty() && current != settings && current != wanted {
        return Ok(());
    }

    if current != wanted {
        let values = settings
            .keys()
            .map(|name| (name.as_str().into(), wanted.get(name).map(|value| value.as_str().into())));
        configs::alter(&Caller::of(broker), configs::GROUP, group, values.collect()).await?;
    }

    if has_dead_letters {
        let mark = |current: &Configs| -> Result<Configs, ServiceError> {
            let mut marked = current.clone();
            marked.insert(LACKS_DEAD_LETTERS.to_owned(), true.to_string());
            Ok(marked)
        };
        broker.node.alter_group(group.to_owned(), mark).await?;
    }
    Ok(())
}
