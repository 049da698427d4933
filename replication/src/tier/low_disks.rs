//! Finds the nodes whose disks are so full that the local copies of uploaded records are released (deleted) before
//! `local.retention.*` requires it.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;

use crate::{
    NodeFault, NodeId, Partition, context::NodeContext, membership::Membership, metadata::MetadataImage,
};

/// Long enough for the last release to have freed its space.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct LowDisks {
    last_measured: Option<Instant>,
    /// The nodes that are short of space. It is cleared at the next tick, so that each measurement causes only one
    /// release.
    nodes: BTreeSet<NodeId>,
}

impl LowDisks {
    pub(super) async fn update(&mut self, context: &NodeContext, membership: &Membership) {
        self.nodes.clear();
        if self.last_measured.is_some_and(|at| at.elapsed() < MEASURE_INTERVAL)
            || membership.disk_stall().is_some()
        {
            return;
        }

        self.last_measured = Some(Instant::now());
        let image = context.metadata();
        // Ask each node only for its disk usage, and for no replica's statistics.
        let without_replicas = image.brokers.keys().map(|node| (*node, Vec::new())).collect();
        let survey = membership.survey(without_replicas).await;

        for (node, used_percent) in survey.used_percent {
            let is_short = if node == context.node_id() {
                context.space.is_short()
            } else {
                membership.faults_of(node).contains(&NodeFault::FullDisk)
            };
            if is_short
                || image.is_too_full(node, used_percent)
                || image.disk_target(node).is_some_and(|target| target < used_percent.into())
            {
                self.nodes.insert(node);
            }
        }
    }

    /// Whether one of the partition's replicas is on a node that is short of space.
    pub(super) fn affects(&self, image: &MetadataImage, partition: &Partition) -> bool {
        self.nodes.iter().any(|node| {
            let topic = image.topics_by_id.get(&partition.topic_id());
            topic.is_some_and(|topic| topic.replica(partition.index(), *node).is_some())
        })
    }
}
