//! Moves the offsets of a consumer group, whether or not it has members.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::SEEK_GENERATION;
use tokio::time::{Instant, sleep};

use super::{
    pauses::{self, PauseStatus, Pauses, Release, Scope, Uncommitted},
    routed::{self, Commits},
};
use crate::{
    caller::Caller,
    error::ServiceError,
    groups::audit::{OffsetMove, record_moves},
};

/// How long a live seek's pause outlasts its wait, for the commit.
const COMMIT_MARGIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Offsets by topic and partition.
pub type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;

/// Pauses the partitions of `offsets` for a live seek. [`pauses::end`] takes the result.
pub async fn pause(
    caller: &Caller,
    group: &str,
    offsets: &Offsets,
    max_wait: Duration,
    uncommitted: Option<Uncommitted>,
) -> Result<Pauses, ServiceError> {
    let mut scopes = Vec::new();
    for (topic, partitions) in offsets {
        if pauses::partition_count(&caller.broker, topic) == Some(partitions.len() as i32) {
            scopes.push(Scope::Topic(topic.clone()));
        } else {
            scopes.extend(partitions.keys().map(|&index| Scope::Partition(topic.clone(), index)));
        }
    }
    let until_ms = pauses::time_after(caller, max_wait + COMMIT_MARGIN);
    pauses::pause(caller, group, scopes, Some(until_ms), uncommitted).await
}

/// Waits until the group's members have given up the partitions of `offsets`, after which their commits are final.
///
/// # Errors
/// A partition is not paused, the members cannot be paused, or the deadline has passed.
pub async fn wait_for_release(
    caller: &Caller,
    group: &str,
    offsets: &Offsets,
    deadline: Instant,
) -> Result<(), ServiceError> {
    loop {
        let PauseStatus { pauses, release } = pauses::status(caller, group).await?;
        let now_ms = caller.broker.clock.now_ms();
        for (topic, partitions) in offsets {
            if let Some(index) = partitions.keys().find(|&&index| !pauses.covers(topic, index, now_ms)) {
                let reason = format!(
                    "group '{group}' has members, and {topic}:{index} is not paused: seek with \"live\": true, or stop them first"
                );
                return Err(ServiceError::new(ErrorCode::NonEmptyGroup, reason));
            }
        }

        if let Some(protocol) = &release.unsupported {
            return Err(pauses::cannot_be_paused(group, protocol));
        }
        if release.is_complete {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(not_released(group, &release));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn not_released(group: &str, release: &Release) -> ServiceError {
    let mut names = BTreeSet::new();
    for holder in &release.waiting_for {
        names.insert(format!("{} at {}", holder.client_id, holder.client_host.trim_start_matches('/')));
    }
    let names: Vec<String> = names.into_iter().collect();

    let cause =
        if names.is_empty() { "a rebalance or an open transaction".to_owned() } else { names.join(", ") };
    let reason = format!("nothing was moved: group '{group}' was still waiting for {cause:.2000}");
    ServiceError::new(ErrorCode::NonEmptyGroup, reason)
}

/// Commits the offsets, all or none, and records the reset in the audit trail. The group must be empty, or the
/// partitions paused. A rebalance delays the commit, at most until the deadline.
pub async fn commit(
    caller: &Caller,
    group: &str,
    offsets: &Offsets,
    deadline: Instant,
) -> Result<(), ServiceError> {
    let earlier = routed::committed(caller, group).await?;
    let mut topics: BTreeMap<String, Commits> = BTreeMap::new();
    for (topic, partitions) in offsets {
        let commits = partitions.iter().map(|(&index, &offset)| (index, (offset, Str::default())));
        topics.insert(topic.clone(), commits.collect());
    }

    let as_seek = Some((Str::default(), SEEK_GENERATION));
    while let Err(error) = routed::commit_topics(caller, group, as_seek.clone(), topics.clone()).await {
        if error.error != ErrorCode::RebalanceInProgress || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }

    for (topic, partitions) in offsets {
        let mut moves = Vec::new();
        for (&partition, &to) in partitions {
            let from = earlier.get(topic).and_then(|commits| commits.get(&partition));
            moves.push(OffsetMove { partition, from: from.map(|(offset, _)| *offset), to });
        }
        record_moves(&caller.broker, &caller.context, "offsets_reset", group, topic, &moves);
    }
    Ok(())
}
