//! Lets a data directory return that an empty one has replaced, as happens if a node starts before its volume is mounted.
//!
//! A replaced directory is fenced for good, unless a partition has lost its majority with it. It then counts only as
//! outdated, and its node asks to rejoin when it starts on it again. The partitions that still wait for its replicas get
//! them back. In all else it counts as an empty directory, which replaces the one in use.

use std::collections::BTreeSet;

use log_store::ReplicaId;
use uuid::Uuid;

use super::Registration;
use crate::{
    NodeId,
    cluster::placement::Plan,
    context::metadata_store::ChangeGuard,
    metadata::{BrokerInfo, Gone, MetadataImage, MetadataRecord, PeerInfo, TopicInfo},
    peers::{Failure, lost_writes::former_incarnation, unreachable},
};

/// A replica in the directory of a rejoining node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HeldReplica {
    pub(super) topic_id: Uuid,
    pub(super) partition: i32,
    pub(super) replica: ReplicaId,
}

/// The replicas of a partition that have caught up at some time.
fn established(topic: &TopicInfo, partition: i32) -> impl Iterator<Item = ReplicaId> {
    topic.replicas_of(partition).iter().copied().filter(|replica| !topic.moves.joining.contains(replica))
}

/// The partitions that have no majority without their replica on `node`.
pub(super) fn dependent_partitions(image: &MetadataImage, node: NodeId) -> Vec<String> {
    let mut names = Vec::new();
    for topic in image.topics.values() {
        for (partition, replica) in topic.placed_on(node) {
            let voters = topic.wanted(partition).count().max(established(topic, partition).count());
            let others = established(topic, partition).filter(|other| *other != replica).count();
            if !topic.moves.joining.contains(&replica) && 2 * others <= voters {
                names.push(format!("{}-{partition}", topic.name));
            }
        }
    }
    names
}

/// The records that give `broker` another directory than `replaced`.
pub(super) fn change_directory(
    image: &MetadataImage,
    broker: BrokerInfo,
    replaced: &PeerInfo,
) -> Vec<MetadataRecord> {
    let node = broker.id;
    let may_return = !dependent_partitions(image, node).is_empty();
    let directory = if may_return {
        former_incarnation(replaced.directory, replaced.replica)
    } else {
        replaced.directory
    };

    vec![
        MetadataRecord::BrokerGone { directory, gone: Gone { node, replica: replaced.replica } },
        MetadataRecord::Broker(broker),
        MetadataRecord::BrokerConfigs {
            broker: Some(node),
            configs: image.broker_configs(Some(node)).clone(),
        },
    ]
}

impl Registration {
    /// Registers `broker` with its former directory in place of `replaced`. Returns the replicas that it keeps.
    pub(super) async fn take_directory_back(
        &self,
        change_lock: &ChangeGuard<'_>,
        broker: BrokerInfo,
        replaced: &PeerInfo,
        held: &[HeldReplica],
    ) -> Result<BTreeSet<ReplicaId>, Failure> {
        let image = self.context.metadata();
        let node = broker.id;
        let awaited = self.awaited_replicas(&image, node, held).await;

        let mut plan = Plan::of_all(&image);
        plan.renew_node(node);
        let mut names = Vec::new();
        for held in &awaited {
            let topic = &image.topics_by_id[&held.topic_id];
            plan.take_back(topic, held.partition, node, held.replica);
            names.push(format!("{}-{}", topic.name, held.partition));
        }

        let mut records = change_directory(&image, broker, replaced);
        records.extend(plan.into_records());
        self.controller.commit_and_reconcile(change_lock, &records).await.map_err(unreachable)?;

        let what = format!(
            "node {node} is back on its former data directory, and keeps the replicas that were missed"
        );
        self.context.note(&what, names);
        Ok(awaited.iter().map(|held| held.replica).collect())
    }

    /// Those of `held` whose partitions have not continued without them. After an unclean election, a former replica
    /// may have committed other records than the winner.
    async fn awaited_replicas(
        &self,
        image: &MetadataImage,
        node: NodeId,
        held: &[HeldReplica],
    ) -> Vec<HeldReplica> {
        let mut candidates = Vec::new();
        for held in held {
            let Some(topic) = image.topics_by_id.get(&held.topic_id) else { continue };
            let is_replaced = topic
                .replica(held.partition, node)
                .is_some_and(|successor| topic.moves.joining.contains(&successor));
            if is_replaced && self.membership.leader(topic, held.partition).is_none() {
                candidates.push((&**topic, *held));
            }
        }

        let partitions: Vec<_> = candidates.iter().map(|(topic, held)| (*topic, held.partition)).collect();
        let voters = self.unclean.known_voters(&partitions).await;

        let mut awaited = Vec::new();
        for (topic, held) in candidates {
            if voters.contains(&held.replica) || established(topic, held.partition).next().is_none() {
                awaited.push(held);
            }
        }
        awaited
    }
}
