//! Tells from leader epochs whether a partition has lost records.
//!
//! The epoch jumps by `UNCLEAN_EPOCH_STEP` in an unclean election, and after a power cut that may have taken the cached
//! records of a topic with `write.caching`. No other election loses a committed record.

use consumer_groups::assigned::PartitionId;
use log_store::LeaderEpoch;
use replication::{Node, Partition, ReplicationError, UNCLEAN_EPOCH_STEP};

/// Ordinary elections stay below this distance, so an epoch that was a few elections out of date still gives the right answer.
const MIN_JUMP: i32 = (UNCLEAN_EPOCH_STEP / 2) as i32;

/// The latest leader epoch that this node knows.
pub fn leader_epoch(node: &Node, PartitionId { topic_id, index }: PartitionId) -> Option<i32> {
    let image = node.metadata();
    node.last_leader_epoch(image.topics_by_id.get(&topic_id)?, index).map(LeaderEpoch::get)
}

/// The highest epoch that ordinary elections reach from `epoch`.
fn last_before_jump(epoch: LeaderEpoch) -> LeaderEpoch {
    LeaderEpoch::new(epoch.get().saturating_add(MIN_JUMP))
}

/// Whether records may have been lost between two leader epochs.
pub fn has_jumped(earlier: LeaderEpoch, later: LeaderEpoch) -> bool {
    later > last_before_jump(earlier)
}

/// The offset below which the log is still that of `epoch`: where the first loss since then began, or else the log's end.
/// `None` if this leader is older than `epoch`.
pub fn surviving_end(leader: &Partition, epoch: LeaderEpoch) -> Result<Option<i64>, ReplicationError> {
    let current = leader.offsets()?.epoch;
    if epoch > current {
        return Ok(None);
    }

    let before_loss = last_before_jump(epoch).min(current);
    Ok(leader.end_offset_for_epoch(before_loss)?.map(|end| end.end_offset))
}
