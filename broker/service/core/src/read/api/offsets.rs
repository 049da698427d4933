//! Looks up offsets by timestamp or leader epoch, in the partitions that this node leads.
//!
//! A timestamp lookup reads index files and batches, so it runs on a blocking thread unless they are in memory. Before
//! returning the latest offset, the leader confirms its leadership with the other replicas, because an isolated former
//! leader would return a stale offset. A lookup whose download from the bucket outlasts the request fails with
//! KAFKA_STORAGE_ERROR.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{ErrorCode, Str};
use futures_util::{StreamExt, stream};
use log_store::{EpochEnd, LeaderEpoch, TimedRecord};
use replication::{
    Isolation, Partition,
    metadata::access::acl::{
        Operation::{ClusterAction, Describe},
        ResourceType,
    },
};
use tokio::time::Instant;

use super::epochs::{check_epoch, epoch_end};
use crate::{
    access::{AccessCheck, authorize_topics},
    broker::Broker,
    context::Context,
    error::{HasErrorCode, ServiceError},
    partitions::{
        Topic,
        downloads::{DOWNLOAD_TIMEOUT, require_ready},
        local_log::run_downloading,
    },
};

/// Maximum number of concurrent partition lookups per topic.
const MAX_CONCURRENT: usize = 64;
/// Limits the timeout that a client asks for.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// Per-partition items, grouped by topic name. Results keep the order of the request, except that denied topics come
/// last.
pub type ByTopic<T> = Vec<(Str, Vec<T>)>;
pub type PartitionResult<T> = (i32, Result<T, ErrorCode>);

#[derive(Clone, Copy, Debug)]
pub struct PartitionQuery<T> {
    pub partition: i32,
    /// Not checked if -1.
    pub current_leader_epoch: LeaderEpoch,
    pub query: T,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The offset after the last visible record.
    Latest,
    /// The log start offset.
    Earliest,
    /// The first offset that has not been released.
    EarliestLocal,
    /// The record with the largest timestamp.
    MaxTimestamp,
    /// The last offset in the bucket.
    LatestTiered,
    /// The first offset of a tiered topic that is not in the bucket.
    EarliestPendingUpload,
    /// The first record with this timestamp or a later one.
    Timestamp(i64),
    /// An unsupported query. It fails with UNSUPPORTED_VERSION, but any other error for the partition takes precedence.
    Unsupported,
}

/// A field that does not apply is -1.
#[derive(Clone, Copy, Debug)]
pub struct ListedOffset {
    pub offset: i64,
    pub timestamp: i64,
    pub leader_epoch: LeaderEpoch,
}

impl ListedOffset {
    pub const NONE: Self = Self { offset: -1, timestamp: -1, leader_epoch: LeaderEpoch::NONE };

    fn of(TimedRecord { offset, timestamp, leader_epoch }: TimedRecord) -> Self {
        Self { offset, timestamp, leader_epoch }
    }
}

/// Requires DESCRIBE on each topic. A partition listed twice gets a single INVALID_REQUEST result. `timeout` limits
/// the wait for downloads.
pub async fn list_offsets(
    broker: &Broker,
    context: &Context,
    topics: ByTopic<PartitionQuery<OffsetQuery>>,
    isolation: Isolation,
    timeout: Option<Duration>,
) -> ByTopic<PartitionResult<ListedOffset>> {
    let deadline = Instant::now() + timeout.unwrap_or(DOWNLOAD_TIMEOUT).min(MAX_TIMEOUT);
    let access = AccessCheck::new(broker, context);
    let mut results = Vec::with_capacity(topics.len());
    let (topics, denied) = authorize_topics(topics, |wanted| wanted.partition, |name| access.describes(name));
    let duplicates = duplicate_partitions(&topics);
    let mut unreported = duplicates.clone();

    for (name, mut partitions) in topics {
        let topic = broker.partitions.topic(&name);
        let duplicates = duplicates.get(&name);
        if let Some(duplicates) = duplicates
            && let Some(unreported) = unreported.get_mut(&name)
        {
            // Keep only the first mention of each duplicate.
            partitions.retain(|wanted| {
                let is_first_mention = unreported.remove(&wanted.partition);
                is_first_mention || !duplicates.contains(&wanted.partition)
            });
        }

        let topic = topic.as_deref();
        let lookups = partitions.into_iter().map(|wanted| async move {
            let is_duplicate = duplicates.is_some_and(|duplicates| duplicates.contains(&wanted.partition));
            let result = if is_duplicate {
                Err(ErrorCode::InvalidRequest)
            } else {
                offset(broker, topic, wanted, isolation, deadline).await
            };
            (wanted.partition, result)
        });
        results.push((name, stream::iter(lookups).buffered(MAX_CONCURRENT).collect().await));
    }

    results.extend(denied);
    results
}

/// For each queried leader epoch, returns the largest known epoch at or below it, and that epoch's end offset. The
/// current epoch ends at the log end offset. Requires DESCRIBE on each topic, or CLUSTER_ACTION.
pub fn epoch_end_offsets(
    broker: &Broker,
    context: &Context,
    topics: ByTopic<PartitionQuery<LeaderEpoch>>,
) -> ByTopic<PartitionResult<Option<EpochEnd>>> {
    let access = AccessCheck::new(broker, context);
    let (topics, denied) = authorize_topics(
        topics,
        |wanted| wanted.partition,
        |name| access.require_or_cluster(Describe, (ResourceType::Topic, name), ClusterAction),
    );

    let results = topics.into_iter().map(|(name, partitions)| {
        let topic = broker.partitions.topic(&name);
        let look_up = |wanted: PartitionQuery<LeaderEpoch>| {
            (wanted.partition, end_offset(broker, topic.as_deref(), wanted))
        };
        (name, partitions.into_iter().map(look_up).collect())
    });
    results.chain(denied).collect()
}

/// Finds the partitions that a request lists more than once, by topic.
fn duplicate_partitions(topics: &ByTopic<PartitionQuery<OffsetQuery>>) -> HashMap<Str, HashSet<i32>> {
    let mut once: HashMap<&Str, HashSet<i32>> = HashMap::new();
    let mut twice: HashMap<Str, HashSet<i32>> = HashMap::new();
    for (name, partitions) in topics {
        let once = once.entry(name).or_default();
        let mut again = HashSet::new();
        for wanted in partitions {
            let is_first = once.insert(wanted.partition);
            if !is_first {
                again.insert(wanted.partition);
            }
        }

        if !again.is_empty() {
            twice.entry(name.clone()).or_default().extend(again);
        }
    }
    twice
}

async fn offset(
    broker: &Broker,
    topic: Option<&Topic>,
    wanted: PartitionQuery<OffsetQuery>,
    isolation: Isolation,
    deadline: Instant,
) -> Result<ListedOffset, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = broker.partitions.replica(topic, wanted.partition)?;
    if wanted.query == OffsetQuery::Latest {
        partition.confirm_leadership().await.map_err(|error| error.code())?;
    }
    let offsets = partition.offsets().map_err(|error| error.code())?;
    check_epoch(wanted.current_leader_epoch, offsets.epoch)?;

    if let OffsetQuery::Timestamp(timestamp) = wanted.query {
        // A request can list thousands of partitions.
        tokio::task::coop::consume_budget().await;
        if let Some(record) = partition.cached_offset_for_time(timestamp, isolation) {
            return Ok(ListedOffset::of(record));
        }
    }

    let at = |offset, leader_epoch| ListedOffset { offset, leader_epoch, ..ListedOffset::NONE };
    match wanted.query {
        OffsetQuery::Latest => Ok(match isolation {
            Isolation::ReadUncommitted => at(offsets.high_watermark, offsets.epoch),
            Isolation::ReadCommitted => at(offsets.last_stable, offsets.epoch),
        }),
        OffsetQuery::Earliest => Ok(at(offsets.log_start, epoch_at(&partition, offsets.log_start))),
        OffsetQuery::EarliestLocal => Ok(at(offsets.local_start, epoch_at(&partition, offsets.local_start))),
        OffsetQuery::Unsupported => Err(ErrorCode::UnsupportedVersion),
        OffsetQuery::EarliestPendingUpload if !topic.config.remote.is_enabled => Ok(ListedOffset::NONE),
        query @ (OffsetQuery::LatestTiered
        | OffsetQuery::EarliestPendingUpload
        | OffsetQuery::MaxTimestamp
        | OffsetQuery::Timestamp(_)) => {
            let found = run_downloading(&partition, deadline - Instant::now(), move |partition| {
                search(partition, query, isolation)
            });
            found.await.map_err(|error| error.error)
        }
    }
}

/// The leader epoch in which the record at `offset` was or will be written.
fn epoch_at(partition: &Partition, offset: i64) -> LeaderEpoch {
    let Ok(offsets) = partition.offsets() else { return LeaderEpoch::NONE };
    let mut epoch = offsets.epoch;
    while epoch > LeaderEpoch::ZERO {
        // The previous epoch's end offset is this epoch's start offset.
        match partition.end_offset_for_epoch(LeaderEpoch::new(epoch.get() - 1)) {
            Ok(Some(before)) if before.end_offset > offset => epoch = before.epoch,
            _ => break,
        }
    }
    epoch
}

/// Runs one of the queries that may read the disk or the bucket.
fn search(
    partition: &Arc<Partition>,
    query: OffsetQuery,
    isolation: Isolation,
) -> Result<ListedOffset, ServiceError> {
    let found = match query {
        OffsetQuery::Timestamp(timestamp) => require_ready(partition.offset_for_time(timestamp, isolation)?)?,
        OffsetQuery::MaxTimestamp => {
            // As in Kafka, a read_committed consumer gets no offset if the record is at or beyond the last stable
            // offset.
            let found = require_ready(partition.offset_of_max_timestamp()?)?;
            let end = partition.offsets()?.visible_to(isolation);
            found.filter(|record| record.offset < end)
        }
        OffsetQuery::EarliestPendingUpload => {
            let uploaded_end = require_ready(partition.uploaded_end()?)?;
            let offset = uploaded_end.unwrap_or(partition.offsets()?.log_start);
            Some(TimedRecord {
                offset,
                timestamp: ListedOffset::NONE.timestamp,
                leader_epoch: epoch_at(partition, offset),
            })
        }
        // `LatestTiered`
        _ => require_ready(partition.uploaded_end()?)?.map(|end| {
            let last_offset = end - 1;
            TimedRecord {
                offset: last_offset,
                timestamp: ListedOffset::NONE.timestamp,
                leader_epoch: epoch_at(partition, last_offset),
            }
        }),
    };

    Ok(found.map_or(ListedOffset::NONE, ListedOffset::of))
}

fn end_offset(
    broker: &Broker,
    topic: Option<&Topic>,
    wanted: PartitionQuery<LeaderEpoch>,
) -> Result<Option<EpochEnd>, ErrorCode> {
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = broker.partitions.replica(topic, wanted.partition)?;
    let offsets = partition.offsets().map_err(|error| error.code())?;
    check_epoch(wanted.current_leader_epoch, offsets.epoch)?;

    let known = epoch_end(&partition, wanted.query)?;
    if wanted.query > offsets.epoch {
        return Ok(None);
    }
    Ok(known)
}
