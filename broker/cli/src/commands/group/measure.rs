//! Gets the lag of groups from the broker. Where a cluster does not serve it, feeds the same model with offsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_api::lag::{Circumstances, GroupLag, PartitionLag, Reading};
use alluvium_cli_terminal::{notice::warn, output::Report};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
use futures_util::{StreamExt, stream};

use super::{
    details::GroupDetails,
    insight::{CONCURRENT_REQUESTS, Insight},
    pause_status::PauseStatus,
};

/// An existing group, with its pause if it has one.
pub(super) struct Subject<'a> {
    pub(super) name: &'a str,
    pub(super) details: GroupDetails,
    pub(super) pause: Option<&'a PauseStatus>,
}

/// The lag of each group, in their order. An unavailable partition is added to `report` as a failure. With `is_quick`, the
/// brokers read little for each group.
pub(super) async fn lags(
    client: &Client,
    insight: &Insight,
    groups: &[Subject<'_>],
    is_quick: bool,
    report: &mut Report,
) -> Result<Vec<GroupLag>, Failure> {
    let mut served = Vec::new();
    let mut responses =
        stream::iter(groups).map(|group| insight.lag(group.name, is_quick)).buffered(CONCURRENT_REQUESTS);
    while let Some(response) = responses.next().await {
        match response {
            Ok(lag) => served.push(lag),
            // During an outage, each further group would wait for the timeout again.
            Err(reason) => {
                warn(format!("the lag is computed from offsets, and may omit earlier losses: {reason}"));
                break;
            }
        }
    }
    served.resize(groups.len(), None);

    let others = groups.iter().zip(&served).filter(|(_, lag)| lag.is_none());
    let topics = others.flat_map(|(group, _)| topics_of(&group.details)).collect();
    let logs = logs_of(client, topics).await?;

    let mut lags = Vec::new();
    let mut unavailable = BTreeSet::new();
    for (group, lag) in groups.iter().zip(served) {
        let lag = lag.unwrap_or_else(|| from_offsets(group, &logs));
        unavailable.extend(lag.partitions.iter().filter(|lag| lag.log_end.is_none()).map(partition_of));
        lags.push(lag);
    }

    for partition in unavailable {
        let name = partition.to_string();
        report.fail(match logs.get(&partition) {
            Some(Err(failure)) => failure.clone(),
            _ => kafka_failure(ErrorCode::LeaderNotAvailable.number(), &name, &name, None),
        });
    }
    Ok(lags)
}

pub(super) fn partition_of(lag: &PartitionLag) -> TopicPartition {
    TopicPartition { topic: lag.topic.as_str().into(), partition: lag.partition }
}

fn topics_of(group: &GroupDetails) -> BTreeSet<Arc<str>> {
    group.partitions().into_iter().map(|partition| partition.topic).collect()
}

/// The start and end offset of each partition.
type Logs = BTreeMap<TopicPartition, Result<(i64, i64), Failure>>;

/// Omits the topics that were deleted.
async fn logs_of(client: &Client, topics: BTreeSet<Arc<str>>) -> Result<Logs, Failure> {
    let mut partitions = Vec::new();
    for topic in topics {
        match client.partitions(&[topic]).await {
            Ok(found) => partitions.extend(found),
            // The topic was deleted, or the user may not describe it.
            Err(failure) if failure.exit() == Exit::NotFound || is_denied(&failure) => {}
            Err(failure) => return Err(failure),
        }
    }

    if partitions.is_empty() {
        return Ok(Logs::new());
    }
    Ok(client.each_watermarks(&partitions).await?.into_iter().collect())
}

fn is_denied(failure: &Failure) -> bool {
    failure.code == Some(ErrorCode::TopicAuthorizationFailed.number())
}

fn from_offsets(group: &Subject<'_>, logs: &Logs) -> GroupLag {
    let topics = topics_of(&group.details);

    let mut partitions = Vec::new();
    for (partition, log) in logs.iter().filter(|(partition, _)| topics.contains(&partition.topic)) {
        let committed = group.details.committed.get(partition).copied();
        let reading = log.as_ref().ok().map(|(start, end)| Reading::from_offsets(committed, *start, *end));

        let mut lag = PartitionLag::new(&partition.topic, partition.partition, committed, reading);
        lag.paused = group.pause.is_some_and(|pause| pause.stops(partition));
        partitions.push(lag);
    }

    let described = &group.details.described;
    let circumstances = Circumstances {
        state: &described.group_state,
        members: described.members.len(),
        ..Circumstances::default()
    };
    GroupLag::new(partitions, &circumstances)
}
