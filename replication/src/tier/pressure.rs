//! Finds the nodes whose disks are so full that uploaded records are released before their time.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;

use crate::{NodeFault, Partition, context::NodeContext, membership::Membership, metadata::MetadataImage};

/// Long enough for the last release to have freed its space.
const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Pressure {
    measured: Option<Instant>,
    /// Empty except just after a measurement, so that each one causes only one release.
    nodes: BTreeSet<i32>,
}

impl Pressure {
    pub(super) async fn update(&mut self, context: &NodeContext, membership: &Membership) {
        self.nodes.clear();
        if self.measured.is_some_and(|at| at.elapsed() < INTERVAL) || membership.disk_stall().is_some() {
            return;
        }
        self.measured = Some(Instant::now());
        let image = context.metadata();
        let survey = membership.survey(image.brokers.keys().map(|node| (*node, Vec::new())).collect()).await;
        for (node, used) in survey.used_percent {
            let is_short = match node == context.node_id() {
                true => context.space.is_short(),
                false => membership.faults_of(node).contains(&NodeFault::FullDisk),
            };
            if is_short
                || image.is_too_full(node, used)
                || image.disk_target(node).is_some_and(|it| it < used.into())
            {
                self.nodes.insert(node);
            }
        }
    }

    pub(super) fn affects(&self, image: &MetadataImage, partition: &Partition) -> bool {
        let topic = || image.topics_by_id.get(&partition.topic_id());
        self.nodes.iter().any(|node| topic().is_some_and(|it| it.replica(partition.index(), *node).is_some()))
    }
}
