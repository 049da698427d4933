//! Reads records and looks up offsets.
//!
//! `fetch`, `list_offsets` and `epoch_end_offsets` read only this node's replicas. `Cursor`, `locate` and
//! `Caller::offsets` build on those functions, and can reach a partition leader on any node.

mod cursor;
mod fetch;
mod offsets;
mod positions;
mod rack;
mod remote;
mod routed;
pub mod search;

use alluvium_protocol::ErrorCode;
pub use cursor::{Cursor, rotate_randomly};
pub use fetch::{FetchOptions, FetchTarget, FetchedPartition, PartitionFetch, Throttled, fetch};
pub use offsets::{
    ByTopic, ListedOffset, OffsetQuery, PartitionQuery, PartitionResult, epoch_end_offsets, list_offsets,
};
pub use positions::{Positions, format_cursor, locate};
use replication::Isolation;

use crate::broker::{Broker, BrokerAddress};
pub use crate::{
    partitions::{Topic, TopicKey},
    topics::MAX_NAME,
};

/// Returns a node's advertised address on a listener, for responses that name the current leader. As in Metadata
/// responses, any client may see it.
pub fn node_address(broker: &Broker, listener: usize, node: i32) -> Option<BrokerAddress> {
    broker.address_of(broker.node.metadata().brokers.get(&node)?, listener)
}

pub fn isolation(reads_committed: bool) -> Isolation {
    if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted }
}

/// Validates the client's leader epoch (-1 if unknown) against the partition's.
///
/// # Errors
/// FENCED_LEADER_EPOCH if the client's epoch is older, UNKNOWN_LEADER_EPOCH if it is newer.
fn check_epoch(client_epoch: i32, ours: i32) -> Result<(), ErrorCode> {
    match client_epoch {
        -1 => Ok(()),
        epoch if epoch < ours => Err(ErrorCode::FencedLeaderEpoch),
        epoch if epoch > ours => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_leader_epoch_is_fenced_and_newer_is_unknown() {
        assert_eq!(check_epoch(-1, 5), Ok(()));
        assert_eq!(check_epoch(5, 5), Ok(()));
        assert_eq!(check_epoch(4, 5), Err(ErrorCode::FencedLeaderEpoch));
        assert_eq!(check_epoch(6, 5), Err(ErrorCode::UnknownLeaderEpoch));
    }
}
