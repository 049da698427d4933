//! Looks for damage in files that nobody reads, and replaces damaged replicas by copies of others.
//!
//! ```text
//!  every node            reads all closed segments once a week, slowly
//!  node with damage      tells the metadata's leader
//!  metadata's leader     writes down a new replica on the same node, if most of the others are there and in sync
//!  that node             removes the damaged replica, and gets all records from the partition's leader (`members`); if it led, another
//!                        one is elected first
//! ```
//! A damaged replica is not repaired in place: it could not say which of its entries are still what it promised. Without two others that
//! are in sync nothing is replaced: then the damaged files may be the last ones, and `alluvium doctor` saves what is left of them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::ReplicaId;
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    Node, Partition, ReplicationError, cluster::PATIENCE, lock, metadata::MetadataImage, partition::Health,
    peers::Question, placement::Plan,
};

/// How often damaged replicas are looked for.
const LOOK: Duration = Duration::from_secs(5);
/// A node that runs for less is not read through yet.
const FIRST: Duration = Duration::from_secs(3600);
/// Bytes of segments that are read in a second.
const PACE: u64 = 20 << 20;

/// A damaged replica.
type Damaged = (Uuid, i32, ReplicaId);

fn put_damaged(damaged: &[Damaged]) -> Bytes {
    let mut out = BytesMut::new();
    for (topic, partition, replica) in damaged {
        out.put_slice(topic.as_bytes());
        out.put_i32(*partition);
        out.put_u64(replica.0);
    }
    out.freeze()
}

fn get_damaged(mut bytes: Bytes) -> std::io::Result<Vec<Damaged>> {
    let mut damaged = Vec::new();
    while !bytes.is_empty() {
        let topic = Uuid::from_u128(bytes.try_get_u128()?);
        damaged.push((topic, bytes.try_get_i32()?, ReplicaId(bytes.try_get_u64()?)));
    }
    Ok(damaged)
}

impl Node {
    /// The replicas here that are damaged, and have others that could stand in for them.
    fn damaged(&self, image: &MetadataImage) -> Vec<Arc<Partition>> {
        let mut partitions = self.replicas.partitions();
        partitions.retain(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id());
            partition.health() == Health::Damaged
                && topic.is_some_and(|topic| topic.replicas_of(partition.index()).len() > 2)
        });
        partitions
    }

    /// Asks for new replicas in place of damaged ones.
    async fn mend(&self) {
        let image = self.metadata();
        let damaged = self.damaged(&image);
        let asked: Vec<Damaged> =
            damaged.iter().map(|it| (it.topic_id(), it.index(), it.replica())).collect();
        if asked.is_empty() {
            return;
        }
        let told = match self.leads_metadata() {
            true => self.renew(put_damaged(&asked)).await,
            false => self.insist(Question::Renew, put_damaged(&asked), PATIENCE).await.map(drop),
        };
        if let Err(error) = told {
            tracing::info!(%error, "damaged replicas are not replaced yet");
        }
    }

    /// Writes down new replicas in place of damaged ones, as far as others are in sync.
    pub(crate) async fn renew(&self, damaged: Bytes) -> Result<(), ReplicationError> {
        let damaged = get_damaged(damaged).map_err(|error| ReplicationError::Storage(error.to_string()))?;
        let turn = self.turn().await?;
        let image = self.metadata();
        if image.moves_are_paused() {
            // the damaged replica would go, and the new one would get no records
            return Ok(());
        }
        let (mut plan, mut renewed) = (Plan::of_all(&image), Vec::new());
        for (topic, partition, replica) in damaged {
            let Some(topic) = image.topics_by_id.get(&topic) else { continue };
            let Some(node) = topic.node_of(partition, replica) else { continue };
            let Some(leader) = self.leader(topic, partition) else { continue };
            // which replicas are in sync is known some time after an election: the next request comes later than that
            let mut damaged = lock(&self.asked_to_renew);
            let is_known = damaged.insert(replica, leader.epoch) == Some(leader.epoch);
            // another damaged one could not give it everything
            let is_whole =
                |other: i32| topic.replica(partition, other).is_some_and(|it| !damaged.contains_key(&it));
            let others = leader.in_sync.iter().filter(|other| **other != node && is_whole(**other));
            let others = others.filter(|other| self.is_alive(**other)).count();
            if is_known && !topic.is_moving(partition) && 2 * others > topic.replicas_of(partition).len() {
                damaged.remove(&replica);
                tracing::warn!(topic = %topic.name, partition, node, "a damaged replica is replaced by a copy of the others");
                plan.renew(topic, partition, replica);
                renewed.push(format!("{}-{partition}", topic.name));
            }
        }
        let records = plan.into_records();
        if !records.is_empty() {
            self.make_so(&turn, &records).await?;
            self.repairs.fetch_add(renewed.len() as u64, Ordering::Relaxed);
            self.note("replicas move: damaged ones are replaced", renewed);
        }
        Ok(())
    }
}

/// Has damaged replicas replaced, as long as the node exists.
pub(crate) async fn mend_replicas(node: Weak<Node>) {
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        node.mend().await;
    }
}

/// Reads closed segments that nobody may have read for long, as long as the node exists.
pub(crate) async fn read_through(node: Weak<Node>) {
    let mut begun = Instant::now();
    let mut is_first = true;
    loop {
        let Some(every) = node.upgrade().map(|node| node.metadata().check_interval(node.options.broker.id))
        else {
            return;
        };
        let wait = if is_first { every.min(FIRST) } else { every };
        if begun.elapsed() < wait {
            tokio::time::sleep((wait - begun.elapsed()).min(LOOK)).await;
            continue;
        }
        (begun, is_first) = (Instant::now(), false);
        let Some(partitions) = node.upgrade().map(|node| node.replicas.partitions()) else { return };
        let partitions: BTreeMap<ReplicaId, Weak<Partition>> =
            partitions.iter().map(|it| (it.replica(), Arc::downgrade(it))).collect();
        for partition in partitions.into_values() {
            let segments = partition.upgrade().map(|it| it.closed_segments()).unwrap_or_default();
            for (segment, bytes) in segments {
                let Some(partition) = partition.upgrade() else { break };
                partition.check_at_rest(segment);
                drop(partition);
                tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / PACE as f64)).await;
                if node.strong_count() == 0 {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn damaged_replicas_survive_the_wire(
            damaged in proptest::collection::vec((any::<u128>(), any::<i32>(), any::<u64>()), 0..5),
            noise in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let damaged: Vec<Damaged> =
                damaged.into_iter().map(|(id, index, it)| (Uuid::from_u128(id), index, ReplicaId(it))).collect();
            prop_assert_eq!(&get_damaged(put_damaged(&damaged)).unwrap(), &damaged);
            let _ = get_damaged(noise.into());
        }
    }
}
