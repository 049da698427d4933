//! The redundancy that the cluster loses without a broker.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    health::survival::{consequences, racks},
    tasks::blocking::run_cancellable,
};
use replication::{
    Layout, NodeId, PartitionName, StopCheck,
    metadata::{
        MetadataImage,
        access::acl::Operation::{AlterConfigs, Describe},
    },
};

use super::loss::{Effect, Loss};

pub(super) async fn decommission(caller: &Caller, node: NodeId) -> Result<Vec<Loss>, ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if !access.is_allowed(Describe, CLUSTER) {
        access.require(AlterConfigs, CLUSTER)?;
    }

    let image = caller.broker.node().metadata();
    let mut leaving = MetadataImage::clone(&image);
    leaving.assume_leaving(node);
    let planned = {
        let replication = Arc::clone(caller.broker.node());
        let image = Arc::clone(&image);
        run_cancellable(move || (replication.planned_layout(&image), replication.planned_layout(&leaving)))
    };
    let (before, after) = planned.await.ok_or(ErrorCode::BrokerNotAvailable)?;

    let mut lines = fewer_members(&before, &after);
    let racks = racks(&image);
    let checks_before: Vec<StopCheck> = racks.values().map(|nodes| before.without(nodes)).collect();
    // A partition that depends on some rack already loses nothing by moving to another.
    let exposed: HashSet<&PartitionName> =
        checks_before.iter().flat_map(|check| check.partitions.values().flatten()).collect();

    for ((rack, nodes), earlier) in racks.iter().zip(&checks_before) {
        let mut check = after.without(nodes);
        if earlier.quorum.is_some() {
            // The metadata quorum depends on this rack already.
            check.quorum = None;
        }
        for partitions in check.partitions.values_mut() {
            partitions.retain(|partition| !exposed.contains(partition));
        }

        let risks = consequences(&check, |topic| access.may_describe_topic(topic));
        if !risks.is_empty() {
            lines.push(format!(
                "the cluster would no longer survive the loss of rack {rack}: {}",
                risks.join("; ")
            ));
        }
    }
    Ok(lines.into_iter().map(|line| Loss::new(Effect::Other(line), None)).collect())
}

/// Only the metadata quorum and the internal topics shrink. For any other topic, the controller rejects the decommission.
fn fewer_members(before: &Layout, after: &Layout) -> Vec<String> {
    let mut lines = Vec::new();
    let voters = before.voter_count();
    let remaining = after.voter_count();
    if remaining < voters {
        lines.push(format!(
            "the metadata quorum would go from {voters} voters to {remaining}, and tolerate {}",
            tolerated_failures(remaining)
        ));
    }

    let mut reductions = BTreeMap::new();
    for (((topic, _), replicas), (_, remaining)) in before.replica_counts().zip(after.replica_counts()) {
        if remaining < replicas {
            *reductions.entry((topic, replicas, remaining)).or_insert(0) += 1;
        }
    }
    for ((topic, replicas, remaining), count) in reductions {
        let noun = if count == 1 { "partition" } else { "partitions" };
        lines.push(format!(
            "topic '{topic}': {count} {noun} would go from {replicas} replicas to {remaining}, and tolerate {}",
            tolerated_failures(remaining)
        ));
    }
    lines
}

fn tolerated_failures(members: usize) -> String {
    match members.saturating_sub(1) / 2 {
        0 => "no failure".to_owned(),
        1 => "1 failure".to_owned(),
        failures => format!("{failures} failures"),
    }
}
