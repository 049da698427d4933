//! Checks that a partition's replicas can accept a write.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use replication::{Acks, Partition, tier::SUPERSEDED};

use crate::{
    broker::Broker,
    error::AppendError,
    partitions::{RequiredInSync, Topic},
};

/// Checks that the partition can accept writes right now. All errors are retriable.
pub fn check_writable(
    broker: &Broker,
    topic: &Topic,
    partition: &Arc<Partition>,
    acks: Acks,
) -> Result<(), AppendError> {
    let reject = |code, message| Err(AppendError::from_static(code, message));
    let node = &broker.node;
    if node.tier().is_superseded() {
        // A producer refreshes its metadata, and keeps its records for the cluster that it then finds.
        reject(ErrorCode::KafkaStorageError, SUPERSEDED)
    } else if node.has_withdrawn() {
        reject(ErrorCode::NotLeaderOrFollower, "the disk of this broker is stalled")
    } else if node.may_be_replaced(partition) {
        // NOT_LEADER_OR_FOLLOWER makes the client refresh its metadata and find the new leader.
        let message = "this broker has lost contact with a majority of the partition's replicas";
        reject(ErrorCode::NotLeaderOrFollower, message)
    } else if node.followers_are_full(partition) && !partition.has_remote_leader() {
        reject(ErrorCode::KafkaStorageError, "the disks of the partition's other replicas are nearly full")
    } else if acks == Acks::All
        && let Some(message) = min_isr_error(topic, partition)
    {
        Err(AppendError::new(ErrorCode::NotEnoughReplicas, message))
    } else {
        Ok(())
    }
}

/// Returns an error message if the ISR is too small for an acks=all write.
pub(crate) fn min_isr_error(topic: &Topic, partition: &Partition) -> Option<String> {
    let RequiredInSync { needed, replicas, factor } = topic.required_in_sync(partition.index());
    if factor == 1 || partition.has_remote_leader() {
        return None;
    }
    let in_sync = if replicas == 1 { 1 } else { partition.replicas_in_sync(&topic.info) };
    (in_sync < needed).then(|| format!("{in_sync} of {factor} replicas are in sync, {needed} are needed"))
}
