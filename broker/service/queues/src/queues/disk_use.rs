//! Measures what the topics of queues take on disk, and frees their finished records ahead of retention.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::protection,
    error::ServiceError,
    rpc::{
        Call, CallId,
        routing::{RouteTarget, by_leader},
    },
};
use consumer_groups::assigned::PartitionId;
use futures_util::{StreamExt, future::join_all, stream};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    awaited::{Awaited, first_unfinished},
    retention::CONCURRENT_TOPICS,
};

/// What is not trimmed within this time is left for the next call.
const TRIM_TIMEOUT: Duration = Duration::from_secs(3);

/// The bytes of one replica of each partition. Those of a leader that does not respond are left out. With `trims`, the
/// leaders first delete the finished records.
pub async fn measure(broker: &Arc<Broker>, topics: &[Uuid], trims: bool) -> u64 {
    let mut nodes = BTreeMap::<NodeId, Vec<PartitionId>>::new();
    for id in topics {
        let Some(topic) = broker.partitions().topic_by_id(*id) else { continue };
        for (node, indexes) in by_leader(broker, &topic.info, 0..topic.partition_count() as i32).await {
            let partitions = nodes.entry(node.unwrap_or(broker.node_id)).or_default();
            partitions.extend(indexes.into_iter().map(|index| PartitionId::new(*id, index)));
        }
    }

    let mut calls = Vec::new();
    for (node, partitions) in nodes {
        calls.push(MeasureDisk { partitions, trims }.send(broker, RouteTarget::Node(node)));
    }
    join_all(calls).await.into_iter().flatten().sum()
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureDisk {
    partitions: Vec<PartitionId>,
    trims: bool,
}

impl Call for MeasureDisk {
    type Response = u64;
    const ID: CallId = CallId::Plain(46);
    const TIMEOUT: Option<Duration> = Some(TRIM_TIMEOUT.saturating_mul(2));

    async fn handle(mut self, broker: &Arc<Broker>, _: &Principal) -> Result<u64, ServiceError> {
        // Trim only if this node knows which topics are protected.
        if self.trims && protection::is_known(broker).await {
            self.partitions.sort_by_cached_key(|id| std::cmp::Reverse(size(broker, *id)));
            let trim = |id| async move { _ = trim_finished(broker, id).await };
            let all = stream::iter(self.partitions.clone()).for_each_concurrent(CONCURRENT_TOPICS, trim);
            let _ = timeout(TRIM_TIMEOUT, all).await;
        }
        Ok(self.partitions.iter().filter_map(|id| size(broker, *id)).sum())
    }
}

fn size(broker: &Broker, PartitionId { topic_id: topic, index }: PartitionId) -> Option<u64> {
    let topic = broker.partitions().topic_by_id(topic)?;
    let partition = broker.partitions().replica(&topic, index).ok()?;
    Some(
        partition.size_from(partition.offsets().map_or(0, |offsets| offsets.log_start)).min(partition.size()),
    )
}

/// Deletes the records that all awaited readers have finished. Returns the new log start offset.
async fn trim_finished(
    broker: &Arc<Broker>,
    PartitionId { topic_id: topic, index }: PartitionId,
) -> Option<i64> {
    let topic = broker.partitions().topic_by_id(topic).filter(|topic| !topic.config.is_protected)?;
    let partition = broker.partitions().replica(&topic, index).ok()?;
    let offsets = partition.offsets().ok().filter(|offsets| offsets.log_start < offsets.high_watermark)?;

    let progress = Awaited::by(broker, &topic).progress(broker, &topic).await;
    let start = first_unfinished(&progress, index);
    if progress.is_empty() || start <= offsets.log_start {
        return None;
    }

    partition.roll();
    partition.trim(start.min(offsets.high_watermark)).await.ok()
}
