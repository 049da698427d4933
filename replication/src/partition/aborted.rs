//! Looks up aborted transactions for `read_committed` fetches.
//!
//! Transactions aborted in the active segment are kept in the producer state. Transactions aborted in a closed segment
//! are stored in the `.snapshot` file for that segment's end offset. The file is loaded on first use.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{Arc, Mutex},
};

use log_store::{
    Entry, Log, LogId, Marker,
    compaction::OpenInSnapshot,
    coverage,
    log::Waiting,
    producer_state::{AbortedTransaction, EndedTransaction, ProducerState},
};

use super::{Partition, marks::Boundary, recover::producers_at};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{ReplicationError, lock};

/// Transaction state at the end of a closed segment.
#[derive(Clone, Debug)]
struct Closed {
    /// The transactions whose abort markers are in the segment.
    aborted: Arc<[EndedTransaction]>,
    /// The first offset of the earliest transaction still open at the segment's end.
    first_unstable: Option<i64>,
}

impl Closed {
    /// Moves the closed segment's aborted transactions out of the producer state.
    fn take(state: &mut ProducerState) -> Self {
        Self { first_unstable: state.first_unstable_offset(), aborted: state.begin_segment().into() }
    }
}

/// The offsets at which one segment ends and the next begins. Each is pending until the batch there is applied. The
/// producer state is then written to a file, and the segment before it is closed.
#[derive(Default)]
pub(super) struct SegmentEnds {
    pending: Mutex<VecDeque<i64>>,
    /// A cache for `read_committed` fetches, by the segment's end offset.
    closed: Mutex<BTreeMap<i64, Closed>>,
}

impl SegmentEnds {
    pub(super) fn add(&self, offset: i64) {
        lock(&self.pending).push_back(offset);
    }

    /// Removes the pending end that the batch at `offset`, which is being applied, has reached. Returns whether there
    /// was one. `close` must follow then.
    pub(super) fn take_reached(&self, offset: i64) -> bool {
        lock(&self.pending).pop_front_if(|end| *end <= offset).is_some()
    }

    pub(super) fn close(&self, offset: i64, producers: &mut ProducerState) {
        lock(&self.closed).insert(offset, Closed::take(producers));
    }

    pub(super) fn truncate(&self, next_offset: i64) {
        lock(&self.pending).retain(|end| *end < next_offset);
    }

    pub(super) fn clear(&self) {
        lock(&self.closed).clear();
        lock(&self.pending).clear();
    }

    /// Forgets what lies below `offset`, because the producer state has been replaced.
    pub(super) fn restart_at(&self, offset: i64) {
        lock(&self.closed).clear();
        lock(&self.pending).retain(|end| *end >= offset);
    }
}

impl Partition {
    /// Returns the aborted transactions that overlap `range`, sorted by offset. The offsets in `range` must already be
    /// applied. Returns `None` if a disk read is needed and `waiting` does not allow one.
    pub(super) fn aborted_in(
        &self,
        range: Range<i64>,
        waiting: Waiting,
    ) -> Result<Option<Vec<AbortedTransaction>>, ReplicationError> {
        let Some(ended) = self.ended_in(range, waiting)? else { return Ok(None) };
        Ok(Some(ended.into_iter().map(AbortedTransaction::from).collect()))
    }

    /// Whether compaction has reached `range`, an aborted transaction overlaps it, or the log cannot tell. The offsets in
    /// `range` must already be applied. May block on disk I/O.
    pub fn may_have_gaps(&self, range: Range<i64>) -> bool {
        let Some(log) = self.open_log() else { return true };
        if log.cleaned_upto() > range.start {
            return true;
        }
        !matches!(self.ended_in(range, Waiting::ForDisk), Ok(Some(aborted)) if aborted.is_empty())
    }

    /// Like `Partition::aborted_in`, but includes each abort marker's offset.
    pub(crate) fn ended_in(
        &self,
        range: Range<i64>,
        waiting: Waiting,
    ) -> Result<Option<Vec<EndedTransaction>>, ReplicationError> {
        let mut found = Vec::new();
        let mut add_overlapping = |transactions: &[EndedTransaction]| {
            for transaction in transactions {
                if transaction.last_offset >= range.start && transaction.first_offset < range.end {
                    found.push(*transaction);
                }
            }
        };

        // Read the active segment's aborted transactions first and the high watermark second. If the segment rolls
        // between the two reads, its transactions are found twice. In the opposite order, they would be missed.
        add_overlapping(lock(&self.producers).aborted());
        let high_watermark = lock(&self.marks).high_watermark;

        // Each segment's base offset is the end of the segment before it.
        let ends = self.log().segments().into_iter().map(|segment| segment.base_offset);
        for end in ends.filter(|end| range.start < *end && *end < high_watermark) {
            let Some(closed) = self.closed_at(end, waiting)? else { return Ok(None) };
            add_overlapping(&closed.aborted);

            // Later segments matter only while a transaction that began before the end of `range` is open.
            if end >= range.end && closed.first_unstable.is_none_or(|offset| offset >= range.end) {
                break;
            }
        }

        found
            .sort_unstable_by_key(|aborted| (aborted.first_offset, aborted.producer_id, aborted.last_offset));
        found.dedup();
        Ok(Some(found))
    }

    /// See [`log_store::compaction::Rules::open_in_snapshots`]. Reads the snapshots below offset `end`.
    pub(crate) fn open_in_snapshots(&self, end: i64) -> Vec<OpenInSnapshot> {
        test_hook! { if planted::has(Bug::SnapshotsIgnored) { return Vec::new(); } }
        let log = self.log();
        let base_offsets = log.segments().into_iter().map(|segment| segment.base_offset);
        let purge_offset = log.purged().map(|(_, offset)| offset);

        let mut open = Vec::new();
        for offset in base_offsets.chain(purge_offset).filter(|offset| *offset < end) {
            let bytes = self.host.files.producer_snapshot(&self.directory(), offset).unwrap_or_default();
            // No state is rebuilt from a snapshot that is missing or corrupt.
            let state = ProducerState::from_snapshot(&bytes, 0).unwrap_or_default();
            for (producer_id, producer) in state.iter() {
                if producer.transaction_start.is_some() {
                    open.push(OpenInSnapshot { snapshot_offset: offset, producer_id });
                }
            }
        }

        open.sort_unstable();
        open
    }

    /// The state of the segment that ends at offset `end`. `None` if it is not cached and `waiting` allows no disk read.
    fn closed_at(&self, end: i64, waiting: Waiting) -> Result<Option<Closed>, ReplicationError> {
        if let Some(known) = lock(&self.segment_ends.closed).get(&end) {
            return Ok(Some(known.clone()));
        }
        if waiting == Waiting::Never {
            return Ok(None);
        }

        let log = self.log();
        let next_segment = log.segments().into_iter().find(|segment| segment.base_offset == end);
        let Some(first_index) = next_segment.and_then(|segment| segment.first_index) else {
            return Err(ReplicationError::Storage(format!("no segment begins at offset {end} any more")));
        };
        // `producers_at` ignores the Raft term, so 0 is a placeholder.
        let at = Boundary { log_id: LogId { term: 0, index: first_index - 1 }, next_offset: end };
        let mut state = producers_at(at, &self.directory(), &log, &self.host.files, self.now_ms())?;
        let loaded = Closed::take(&mut state);
        coverage::mark_if("aborted transactions are loaded from a snapshot", || !loaded.aborted.is_empty());

        // Evict the segments that retention has deleted, so that the cache does not grow for ever.
        let mut cache = lock(&self.segment_ends.closed);
        while cache.first_key_value().is_some_and(|(oldest_end, _)| *oldest_end <= log.log_start()) {
            cache.pop_first();
        }
        cache.insert(end, loaded.clone());
        Ok(Some(loaded))
    }
}

/// Reads the transaction marker from a control batch; `None` if the entry is not a marker.
pub(super) fn marker_at(log: &Log, log_id: LogId) -> Result<Option<Marker>, ReplicationError> {
    let entry = log.entries(log_id.index..log_id.index + 1, 0)?.pop();
    Ok(match entry {
        Some(Entry::Batch { batch, .. } | Entry::Copy { batch, .. }) => Marker::read(&batch).ok(),
        _ => None,
    })
}
