//! One consumer group's lag, with its losses, its trend and the verdict.

use std::collections::{BTreeSet, HashMap};

use alluvium_api::lag::{Circumstances, GroupLag, PartitionLag, TREND_PERIOD_MS, Trend};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    groups::{
        api::{
            pauses,
            routed::{self, GroupSummary},
        },
        coordinator_of,
    },
    rpc::Call,
};
use consumer_groups::assigned::{Kind, PartitionId};

use super::history::{Selection, Timeline, history};
use crate::monitoring::{
    history::{MAX_SERIES, STEP_MS},
    lag::{MeasureGroup, count::Effort, is_redrive},
};

/// A seek or a pause shows in the history, as a gap, within this time.
const HISTORY_DELAY_MS: i64 = 5 * STEP_MS;

/// Requires DESCRIBE on the group, and covers the topics that the caller may describe. With `is_quick`, the leaders read
/// no more than for a periodic measurement.
pub async fn of_group(caller: &Caller, group: &str, is_quick: bool) -> Result<GroupLag, ServiceError> {
    let summary = routed::describe(caller, group).await?;
    if summary.kind == Some(Kind::Share) {
        let reason = format!("'{group:.200}' is a share group, which has a backlog and no committed offsets");
        return Err(ServiceError::new(ErrorCode::GroupIdNotFound, reason));
    }

    let effort = if is_quick { Effort::Low } else { Effort::High };
    let Measured { partitions, rebalances, interrupted_ms } =
        measure(caller, group, &summary, effort).await?;
    let selection = Selection {
        window_ms: TREND_PERIOD_MS,
        topic: None,
        group: Some(group.to_owned()),
        limit: MAX_SERIES,
    };
    let timeline = history(caller, selection).await?;

    let now_ms = caller.broker.clock.now_ms();
    let is_outdated = interrupted_ms.is_some_and(|time_ms| now_ms - time_ms < HISTORY_DELAY_MS);
    let trend = match timeline.groups.first() {
        Some((_, _, trend)) if !is_outdated => *trend,
        _ => Trend::default(),
    };

    let circumstances = Circumstances {
        is_redrive: is_redrive(&caller.broker.node().metadata(), group),
        state: &summary.state,
        members: summary.members.len(),
        rebalances,
        trend,
        produced: produced(&timeline),
    };
    Ok(GroupLag::new(partitions, &circumstances))
}

/// The partitions of [`of_group`], for a consumer group that the caller has described.
pub async fn of_described(
    caller: &Caller,
    group: &str,
    summary: &GroupSummary,
) -> Result<Vec<PartitionLag>, ServiceError> {
    Ok(measure(caller, group, summary, Effort::High).await?.partitions)
}

struct Measured {
    partitions: Vec<PartitionLag>,
    rebalances: usize,
    interrupted_ms: Option<i64>,
}

async fn measure(
    caller: &Caller,
    group: &str,
    summary: &GroupSummary,
    effort: Effort,
) -> Result<Measured, ServiceError> {
    let broker = &caller.broker;
    let committed = routed::committed(caller, group).await?;

    let mut topics = BTreeSet::new();
    topics.extend(committed.iter().filter(|(_, commits)| !commits.is_empty()).map(|(name, _)| name.as_str()));
    let mut owners = HashMap::new();
    for member in &summary.members {
        for (topic, indexes) in &member.assignment {
            topics.insert(&**topic);
            owners.extend(indexes.iter().map(|index| ((&**topic, *index), member)));
        }
    }

    let mut names = Vec::new();
    let mut call = MeasureGroup { group: group.to_owned(), offsets: Vec::new(), effort };
    for name in topics {
        let Some(topic) = broker.partitions().topic(name) else { continue };
        for index in 0..topic.partition_count() as i32 {
            let offset =
                committed.get(name).and_then(|commits| commits.get(&index)).map(|(offset, _)| *offset);
            names.push(name);
            call.offsets.push((PartitionId::new(topic.id(), index), offset));
        }
    }

    let measured = match call.clone().send_with_retries(broker, coordinator_of(group)).await {
        // The coordinator runs 0.3.0.
        Err(failure) if failure.error == ErrorCode::UnsupportedVersion => call.measure(broker).await,
        response => response?,
    };
    let status = pauses::status(caller, group).await?;

    let mut partitions = Vec::new();
    for ((name, (id, offset)), figures) in names.into_iter().zip(call.offsets).zip(measured.figures) {
        let mut partition = PartitionLag::new(name, id.index, offset, figures.map(|figures| figures.reading));
        if let Some(figures) = figures {
            figures.add_to(&mut partition);
        }
        if let Some(owner) = owners.get(&(name, id.index)) {
            partition.set_reader(&owner.client_id, &owner.host);
        }
        partition.paused = status.release.unsupported.is_none() && status.pauses.names(name, id.index);
        partitions.push(partition);
    }
    Ok(Measured { partitions, rebalances: measured.rebalances, interrupted_ms: measured.interrupted_ms })
}

/// The records per second that were written to the timeline's topics. It is unknown unless that of every topic is known.
fn produced(timeline: &Timeline) -> Option<f64> {
    if timeline.topics.is_empty() {
        return None;
    }

    let mut total = 0.0;
    for (_, series) in &timeline.topics {
        let rates: Vec<f64> = series.iter().flatten().map(|traffic| traffic.records_in.into()).collect();
        if rates.is_empty() {
            return None;
        }
        total += rates.iter().sum::<f64>() / rates.len() as f64;
    }
    Some(total)
}
