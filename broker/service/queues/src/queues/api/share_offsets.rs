//! Describes, alters and deletes the start offsets of share groups.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{
        AccessCheck, authorize_each,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{group_settings::QueueKind, protection::confirm_unprotected, queue_policy::QueuePolicy},
    context::Context,
    error::ServiceError,
    groups::{
        self, Groups,
        api::ByTopic,
        audit::{OffsetMove, record_moves},
    },
};
use consumer_groups::assigned::{Kind, PartitionId, SizedTopic};
use replication::metadata::access::acl::{
    Operation::{Delete, Describe, Read},
    ResourceType::{Group, Topic},
};
use uuid::Uuid;

use super::{SharePartition, ShareTopic};
use crate::queues::{calls, offsets};

pub struct ShareOffsetChanges<T> {
    /// The group-level result.
    pub result: Result<(), ServiceError>,
    /// Each topic's name, ID and result. The ID is nil for an unknown or denied topic. Denied topics are listed even
    /// after a group-level error.
    pub topics: Vec<(Str, Uuid, T)>,
}

pub type PartitionResults = Vec<(i32, Result<(), ServiceError>)>;

/// Requires DESCRIBE on each group and topic. An unauthorized topic gets an error if it was requested by name, and is
/// omitted if all topics were requested with `None`. A group listed twice is described once.
pub async fn describe_share_offsets(
    broker: &Arc<Broker>,
    context: &Context,
    groups: Vec<(Str, Option<ByTopic<i32>>)>,
    with_counts: bool,
) -> Vec<(Str, Result<Vec<ShareTopic>, ServiceError>)> {
    let access = AccessCheck::new(broker, context);
    let (mut groups, denied) = authorize_each(groups, |(id, _)| access.require(Describe, (Group, id)));
    let want_all: HashSet<_> =
        groups.iter().filter(|(_, topics)| topics.is_none()).map(|(id, _)| id.clone()).collect();
    let mut seen = HashSet::new();
    groups.retain(|(id, _)| seen.insert(id.clone()));

    let mut results = Vec::new();
    for (group_id, topics) in groups {
        let mut result = offsets::describe(broker, &group_id, topics, with_counts).await;
        if let Ok(topics) = &mut result {
            if want_all.contains(&group_id) {
                topics.retain(|topic| access.may_describe_topic(&topic.name));
            }
            for topic in topics {
                let Err(code) = access.describes(&topic.name) else { continue };
                topic.topic_id = Uuid::nil();
                topic.error = code;
                for partition in &mut topic.partitions {
                    *partition = SharePartition::unknown(partition.partition);
                }
            }
        }
        results.push((group_id, result));
    }

    for ((group_id, _), code) in denied {
        results.push((group_id, Err(ServiceError::code_only(code))));
    }
    results
}

/// Returns `None` if the group has no dead-letter topic, or the caller may not describe the group.
pub fn dead_letter_topic(caller: &Caller, group_id: &str) -> Option<String> {
    let Caller { broker, context } = caller;
    let image = broker.node().metadata();
    let policy = QueuePolicy::of(broker, &image, group_id);
    let topic = policy.dead_letter_topic()?;
    AccessCheck::new(broker, context).is_allowed(Describe, (Group, group_id)).then(|| topic.to_owned())
}

/// Sets the start offsets of an empty share group, and creates the group if necessary. Requires READ on each topic.
///
/// # Errors
/// The client lacks READ on the group.
pub async fn alter_share_offsets(
    broker: &Arc<Broker>,
    context: &Context,
    group_id: &str,
    topics: ByTopic<(i32, i64)>,
) -> Result<ShareOffsetChanges<PartitionResults>, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require_group_read(group_id)?;
    let (allowed, denied) = authorize_each(topics, |(name, _)| access.require(Read, (Topic, name)));

    let image = broker.node().metadata();
    let mut topics = Vec::new();
    let mut starts = StartOffsets::new();
    for (name, partitions) in allowed {
        let (topic_id, count) = image
            .topics
            .get(&*name)
            .map(|topic| (topic.id, topic.partitions.len() as i32))
            .unwrap_or_default();
        let runs_jobs = *name == *group_id && QueueKind::of(&image, group_id) == QueueKind::Jobs;
        let partitions = partitions.into_iter().map(|(index, start_offset)| {
            let result = if !(0..count).contains(&index) {
                Err(ErrorCode::UnknownTopicOrPartition.into())
            } else if runs_jobs {
                Err(ServiceError::invalid("a job queue cannot be reset: purge it, or retry its jobs"))
            } else if start_offset < 0 {
                Err(ServiceError::invalid("the offset is negative"))
            } else {
                starts
                    .entry(SizedTopic { id: topic_id, partition_count: count })
                    .or_default()
                    .insert(index, start_offset);
                Ok(())
            };
            (index, result)
        });
        topics.push((name, topic_id, partitions.collect()));
    }

    let result = reset(broker, context, Arc::from(group_id), starts).await;
    if result.is_err() {
        topics.clear();
    }
    for ((name, partitions), code) in denied {
        let partitions = partitions.into_iter().map(|(index, _)| (index, Err(ServiceError::code_only(code))));
        topics.push((name, Uuid::nil(), partitions.collect()));
    }
    Ok(ShareOffsetChanges { result, topics })
}

/// Deletes the state of an empty share group for some topics. Requires READ on each topic.
///
/// # Errors
/// The client lacks DELETE on the group.
pub async fn delete_share_offsets(
    broker: &Arc<Broker>,
    context: &Context,
    group_id: &str,
    topics: Vec<Str>,
) -> Result<ShareOffsetChanges<Result<(), ServiceError>>, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require(Delete, (Group, group_id))?;
    let (allowed, denied) = authorize_each(topics, |name| access.require(Read, (Topic, name)));

    let image = broker.node().metadata();
    let mut topics = Vec::new();
    let ids: Vec<_> = allowed.iter().filter_map(|name| Some(image.topics.get(&**name)?.id)).collect();
    if let Err(error) = confirm_skippable(broker, group_id, ids).await {
        return Ok(ShareOffsetChanges { result: Err(error), topics });
    }

    let deleted = broker.state::<Groups>().execute(broker, group_id, |groups, _, outcome| {
        let ledger = groups.ledger_for(group_id, true)?;
        for name in allowed {
            let topic_id = image.topics.get(&*name).map(|topic| topic.id).unwrap_or_default();
            let had_read = ledger.forget(group_id, |id| id == topic_id, &mut outcome.records);
            let result = if had_read {
                Ok(())
            } else {
                Err(ServiceError::new(
                    ErrorCode::UnknownTopicOrPartition,
                    "the group has not read this topic",
                ))
            };
            topics.push((name, topic_id, result));
        }
        Ok(())
    });
    let result = deleted.await.map_err(ServiceError::from);

    for (topic, _, forgotten) in &topics {
        if result.is_ok() && forgotten.is_ok() {
            let what = format!("deleted the progress of queue '{group_id}' in topic '{topic}'");
            let change = Change::new("offsets_deleted", (Group, group_id), what).in_topic(topic);
            trail::record(broker, Actor::Client(context), change);
        }
    }

    calls::notify_leaders(broker, group_id).await;
    for (name, code) in denied {
        topics.push((name, Uuid::nil(), Err(ServiceError::code_only(code))));
    }
    Ok(ShareOffsetChanges { result, topics })
}

/// Start offsets, keyed by topic and then by partition index.
type StartOffsets = BTreeMap<SizedTopic, BTreeMap<i32, i64>>;

/// Fails if one of the topics is protected and keeps records for the group. Retention would delete what the group skips.
async fn confirm_skippable(broker: &Arc<Broker>, group: &str, topics: Vec<Uuid>) -> Result<(), ServiceError> {
    for id in topics {
        let Some(topic) = broker.partitions().topic_by_id(id) else { continue };
        if **topic.name() == *group || topic.config.awaited_groups.iter().any(|awaited| awaited == group) {
            confirm_unprotected(&Caller::of(broker), id).await?;
        }
    }
    Ok(())
}

/// Stores the start offsets, and tells the partition leaders.
async fn reset(
    broker: &Arc<Broker>,
    context: &Context,
    group: Arc<str>,
    starts: StartOffsets,
) -> Result<(), ServiceError> {
    if groups::has_other_consumers(broker, &group) {
        return Err(ServiceError::new(ErrorCode::NonEmptyGroup, "the queue has consumers: stop them first"));
    }

    let skipped = broker.state::<Groups>().execute(broker, &group, |groups, _, _| {
        let progress = groups.ledger().progress_by_partition(&group);
        let moved_forward = starts.iter().filter(|(topic, starts)| {
            starts.iter().any(|(index, to)| {
                *to > progress.get(&PartitionId::new(topic.id, *index)).map_or(0, |summary| summary.start)
            })
        });
        Ok(moved_forward.map(|(topic, _)| topic.id).collect::<Vec<_>>())
    });
    confirm_skippable(broker, &group, skipped.await?).await?;

    let partition_count = starts.values().map(BTreeMap::len).sum();
    broker.state::<Groups>().admit_queue(broker, context, &group, partition_count)?;

    // The ledger is the coordinator's record of the share groups' progress.
    let stored = broker.state::<Groups>().execute(broker, &group, |groups, now_ms, outcome| {
        groups.make(&group, Kind::Share, now_ms, outcome)?;
        let progress = groups.ledger().progress_by_partition(&group);
        let ledger = groups.ledger_for(&group, true)?;
        let mut moved = Vec::new();
        for (SizedTopic { id: topic, partition_count }, starts) in starts {
            let moves = starts.iter().map(|(&partition, &to)| {
                let from = progress.get(&PartitionId::new(topic, partition)).map(|summary| summary.start);
                OffsetMove { partition, from, to }
            });
            moved.push((topic, moves.collect::<Vec<_>>()));

            for (index, start) in &starts {
                ledger.reset(&group, PartitionId::new(topic, *index), *start, &mut outcome.records);
            }
            // With an offset for every partition, the group counts as initialized in this topic.
            if starts.len() == partition_count as usize {
                ledger.begin(&group, topic, &starts, &mut outcome.records);
            }
        }
        for (topic, _) in &moved {
            groups.note_start_epochs(&group, *topic, outcome);
        }
        Ok(moved)
    });

    for (topic_id, moves) in stored.await? {
        if let Some(topic) = broker.partitions().topic_by_id(topic_id) {
            record_moves(broker, context, "offsets_reset", &group, topic.name(), &moves);
        }
    }
    calls::notify_leaders(broker, &group).await;
    Ok(())
}
