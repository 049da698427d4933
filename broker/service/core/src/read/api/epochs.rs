//! Interprets the leader epochs that clients send (KIP-320).

use alluvium_protocol::ErrorCode;
use log_store::{EpochEnd, LeaderEpoch};
use replication::Partition;

use crate::error::HasErrorCode;

/// Go clients send 0 where the application sets no epoch. That works on Kafka, whose first epoch is 0. Raft terms start
/// at 1, so here no client can have learned this epoch from a leader or a record, and it counts as unknown.
const UNSET: LeaderEpoch = LeaderEpoch::ZERO;

/// Validates the client's leader epoch (-1 if unknown) against the partition's.
///
/// # Errors
/// FENCED_LEADER_EPOCH if the client's epoch is older, UNKNOWN_LEADER_EPOCH if it is newer.
pub(super) fn check_epoch(client_epoch: LeaderEpoch, ours: LeaderEpoch) -> Result<(), ErrorCode> {
    match client_epoch {
        LeaderEpoch::NONE | UNSET => Ok(()),
        epoch if epoch < ours => Err(ErrorCode::FencedLeaderEpoch),
        epoch if epoch > ours => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

/// The largest known epoch at or below `client_epoch`, and its end offset. A client rewinds to that offset if it is
/// past it, so [`UNSET`] ends where the log ends.
pub(super) fn epoch_end(
    partition: &Partition,
    client_epoch: LeaderEpoch,
) -> Result<Option<EpochEnd>, ErrorCode> {
    let end = match client_epoch {
        UNSET => {
            partition.offsets().map(|offsets| Some(EpochEnd { epoch: UNSET, end_offset: offsets.log_end }))
        }
        epoch => partition.end_offset_for_epoch(epoch),
    };
    end.map_err(|error| error.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_leader_epoch_is_fenced_and_newer_is_unknown() {
        let check = |client_epoch| check_epoch(LeaderEpoch::new(client_epoch), LeaderEpoch::new(5));
        assert_eq!(check(-1), Ok(()));
        assert_eq!(check(5), Ok(()));
        assert_eq!(check(4), Err(ErrorCode::FencedLeaderEpoch));
        assert_eq!(check(6), Err(ErrorCode::UnknownLeaderEpoch));
    }
}
