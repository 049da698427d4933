//! Caches a leader's newest batches until they have been sent to every follower.
//!
//! The log evicts a batch from memory as soon as the batch is written to its segment. At that point, the followers
//! usually have not acknowledged the previous append yet. Without this cache, sending the batch would cost a file read,
//! a checksum and a copy per follower. On a cache miss, the batch is read from the log.

use std::{collections::VecDeque, ops::Range, sync::Arc, task::Waker};

use log_store::{LogId, RecordBatch, Threshold};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The cache budget in bytes, shared by all partitions that use the same flush queue (`Lane`).
pub(crate) const UNSENT_BYTES: Threshold<usize> = Threshold::new("unsent bytes", 0..=32 << 20);
/// A cached batch keeps its whole receive buffer in memory. Each batch therefore counts as at least this many bytes
/// against the cache budget.
const MIN_BYTES: Threshold<usize> = Threshold::new("unsent batch", 1..=16 << 10);

/// The batches of one partition, in the order of the log.
#[derive(Debug, Default)]
pub(crate) struct Unsent {
    batches: VecDeque<CachedBatch>,
    /// The replication streams that wait for the next batch.
    streams: Vec<Waker>,
}

#[derive(Debug)]
struct CachedBatch {
    log_id: LogId,
    batch: RecordBatch,
    /// The number of followers that still need the batch.
    followers: usize,
    _permit: OwnedSemaphorePermit,
}

impl Unsent {
    /// Caches a batch until it has been sent to the given number of followers. If the memory budget is exhausted, this
    /// partition's older batches are evicted to make room. If there is still no room, the new batch is not cached.
    /// Either way, wakes the tasks of [`Unsent::wake_on_batch`].
    pub(crate) fn keep(
        &mut self,
        log_id: LogId,
        batch: &RecordBatch,
        followers: usize,
        budget: &Arc<Semaphore>,
    ) {
        for stream in self.streams.drain(..) {
            stream.wake();
        }

        // Entries from this leader's earlier terms may have been overwritten in the meantime, so clear the cache when
        // the term changes.
        if self.batches.back().is_some_and(|last| last.log_id.term != log_id.term) {
            self.batches.clear();
        }

        let bytes = u32::try_from(batch.size().max(MIN_BYTES.get())).unwrap_or(u32::MAX);
        loop {
            if let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(bytes) {
                self.batches.push_back(CachedBatch {
                    log_id,
                    batch: batch.clone(),
                    followers,
                    _permit: permit,
                });
                return;
            }
            // Evicting a batch returns its permit to the budget.
            let evicted = self.batches.pop_front();
            if evicted.is_none() {
                return;
            }
        }
    }

    /// Wakes a task at the next call of [`Unsent::keep`].
    pub(crate) fn wake_on_batch(&mut self, waker: &Waker) {
        if !self.streams.iter().any(|known| known.will_wake(waker)) {
            self.streams.push(waker.clone());
        }
    }

    /// Returns cached batches to send to one follower. The batches are consecutive, belong to `term`, and begin at the
    /// start of `indexes`. They total at most `max_bytes`, unless the first batch alone is larger.
    pub(crate) fn take(
        &mut self,
        term: u64,
        indexes: Range<u64>,
        max_bytes: u64,
    ) -> Vec<(LogId, RecordBatch)> {
        let first = self.batches.partition_point(|cached| cached.log_id.index < indexes.start);
        let mut taken = Vec::new();
        let mut bytes = 0;
        for (cached, index) in self.batches.range_mut(first..).zip(indexes) {
            bytes += cached.batch.size() as u64;
            let is_next = cached.log_id == LogId { term, index };
            let fits = bytes <= max_bytes || taken.is_empty();
            if !is_next || !fits {
                break;
            }

            cached.followers = cached.followers.saturating_sub(1);
            taken.push((cached.log_id, cached.batch.clone()));
        }

        self.evict_while(|cached| cached.followers == 0);
        taken
    }

    /// Evicts all batches, and forgets the waiting tasks, which would otherwise stay allocated.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Evicts batches up to an index, even if a follower still needs them.
    pub(crate) fn forget(&mut self, upto: u64) {
        self.evict_while(|cached| cached.log_id.index <= upto);
        if self.batches.is_empty() {
            self.batches.shrink_to_fit();
        }
    }

    /// Evicts the oldest batches, up to the first that is still needed.
    fn evict_while(&mut self, is_unneeded: impl Fn(&CachedBatch) -> bool) {
        while self.batches.front().is_some_and(&is_unneeded) {
            self.batches.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::one_record_batch;

    #[test]
    fn batches_are_cached_until_sent_or_evicted() {
        let budget = Arc::new(Semaphore::new(3 * MIN_BYTES.get()));
        let mut unsent = Unsent::default();
        for index in [1, 2, 3, 5] {
            unsent.keep(LogId { term: 7, index }, &one_record_batch(), 2, &budget);
        }
        let mut take = |term, start, max_bytes| -> Vec<u64> {
            unsent.take(term, start..9, max_bytes).iter().map(|(id, _)| id.index).collect()
        };
        assert!(take(7, 1, 1000).is_empty(), "the batch was evicted");
        assert!(take(8, 2, 1000).is_empty(), "a later leader may have other entries there");
        assert_eq!(take(7, 2, 1000), [2, 3], "no entry is left out");
        assert_eq!(take(7, 2, 1), [2]);
        assert_eq!(budget.available_permits(), MIN_BYTES.get(), "both followers have taken one");
        unsent.forget(5);
        assert_eq!(budget.available_permits(), 3 * MIN_BYTES.get());
    }
}
