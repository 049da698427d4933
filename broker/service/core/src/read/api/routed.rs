//! Runs fetches and offset lookups on the leader, whether that is this node or another.

use std::{sync::Arc, time::Duration};

use alluvium_formats::records;
use alluvium_protocol::{ErrorCode, Str};
use bytes::Bytes;
use log_store::{LeaderEpoch, producer_state::AbortedTransaction};
use replication::{NodeId, ReplicationError, metadata::TopicInfo};
use uuid::Uuid;

use super::{
    FetchOptions, FetchTarget, FetchedPartition, OffsetQuery, PartitionFetch, PartitionQuery, Positions,
    TopicKey, isolation, list_offsets, remote,
};
use crate::{
    caller::{Caller, CallerInternals, END, START},
    error::ServiceError,
    partitions::Topic,
    rpc::routing::by_leader,
    tasks::blocking::run_cancellable,
};

/// Looks up each partition's offset for `timestamp`, which may also be `START` or `END`. Partitions whose lookup
/// fails are omitted.
pub async fn offsets(caller: &Caller, topic: &Topic, partitions: Vec<i32>, timestamp: i64) -> Positions {
    leader_offsets(caller, &topic.info, partitions, timestamp, false).await
}

/// Like `offsets`. If `reads_committed` is set, the last stable offset counts as the end of a partition.
pub async fn leader_offsets(
    caller: &Caller,
    topic: &TopicInfo,
    partitions: Vec<i32>,
    timestamp: i64,
    reads_committed: bool,
) -> Positions {
    let mut offsets = Positions::new();
    for (node, indexes) in by_leader(&caller.broker, topic, partitions).await {
        let name = Str::from(&*topic.name);
        let found = match node {
            Some(node) if !caller.is_local(node) => {
                remote::offsets(caller, node, name, indexes, timestamp, reads_committed).await
            }
            _ => caller.run(|caller| local_offsets(caller, name, indexes, timestamp, reads_committed)).await,
        };
        offsets.extend(found.unwrap_or_default());
    }
    offsets
}

async fn local_offsets(
    mut caller: Caller,
    topic: Str,
    partitions: Vec<i32>,
    timestamp: i64,
    reads_committed: bool,
) -> Result<Positions, ServiceError> {
    caller.context.api = "ListOffsets";
    let query = match timestamp {
        START => OffsetQuery::Earliest,
        END => OffsetQuery::Latest,
        0.. => OffsetQuery::Timestamp(timestamp),
        _ => OffsetQuery::Unsupported,
    };
    let wanted = |partition| PartitionQuery { partition, current_leader_epoch: LeaderEpoch::NONE, query };
    let topics = vec![(topic, partitions.into_iter().map(wanted).collect())];

    let results =
        list_offsets(&caller.broker, &caller.context, topics, isolation(reads_committed), None).await;
    let results = results.into_iter().flat_map(|(_, partitions)| partitions);
    Ok(results.filter_map(|(index, result)| Some((index, result.ok()?.offset))).collect())
}

/// A fetch from one leader, for partitions of a single topic. The fetch completes as soon as any records are available.
pub(super) struct NodeFetch {
    pub(super) topic_id: Uuid,
    pub(super) partitions: Vec<PartitionFetch>,
    pub(super) max_bytes: usize,
    pub(super) max_wait: Duration,
    pub(super) reads_committed: bool,
}

/// The result for one partition, with its batches in memory.
pub(super) struct LoadedPartition {
    pub(super) partition: i32,
    pub(super) error: Option<ServiceError>,
    /// The high watermark, or with `reads_committed` the last stable offset.
    pub(super) end: i64,
    pub(super) aborted_transactions: Vec<AbortedTransaction>,
    pub(super) batches: Bytes,
}

/// Fetches from `leader` once, without retrying or charging a quota. An empty response without errors means that all
/// partitions are at their ends: one that waits for the bucket fails with `ServiceError::is_downloading`.
pub(super) async fn fetch(
    caller: &Caller,
    leader: Option<NodeId>,
    request: NodeFetch,
) -> Result<Vec<LoadedPartition>, ServiceError> {
    let node = leader.ok_or(ErrorCode::LeaderNotAvailable)?;
    let offsets: Vec<_> = request.partitions.iter().map(|wanted| wanted.offset).collect();
    let mut loaded = if caller.is_local(node) {
        caller.forwarded().run(|caller| local_fetch(caller, request)).await?
    } else {
        remote::fetch(caller, node, request).await?
    };

    // A partition that returns nothing before its end is waiting for the bucket.
    let has_bucket = caller.broker.node.metadata().archive.is_some();
    if has_bucket && loaded.iter().all(|partition| partition.batches.is_empty()) {
        for (partition, offset) in loaded.iter_mut().zip(offsets) {
            if offset < partition.end && partition.error.is_none() {
                partition.error = Some(ServiceError::downloading());
            }
        }
    }
    Ok(loaded)
}

async fn local_fetch(mut caller: Caller, request: NodeFetch) -> Result<Vec<LoadedPartition>, ServiceError> {
    caller.context.api = "Fetch";
    let options = FetchOptions {
        isolation: isolation(request.reads_committed),
        min_bytes: 1,
        max_bytes: request.max_bytes,
        max_wait: request.max_wait,
        rack: "",
        is_replica: false,
        leader_hints: false,
        empty_batches: super::EmptyBatches::All,
    };
    let topic = Arc::new(TopicKey::Id(request.topic_id));
    let target = |wanted| FetchTarget { topic: Arc::clone(&topic), wanted };
    let mut targets: Vec<_> = request.partitions.into_iter().map(target).collect();

    let results = super::fetch(&caller.broker, &caller.context, options, &mut targets).await;
    let results = results.map_err(|_| ErrorCode::ThrottlingQuotaExceeded)?;

    // If the batches cannot be loaded, return the retriable `NotLeader`, as a fetch from another node would.
    let mut batches = load(&caller, &results).await.ok_or(ReplicationError::NotLeader)?;
    let loaded = results.into_iter().map(|result| LoadedPartition {
        partition: result.partition,
        error: result.error.map(ServiceError::from),
        end: if request.reads_committed { result.last_stable_offset } else { result.high_watermark },
        batches: batches.split_to(result.bytes()),
        aborted_transactions: result.aborted_transactions.unwrap_or_default(),
    });
    Ok(loaded.collect())
}

/// Copies all batches into one buffer, which counts against the memory budget until it is dropped.
async fn load(caller: &Caller, results: &[FetchedPartition]) -> Option<Bytes> {
    let bytes: usize = results.iter().map(FetchedPartition::bytes).sum();
    if bytes == 0 {
        return Some(Bytes::new());
    }

    let memory = caller.broker.budget.reserve(bytes).await.ok()?;
    let slices: Vec<_> = results.iter().flat_map(|result| &result.records).cloned().collect();
    run_cancellable(move || Some(memory.attach(records::joined(&slices).ok()?))).await?
}
