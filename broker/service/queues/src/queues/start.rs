//! Loads a queue's stored delivery state (`Progress`). When a share group first uses a topic, the start offsets of all
//! the topic's partitions are initialized together.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, END, START},
    configs::group_settings::{GroupSettings, ISOLATION, QueueKind, RESET, Reset},
    error::ServiceError,
    groups::coordinator_of,
    partitions::losses,
    read::api::leader_offsets,
    rpc::{Call, routing::RetryBackoff},
};
use consumer_groups::{
    assigned::PartitionId,
    share::{Progress, ledger::Lease},
};
use log_store::LeaderEpoch;
use replication::Partition;

use super::progress::{Begin, GetLeaderEpoch, Open, Truncate};

/// The reason why a queue that has no stored state was not loaded. The error is retriable, because a consumer that finds
/// it can initialize the queue.
pub(super) const NOT_INITIALIZED: &str = "the queue is not initialized";

/// Loads a queue's progress from the group coordinator. If the queue is new and its group configures no start position,
/// the queue starts at `default_reset`. If `default_reset` is `None`, the queue must already be initialized.
pub(super) async fn load(
    broker: &Arc<Broker>,
    group: &str,
    replica: &Partition,
    lease: Lease,
    default_reset: Option<Reset>,
) -> Result<Progress, ServiceError> {
    let partition = PartitionId::new(replica.topic_id(), replica.index());
    let coordinator = coordinator_of(group);
    if replica.had_unclean_election() {
        truncate(broker, group, replica).await?;
    }
    loop {
        let open =
            Open { group: group.to_owned(), partition, lease, log_start: replica.offsets()?.log_start };
        if let Some(progress) = open.send_with_retries(broker, coordinator).await? {
            return Ok(progress.into());
        }

        let default_reset = default_reset
            .ok_or_else(|| ServiceError::new(ErrorCode::NotLeaderOrFollower, NOT_INITIALIZED))?;
        let starts = starts(broker, group, replica, default_reset).await?;
        Begin { group: group.to_owned(), topic: partition.topic_id, starts }
            .send_with_retries(broker, coordinator)
            .await?;
    }
}

/// If an unclean election or a power cut truncated the log, rewinds the queue to the truncation offset, as consumers do under KIP-320.
/// New records reuse the truncated offsets, so the queue would otherwise skip those records.
async fn truncate(broker: &Arc<Broker>, group: &str, replica: &Partition) -> Result<(), ServiceError> {
    let partition = PartitionId::new(replica.topic_id(), replica.index());
    let coordinator = coordinator_of(group);
    let epoch: Option<i32> =
        GetLeaderEpoch { group: group.to_owned(), partition }.send_with_retries(broker, coordinator).await?;
    let current = replica.offsets()?.epoch;
    let Some(end) = losses::surviving_end(replica, epoch.map_or(current, LeaderEpoch::new))? else {
        return Ok(());
    };

    let truncate = Truncate { group: group.to_owned(), partition, epoch, end };
    if truncate.send_with_retries(broker, coordinator).await? {
        tracing::warn!(group, partition = ?replica, offset = end, "rewound a queue because recovery truncated its log");
    }
    Ok(())
}

/// Resolves a new queue's start offset in each partition.
async fn starts(
    broker: &Arc<Broker>,
    group: &str,
    replica: &Partition,
    default_reset: Reset,
) -> Result<BTreeMap<i32, i64>, ServiceError> {
    let retries = RetryBackoff::new();
    let image = loop {
        // Confirm with the controller that the metadata is current: an acknowledged configuration change may not have
        // reached this node yet.
        match broker.node().confirmed_metadata().await {
            Ok(image) => break image,
            Err(_) => retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?,
        }
    };
    let topic = image.topics_by_id.get(&replica.topic_id()).ok_or(ErrorCode::UnknownTopicId)?;

    let settings = GroupSettings::of(&broker.config(), &image, group);
    let is_set = settings.is_set(RESET) || settings.kind != QueueKind::Plain;
    let reset =
        if is_set { Reset::parse(settings.text(RESET)).unwrap_or(default_reset) } else { default_reset };
    // No job may be skipped.
    let reset =
        if settings.kind == QueueKind::Jobs && *topic.name == *group { Reset::Earliest } else { reset };

    let reads_committed = settings.text(ISOLATION) == "read_committed";
    let indexes: Vec<i32> = (0..topic.partitions.len() as i32).collect();
    let caller = Caller::of(broker);
    loop {
        let offsets = |at| leader_offsets(&caller, topic, indexes.clone(), at, reads_committed);
        let starts = match reset {
            Reset::Earliest => offsets(START).await,
            Reset::Latest => offsets(END).await,
            Reset::Back(ms) => {
                // If the timestamp lookup finds no record, the queue starts at the end offset. Fetch the end offsets
                // first, so that records appended between the two lookups are not skipped.
                let ends = offsets(END).await;
                let found = offsets(broker.clock.now_ms().saturating_sub(ms).max(0)).await.into_iter();
                found
                    .filter_map(|(index, at)| Some((index, if at < 0 { *ends.get(&index)? } else { at })))
                    .collect()
            }
        };

        // A partition that is missing from `starts` begins at its first record. That is what `Earliest` asks for, so a
        // partial result is enough in that case.
        if starts.len() == indexes.len() || (reset == Reset::Earliest && !starts.is_empty()) {
            return Ok(starts);
        }
        retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}
