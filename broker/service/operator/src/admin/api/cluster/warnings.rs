//! What `cluster health` says beside the results of its checks. A warning fails no check.

use std::sync::Arc;

use alluvium_config::topic_names::INTERNAL;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    cluster_settings,
    context::Context,
    health::{
        BROKERS_CHECK, FAULTS_CHECK, IN_SYNC_CHECK, list_names, list_partitions,
        survival::{Survival, Trouble, racks},
    },
};
use replication::{
    PartitionName,
    cluster::placement::NodeState,
    metadata::{
        MetadataImage,
        access::acl::Operation::{Describe, DescribeConfigs},
    },
    tier::SUPERSEDED,
};

use super::disks::megabytes;
use crate::{admin::disk_waits, fitness};

pub struct Warning {
    /// The name of the check that it belongs to.
    pub check: &'static str,
    pub text: String,
}

/// Names only the topics that the caller may describe. What concerns brokers needs DESCRIBE on the cluster, and
/// settings need DESCRIBE_CONFIGS. `survival` is the result of [`super::survival`].
pub async fn health_warnings(broker: &Arc<Broker>, context: &Context, survival: &[Survival]) -> Vec<Warning> {
    let access = AccessCheck::new(broker, context);
    let mut of_faults: Vec<String> = failing_writes(broker, &access).into_iter().collect();
    let mut of_replicas: Vec<String> = two_replicas(broker, &access).into_iter().collect();
    let mut of_brokers = Vec::new();

    let image = broker.node().metadata();
    if access.is_allowed(Describe, CLUSTER) {
        of_brokers = broker_states(broker, &image);
        of_faults.extend(full_disks(broker).await);
        for (node, findings) in fitness::findings(broker).await {
            of_faults.extend(
                findings.faults.iter().chain(&findings.doubts).map(|text| format!("broker {node}: {text}")),
            );
        }
        of_replicas.extend(waiting_moves(broker, &access).await);
        of_replicas.extend(needed_racks(survival));
        if image.moves_are_paused() {
            of_replicas
                .push("all replica moves are paused, also repairs: 'alluvium cluster balance on'".to_owned());
        }
    }
    if access.is_allowed(DescribeConfigs, CLUSTER) {
        of_faults.extend(alluvium_config::differences(&image).iter().map(cluster_settings::describe));
    }

    let mut warnings = Vec::new();
    for (check, texts) in
        [(BROKERS_CHECK, of_brokers), (IN_SYNC_CHECK, of_replicas), (FAULTS_CHECK, of_faults)]
    {
        warnings.extend(texts.into_iter().map(|text| Warning { check, text }));
    }
    warnings
}

fn broker_states(broker: &Broker, image: &MetadataImage) -> Vec<String> {
    let has_racks = !racks(image).is_empty();
    let mut warnings = Vec::new();
    for &node in image.brokers.keys() {
        if image.node_state(node) == NodeState::Maintenance {
            warnings
                .push(format!("broker {node} is in maintenance: 'alluvium cluster maintenance off {node}'"));
        }
        if has_racks && image.rack(node).is_none() {
            warnings
                .push(format!("broker {node} has no broker.rack, so two replicas may share its real rack"));
        }

        let was_never_heard = !broker.node().is_alive(node) && broker.node().last_heard_ago(node).is_none();
        if was_never_heard
            && image.replica_count(node) == 0
            && let Some(peer) = image.peer(node)
        {
            warnings.push(format!(
                "broker {node} has registered, but has never answered at its peer address {}: read its log",
                peer.address
            ));
        }
    }
    warnings
}

/// Warns of each rack that the cluster cannot do without, unless the loss of a single broker has the same risks.
fn needed_racks(survival: &[Survival]) -> Vec<String> {
    let failing =
        |trouble| survival.iter().filter(move |row| row.trouble == trouble && !row.risks.is_empty());
    let by_brokers: Vec<&Vec<String>> = failing(Trouble::Broker).map(|row| &row.risks).collect();
    let racks = failing(Trouble::Rack).filter(|row| !by_brokers.contains(&&row.risks));
    racks
        .map(|row| {
            format!("the cluster would not survive the loss of rack {}: {}", row.name, row.risks.join("; "))
        })
        .collect()
}

fn two_replicas(broker: &Broker, access: &AccessCheck<'_>) -> Option<String> {
    let image = broker.node().metadata();
    let mut names = Vec::new();
    for topic in image.topics.values() {
        if topic.has_two_replicas() && access.may_describe_topic(&topic.name) {
            names.push(topic.name.to_string());
        }
    }
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "topics with two replicas reject writes while either broker is down: {}; add a replica with 'alluvium topic \
         set-replication TOPIC -r 3'",
        list_names(&names, names.len())
    ))
}

fn failing_writes(broker: &Broker, access: &AccessCheck<'_>) -> Option<String> {
    if broker.node().tier().is_superseded() {
        return Some(format!("writes fail: {SUPERSEDED}"));
    }

    let image = broker.node().metadata();
    let mut failing: Vec<PartitionName> = Vec::new();

    // The coordinators' topics may use the reserved space.
    for topic in image.topics.values().filter(|topic| !INTERNAL.contains(&&*topic.name)) {
        for index in 0..topic.partitions.len() as i32 {
            if broker.node().lacks_space(topic.id, index) {
                failing.push((Arc::clone(&topic.name), index));
            }
        }
    }
    if failing.is_empty() {
        return None;
    }

    let partitions = list_partitions(&failing, |topic| access.may_describe_topic(topic));
    Some(format!("writes fail because of a full disk, for {partitions}"))
}

async fn full_disks(broker: &Broker) -> Vec<String> {
    let mut warnings = Vec::new();
    for (node, disk) in broker.node().disks().await {
        if disk.full {
            let missing = megabytes(disk.required_bytes().saturating_sub(disk.free_bytes));
            warnings.push(format!("broker {node} rejects writes until {missing} of its disk are freed"));
        }
    }
    warnings
}

async fn waiting_moves(broker: &Arc<Broker>, access: &AccessCheck<'_>) -> Option<String> {
    let waits = disk_waits::current(broker).await;

    if !waits.moves.is_empty() {
        let size = megabytes(waits.moves.iter().map(|waiting| waiting.bytes).sum());
        let mut names: Vec<PartitionName> =
            waits.moves.into_iter().map(|waiting| (waiting.topic.into(), waiting.partition)).collect();
        names.sort();
        names.dedup();

        let partitions = list_partitions(&names, |topic| access.may_describe_topic(topic));
        let limit = broker.node().metadata().disk_limit_percent(broker.node_id);
        return Some(format!(
            "new replicas wait for {size} of disk space, for {partitions}; automatic moves fill a disk to at most \
             {limit} % (replica.moves.disk.max.percent); see 'alluvium cluster moves'"
        ));
    }

    if waits.nodes.is_empty() {
        return None;
    }
    let nodes: Vec<String> = waits.nodes.iter().map(|node| format!("broker {node}")).collect();
    Some(format!(
        "balancing waits for disk space within replica.moves.disk.max.percent on {}",
        list_names(&nodes, nodes.len())
    ))
}
