//! Makes the local replicas match a metadata image.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use imbl::ordmap::DiffItem;
use log_store::{GroupState, ReplicaId, Threshold, config::LogConfig, coverage};
use uuid::Uuid;

use super::{Confirmation, FileDisposition, Opening, Reconciled, Replicas, log_config};
use crate::{
    Partition, ReplicationError, lock,
    metadata::{MetadataImage, TopicInfo},
    write,
};

/// After creating this many replicas, `Replicas::reconcile` lets other tasks run.
const CREATIONS_PER_TURN: Threshold<usize> = Threshold::new("creations per turn", 1..=32);

/// A replica that the metadata assigns to this node.
#[derive(Clone, Copy)]
struct Assigned<'a> {
    image: &'a MetadataImage,
    topic: &'a TopicInfo,
    partition: i32,
    replica: ReplicaId,
}

impl Assigned<'_> {
    fn empty_state(self) -> GroupState {
        GroupState::new(self.replica, self.topic.id, self.topic.name.to_string(), self.partition)
    }
}

/// A local replica that the metadata no longer assigns to this node.
pub(crate) struct Unassigned {
    pub(crate) topic_id: Uuid,
    pub(crate) partition: i32,
    pub(crate) replica: ReplicaId,
}

impl Replicas {
    /// The local replicas that `image` no longer assigns to this node.
    pub(crate) fn unassigned_in(&self, image: &MetadataImage) -> Vec<Unassigned> {
        let before = Arc::clone(&lock(&self.image));
        let node = self.options.broker.id;

        let mut unassigned = Vec::new();
        for difference in before.topics.diff(&image.topics) {
            let (DiffItem::Update { old: (_, former), .. } | DiffItem::Remove(_, former)) = difference else {
                continue;
            };
            let topic = image.topics_by_id.get(&former.id);
            for (partition, replica) in former.placed_on(node) {
                let assigned_now = topic.and_then(|topic| topic.replica(partition, node));
                if assigned_now != Some(replica) {
                    unassigned.push(Unassigned { topic_id: former.id, partition, replica });
                }
            }
        }
        unassigned
    }

    /// Makes the replicas and their configs match the image. The caller must hold the metadata change lock.
    pub(crate) async fn reconcile(
        &self,
        image: &Arc<MetadataImage>,
        confirmation: Confirmation,
    ) -> Reconciled {
        let node = self.options.broker.id;
        self.transport.learn(image);
        if let Some(store) = &self.store {
            store.learn(image);
        }
        self.throttle.set_rate(image.move_rate(node));
        self.throttle.pause(image.moves_are_paused());

        self.remove_unassigned(image, confirmation);

        let before = std::mem::replace(&mut *lock(&self.image), Arc::clone(image));
        let failed_topics = std::mem::take(&mut *lock(&self.failed_topics));
        let defaults = self.log_defaults(image);
        let topics = if self.log_defaults(&before) == defaults {
            changed_or_failed_topics(&before, image, &failed_topics)
        } else {
            // Existing partitions get the new defaults, too.
            image.topics.values().cloned().collect()
        };

        if before.erasures != image.erasures {
            self.follow_erasures(image);
        }

        // Configure the replicas that exist, and list the others.
        let mut missing = Vec::new();
        let mut reconciled = Reconciled::default();
        for topic in &topics {
            for (partition, replica) in topic.placed_on(node) {
                let assigned = Assigned { image, topic, partition, replica };
                if let Some(existing) = self.partition(topic.id, partition) {
                    existing.follow_undelete(topic);
                    existing.reconfigure(log_config(topic, &defaults));
                } else if let Some(found) = self.adopt_found(assigned) {
                    found.configure(log_config(topic, &defaults));
                    if found.is_blank() && topic.begins(replica) {
                        // The node stopped after creating the replica but before initializing its Raft group.
                        coverage::mark("a replica is recovered before its group began");
                        reconciled
                            .created
                            .push(self.initialize_group(found, topic.initial_voters(partition)));
                    }
                } else {
                    missing.push(assigned);
                }
            }
        }

        // This comes first, because a missing replica may need the directory name of a recovered one.
        self.remove_unassigned_recovered(image, confirmation);

        for (count, assigned) in (1_usize..).zip(missing) {
            if count.is_multiple_of(CREATIONS_PER_TURN.get()) {
                tokio::task::yield_now().await;
            }
            let is_retry = failed_topics.contains(&assigned.topic.id);
            match self.create_missing(assigned, &defaults, is_retry).await {
                Ok(Some(opening)) => reconciled.created.push(opening),
                Ok(None) => {}
                Err(error) => {
                    lock(&self.failed_topics).insert(assigned.topic.id);
                    reconciled.failed.get_or_insert(error);
                }
            }
        }

        self.reconciled_replica_ids.store(image.next_replica(), Ordering::Release);
        if confirmation == Confirmation::Confirmed {
            self.confirmed_replica_ids.fetch_max(image.next_replica(), Ordering::Relaxed);
        }
        reconciled
    }

    /// Creates a replica that this node lacks. If the node has held it before, adds it as offline and returns `None`.
    /// `is_retry` says that the previous attempt to create the topic's replicas failed.
    async fn create_missing(
        &self,
        assigned: Assigned<'_>,
        defaults: &LogConfig,
        is_retry: bool,
    ) -> Result<Option<Opening>, ReplicationError> {
        let Assigned { image, topic, partition, replica } = assigned;
        let state = assigned.empty_state();
        let name_freed = self.removals.free_directory_name(&state.directory()).await;

        let was_created = replica.0 < self.confirmed_replica_ids.load(Ordering::Relaxed) && !is_retry;
        if was_created || self.removals.was_set_aside(topic.id, replica) {
            // An empty replica would vote and count as in sync, without what it has acknowledged under this ID.
            let reason =
                "this node has removed the replica before; any files that are left are in unclaimed/";
            self.insert(self.lost(assigned, reason));
            return Ok(None);
        }
        name_freed?;

        // A replica added to an existing Raft group does not initialize it, but waits for the leader's entries.
        let voters = topic.begins(replica).then(|| topic.initial_voters(partition));
        let opening = self.create(&state, log_config(topic, defaults), voters)?;
        opening.partition.follow_undelete(topic);
        opening.partition.follow_erasure(image, topic);
        self.insert(Arc::clone(&opening.partition));
        Ok(Some(opening))
    }

    /// Passes the erasures on to the replicas, and wakes the loops that work on them.
    fn follow_erasures(&self, image: &MetadataImage) {
        for partition in self.partitions() {
            if let Some(topic) = image.topics_by_id.get(&partition.topic_id()) {
                partition.follow_erasure(image, topic);
            }
        }
        self.erasures_changed.send_replace(());
    }

    /// Whether creating a replica failed. `Replicas::reconcile` will retry.
    pub(crate) fn lacks_replicas(&self) -> bool {
        !lock(&self.failed_topics).is_empty()
    }

    /// This broker's default topic config according to `image`.
    pub(crate) fn log_defaults(&self, image: &MetadataImage) -> LogConfig {
        image.log_defaults(self.options.broker.id, &self.options.log_defaults)
    }

    fn remove_unassigned(&self, image: &MetadataImage, confirmation: Confirmation) {
        for Unassigned { topic_id, partition: index, .. } in self.unassigned_in(image) {
            let taken = write(&self.partitions).remove(&(topic_id, index));
            if let Some(partition) = taken {
                let disposition = FileDisposition::of(image, confirmation, &partition);
                drop(self.remove_replica(partition, disposition));
            }
        }
    }

    /// Moves a replica that recovery found into `partitions`, as offline if its state is lost. Returns `None` if
    /// recovery did not find it.
    fn adopt_found(&self, assigned: Assigned<'_>) -> Option<Arc<Partition>> {
        let mut found = lock(&self.found);
        let existing = if let Some(open) = found.open.remove(&assigned.replica) {
            open
        } else {
            let replica_was_lost = found.lost.remove(&assigned.replica);
            if !replica_was_lost {
                return None;
            }
            self.lost(assigned, "this partition's state is corrupt in both the checkpoint and its copy")
        };

        existing.follow_undelete(assigned.topic);
        existing.follow_erasure(assigned.image, assigned.topic);
        self.insert(Arc::clone(&existing));
        Some(existing)
    }

    /// Creates an offline partition for a replica whose state is lost. None of its files may be changed.
    fn lost(&self, assigned: Assigned<'_>, reason: &str) -> Arc<Partition> {
        let Assigned { topic, partition, .. } = assigned;
        tracing::error!(
            topic = %topic.name, partition, reason,
            "partition is offline: nothing was removed: restore the data directory from a backup or delete the topic"
        );
        Partition::offline(self.setup(&assigned.empty_state()), reason)
    }

    /// Removes the recovered replicas that the image does not assign to this node.
    fn remove_unassigned_recovered(&self, image: &MetadataImage, confirmation: Confirmation) {
        let found = std::mem::take(&mut *lock(&self.found));
        for partition in found.open.into_values() {
            coverage::mark("a replica was unassigned while its node was down");
            let disposition = if found.may_be_newer {
                FileDisposition::Kept
            } else {
                FileDisposition::of(image, confirmation, &partition)
            };

            match disposition {
                FileDisposition::Removed => tracing::info!(
                    ?partition,
                    "removing the files of a partition that was deleted before the last shutdown"
                ),
                FileDisposition::Kept if !image.is_replica_id_allocated(partition.replica()) => {
                    tracing::error!(
                        ?partition,
                        "the cluster's metadata does not know this partition, so it is not served: the metadata is older than \
                     the partition. Its files are kept"
                    )
                }
                FileDisposition::Kept | FileDisposition::Replaced => {}
            }
            drop(self.remove_replica(partition, disposition));
        }

        for replica in found.lost {
            // If the metadata has allocated this replica ID, the replica must have been deleted since, so forget it.
            // Otherwise the metadata does not know the replica. Keep such a replica in the checkpoints, so that its
            // files are not removed.
            if image.is_replica_id_allocated(replica) {
                self.flusher.files().forget_corrupt(replica);
            }
        }
    }
}

/// The topics of `image` that are new or differ from `before`, and then the remaining ones in `failed`.
fn changed_or_failed_topics(
    before: &MetadataImage,
    image: &MetadataImage,
    failed: &BTreeSet<Uuid>,
) -> Vec<Arc<TopicInfo>> {
    let mut topics = Vec::new();
    for difference in before.topics.diff(&image.topics) {
        if let DiffItem::Add(_, topic) | DiffItem::Update { new: (_, topic), .. } = difference {
            topics.push(Arc::clone(topic));
        }
    }

    for id in failed {
        if let Some(topic) = image.topics_by_id.get(id)
            && topics.iter().all(|listed| listed.id != *id)
        {
            topics.push(Arc::clone(topic));
        }
    }
    topics
}
