//! The records that prove a deletion. Data is never deleted just because an image lacks its topic.

use imbl::{OrdSet, Vector};
use log_store::{ReplicaId, Threshold};
use uuid::Uuid;

use super::MetadataImage;

/// A node that misses more deletions than this keeps its replicas of the oldest ones in `unclaimed/`.
const MAX_TOMBSTONES: Threshold<usize> = Threshold::new("deleted topics", 20..=50_000);

/// The IDs of the most recently deleted topics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tombstones {
    oldest_first: Vector<Uuid>,
    ids: OrdSet<Uuid>,
}

impl Tombstones {
    pub(super) fn insert(&mut self, id: Uuid) {
        let is_new = self.ids.insert(id).is_none();
        if is_new {
            self.oldest_first.push_back(id);
        }

        if self.len() > MAX_TOMBSTONES.get()
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Uuid> {
        self.oldest_first.iter().copied()
    }
}

impl MetadataImage {
    /// Whether a committed record has deleted this topic. `false` does not mean that the topic exists.
    pub fn has_deleted(&self, topic: Uuid) -> bool {
        self.deleted_topics.ids.contains(&topic)
    }

    /// Whether a committed record has removed this replica: it deleted the topic, or gave the partition other replicas.
    pub fn has_removed(&self, topic: Uuid, partition: i32, replica: ReplicaId) -> bool {
        match self.topics_by_id.get(&topic) {
            Some(topic) => {
                self.is_replica_id_allocated(replica) && topic.node_of(partition, replica).is_none()
            }
            None => self.has_deleted(topic),
        }
    }
}
