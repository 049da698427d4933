//! Loads a queue's progress. At its first use, stores one start position for all partitions of its topic.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use consumer_groups::share::{Progress, ledger::Lease};
use replication::Partition;

use super::calls::Call;
use crate::{
    broker::Broker,
    caller::{Caller, END, Patience, START, Site},
    error::Refused,
    groups::settings::{GroupSettings, RESET, Reset},
};

/// `unset`: where a new queue begins if its group does not say. Without it, only a queue that has begun is loaded.
pub(super) async fn load(
    broker: &Arc<Broker>,
    group: &str,
    replica: &Partition,
    lease: Lease,
    unset: Option<Reset>,
) -> Result<Progress, Refused> {
    let (partition, coordinator) = ((replica.topic_id(), replica.index()), Site::Coordinator(group));
    if replica.had_unclean_election() {
        match truncate(broker, group, replica).await {
            Ok(()) | Err(Refused { error: ErrorCode::UnsupportedVersion, .. }) => {}
            Err(refused) => return Err(refused),
        }
    }
    loop {
        let log_start = replica.offsets()?.log_start;
        let open = Call::Open { group: group.to_owned(), partition, lease, log_start };
        let is_older = match open.insist(broker, coordinator).await {
            Ok(Some(progress)) => return Ok(progress),
            Ok(None) => false,
            Err(Refused { error: ErrorCode::UnsupportedVersion, .. }) => true,
            Err(refused) => return Err(refused),
        };
        let unset = unset.ok_or(ErrorCode::NotLeaderOrFollower)?;
        let starts = starts(broker, group, replica, unset, is_older).await?;
        let group = group.to_owned();
        if is_older {
            let start = starts.get(&partition.1).copied().unwrap_or(log_start);
            return Call::Load { group, partition, lease, start }.insist(broker, coordinator).await;
        }
        Call::Begin { group, topic: partition.0, starts }.insist::<()>(broker, coordinator).await?;
    }
}

/// Moves a queue back to where an unclean election has truncated its log, as a consumer does by KIP-320. It would otherwise skip the new
/// records at those offsets.
async fn truncate(broker: &Arc<Broker>, group: &str, replica: &Partition) -> Result<(), Refused> {
    let (partition, coordinator) = ((replica.topic_id(), replica.index()), Site::Coordinator(group));
    let epoch: Option<i32> =
        Call::LeaderEpoch { group: group.to_owned(), partition }.insist(broker, coordinator).await?;
    let current = replica.offsets()?.epoch;
    let Some((_, end)) = replica.end_offset_for_epoch(epoch.unwrap_or(current))? else { return Ok(()) };
    let truncate = Call::Truncate { group: group.to_owned(), partition, epoch, end };
    if truncate.insist(broker, coordinator).await? {
        tracing::warn!(group, partition = ?replica, offset = end, "a queue is moved back, because a recovery truncated its log");
    }
    Ok(())
}

/// The start offset of each partition. A coordinator that `is_older` takes only that of this one, also for a queue that has begun.
async fn starts(
    broker: &Arc<Broker>,
    group: &str,
    replica: &Partition,
    unset: Reset,
    is_older: bool,
) -> Result<BTreeMap<i32, i64>, Refused> {
    let patience = Patience::new();
    let image = loop {
        if is_older {
            break broker.node.metadata();
        }
        // a setting that was acknowledged may not have reached this node yet
        match broker.node.confirmed_metadata().await {
            Ok(image) => break image,
            Err(_) => patience.bear(ErrorCode::LeaderNotAvailable.into()).await?,
        }
    };
    let topic = image.topics_by_id.get(&replica.topic_id()).ok_or(ErrorCode::UnknownTopicId)?;
    let settings = GroupSettings::of(&broker.config, &image, group);
    let reset = Reset::parse(settings.text(RESET)).filter(|_| settings.is_set(RESET)).unwrap_or(unset);
    let reads_committed = settings.text("share.isolation.level") == "read_committed";
    let all: Vec<i32> =
        if is_older { vec![replica.index()] } else { (0..topic.partitions.len() as i32).collect() };
    let caller = Caller::of(broker);
    loop {
        let offsets = |at| caller.offsets(topic, all.clone(), at, reads_committed);
        let starts = match reset {
            Reset::Earliest => offsets(START).await,
            Reset::Latest => offsets(END).await,
            Reset::Back(ms) => {
                // in this order, so that no record that comes in between is skipped
                let ends = offsets(END).await;
                let found = offsets(broker.clock.now_ms().saturating_sub(ms).max(0)).await.into_iter();
                found
                    .filter_map(|(index, at)| Some((index, if at < 0 { *ends.get(&index)? } else { at })))
                    .collect()
            }
        };
        // a partition that is left out starts at its first record
        if starts.len() == all.len() || reset == Reset::Earliest && !starts.is_empty() {
            return Ok(starts);
        }
        patience.bear(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}
