//! Selects local replicas for the control loops, so that their work grows with what has changed and not with what exists.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use super::NodeContext;
use crate::{NodeId, Partition, metadata::MetadataImage, partition::PartitionKey};

/// A [`Subset`] is rebuilt this often, as a safeguard against a change that was not recorded.
const REBUILD_INTERVAL: Duration = Duration::from_secs(600);

/// A reader's position in the log of local changes.
#[derive(Default)]
pub(crate) struct Cursor {
    /// `None` before the first read.
    seen_version: Option<u64>,
}

impl Cursor {
    /// The partitions whose local replica has changed since the last call. `None` if any may have changed.
    ///
    /// Get the metadata image after this call. An older image may lack the change.
    pub(crate) fn changed(&mut self, context: &NodeContext) -> Option<BTreeSet<PartitionKey>> {
        let log = context.replicas.local_changes();
        let Some(seen_version) = self.seen_version else {
            self.seen_version = Some(log.version());
            return None;
        };

        let (version, changes) = log.since(seen_version);
        self.seen_version = Some(version);
        Some(changes?.into_iter().map(|change| (change.topic, change.partition)).collect())
    }
}

/// The local replicas that met a condition when they last changed. The condition must not become true without a
/// recorded change. It may become false without one, so callers check again.
pub(crate) struct Subset {
    condition: fn(&MetadataImage, &Partition) -> bool,
    cursor: Cursor,
    rebuilt: Instant,
    members: BTreeMap<PartitionKey, Weak<Partition>>,
}

impl Subset {
    pub(crate) fn new(condition: fn(&MetadataImage, &Partition) -> bool) -> Self {
        Self { condition, cursor: Cursor::default(), rebuilt: Instant::now(), members: BTreeMap::new() }
    }

    /// The replicas whose Raft task is running.
    pub(crate) fn awake() -> Self {
        Self::new(|_, partition| partition.has_raft_task())
    }

    pub(crate) fn members(&mut self, context: &NodeContext) -> Vec<Arc<Partition>> {
        let candidates = match self.cursor.changed(context) {
            Some(keys) if self.rebuilt.elapsed() < REBUILD_INTERVAL => {
                for key in &keys {
                    self.members.remove(key);
                }
                context.replicas.select(keys)
            }
            _ => {
                self.rebuilt = Instant::now();
                self.members.clear();
                context.replicas.partitions()
            }
        };

        let image = context.metadata();
        for partition in &candidates {
            if (self.condition)(&image, partition) {
                self.members.insert(partition.key(), Arc::downgrade(partition));
            }
        }
        self.members.values().filter_map(Weak::upgrade).collect()
    }
}

/// For each other node, the partitions that have a replica both there and on this node.
#[derive(Default)]
pub(crate) struct SharedPartitions {
    /// The end of the metadata log from which `by_node` was built.
    offset: Option<i64>,
    by_node: HashMap<NodeId, Vec<PartitionKey>>,
}

impl SharedPartitions {
    /// The partitions that this node shares with any of `nodes`.
    pub(crate) fn with(&mut self, context: &NodeContext, nodes: &BTreeSet<NodeId>) -> Vec<PartitionKey> {
        if nodes.is_empty() {
            return Vec::new();
        }

        let image = context.metadata();
        if self.offset != Some(image.next_offset) {
            self.rebuild(&image, context.node_id());
        }
        nodes.iter().filter_map(|node| self.by_node.get(node)).flatten().copied().collect()
    }

    fn rebuild(&mut self, image: &MetadataImage, own_node: NodeId) {
        self.offset = Some(image.next_offset);
        self.by_node.clear();

        for topic in image.topics.values() {
            for (index, nodes) in (0..).zip(&topic.partitions) {
                if !nodes.contains(&own_node) {
                    continue;
                }
                for node in nodes.iter().filter(|node| **node != own_node) {
                    self.by_node.entry(*node).or_default().push((topic.id, index));
                }
            }
        }
    }
}
