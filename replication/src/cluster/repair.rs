//! Looks for damage in files that nobody reads, and replaces damaged replicas by copies of others.
//!
//! ```text
//!  every node            reads all closed segments once a week, slowly
//!  node with damage      transfers the leadership if it has it, and tells the controller
//!  controller            assigns a new replica on the same node, if the partition can do without the corrupt one
//!  that node             sets the corrupt replica aside, and gets all records from the partition's leader (`reconfiguration`)
//!                        deletes the corrupt replica once the new one is a voter
//! ```
//! A damaged replica is not repaired in place: it could not say which of its entries are still what it promised. A partition has one
//! replica replaced at a time.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::ReplicaId;
use tokio::time::Instant;
use uuid::Uuid;

use super::{elections::Elections, placement::Plan};
use crate::{
    NodeFault, Partition, ReplicationError,
    context::NodeContext,
    lock,
    membership::{Membership, replica_stats::Survey},
    metadata::{MetadataImage, TopicInfo, controller::Controller, controller_client::ControllerClient},
    partition::Health,
    peers::{PATIENCE, Question},
};

/// How often damaged replicas are looked for.
pub(super) const LOOK: Duration = Duration::from_secs(5);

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

/// Reports corrupt local replicas and, on the controller, assigns their replacements.
pub(crate) struct Repair {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    elections: Arc<Elections>,
    /// Damaged replicas that were asked about, each with the epoch of its partition's leader.
    asked_to_renew: Mutex<HashMap<ReplicaId, i32>>,
    /// How many damaged replicas this node has had replaced.
    repairs: AtomicU64,
}

impl Repair {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
        elections: &Arc<Elections>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            controller_client: Arc::clone(controller_client),
            elections: Arc::clone(elections),
            asked_to_renew: Default::default(),
            repairs: Default::default(),
        })
    }

    pub(crate) fn repaired_count(&self) -> u64 {
        self.repairs.load(Ordering::Relaxed)
    }

    /// Whether a replica may be replaced: another one leads the partition, and the others that are in sync confirm that they are online and
    /// are a majority, before and after the moves that are under way. At least one of them must be intact.
    pub(crate) fn can_do_without(
        &self,
        survey: &Survey,
        topic: &TopicInfo,
        partition: i32,
        lost: ReplicaId,
    ) -> bool {
        let Some(leader) = self.membership.leader(topic, partition) else { return false };
        let counts = |replica: &ReplicaId| {
            *replica != lost
                && !topic.moves.joining.contains(replica)
                && survey.replicas.contains_key(replica)
                && topic.node_of(partition, *replica).is_some_and(|node| leader.in_sync.contains(&node))
        };
        let serves = topic.replica(partition, leader.node).filter(counts).is_some_and(|replica| {
            leader.node == self.context.node_id()
                || self.membership.is_said_to_lead(leader.node, replica, leader.epoch)
        });
        let electorates = [topic.replicas_of(partition).to_vec(), topic.wanted(partition).collect()];
        serves
            // one that leaves is gone in a moment, and a new one in its place would stay
            && !topic.moves.leaving.contains(&lost)
            && electorates.iter().all(|all| 2 * all.iter().filter(|it| counts(it)).count() > all.len())
            && electorates[0].iter().any(|it| counts(it) && survey.is_intact(*it))
    }

    /// On a full disk, replaced replicas take the space that their successors need. Returns the partitions with a new replica here whose
    /// leader, and a majority with it, are on other nodes and confirm that they are intact.
    async fn dispensable_on_full_disk(&self, image: &MetadataImage) -> HashSet<(Uuid, i32)> {
        if self.context.space.admit().is_ok() {
            return HashSet::new();
        }
        let partitions = self.context.replicas.partitions();
        let new = partitions.iter().filter_map(|partition| {
            let topic = &**image.topics_by_id.get(&partition.topic_id())?;
            topic.moves.joining.contains(&partition.replica()).then_some((topic, partition.index()))
        });
        let new: Vec<_> = new.collect();
        let survey = self.membership.survey_partitions(&new).await;
        let is_safe = |(topic, index): &(&TopicInfo, i32)| {
            let Some(leader) = self.membership.leader(topic, *index) else { return false };
            let is_intact = |node: &i32| {
                let replica = topic.replica(*index, *node).filter(|it| !topic.moves.joining.contains(it));
                *node != self.context.node_id()
                    && leader.in_sync.contains(node)
                    && replica.is_some_and(|it| survey.is_intact(it))
            };
            let nodes = || topic.counted_nodes(*index);
            is_intact(&leader.node) && 2 * nodes().filter(is_intact).count() > nodes().count().max(2)
        };
        new.into_iter().filter(is_safe).map(|(topic, index)| (topic.id, index)).collect()
    }

    /// Transfers the leadership of the corrupt replicas here, and returns all of them.
    async fn demote_corrupt(&self) -> Vec<Arc<Partition>> {
        let image = self.context.metadata();
        let mut damaged = self.context.replicas.partitions();
        damaged.retain(|partition| partition.health() == Health::Damaged);
        let led = damaged.iter().filter(|it| it.offsets().is_ok()).filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            Some((Arc::clone(partition), self.elections.any_successors(partition, topic).collect()))
        });
        self.elections.transfer_leaders(led.collect(), "the replicas here are corrupt").await;
        damaged
    }

    /// Asks for new replicas in place of damaged ones.
    async fn mend(&self) {
        let (mut damaged, image) = (self.demote_corrupt().await, self.context.metadata());
        damaged.retain(|it| {
            image.topics_by_id.get(&it.topic_id()).is_some_and(|of| of.replicas_of(it.index()).len() > 2)
        });
        let asked: Vec<Damaged> =
            damaged.iter().map(|it| (it.topic_id(), it.index(), it.replica())).collect();
        if asked.is_empty() {
            return;
        }
        let told = match self.context.leads_metadata() {
            true => self.renew(put_damaged(&asked)).await,
            false => {
                self.controller_client.insist(Question::Renew, put_damaged(&asked), PATIENCE).await.map(drop)
            }
        };
        if let Err(error) = told {
            tracing::info!(%error, "damaged replicas are not replaced yet");
        }
    }

    /// Writes down new replicas in place of damaged ones, as far as others are in sync.
    pub(crate) async fn renew(&self, damaged: Bytes) -> Result<(), ReplicationError> {
        let damaged = get_damaged(damaged).map_err(|error| ReplicationError::Storage(error.to_string()))?;
        let turn = self.controller.turn().await?;
        let image = self.context.metadata();
        if image.moves_are_paused() {
            // the damaged replica would go, and the new one would get no records
            return Ok(());
        }
        let (mut plan, mut renewed) = (Plan::of_all(&image), Vec::new());
        let known = damaged
            .iter()
            .filter_map(|(topic, partition, _)| Some((&**image.topics_by_id.get(topic)?, *partition)));
        let survey = self.membership.survey_partitions(&known.collect::<Vec<_>>()).await;
        for (topic, partition, replica) in damaged {
            let Some(topic) = image.topics_by_id.get(&topic) else { continue };
            let Some(node) = topic.node_of(partition, replica) else { continue };
            let Some(leader) = self.membership.leader(topic, partition) else { continue };
            // which replicas are in sync is known some time after an election: the next request comes later than that
            let is_known = lock(&self.asked_to_renew).insert(replica, leader.epoch) == Some(leader.epoch);
            if is_known
                && !topic.is_moving(partition)
                && self.can_do_without(&survey, topic, partition, replica)
            {
                lock(&self.asked_to_renew).remove(&replica);
                tracing::warn!(topic = %topic.name, partition, node, "a damaged replica is replaced by a copy of the others");
                plan.renew(topic, partition, replica);
                renewed.push(format!("{}-{partition}", topic.name));
            }
        }
        let records = plan.into_records();
        if !records.is_empty() {
            self.controller.make_so(&turn, &records).await?;
            self.repairs.fetch_add(renewed.len() as u64, Ordering::Relaxed);
            self.context.note("replicas move: damaged ones are replaced", renewed);
        }
        Ok(())
    }
}

/// Has corrupt replicas replaced and crashed Raft tasks restarted, as long as the node exists.
pub(crate) async fn mend_replicas(repair: Weak<Repair>) {
    let Some(corruption) =
        repair.upgrade().map(|repair| Arc::clone(&repair.context.flusher.files().corruption))
    else {
        return;
    };
    loop {
        let due = Instant::now() + LOOK;
        // readers wait for another leader
        while tokio::time::timeout_at(due, corruption.notified()).await.is_ok() {
            let Some(repair) = repair.upgrade() else { return };
            repair.demote_corrupt().await;
        }
        let Some(repair) = repair.upgrade() else { return };
        // a request notices a crash at once, but an idle group gets none
        for partition in repair.context.replicas.partitions().iter().chain([&repair.context.metadata]) {
            partition.core().inspect(|core| partition.check(core));
        }
        repair.mend().await;
        let image = repair.context.metadata();
        let dispensable = repair.dispensable_on_full_disk(&image).await;
        repair.context.replicas.delete_replaced(image, dispensable).await;
        repair
            .membership
            .report_fault(NodeFault::UnclaimedFiles, repair.context.replicas.has_unclaimed().await);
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
