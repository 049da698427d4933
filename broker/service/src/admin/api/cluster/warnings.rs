//! What `cluster health` says beside the results of its checks. A warning fails no check.

use std::sync::Arc;

use alluvium_config::topic_names::INTERNAL;
use replication::{PartitionName, metadata::access::acl::Operation::Describe, tier::SUPERSEDED};

use super::disks::megabytes;
use crate::{
    access::{AccessCheck, CLUSTER},
    admin::disk_waits,
    broker::Broker,
    context::Context,
    health::{FAULTS_CHECK, IN_SYNC_CHECK, list_names, list_partitions},
};

pub struct Warning {
    /// The name of the check that it belongs to.
    pub check: &'static str,
    pub text: String,
}

/// Names only the topics that the caller may describe. Sizes need DESCRIBE on the cluster.
pub async fn health_warnings(broker: &Arc<Broker>, context: &Context) -> Vec<Warning> {
    let access = AccessCheck::new(broker, context);
    let mut of_faults: Vec<String> = failing_writes(broker, &access).into_iter().collect();
    let mut of_replicas: Vec<String> = two_replicas(broker, &access).into_iter().collect();

    if access.is_allowed(Describe, CLUSTER) {
        of_faults.extend(full_disks(broker).await);
        of_replicas.extend(waiting_moves(broker, &access).await);
    }

    let of_faults = of_faults.into_iter().map(|text| Warning { check: FAULTS_CHECK, text });
    let of_replicas = of_replicas.into_iter().map(|text| Warning { check: IN_SYNC_CHECK, text });
    of_replicas.chain(of_faults).collect()
}

fn two_replicas(broker: &Broker, access: &AccessCheck<'_>) -> Option<String> {
    let image = broker.node.metadata();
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
    if broker.node.tier().is_superseded() {
        return Some(format!("writes fail: {SUPERSEDED}"));
    }

    let image = broker.node.metadata();
    let mut failing: Vec<PartitionName> = Vec::new();

    // The coordinators' topics may use the reserved space.
    for topic in image.topics.values().filter(|topic| !INTERNAL.contains(&&*topic.name)) {
        for index in 0..topic.partitions.len() as i32 {
            if broker.node.lacks_space(topic.id, index) {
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
    for (node, disk) in broker.node.disks().await {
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
        let limit = broker.node.metadata().disk_limit_percent(broker.config.node_id);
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
