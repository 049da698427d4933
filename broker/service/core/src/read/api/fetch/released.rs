//! The part of a fetch that reads released records, which only the bucket has.
//!
//! A partition whose records are being downloaded has an empty result. A fetch without other records waits for the
//! download, for at least `remote.fetch.max.wait.ms`. Downloaded records complete a fetch regardless of `min_bytes`.
//! They are copied out of the cache, within the memory budget, so that a slow client cannot occupy the cache.

use std::sync::Arc;

use bytes::Bytes;
use log_store::{LogSlice, log::Waiting};
use replication::{Offsets, Partition, ReadOutcome, Readiness, ReplicationError};

use super::{FetchedPartition, PartitionRead, ReadPass, Reads};

/// A fetch reads no more released partitions once this many have given it nothing, because each of them keeps a block in
/// the cache for a later fetch. Blocks for hundreds of partitions would be evicted before a slow consumer came back for them.
const MAX_DEFERRED: usize = 32;

/// Reads on the leader, within the memory budget. The read is also pending while the budget has no room.
pub(super) fn read(
    partition: &Arc<Partition>,
    offset: i64,
    reads: &Reads,
    byte_limit: usize,
    waiting: Waiting,
    pass: &ReadPass,
) -> Result<Readiness<ReadOutcome>, ReplicationError> {
    let room = reads.room();
    let byte_limit = byte_limit.min(room.saturating_sub(pass.bytes));
    let at_least_one = pass.bytes == 0;

    // The last part of the budget, which allows single batches, is left to other readers.
    let lacks_room = room <= 1 || (byte_limit == 0 && !at_least_one);
    if lacks_room || pass.deferred >= MAX_DEFERRED {
        return Ok(Readiness::Pending);
    }
    partition.read(offset, byte_limit, at_least_one, reads.isolation, waiting)
}

/// Turns a read of released records into the partition's result, and notes in `pass` whether the fetch is to wait.
pub(super) fn result(
    read: Readiness<ReadOutcome>,
    offsets: &Offsets,
    reads: &Reads,
    pass: &mut ReadPass,
) -> PartitionRead {
    let Readiness::Ready(mut outcome) = read else {
        pass.downloading += 1;
        pass.deferred += 1;
        return PartitionRead::empty(FetchedPartition::without_records(offsets));
    };

    if outcome.bytes == 0 {
        pass.deferred += 1;
    } else {
        pass.urgent = true;
        if !reads.is_forwarded {
            for slice in &mut outcome.slices {
                copy_out_of_cache(slice);
            }
        }
    }
    pass.would_wait |= outcome.would_wait;
    PartitionRead::of(outcome)
}

fn copy_out_of_cache(slice: &mut LogSlice) {
    if let LogSlice::Bytes(bytes) = slice {
        *bytes = Bytes::copy_from_slice(bytes);
    }
}
