//! Decides which new replicas fit on their nodes, counting the bytes that are on their way there.
//!
//! Copies that have begun come first, and the others follow in the order in which they were assigned. Every node thus
//! gets the same result from the metadata and a survey, and no state has to survive a failover.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use log_store::ReplicaId;

use super::{Membership, replica_stats::Survey};
use crate::{
    DiskSpace, NodeId,
    metadata::{MetadataImage, TopicInfo},
};

/// A partition of up to this size is copied without a check, as if it were created there.
pub(crate) const NEGLIGIBLE_BYTES: u64 = 64 << 10;

/// A new replica that waits for disk space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingMove {
    pub topic: Arc<str>,
    pub partition: i32,
    /// The size of the partition.
    pub bytes: u64,
    /// The node that the replica is assigned to. `None` if the controller finds no node with room for it.
    pub node: Option<NodeId>,
}

/// The disk space that is left once the running moves are complete.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// Lacks the nodes that did not report their disk, on which everything counts as fitting.
    disks: BTreeMap<NodeId, DiskSpace>,
    /// The bytes that each node has yet to receive.
    incoming: BTreeMap<NodeId, u64>,
    /// The size of each surveyed replica, in bytes.
    sizes: HashMap<ReplicaId, u64>,
    /// Whether each joining replica may be copied now.
    admitted: HashMap<ReplicaId, bool>,
    pub(crate) waiting: BTreeMap<ReplicaId, WaitingMove>,
}

/// A replica that a move adds.
struct Addition<'a> {
    topic: &'a TopicInfo,
    partition: i32,
    replica: ReplicaId,
    node: NodeId,
    copied_bytes: u64,
}

impl Room {
    /// `survey` must cover the partitions that are moving.
    pub(crate) fn new(image: &MetadataImage, survey: &Survey) -> Self {
        let sizes = survey.replicas.iter().map(|(replica, stats)| (*replica, stats.bytes)).collect();
        let mut room = Self { disks: survey.disks.clone(), sizes, ..Self::default() };

        let mut additions = room.additions(image);
        additions.sort_by_key(|addition| (addition.copied_bytes == 0, addition.replica));

        for Addition { topic, partition, replica, node, copied_bytes } in additions {
            let bytes = room.size(topic, partition);
            let fits = copied_bytes > 0 || room.fits(node, bytes);
            room.admitted.insert(replica, fits && survey.has_responded(node));

            if fits {
                room.reserve(node, bytes.saturating_sub(copied_bytes));
            } else {
                let topic = Arc::clone(&topic.name);
                room.waiting.insert(replica, WaitingMove { topic, partition, bytes, node: Some(node) });
            }
        }
        room
    }

    fn additions<'a>(&self, image: &'a MetadataImage) -> Vec<Addition<'a>> {
        let mut additions = Vec::new();
        for (topic, partition) in moving_partitions(image) {
            for (node, replica) in topic.wanted_nodes(partition).zip(topic.wanted(partition)) {
                if topic.moves.joining.contains(&replica) {
                    let copied_bytes = self.sizes.get(&replica).copied().unwrap_or(0);
                    additions.push(Addition { topic, partition, replica, node, copied_bytes });
                }
            }
        }
        additions
    }

    /// The size of a partition's largest replica.
    pub(crate) fn size(&self, topic: &TopicInfo, partition: i32) -> u64 {
        let sizes = topic.replicas_of(partition).iter().filter_map(|replica| self.sizes.get(replica));
        sizes.copied().max().unwrap_or(0)
    }

    /// Whether a node would still accept writes with `bytes` more.
    pub(crate) fn fits(&self, node: NodeId, bytes: u64) -> bool {
        let Some(disk) = self.disks.get(&node) else { return true };
        let spare = disk.free_bytes.saturating_sub(disk.required_bytes());
        bytes <= NEGLIGIBLE_BYTES || self.incoming_with(node, bytes) <= spare
    }

    /// Whether `bytes`, with those that are on their way, are at most a thousandth of a node's free space.
    pub(crate) fn is_slight(&self, node: NodeId, bytes: u64) -> bool {
        self.disks.get(&node).is_some_and(|disk| self.incoming_with(node, bytes) <= disk.free_bytes / 1000)
    }

    /// A node's disk usage with `bytes` more, rounded up as by `df`.
    pub(crate) fn used_percent_with(&self, node: NodeId, bytes: u64) -> Option<u8> {
        let disk = self.disks.get(&node)?;
        let total = u128::from(disk.used_bytes) + u128::from(disk.free_bytes);
        let used = u128::from(disk.used_bytes) + u128::from(self.incoming_with(node, bytes));
        Some((100 * used).div_ceil(total.max(1)).min(100) as u8)
    }

    fn incoming_with(&self, node: NodeId, bytes: u64) -> u64 {
        self.incoming.get(&node).copied().unwrap_or(0).saturating_add(bytes)
    }

    /// Counts `bytes` as being on their way to a node.
    pub(crate) fn reserve(&mut self, node: NodeId, bytes: u64) {
        self.incoming.insert(node, self.incoming_with(node, bytes));
    }

    /// Whether a joining replica may be copied now. `None` if it was not joining at the time of the survey.
    pub(crate) fn admits(&self, replica: ReplicaId) -> Option<bool> {
        self.admitted.get(&replica).copied()
    }

    /// Whether one of a partition's new replicas waits for disk space.
    pub(crate) fn delays(&self, topic: &TopicInfo, partition: i32) -> bool {
        topic.replicas_of(partition).iter().any(|replica| self.waiting.contains_key(replica))
    }
}

pub(crate) fn moving_partitions(image: &MetadataImage) -> Vec<(&TopicInfo, i32)> {
    let mut moving = Vec::new();
    for topic in image.topics.values().filter(|topic| !topic.is_settled()) {
        for partition in topic.indexes().filter(|partition| topic.is_moving(*partition)) {
            moving.push((&**topic, partition));
        }
    }
    moving
}

impl Membership {
    /// Measures the disks and the running moves. Sends no request if nothing is moving.
    pub(crate) async fn room(&self) -> Room {
        let image = self.context.metadata();
        let moving = moving_partitions(&image);
        if moving.is_empty() {
            return Room::default();
        }

        let survey = self.survey_with_disks(&moving).await;
        Room::new(&image, &survey)
    }
}
