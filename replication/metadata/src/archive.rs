//! Where the cluster's tiered storage is, and who may write it.

use std::sync::Arc;

use log_store::ReplicaId;
use uuid::Uuid;

use super::{MetadataImage, TopicInfo, cluster_id};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveInfo {
    /// Random, so that clusters can share a bucket even if they have the same cluster ID.
    pub id: Uuid,
    pub url: String,
    /// The ID of the cluster that writes the archive. A clone of it only reads.
    pub owner: String,
    /// Each take-over raises this. It fences the former cluster's writers, whatever their leader epochs.
    pub generation: u32,
    /// While this is set, nothing is written, deleted or released, so that the bucket can be copied.
    pub is_paused: bool,
    /// What the last resumption wrote into the marker, or 0. It tells the bucket in use from the one that it was copied from.
    pub marker_token: u64,
}

impl ArchiveInfo {
    /// Whether `url` may name the archive's bucket. Each node can mount a directory anywhere.
    pub fn is_at(&self, url: &str) -> bool {
        self.url == url || (self.url.starts_with("file:") && url.starts_with("file:"))
    }
}

/// A topic that continues a deleted one, under a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undeleted {
    /// Its directory in the archive. Objects cannot be moved, because their checksums cover their keys.
    pub directory: Uuid,
    pub stage: UndeleteStage,
}

/// Before `Done`, the topic accepts no write and uploads nothing, so its replicas can be replaced without a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndeleteStage {
    /// The offsets of its groups are being stored. No partition has a leader.
    Groups = 0,
    /// One replica of each partition is filled from the bucket, and then adds the others.
    Replicas = 1,
    Done = 2,
}

impl TopicInfo {
    /// The topic's directory in the archive.
    pub fn directory(&self) -> Uuid {
        self.undeleted.map_or(self.id, |undeleted| undeleted.directory)
    }

    /// `Done` for a topic that was never deleted, too.
    pub fn undelete_stage(&self) -> UndeleteStage {
        self.undeleted.map_or(UndeleteStage::Done, |undeleted| undeleted.stage)
    }

    /// The topic in another stage of its undelete.
    pub fn in_stage(&self, stage: UndeleteStage) -> Self {
        Self { undeleted: Some(Undeleted { directory: self.directory(), stage }), ..self.clone() }
    }

    /// Replaces a replica by an empty one on the same node, which is then filled from the bucket.
    pub fn replace_replica(&mut self, partition: i32, old: ReplicaId, new: ReplicaId, keeps_files: bool) {
        for replica in &mut self.replicas[partition as usize] {
            if *replica == old {
                *replica = new;
            }
        }

        self.moves.added.remove(&old);
        self.moves.added.insert(new);
        if self.moves.leaving.remove(&old) {
            self.moves.leaving.insert(new);
        }
        if keeps_files {
            self.moves.abandoned.insert(old);
        }
    }
}

impl MetadataImage {
    /// The topic that has this directory in the archive.
    pub fn topic_in_directory(&self, directory: Uuid) -> Option<&Arc<TopicInfo>> {
        self.topics_by_id.values().find(|topic| topic.directory() == directory)
    }

    pub fn owns_archive(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| archive.owner == self.cluster_id)
    }

    pub fn is_archive_paused(&self) -> bool {
        self.owns_archive() && self.archive.as_ref().is_some_and(|archive| archive.is_paused)
    }

    /// Whether the cluster has owned the archive, and has continued under a new ID after a take-over.
    pub fn is_detached(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| cluster_id::follows(&self.cluster_id, &archive.owner))
    }
}
