//! Puts the node's assessment of the cluster into named checks, for `cluster health`, `/healthz`, the metrics and the console.

use std::sync::Arc;

use replication::{Assessment, PartitionName, metadata::MetadataImage, placement::NodeState};

use crate::broker::Broker;

/// How many of its failures a check names.
pub const NAMED: usize = 5;

pub struct Check {
    /// What holds if it passes. Scripts read this in the output of `cluster health`.
    pub name: &'static str,
    /// In metrics.
    pub label: &'static str,
    /// What fails it.
    problem: &'static str,
    pub failures: usize,
    pub first: Vec<String>,
}

impl Check {
    /// What fails, in words; `None` if it passes.
    pub fn failure(&self) -> Option<String> {
        let more = self.failures.saturating_sub(self.first.len());
        match (&self.first[..], more) {
            ([], 0) => None,
            ([], _) => Some(self.problem.to_owned()),
            (first, 0) => Some(format!("{}: {}", self.problem, first.join(", "))),
            (first, more) => Some(format!("{}: {} and {more} more", self.problem, first.join(", "))),
        }
    }
}

/// Assesses the cluster on a thread that may wait for the disk.
pub async fn assess(broker: &Broker) -> Assessment {
    let node = Arc::clone(&broker.node);
    // the default has no controller, so it is not healthy
    tokio::task::spawn_blocking(move || node.assess()).await.unwrap_or_default()
}

/// The name of the check for a controller.
pub const CONTROLLER_CHECK: &str = "active controller";

/// All checks. They count every partition, and name those of the topics that are `visible`.
pub fn checks(found: &Assessment, visible: impl Fn(&str) -> bool) -> [Check; 6] {
    let partitions = |lists: &[&Vec<PartitionName>]| {
        let all = || lists.iter().copied().flatten();
        let shown = all().filter(|(topic, _)| visible(topic)).take(NAMED);
        (all().count(), shown.map(|(topic, index)| format!("{topic}-{index}")).collect())
    };
    let all = |names: Vec<String>| (names.len(), names.into_iter().take(NAMED).collect());
    let voter =
        |node: &Option<i32>| node.map_or("one that is not registered".to_owned(), |it| it.to_string());
    [
        (
            "brokers that answer",
            "brokers_down",
            "brokers down",
            all(found.down_nodes.iter().map(i32::to_string).collect()),
        ),
        (
            "partitions with a leader",
            "offline_partitions",
            "offline partitions",
            partitions(&[&found.offline]),
        ),
        (
            "partitions with all replicas in sync",
            "under_replicated_partitions",
            "under-replicated partitions",
            partitions(&[&found.offline, &found.under_replicated]),
        ),
        (
            CONTROLLER_CHECK,
            "no_controller",
            "no active controller",
            (found.controller.is_none().into(), Vec::new()),
        ),
        (
            "metadata voters that are up",
            "voters_down",
            "metadata voters down",
            all(found.down_voters.iter().map(voter).collect()),
        ),
        (
            "brokers without faults",
            "broker_faults",
            "faults",
            all(found.faults.iter().map(|(node, fault)| format!("{node} ({fault})")).collect()),
        ),
    ]
    .map(|(name, label, problem, (failures, first))| Check { name, label, problem, failures, first })
}

/// A broker's state, as `cluster info` and the console show it.
pub fn state(broker: &Broker, image: &MetadataImage, node: i32) -> &'static str {
    match (broker.node.is_alive(node), image.node_state(node)) {
        (true, NodeState::Serves) => "up",
        (true, NodeState::Maintenance) => "maintenance",
        (true, NodeState::Leaves) => "decommissioning",
        (false, NodeState::Serves) => "down",
        (false, NodeState::Maintenance) => "down, maintenance",
        (false, NodeState::Leaves) => "down, decommissioning",
    }
}
