//! The memory that a node's caches and its log cleaner use.

use super::Node;
use crate::CacheBytes;

impl Node {
    pub fn cached_bytes(&self) -> CacheBytes {
        CacheBytes {
            segment_indexes: self.context.replicas.index_bytes(),
            write_behind: self.context.flusher.delayed_bytes(),
            replication: self.context.flusher.unsent_bytes(),
        }
    }

    /// The size of the running compaction's key map.
    pub fn compaction_bytes(&self) -> usize {
        self.cleaner.map_bytes()
    }

    /// The current value of `log.cleaner.dedupe.buffer.size`.
    pub fn max_compaction_bytes(&self) -> usize {
        self.context.metadata().cleaner_memory(self.context.node_id())
    }
}
