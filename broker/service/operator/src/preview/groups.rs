//! The losses of moving, purging and deleting groups and queues, and of changing a queue's policy.

use std::{collections::BTreeMap, ops::Range};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::BrokerInternals, caller::Caller, configs::api::GROUP, error::ServiceError, groups::api::routed,
    topics::api::find,
};
use alluvium_service_queues::queues::api as queues;
use consumer_groups::assigned::{Kind, PartitionId};

use super::{
    loss::{Effect, Loss},
    measure::{LOOK_AHEAD_MS, Selection, at_leaders},
    policy::Edited,
    settings::{Edits, is_rejected},
    topics,
};
use crate::monitoring::lag::count::records_in;

/// Where a group is in one partition.
#[derive(Clone, Copy)]
struct Position {
    /// The committed offset, or a queue's first unfinished one.
    start: i64,
    /// A queue finishes records out of order, so these two can be less than what follows `start`. They are `None` for a
    /// consumer group, and if the leader does not count them.
    unfinished: Option<u64>,
    /// The unfinished records that no consumer holds.
    waiting: Option<u64>,
}

type Positions = BTreeMap<i32, Position>;

/// The records of a group that a change affects in one partition.
struct Affected {
    offsets: Range<i64>,
    /// At most so many of them.
    max_records: Option<u64>,
}

pub(super) async fn seek(
    caller: &Caller,
    group: &str,
    topic: &str,
    offsets: &BTreeMap<i32, i64>,
) -> Result<Loss, ServiceError> {
    let positions = positions_of(caller, group).await?.remove(topic).unwrap_or_default();

    let mut affected = BTreeMap::new();
    for (index, position) in positions {
        if let Some(&target) = offsets.get(&index)
            && target > position.start
        {
            affected.insert(
                index,
                Affected { offsets: position.start..target, max_records: position.unfinished },
            );
        }
    }

    // A queue counts its unfinished records itself.
    let is_counted = affected.values().any(|affected| affected.max_records.is_some());
    let topic_id = find(caller, topic, false).await?.id();
    let ranges: Vec<_> = affected
        .iter()
        .map(|(&index, affected)| (PartitionId { topic_id, index }, affected.offsets.clone()))
        .collect();

    let mut loss = measure(caller, group, topic, Effect::Skipped, Selection::All, affected).await?;
    if !is_counted && loss.records > 0 {
        // Markers, aborted records and the gaps of compaction have offsets, but are no records for the group.
        match records_in(&caller.broker, &ranges).await {
            Some(records) => {
                loss.records = loss.records.min(records);
                loss.is_upper_bound = false;
            }
            None => loss.is_upper_bound = true,
        }
    }
    Ok(loss)
}

pub(super) async fn purge(caller: &Caller, group: &str, topic: &str) -> Result<Loss, ServiceError> {
    let positions = positions_of(caller, group).await?.remove(topic).unwrap_or_default();
    let affected = from_each(&positions, |position| position.waiting);
    measure(caller, group, topic, Effect::Skipped, Selection::All, affected).await
}

/// For the deletion of a group's offsets in the topics that `is_selected`.
pub(super) async fn delete_offsets(
    caller: &Caller,
    group: &str,
    is_selected: impl Fn(&String) -> bool,
) -> Result<Vec<Loss>, ServiceError> {
    let mut losses = Vec::new();
    for (topic, positions) in positions_of(caller, group).await? {
        if is_selected(&topic) {
            let affected = from_each(&positions, |position| position.unfinished);
            losses.push(
                measure(caller, group, &topic, Effect::OffsetsDeleted, Selection::All, affected).await?,
            );
        }
    }
    Ok(losses)
}

pub(super) async fn delete_queue(caller: &Caller, queue: &str) -> Result<Vec<Loss>, ServiceError> {
    // The topics that the queue has created are deleted with it.
    let description = queues::describe(caller, queue).await?;
    let owned = description.owned_topics;
    let mut losses = delete_offsets(caller, queue, |topic| !owned.contains(topic)).await?;
    for topic in &owned {
        losses.push(topics::delete(caller, topic).await?);
    }

    // A queue comes back only with its own topic, and without what a protocol has declared.
    let irreversible = if !owned.iter().any(|topic| topic == queue) {
        Some("The queue's progress and settings cannot be restored.")
    } else if description.kind == "amqp" {
        Some("The queue's declaration and bindings cannot be restored.")
    } else {
        None
    };
    losses.push(Loss { irreversible, ..Loss::new(Effect::OffsetsDeleted, None) });
    Ok(losses)
}

pub(super) async fn change_settings(
    caller: &Caller,
    group: &str,
    edits: &Edits,
) -> Result<Vec<Loss>, ServiceError> {
    let Edited { before, after } = Edited::new(&caller.broker, group, edits);
    let lowered = after.limits.lower_than(&before.limits);
    let weakened = after.failures.weaker_than(&before.failures);
    let is_harmless = lowered.is_unlimited() && weakened.is_empty();
    if is_harmless || is_rejected(caller, GROUP, group, edits).await {
        return Ok(Vec::new());
    }

    let effect = if after.failures.has_dead_letters { Effect::DeadLettered } else { Effect::Skipped };
    let mut topics = positions_of(caller, group).await?;
    if topics.is_empty() && lowered.time_to_live_ms.is_some() {
        topics = positions_of_new_queue(caller, group);
    }

    let mut losses = Vec::new();
    for (topic, positions) in topics {
        let waiting = || from_each(&positions, |position| position.waiting);

        if let Some(ms) = lowered.time_to_live_ms {
            let timestamp_ms = (caller.broker.clock.now_ms() + LOOK_AHEAD_MS).saturating_sub_unsigned(ms);
            let expired = Selection::Before { timestamp_ms };
            let loss = measure(caller, group, &topic, effect.clone(), expired, waiting()).await?;
            // A record that was appended after its timestamp lives longer.
            losses.push(Loss { is_upper_bound: true, ..loss });
        }
        if let Some(limit) = lowered.max_records {
            let excess =
                from_each(&positions, |position| position.waiting.map(|count| count.saturating_sub(limit)));
            losses.push(measure(caller, group, &topic, effect.clone(), Selection::All, excess).await?);
        }
        if let Some(limit) = lowered.max_bytes {
            let loss = measure(caller, group, &topic, effect.clone(), Selection::All, waiting()).await?;
            if loss.local_bytes > limit || loss.unmeasured_partitions > 0 {
                losses.push(Loss { is_upper_bound: true, ..loss });
            }
        }
        if let Some(ms) = lowered.expires_ms {
            let deletion = Effect::AtRisk(format!("after {ms} ms without use, the queue is deleted with"));
            losses.push(measure(caller, group, &topic, deletion, Selection::All, waiting()).await?);
        }
        for how in &weakened {
            let unfinished = from_each(&positions, |position| position.unfinished);
            let risk = Effect::AtRisk(format!("{how}, out of its unfinished"));
            losses.push(measure(caller, group, &topic, risk, Selection::All, unfinished).await?);
        }
    }
    Ok(losses)
}

/// In each partition, the records from the group's position on, but at most `max_records`.
fn from_each(
    positions: &Positions,
    max_records: impl Fn(&Position) -> Option<u64>,
) -> BTreeMap<i32, Affected> {
    let mut affected = BTreeMap::new();
    for (index, position) in positions {
        affected.insert(
            *index,
            Affected { offsets: position.start..i64::MAX, max_records: max_records(position) },
        );
    }
    affected
}

async fn measure(
    caller: &Caller,
    group: &str,
    topic: &str,
    effect: Effect,
    selection: Selection,
    affected: BTreeMap<i32, Affected>,
) -> Result<Loss, ServiceError> {
    let topic = find(caller, topic, false).await?;
    let ranges = affected.iter().map(|(index, affected)| (*index, affected.offsets.clone())).collect();
    let mut measured = at_leaders(&caller.broker, &topic, selection, ranges).await;

    let mut is_upper_bound = false;
    for (index, partition) in &mut measured {
        let (Some(partition), Some(max_records)) = (partition, affected[index].max_records) else { continue };
        // Which of the records after the group's position are finished is known only as a total.
        let has_finished_ones = max_records < partition.high_watermark.abs_diff(partition.offsets.start);
        is_upper_bound |= has_finished_ones && partition.offsets.end < partition.high_watermark;
        partition.limit_to(max_records);
    }

    let mut loss = Loss::measured(effect, &topic, measured);
    loss.group = Some(group.to_owned());
    loss.is_upper_bound |= is_upper_bound;
    Ok(loss)
}

/// A new queue consumes the topic of its name from the start, if there is one.
fn positions_of_new_queue(caller: &Caller, queue: &str) -> BTreeMap<String, Positions> {
    let Some(topic) = caller.broker.partitions().topic(queue) else { return BTreeMap::new() };

    let mut positions = Positions::new();
    for index in 0..topic.partition_count() as i32 {
        positions.insert(index, Position { start: 0, unfinished: None, waiting: None });
    }
    BTreeMap::from([(queue.to_owned(), positions)])
}

/// By topic. It is empty if the group does not exist.
async fn positions_of(caller: &Caller, group: &str) -> Result<BTreeMap<String, Positions>, ServiceError> {
    let kind = match routed::describe(caller, group).await {
        Ok(summary) => summary.kind,
        Err(error) if error.error == ErrorCode::GroupIdNotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error),
    };

    let mut topics: BTreeMap<String, Positions> = BTreeMap::new();
    if kind != Some(Kind::Share) {
        for (topic, commits) in routed::committed(caller, group).await? {
            if commits.is_empty() {
                continue;
            }

            let partitions =
                caller.broker.partitions().topic(&topic).map_or(0, |topic| topic.partition_count());
            let positions = topics.entry(topic).or_default();

            // A group that has committed in some partitions has read nothing of the others.
            for index in 0..partitions as i32 {
                positions.insert(index, Position { start: 0, unfinished: None, waiting: None });
            }
            for (index, (start, _)) in commits {
                positions.insert(index, Position { start, unfinished: None, waiting: None });
            }
        }
        return Ok(topics);
    }

    for topic in queues::routed::share_offsets(caller, group).await? {
        let positions = topics.entry(topic.name.to_string()).or_default();
        for partition in topic.partitions.iter().filter(|partition| partition.start_offset >= 0) {
            let waiting = partition.counted.map(|counted| counted.counts.ready + counted.counts.delayed);
            let unfinished = partition.lag.and_then(|lag| u64::try_from(lag).ok());
            positions
                .insert(partition.partition, Position { start: partition.start_offset, unfinished, waiting });
        }
    }
    Ok(topics)
}
