//! Builds a group commit (`Round`): writes the queued batches to their segments and encodes their WAL records.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use log_store::{
    LogStoreError, ReplicaId, Segment,
    log::QueuedWrite,
    wal::{RoundBuilder, WalRecord},
};

use super::{
    Flusher,
    commit::Finished,
    queue::{AfterDurable, Kind, Work},
    segment_sync::{LARGE_BATCH, Synced},
    segment_write::Writes,
};
use crate::{Partition, storage::background::Job};

/// An idle node may keep WAL files up to the total size of its segments divided by this ratio. A node with a lot of
/// data then need not create WAL files at the next write burst.
pub(super) const STORED_TO_WAL_RATIO: u64 = 8;

/// Minimum disk space preallocated past the log end of each internal partition.
const PREALLOCATED_BYTES: u64 = 64 << 10;

/// A group commit under construction.
pub(super) struct Round {
    pub(super) builder: RoundBuilder,
    pub(super) records: Vec<WalRecord>,
    /// The WAL records that are not encoded yet: the first large batch and every record after it. Each batch is paired
    /// with its segment. The WAL may store a pointer into the segment instead of the batch. That is decided only when
    /// the group commit is written, so encoding waits until then.
    deferred: Vec<(WalRecord, Option<Arc<Segment>>)>,
    pub(super) finished: Vec<(usize, Finished)>,
    /// For each Raft group, the index of the element of `finished` that reports the group's appends as complete.
    pub(super) completion_index: HashMap<ReplicaId, usize>,
    /// Other actions to run once the group commit is durable, as (flush queue index, replica, action).
    pub(super) after: Vec<(usize, Option<ReplicaId>, AfterDurable)>,
    /// For some batches, the WAL stores only a pointer into a segment, so that segment must be fsynced. This is the
    /// time that the group commit spent on those fsyncs.
    pub(super) placing: Duration,
}

impl Round {
    pub(super) fn new(builder: RoundBuilder) -> Self {
        Self {
            builder,
            records: Vec::new(),
            deferred: Vec::new(),
            finished: Vec::new(),
            completion_index: HashMap::new(),
            after: Vec::new(),
            placing: Duration::ZERO,
        }
    }

    /// Adds a WAL record to the group commit. If the record is a batch, `segment` is the segment that the batch was
    /// written to.
    pub(super) fn add(&mut self, record: WalRecord, segment: Option<&Arc<Segment>>) {
        let is_large = matches!(&record, WalRecord::Batch { batch, .. } if batch.size() >= LARGE_BATCH.get());
        if is_large || !self.deferred.is_empty() {
            self.deferred.push((record, segment.cloned()));
        } else {
            self.encode(record);
        }
    }

    pub(super) fn encode(&mut self, record: WalRecord) {
        self.builder.push(&record);
        self.records.push(record);
    }
}

impl Flusher {
    /// Writes batches into their segments, and encodes all work into the group commit (`round`), in the order in which
    /// it was queued.
    pub(super) fn encode(&self, work: Vec<Work>, round: &mut Round) {
        let mut groups: Vec<Writes> = Vec::new();
        let mut at: HashMap<ReplicaId, usize> = HashMap::new();
        let mut ranges = Vec::with_capacity(work.len());
        let mut kinds = Vec::with_capacity(work.len());
        for Work { lane, kind, .. } in work {
            match kind {
                Kind::Append { partition, writes, last, next_offset, callback } => {
                    let group = *at.entry(partition.replica()).or_insert_with(|| {
                        groups.push(Writes::new(Arc::clone(&partition)));
                        groups.len() - 1
                    });
                    let all = &mut groups[group].writes;
                    let start = all.len();
                    all.extend(writes);
                    ranges.push((group, start..all.len()));
                    kinds.push((
                        lane,
                        Step::Append(Finished::Appended { partition, last, next_offset, callback }),
                    ));
                }
                Kind::Record { record, after } => {
                    ranges.push((0, 0..0));
                    kinds.push((lane, Step::Record(record, after)));
                }
                Kind::Barrier(sender) => round.after.push((lane, None, AfterDurable::Signal(sender))),
            }
        }
        let mut groups = self.segment_writer.write(groups);
        let failed = self.segments_written(&mut groups);
        for ((lane, step), (group, range)) in kinds.into_iter().zip(ranges) {
            match step {
                // The Raft group has been stopped, so drop its queued work and completions.
                Step::Append(_) if failed.contains(&group) => {}
                Step::Append(finished) => {
                    let Writes { partition, writes, .. } = &groups[group];
                    for write in &writes[range] {
                        let segment = match write {
                            QueuedWrite::Batch { segment, .. } => Some(segment),
                            QueuedWrite::Control { .. } => None,
                        };
                        round.add(wal_record(partition.replica(), write), segment);
                    }
                    match round.completion_index.get(&partition.replica()) {
                        Some(response) => {
                            let (_, before) =
                                std::mem::replace(&mut round.finished[*response], (lane, finished));
                            round.finished[*response].1.inherit(before);
                        }
                        None => {
                            round.completion_index.insert(partition.replica(), round.finished.len());
                            round.finished.push((lane, finished));
                        }
                    }
                }
                Step::Record(record, after) => {
                    let replica = record.replica();
                    round.add(record, None);
                    test_hook! {
                        let after = self.plant(lane, after);
                    }
                    round.after.push((lane, Some(replica), after));
                }
            }
        }
    }

    /// Handles the results of the segment writes. Returns the indexes in `groups` whose writes failed.
    fn segments_written(&self, groups: &mut [Writes]) -> Vec<usize> {
        let mut failed = Vec::new();
        let mut dirty = Vec::new();
        let mut bytes = 0;
        test_hook! {
            let has_error = groups.iter().any(|group| matches!(group.result, Some(Err(_))));
            if has_error && self.faults.mutation == super::Mutation::ErrorSpreads {
                failed.extend(0..groups.len());
            }
        }
        for (number, group) in groups.iter_mut().enumerate() {
            dirty.append(&mut group.dirty);
            let Writes { partition, writes, result, .. } = &*group;
            if !matches!(result, Some(Ok(()))) {
                result
                    .iter()
                    .filter_map(|it| it.as_ref().err())
                    .for_each(|error| self.stop_group(partition, error));
                failed.push(number);
                continue;
            }
            if partition.is_internal() {
                reserve_space(writes);
            }
            let log = partition.log();
            if let Some(last) = writes.last() {
                log.written(last.last_entry().index);
            }
            if log.has_rolled() {
                self.files.add(Job::FinishRolled(Arc::clone(partition)));
            }
            bytes += group.bytes() as u64;
        }
        self.files.wrote(dirty, bytes);
        self.space.wrote(bytes);
        failed
    }

    /// Stops one Raft group after a segment write failed. Other groups are unaffected.
    fn stop_group(&self, partition: &Arc<Partition>, error: &LogStoreError) {
        if error.is_out_of_space() {
            self.space.mark_full();
        }
        match error {
            LogStoreError::Corrupt { .. } => partition.corrupt(&error.to_string()),
            _ => partition.stop_after_write_error(&error.to_string()),
        }
    }

    /// Encodes the deferred WAL records of the group commit `round`. First, each segment that received enough bytes is
    /// fsynced. For batches in those segments, the WAL stores only pointers. Other batches are copied into the WAL.
    pub(super) fn place(&self, round: &mut Round) -> Result<(), LogStoreError> {
        if round.deferred.is_empty() {
            return Ok(());
        }
        let segments = self.segment_syncer.choose(&round.deferred);
        let begun = (self.monotonic)();
        let placed = self.sync_placed(&segments)?;
        round.placing = (self.monotonic)().saturating_sub(begun);
        for (record, segment) in std::mem::take(&mut round.deferred) {
            let is_placed = segment.is_some_and(|segment| placed.contains(&Arc::as_ptr(&segment)));
            round.encode(if is_placed { record.placed() } else { record });
        }
        Ok(())
    }

    /// Fsyncs segments so that the WAL can store pointers to their batches instead of copies. Returns the segments that
    /// the WAL may point into.
    pub(super) fn sync_placed(
        &self,
        segments: &[Arc<Segment>],
    ) -> Result<HashSet<*const Segment>, LogStoreError> {
        if segments.is_empty() {
            return Ok(HashSet::new());
        }
        test_hook! {
            if self.faults.mutation == super::Mutation::RoundBeforeItsSegments {
                return Ok(segments.iter().map(Arc::as_ptr).collect());
            }
        }
        let mut placed = HashSet::new();
        for Synced { at, stays, took } in self.segment_syncer.sync(segments)? {
            (self.synced)(took);
            if stays? {
                placed.insert(Arc::as_ptr(&segments[at]));
            }
        }
        Ok(placed)
    }
}

/// Preallocates disk space for an internal topic, so that topic deletion and offset commits still work when other
/// programs have filled the disk.
fn reserve_space(writes: &[QueuedWrite]) {
    for write in writes {
        let QueuedWrite::Batch { segment, position, batch, .. } = write else { continue };
        let end = position + batch.size() as u64;
        if (*position == 0 || position / PREALLOCATED_BYTES != end / PREALLOCATED_BYTES)
            && let Err(error) = segment.reserve(end..end + 2 * PREALLOCATED_BYTES)
        {
            tracing::debug!(%error, "failed to preallocate space for an internal topic");
        }
    }
}

enum Step {
    Append(Finished),
    Record(WalRecord, AfterDurable),
}

fn wal_record(replica: ReplicaId, write: &QueuedWrite) -> WalRecord {
    match write {
        QueuedWrite::Control { log_id, offset, payload } => {
            WalRecord::Control { replica, log_id: *log_id, offset: *offset, payload: payload.clone() }
        }
        QueuedWrite::Batch { log_id, segment, position, batch } => WalRecord::Batch {
            replica,
            index: log_id.index,
            segment: segment.base_offset(),
            position: *position,
            batch: batch.clone(),
        },
    }
}
