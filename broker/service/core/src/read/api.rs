//! Reads records and looks up offsets.
//!
//! `fetch`, `list_offsets` and `epoch_end_offsets` read only this node's replicas. `Cursor`, `locate` and
//! `offsets` build on those functions, and can reach a partition leader on any node.

mod cursor;
mod epochs;
pub mod fetch;
pub mod offsets;
mod positions;
mod rack;
mod remote;
mod routed;
pub mod search;

pub use alluvium_config::topic_names::MAX_NAME;
use log_store::segment::SegmentSummary;
use replication::{Isolation, NodeId};

use crate::broker::{Broker, BrokerAddress, BrokerInternals};
pub use crate::{
    error::CurrentLeader,
    partitions::{Topic, TopicKey},
};
pub use cursor::{Cursor, Gap, rotate_randomly};
pub use fetch::{
    EmptyBatches, FetchOptions, FetchTarget, FetchTargets, FetchedPartition, PartitionFetch, Throttled, fetch,
};
pub use offsets::{
    ByTopic, ListedOffset, OffsetQuery, PartitionQuery, PartitionResult, epoch_end_offsets, list_offsets,
};
pub use positions::{Positions, format_cursor, format_with_epochs, locate, parse_cursor};
pub use routed::{leader_offsets, offsets};

/// Returns a node's advertised address on a listener, for responses that name the current leader. As in Metadata
/// responses, any client may see it.
pub fn node_address(broker: &Broker, listener: usize, node: NodeId) -> Option<BrokerAddress> {
    broker.address_of(broker.node.metadata().brokers.get(&node)?, listener)
}

/// The segments from which `fetch` has just read `bytes` for this target, and so has authorized it.
pub fn segments_read(broker: &Broker, target: &FetchTarget, bytes: usize) -> Vec<SegmentSummary> {
    let topic = broker.partitions.authorized_topic(&target.topic, |_| Ok(()));
    let replica = topic.and_then(|topic| broker.partitions.replica(&topic, target.wanted.partition));
    replica.map(|replica| replica.segments_from(target.wanted.offset, bytes as u64)).unwrap_or_default()
}

pub fn isolation(reads_committed: bool) -> Isolation {
    if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted }
}
