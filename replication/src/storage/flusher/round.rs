//! Builds a round: writes the queued batches to their segments and encodes their WAL records.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use log_store::{
    LogStoreError, ReplicaId, Segment,
    log::{QueuedWrite, write_to_segments},
    wal::{RoundBuilder, WalRecord},
};

use super::{
    Flusher,
    commit::Finished,
    queue::{AfterDurable, Kind, Work, write_bytes},
    segment_sync::{LARGE_BATCH, Synced},
};
use crate::{Partition, storage::background::Job};

/// On an idle node the write-ahead log may keep one byte for so many bytes in segments. Where much is stored, the next load
/// then need not wait for new files.
pub(super) const PART_OF_STORED: u64 = 8;

/// Disk space that is reserved for the next records of each of the broker's own partitions, at least.
const KEPT_SPACE: u64 = 64 << 10;

/// A round under construction.
pub(super) struct Round {
    pub(super) builder: RoundBuilder,
    pub(super) records: Vec<WalRecord>,
    /// The records from the first large batch on, each with the segment of its batch. They are encoded when the round is
    /// written, because a batch may then be replaced by its position.
    deferred: Vec<(WalRecord, Option<Arc<Segment>>)>,
    pub(super) finished: Vec<(usize, Finished)>,
    /// For each group, the index in `finished` of the answer to its appends.
    pub(super) answers: HashMap<ReplicaId, usize>,
    /// What else waits for the round, with the replica whose record it belongs to.
    pub(super) after: Vec<(usize, Option<ReplicaId>, AfterDurable)>,
    /// How long it took to sync the segments that the round refers to.
    pub(super) placing: Duration,
}

impl Round {
    pub(super) fn new(builder: RoundBuilder) -> Self {
        Self {
            builder,
            records: Vec::new(),
            deferred: Vec::new(),
            finished: Vec::new(),
            answers: HashMap::new(),
            after: Vec::new(),
            placing: Duration::ZERO,
        }
    }

    /// Adds a record; `segment` is the one that a batch was written to.
    pub(super) fn add(&mut self, record: WalRecord, segment: Option<&Arc<Segment>>) {
        let is_large = matches!(&record, WalRecord::Batch { batch, .. } if batch.size() >= LARGE_BATCH);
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
    /// Writes batches into their segments, and encodes all work into the round, in the order in which it was queued.
    pub(super) fn encode(&self, work: Vec<Work>, round: &mut Round) {
        let mut groups: Vec<(Arc<Partition>, Vec<QueuedWrite>)> = Vec::new();
        let mut at: HashMap<ReplicaId, usize> = HashMap::new();
        let mut ranges = Vec::with_capacity(work.len());
        let mut kinds = Vec::with_capacity(work.len());
        for Work { lane, kind, .. } in work {
            match kind {
                Kind::Append { partition, writes, last, next_offset, callback } => {
                    let group = *at.entry(partition.replica()).or_insert_with(|| {
                        groups.push((Arc::clone(&partition), Vec::new()));
                        groups.len() - 1
                    });
                    let all = &mut groups[group].1;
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
                Kind::Barrier(sender) => round.after.push((lane, None, AfterDurable::Tell(sender))),
            }
        }
        let failed = self.write_segments(&groups);
        for ((lane, step), (group, range)) in kinds.into_iter().zip(ranges) {
            match step {
                // this group was stopped: its queued work is dropped, and with it every answer
                Step::Append(_) if failed.contains(&group) => {}
                Step::Append(finished) => {
                    let (partition, writes) = &groups[group];
                    for write in &writes[range] {
                        let segment = match write {
                            QueuedWrite::Batch { segment, .. } => Some(segment),
                            QueuedWrite::Control { .. } => None,
                        };
                        round.add(wal_record(partition.replica(), write), segment);
                    }
                    match round.answers.get(&partition.replica()) {
                        Some(answer) => {
                            let (_, before) =
                                std::mem::replace(&mut round.finished[*answer], (lane, finished));
                            round.finished[*answer].1.inherit(before);
                        }
                        None => {
                            round.answers.insert(partition.replica(), round.finished.len());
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

    /// Writes the batches of each group into its segments. Returns the groups for which that failed.
    fn write_segments(&self, groups: &[(Arc<Partition>, Vec<QueuedWrite>)]) -> Vec<usize> {
        let mut failed = Vec::new();
        let mut dirty = Vec::new();
        let mut bytes = 0;
        for (number, (partition, writes)) in groups.iter().enumerate() {
            if partition.is_broken() {
                failed.push(number);
                continue;
            }
            if let Err(error) = write_to_segments(writes, &mut dirty) {
                self.stop_group(partition, &error);
                failed.push(number);
                test_hook! {
                    if self.faults.mutation == super::Mutation::ErrorSpreads {
                        failed.extend(0..groups.len());
                    }
                }
                continue;
            }
            if partition.is_internal() {
                reserve_space(writes);
            }
            let last = writes.last().map(|write| match write {
                QueuedWrite::Control { log_id, .. } | QueuedWrite::Batch { log_id, .. } => log_id.index,
            });
            if let Some(last) = last {
                partition.log().written(last);
            }
            if partition.log().has_rolled() {
                self.files.add(Job::FinishRolled(Arc::clone(partition)));
            }
            bytes += writes.iter().map(write_bytes).sum::<usize>() as u64;
        }
        self.files.wrote(dirty, bytes);
        self.space.wrote(bytes);
        failed
    }

    /// Stops a group after a write into one of its segments failed. The other groups go on.
    fn stop_group(&self, partition: &Arc<Partition>, error: &LogStoreError) {
        if error.is_out_of_space() {
            self.space.met_full_disk();
        }
        match error {
            LogStoreError::Corrupt { .. } => partition.damaged(&error.to_string()),
            _ => partition.break_off(&error.to_string()),
        }
    }

    /// Encodes the deferred records. Syncs the segments that have enough bytes in this round, and refers to their batches
    /// by position.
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

    /// Syncs segments whose batches the round is going to refer to. Returns those for which it may do so.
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

/// Reserves disk space for the next records of one of the broker's own topics. So topics can be deleted and offsets
/// committed even when other programs have filled the disk.
fn reserve_space(writes: &[QueuedWrite]) {
    for write in writes {
        let QueuedWrite::Batch { segment, position, batch, .. } = write else { continue };
        let end = position + batch.size() as u64;
        if (*position == 0 || position / KEPT_SPACE != end / KEPT_SPACE)
            && let Err(error) = segment.reserve(end..end + 2 * KEPT_SPACE)
        {
            tracing::debug!(%error, "no space is kept for the broker's own records");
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
