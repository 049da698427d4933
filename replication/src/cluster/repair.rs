//! Rebuilds corrupt replicas from the leader.
//!
//! ```text
//!  every node      scrubs all closed segments once a week, throttled
//!  affected node   transfers leadership if it is the leader, and reports the corrupt replica to the controller
//!  controller      assigns a new replica on the same node, if the corrupt one can be safely replaced
//!  affected node   moves the corrupt replica aside and replicates the whole log from the leader
//!                  deletes the corrupt replica once the new one is a voter
//! ```
//! A corrupt replica is not repaired in place, because it cannot tell which of its entries still match what it acknowledged. Only
//! one replica per partition is replaced at a time.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{LeaderEpoch, ReplicaId, coverage};
use tokio::time::Instant;
use uuid::Uuid;

use super::{elections::Elections, placement::Plan};
use crate::{
    NodeFault, NodeId, Partition, ReplicationError,
    context::{NodeContext, selection::Subset},
    controller::{Controller, client::ControllerClient},
    lock,
    membership::{Membership, replica_stats::Survey},
    metadata::{MetadataImage, TopicInfo},
    partition::{Health, PartitionKey},
    peers::{NodeRequest, TIMEOUT},
};

/// How often to check for corrupt replicas.
pub(super) const REPAIR_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An entry of a `NodeRequest::Renew`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Corrupt {
    topic: Uuid,
    partition: i32,
    replica: ReplicaId,
}

fn put_corrupt(corrupt: &[Corrupt]) -> Bytes {
    let mut out = BytesMut::new();
    for Corrupt { topic, partition, replica } in corrupt {
        out.put_slice(topic.as_bytes());
        out.put_i32(*partition);
        out.put_u64(replica.0);
    }
    out.freeze()
}

fn get_corrupt(mut bytes: Bytes) -> std::io::Result<Vec<Corrupt>> {
    let mut corrupt = Vec::new();
    while !bytes.is_empty() {
        let topic = Uuid::from_u128(bytes.try_get_u128()?);
        let partition = bytes.try_get_i32()?;
        let replica = ReplicaId(bytes.try_get_u64()?);
        corrupt.push(Corrupt { topic, partition, replica });
    }
    Ok(corrupt)
}

/// Reports corrupt local replicas and, on the controller, assigns their replacements.
pub(crate) struct Repair {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    elections: Arc<Elections>,
    /// Corrupt replicas whose replacement was requested, with the partition's leader epoch at the time.
    repair_requests: Mutex<HashMap<ReplicaId, LeaderEpoch>>,
    /// The number of corrupt replicas that this node has replaced as controller.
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
            repair_requests: Default::default(),
            repairs: Default::default(),
        })
    }

    pub(crate) fn repaired_count(&self) -> u64 {
        self.repairs.load(Ordering::Relaxed)
    }

    /// Whether the replica `lost` can be safely replaced. Another replica must be the leader. The other in-sync
    /// replicas that confirm being online must form a majority, both before and after any ongoing reassignment. At
    /// least one of those replicas must be intact.
    pub(crate) fn can_replace_replica(
        &self,
        survey: &Survey,
        topic: &TopicInfo,
        partition: i32,
        lost: ReplicaId,
    ) -> bool {
        let voter_sets = [topic.replicas_of(partition).to_vec(), topic.wanted(partition).collect()];
        self.has_majorities(survey, topic, partition, lost, &voter_sets)
    }

    /// Like `can_replace_replica`, for a replica that does not vote anyway if its partition is being reassigned. The
    /// target replicas may be the voters already. Half of them then have all that is committed.
    fn can_repair(&self, survey: &Survey, topic: &TopicInfo, partition: i32, lost: ReplicaId) -> bool {
        let online = topic
            .wanted(partition)
            .filter(|replica| *replica != lost && survey.replicas.contains_key(replica));
        if 2 * online.count() < topic.wanted(partition).count() {
            return false;
        }

        let original = topic
            .replicas_of(partition)
            .iter()
            .copied()
            .filter(|replica| !topic.moves.joining.contains(replica));
        self.has_majorities(survey, topic, partition, lost, &[original.collect()])
    }

    /// Whether the partition can do without `lost`: its leader and a majority of each voter set are other replicas that
    /// are online and in sync, and one such replica of the first set is intact.
    fn has_majorities(
        &self,
        survey: &Survey,
        topic: &TopicInfo,
        partition: i32,
        lost: ReplicaId,
        voter_sets: &[Vec<ReplicaId>],
    ) -> bool {
        let Some(leader) = self.membership.leader(topic, partition) else { return false };
        let is_healthy = |replica: &ReplicaId| {
            *replica != lost
                && !topic.moves.joining.contains(replica)
                && survey.replicas.contains_key(replica)
                && topic.node_of(partition, *replica).is_some_and(|node| leader.in_sync.contains(&node))
        };

        let has_healthy_leader =
            topic.replica(partition, leader.node).filter(is_healthy).is_some_and(|replica| {
                leader.node == self.context.node_id()
                    || self.membership.is_reported_leader(leader.node, replica, leader.epoch)
            });
        // Skip a replica that a reassignment is removing. If it were replaced, the reassignment would leave the new
        // replica behind.
        if !has_healthy_leader || topic.moves.leaving.contains(&lost) {
            return false;
        }

        voter_sets.iter().all(|voters| 2 * voters.iter().copied().filter(is_healthy).count() > voters.len())
            && voter_sets[0].iter().any(|voter| is_healthy(voter) && survey.is_intact(*voter))
    }

    /// On a disk that is full, or has no room for a replacement, the files of replaced replicas occupy the space that it
    /// needs. Returns the partitions for which those files can be deleted early. For that, the leader and a majority of
    /// the replicas must be on other nodes, and must confirm that they are intact.
    async fn dispensable_on_full_disk(&self, image: &MetadataImage) -> HashSet<PartitionKey> {
        let mut partitions = self.context.replicas.partitions();
        if !self.context.is_disk_full() {
            let room = self.membership.room().await;
            partitions.retain(|partition| room.waiting.contains_key(&partition.replica()));
        }

        let joining = partitions.iter().filter_map(|partition| {
            let topic = &**image.topics_by_id.get(&partition.topic_id())?;
            topic.moves.joining.contains(&partition.replica()).then_some((topic, partition.index()))
        });
        let joining: Vec<_> = joining.collect();
        let survey = self.membership.survey_partitions(&joining).await;

        let is_safe = |(topic, index): &(&TopicInfo, i32)| {
            let Some(leader) = self.membership.leader(topic, *index) else { return false };
            let is_intact = |node: &NodeId| {
                let replica =
                    topic.replica(*index, *node).filter(|replica| !topic.moves.joining.contains(replica));
                *node != self.context.node_id()
                    && leader.in_sync.contains(node)
                    && replica.is_some_and(|replica| survey.is_intact(replica))
            };
            let nodes = || topic.counted_nodes(*index);
            is_intact(&leader.node) && 2 * nodes().filter(is_intact).count() > nodes().count().max(2)
        };
        joining.into_iter().filter(is_safe).map(|(topic, index)| (topic.id, index)).collect()
    }

    /// Transfers leadership away from corrupt local replicas. Returns all corrupt local replicas.
    async fn demote_corrupt(&self) -> Vec<Arc<Partition>> {
        let image = self.context.metadata();
        let mut corrupt = self.membership.unhealthy_replicas();
        corrupt.retain(|partition| partition.health() == Health::Corrupt);

        let led = corrupt.iter().filter(|partition| partition.is_leader()).filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            Some((Arc::clone(partition), self.elections.any_successors(partition, topic).collect()))
        });
        self.elections.transfer_leaders(led.collect(), "the local replicas are corrupt").await;
        corrupt
    }

    /// Asks the controller to replace corrupt local replicas.
    async fn request_repairs(&self) {
        let corrupt = self.demote_corrupt().await;
        let image = self.context.metadata();
        let mut requested = Vec::new();
        for partition in &corrupt {
            // With fewer than three replicas, the others are no majority.
            let topic = image.topics_by_id.get(&partition.topic_id());
            if topic.is_some_and(|topic| topic.replicas_of(partition.index()).len() > 2) {
                requested.push(Corrupt {
                    topic: partition.topic_id(),
                    partition: partition.index(),
                    replica: partition.replica(),
                });
            }
        }
        if requested.is_empty() {
            return;
        }

        let body = put_corrupt(&requested);
        let result = if self.context.is_metadata_leader() {
            self.renew(body).await
        } else {
            self.controller_client
                .request_controller_with_retry(NodeRequest::Renew, body, TIMEOUT)
                .await
                .map(drop)
        };
        if let Err(error) = result {
            tracing::info!(%error, "failed to request replacement of corrupt replicas; will retry");
        }
    }

    /// Runs on the controller and assigns replacements for corrupt replicas. A replica is replaced only if enough other
    /// replicas of its partition are in sync.
    pub(crate) async fn renew(&self, corrupt: Bytes) -> Result<(), ReplicationError> {
        let corrupt = get_corrupt(corrupt).map_err(|error| ReplicationError::Storage(error.to_string()))?;
        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        if image.moves_are_paused() {
            // Do not replace replicas while reassignments are paused. The corrupt replica would be removed, but its
            // replacement could not catch up.
            return Ok(());
        }

        let mut plan = Plan::of_all(&image);
        let known: Vec<_> = corrupt
            .iter()
            .filter_map(|corrupt| Some((&**image.topics_by_id.get(&corrupt.topic)?, corrupt.partition)))
            .collect();
        let survey = self.membership.survey_partitions(&known).await;

        let mut renewed = Vec::new();
        for Corrupt { topic, partition, replica } in corrupt {
            let Some(topic) = image.topics_by_id.get(&topic) else { continue };
            let Some(node) = topic.node_of(partition, replica) else { continue };
            let Some(leader) = self.membership.leader(topic, partition) else { continue };

            // The ISR is unreliable just after an election. So replace a replica only once its repair has been
            // requested twice in the same leader epoch.
            let last_request_epoch = lock(&self.repair_requests).insert(replica, leader.epoch);
            if last_request_epoch != Some(leader.epoch) {
                continue;
            }

            // A reassignment can complete with a corrupt replica that is online, but it would wait for an offline one.
            let is_offline =
                survey.used_percent.contains_key(&node) && !survey.replicas.contains_key(&replica);
            let has_other_repair = topic
                .replicas_of(partition)
                .iter()
                .any(|other| *other != replica && topic.moves.replacements.contains(other));
            let may_start = !topic.is_moving(partition) || (is_offline && !has_other_repair);
            if may_start && self.can_repair(&survey, topic, partition, replica) {
                lock(&self.repair_requests).remove(&replica);
                tracing::warn!(topic = %topic.name, partition, node = node.0, "a damaged replica is replaced by a copy of the others");
                plan.renew(topic, partition, replica);
                coverage::mark("a corrupt replica is replaced");
                renewed.push(format!("{}-{partition}", topic.name));
            }
        }

        let records = plan.into_records();
        if !records.is_empty() {
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
            self.repairs.fetch_add(renewed.len() as u64, Ordering::Relaxed);
            self.context.note("replacing corrupt replicas", renewed);
        }
        Ok(())
    }
}

/// Replaces corrupt replicas and restarts crashed Raft tasks until the node is dropped.
pub(crate) async fn repair_replicas(repair: Weak<Repair>) {
    let Some(corruption) =
        repair.upgrade().map(|repair| Arc::clone(&repair.context.flusher.files().corruption))
    else {
        return;
    };
    let mut awake = Subset::awake();
    loop {
        let due = Instant::now() + REPAIR_CHECK_INTERVAL;
        // React to corruption immediately: consumers are blocked until leadership moves.
        while tokio::time::timeout_at(due, corruption.notified()).await.is_ok() {
            let Some(repair) = repair.upgrade() else { return };
            repair.demote_corrupt().await;
        }
        let Some(repair) = repair.upgrade() else { return };

        // An idle partition gets no requests that would reveal a crash of its Raft task, so poll for crashed tasks.
        for partition in awake.members(&repair.context).iter().chain([&repair.context.metadata]) {
            if let Some(raft_handle) = partition.raft_handle() {
                partition.restart_if_crashed(&raft_handle);
            }
        }
        repair.request_repairs().await;

        // Another program can fill the disk of a node that writes nothing.
        let space_check = repair.context.replicas.check_space().await;
        repair.membership.report_data_directory(space_check);

        if repair.context.replicas.has_replaced().await
            && let Ok(image) = repair.controller_client.confirmed_metadata().await
        {
            let dispensable = repair.dispensable_on_full_disk(&image).await;
            repair.context.replicas.delete_replaced(image, dispensable).await;
        }

        let has_unclaimed = repair.context.replicas.has_unclaimed().await;
        repair.membership.report_fault(NodeFault::UnclaimedFiles, has_unclaimed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn repair_requests_round_trip(
            corrupt in proptest::collection::vec((any::<u128>(), any::<i32>(), any::<u64>()), 0..5),
            noise in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let corrupt: Vec<Corrupt> =
                corrupt.into_iter().map(|(id, partition, replica)| {
                    Corrupt { topic: Uuid::from_u128(id), partition, replica: ReplicaId(replica) }
                }).collect();
            prop_assert_eq!(&get_corrupt(put_corrupt(&corrupt)).unwrap(), &corrupt);
            let _ = get_corrupt(noise.into());
        }
    }
}
