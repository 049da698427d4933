//! Turns this node's view of broker and partition status (`Assessment`) into named health checks for
//! `alluvium cluster health`, `/healthz`, metrics and the web console.

pub mod survival;

use std::{collections::HashSet, hash::Hash, sync::Arc, time::Duration};

pub use alluvium_config::reports::{CONTROLLER_CHECK, MAX_LISTED};
use replication::{
    Assessment, Layout, NodeId, PartitionName, cluster::placement::NodeState, metadata::MetadataImage,
};
use tokio::time::{Instant, sleep};

use crate::{broker::Broker, tasks::blocking::run_cancellable};

/// How long it may take a node to hear of a new leader, a new replica or a new node.
const CHANGE_TIME: Duration = Duration::from_millis(1500);
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub struct Check {
    /// Describes the healthy condition. It must not change: nodes send it to the command line, and scripts find it in
    /// the machine-readable output of `cluster health`. The table for people may show another label.
    pub name: &'static str,
    /// The check's metric label.
    pub label: &'static str,
    /// Describes the failure condition.
    problem: &'static str,
    pub failures: usize,
    pub first: Vec<String>,
}

impl Check {
    /// The failure message, or `None` if the check passes.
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

/// Collects the status of the cluster's brokers and partitions. Runs on the blocking thread pool, since it may do disk
/// I/O.
pub async fn assess(broker: &Broker) -> Assessment {
    let node = Arc::clone(&broker.node);
    // If the task fails, use the default status. It has no controller, so the cluster is reported as unhealthy.
    run_cancellable(move || node.assess()).await.unwrap_or_default()
}

/// The metadata, and where its replicas are. `None` if the broker is stopping.
pub async fn layout(broker: &Broker) -> Option<(Arc<MetadataImage>, Layout)> {
    let node = Arc::clone(&broker.node);
    run_cancellable(move || {
        let image = node.metadata();
        let layout = node.layout(&image);
        (image, layout)
    })
    .await
}

/// Like `assess`, without the failures that end within a moment. Each leader transfer, move and added node causes those.
pub async fn assess_lasting(broker: &Broker) -> Assessment {
    let deadline = Instant::now() + CHANGE_TIME;
    let mut lasting = assess(broker).await;
    while may_be_planned_change(broker, &lasting) && Instant::now() < deadline {
        sleep(RECHECK_INTERVAL).await;
        let mut latest = assess(broker).await;
        if has_failed_node(broker, &latest) {
            return latest;
        }

        keep_only(&mut latest.offline, lasting.offline.iter().chain(&lasting.under_replicated));
        keep_only(&mut latest.under_replicated, lasting.offline.iter().chain(&lasting.under_replicated));
        keep_only(&mut latest.down_nodes, lasting.down_nodes.iter());
        lasting = latest;
    }
    lasting
}

fn may_be_planned_change(broker: &Broker, assessment: &Assessment) -> bool {
    !assessment.is_healthy() && !has_failed_node(broker, assessment)
}

/// Whether a node has a fault, or is down and has replicas. A node that has just joined has none.
fn has_failed_node(broker: &Broker, assessment: &Assessment) -> bool {
    let image = broker.node.metadata();
    !assessment.faults.is_empty() || assessment.down_nodes.iter().any(|node| image.replica_count(*node) > 0)
}

fn keep_only<'a, T: Eq + Hash + 'a>(failures: &mut Vec<T>, earlier: impl Iterator<Item = &'a T>) {
    let earlier: HashSet<&T> = earlier.collect();
    failures.retain(|failure| earlier.contains(failure));
}

/// Like `assess_lasting`, and also asks each node, for a client that goes on to stop one if all are up.
pub(crate) async fn assess_now(broker: &Broker) -> Assessment {
    let unresponsive = broker.node.unresponsive_nodes().await;
    let mut assessment =
        if unresponsive.is_empty() { assess_lasting(broker).await } else { assess(broker).await };
    assessment.down_nodes.extend(unresponsive);
    assessment.down_nodes.sort_unstable();
    assessment.down_nodes.dedup();
    assessment
}

pub const BROKERS_CHECK: &str = "brokers that answer";
pub const IN_SYNC_CHECK: &str = "partitions with all replicas in sync";
pub const FAULTS_CHECK: &str = "brokers without faults";

/// Builds all checks. Counts include every partition, but only partitions of `visible` topics are listed by name.
pub fn checks(assessment: &Assessment, visible: impl Fn(&str) -> bool) -> [Check; 6] {
    let down_nodes = assessment.down_nodes.iter().map(NodeId::to_string);
    let down_voters = assessment.down_voters.iter().map(|voter| match voter {
        Some(node) => node.to_string(),
        None => "one that is not registered".to_owned(),
    });
    let pending_voters = assessment.pending_voters.iter().map(|node| format!("{node} (not a voter yet)"));
    let faults = assessment.faults.iter().map(|(node, fault)| format!("{node} ({fault})"));

    let check = |name, label, problem, Failures { count, first }| Check {
        name,
        label,
        problem,
        failures: count,
        first,
    };
    [
        check(BROKERS_CHECK, "brokers_down", "brokers down", Failures::named(down_nodes.collect())),
        check(
            "partitions with a leader",
            "offline_partitions",
            "offline partitions",
            Failures::of_partitions(&[&assessment.offline], &visible),
        ),
        check(
            IN_SYNC_CHECK,
            "under_replicated_partitions",
            "under-replicated partitions",
            Failures::of_partitions(&[&assessment.offline, &assessment.under_replicated], &visible),
        ),
        check(
            CONTROLLER_CHECK,
            "no_controller",
            "no active controller",
            Failures { count: assessment.controller.is_none().into(), first: Vec::new() },
        ),
        check(
            "metadata voters that are up",
            "voters_down",
            "metadata voters down",
            Failures::named(down_voters.chain(pending_voters).collect()),
        ),
        check(FAULTS_CHECK, "broker_faults", "faults", Failures::named(faults.collect())),
    ]
}

/// What fails one check.
struct Failures {
    count: usize,
    /// At most `MAX_LISTED` names.
    first: Vec<String>,
}

impl Failures {
    fn named(names: Vec<String>) -> Self {
        Self { count: names.len(), first: names.into_iter().take(MAX_LISTED).collect() }
    }

    fn of_partitions(lists: &[&Vec<PartitionName>], visible: impl Fn(&str) -> bool) -> Self {
        let all = || lists.iter().copied().flatten();
        let shown = all().filter(|(topic, _)| visible(topic)).take(MAX_LISTED);
        Self { count: all().count(), first: shown.map(|(topic, index)| format!("{topic}-{index}")).collect() }
    }
}

/// Counts all `partitions`, and names the first of those whose topics are `visible`: "7 partitions: a-0, a-1 and 5 more".
pub fn list_partitions(partitions: &[PartitionName], visible: impl Fn(&str) -> bool) -> String {
    let count = partitions.len();
    let noun = if count == 1 { "partition" } else { "partitions" };

    let shown = partitions.iter().filter(|(topic, _)| visible(topic)).take(MAX_LISTED);
    let names: Vec<String> = shown.map(|(topic, index)| format!("{topic}-{index}")).collect();
    if names.is_empty() {
        return format!("{count} {noun}");
    }
    format!("{count} {noun}: {}", list_names(&names, count))
}

/// Joins the first `names`, and says how many of `count` are left out.
pub fn list_names(names: &[String], count: usize) -> String {
    let shown = &names[..names.len().min(MAX_LISTED)];
    match count - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// A broker's state, as `cluster info` and the console show it.
pub(crate) fn state(broker: &Broker, image: &MetadataImage, node: NodeId) -> &'static str {
    match (broker.node.is_alive(node), image.node_state(node)) {
        (true, NodeState::Serves) => "up",
        (true, NodeState::Maintenance) => "maintenance",
        (true, NodeState::Leaves) => "decommissioning",
        (false, NodeState::Serves) => "down",
        (false, NodeState::Maintenance) => "down, maintenance",
        (false, NodeState::Leaves) => "down, decommissioning",
    }
}
