//! Makes cached tails durable. A large tail is synced in its segment, and the WAL gets pointers to its batches. A small
//! one is copied into the WAL, so that a thousand quiet partitions cost one sync.

use std::{collections::HashSet, sync::Arc};

use log_store::{
    BatchHeader, LogStoreError, RecordBatch, Segment, Threshold, WalRecord, batch::HEADER_BYTES,
};

use super::{
    super::{AfterDurable, FatalOnPanic, Flusher, Work},
    tails::{Due, Switch, Syncing, Tail},
};

/// A tail of this size is synced in its segment.
const LARGE_TAIL_BYTES: Threshold<u64> = Threshold::new("large cached tail", 200..=128 << 10);
/// A tail is written back in pieces of this size, so that a WAL sync waits behind no more than one.
const WRITE_BACK_BYTES: u64 = 2 << 20;

impl Flusher {
    /// The loop of the thread `cache-sync`.
    pub(in super::super) fn run_cache_syncer(self: Arc<Self>) {
        let _panic_guard = FatalOnPanic(Arc::clone(&self.faults.fatal));
        while self.queue.cache.tails.wait_until_due() {
            self.sync_due_tails();
        }
    }

    pub(in super::super) fn sync_due_tails(&self) {
        let (syncing, due) = self.queue.cache.tails.take_due();
        self.sync_tails(due, Some(Arc::new(syncing)));
    }

    /// Queues the WAL records that end all caching. Call this once the cache's threads have stopped.
    pub(in super::super) fn end_caching(&self) {
        self.sync_tails(self.queue.cache.tails.take_all(), None);
    }

    /// Simulates a kill, in which the WAL learns nothing of the tails.
    #[cfg(test)]
    pub(in super::super) fn forget_tails(&self) {
        drop(self.queue.cache.tails.take_all());
    }

    /// Queues the WAL records of the tails and the switches. `syncing` is kept until the tails are durable.
    fn sync_tails(&self, due: Due, syncing: Option<Arc<Syncing>>) {
        let Due { mut tails, switches } = due;

        // A segment that begins to be cached is synced too. A power cut could otherwise undo its last truncation, and
        // recovery would take the old batches for a tail.
        let mut segments: Vec<_> = switches.iter().filter_map(|switch| switch.segment.clone()).collect();
        let mut must_sync = Vec::new();
        for tail in &mut tails {
            // A small tail that cannot be read is synced like a large one.
            let is_small = tail.bytes() < LARGE_TAIL_BYTES.get();
            let is_copied = is_small && tail.copy_batches().is_ok();
            if !is_copied {
                segments.push(Arc::clone(&tail.segment));
            }
            must_sync.push(!is_copied);
        }

        let synced = match self.sync_cached_segments(&segments) {
            Ok(synced) => synced,
            Err(error) => {
                self.queue.end();
                (self.faults.fatal)(&error);
                return;
            }
        };

        for (tail, must_sync) in tails.into_iter().zip(must_sync) {
            if must_sync && !synced.contains(&Arc::as_ptr(&tail.segment)) {
                tail.partition.corrupt("the segment of its cached batches has disappeared");
            } else {
                self.queue_tail(tail, syncing.clone());
            }
        }

        for Switch { partition, caching, done, .. } in switches {
            let record = WalRecord::Caching { replica: partition.replica(), caching };
            let lane = partition.lane().number();
            self.queue.push(Work::record(record, AfterDurable::Signal(done)).of_lane(lane));
        }
        self.queue.submit();
    }

    /// Returns the segments that still exist. The watchdog sees each step as work for the disk.
    fn sync_cached_segments(
        &self,
        segments: &[Arc<Segment>],
    ) -> Result<HashSet<*const Segment>, LogStoreError> {
        for segment in segments {
            for _ in 0..segment.unsynced_bytes() / WRITE_BACK_BYTES {
                self.queue.begin_cache_work(1);
                segment.write_back(WRITE_BACK_BYTES)?;
                self.queue.end_cache_work(1);
            }
        }

        self.queue.begin_cache_work(1);
        let synced = self.sync_placed(segments);
        self.queue.end_cache_work(1);
        synced
    }

    /// Queues a tail's WAL records. Once the last one is durable, its partition is told, and `syncing` is dropped.
    fn queue_tail(&self, tail: Tail, syncing: Option<Arc<Syncing>>) {
        let Tail { partition, mut records, last, next_offset, .. } = tail;
        let Some(last_record) = records.pop() else { return };

        for record in records {
            self.queue.push(Work::record(record, AfterDurable::Nothing));
        }
        let note_synced = move || {
            partition.note_synced(last, next_offset);
            drop(syncing);
        };
        self.queue.push(Work::record(last_record, AfterDurable::Inline(Box::new(note_synced))));
    }
}

impl Tail {
    fn bytes(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// Replaces the pointers with the batches, which are still in the page cache. Keeping them in memory instead would
    /// hold on to the clients' receive buffers.
    fn copy_batches(&mut self) -> Result<(), LogStoreError> {
        let mut bytes = self.segment.read_written(self.positions.clone())?;

        for record in &mut self.records {
            if let WalRecord::Placed { replica, index, segment, position, head } = *record {
                let batch_bytes = BatchHeader::decode(&head).size();
                let records = bytes.split_to(batch_bytes).split_off(HEADER_BYTES);
                *record = WalRecord::Batch {
                    replica,
                    index,
                    segment,
                    position,
                    batch: RecordBatch { head, records },
                };
            }
        }
        Ok(())
    }
}
