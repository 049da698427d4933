//! The free disk space of all brokers, and the replica moves that wait for it.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    context::Context,
};
use replication::{NodeId, metadata::access::acl::Operation::Describe};

use crate::admin::disk_waits;

pub struct WaitingMove {
    pub topic: String,
    pub partition: i32,
    pub reason: String,
}

/// The free bytes of each broker that reports them. Empty without DESCRIBE on the cluster.
pub async fn free_bytes(broker: &Broker, context: &Context) -> BTreeMap<NodeId, u64> {
    if !AccessCheck::new(broker, context).is_allowed(Describe, CLUSTER) {
        return BTreeMap::new();
    }

    let disks = broker.node().disks().await;
    disks.into_iter().map(|(node, disk)| (node, disk.free_bytes)).collect()
}

/// Empty without DESCRIBE on the cluster, which also lists the reassignments of all topics.
pub async fn waiting_moves(broker: &Arc<Broker>, context: &Context) -> Vec<WaitingMove> {
    if !AccessCheck::new(broker, context).is_allowed(Describe, CLUSTER) {
        return Vec::new();
    }

    let mut moves = Vec::new();
    for waiting in disk_waits::current(broker).await.moves {
        let size = megabytes(waiting.bytes);
        let reason = match waiting.node {
            Some(node) => format!("broker {node} has no room for {size}"),
            None => format!("no broker has room for {size} within replica.moves.disk.max.percent"),
        };
        moves.push(WaitingMove { topic: waiting.topic, partition: waiting.partition, reason });
    }
    moves
}

/// Rounds up, so that freeing this much is enough.
pub(super) fn megabytes(bytes: u64) -> String {
    let tenths = bytes.div_ceil(100_000);
    format!("{}.{} MB", tenths / 10, tenths % 10)
}
