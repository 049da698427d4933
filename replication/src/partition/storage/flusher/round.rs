//! Builds a group commit (`Round`): writes the queued batches to their segments and encodes their WAL records.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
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
    slow::Steps,
};
use crate::partition::storage::{background::Job, write_behind::stop_after};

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
    /// Buffers for sorting the completions.
    pub(super) by_lane: Vec<Vec<Finished>>,
    /// For each Raft group, the index of the element of `finished` that reports the group's appends as complete.
    pub(super) completion_index: HashMap<ReplicaId, usize>,
    /// Other actions to run once the group commit is durable, as (flush queue index, replica, action).
    pub(super) after: Vec<(usize, Option<ReplicaId>, AfterDurable)>,
    /// For some batches, the WAL stores only a pointer into a segment, so that segment must be fsynced. This is the
    /// time that the group commit spent on those fsyncs.
    pub(super) placing: Duration,
    pub(super) steps: Steps,
}

impl Round {
    pub(super) fn new(builder: RoundBuilder) -> Self {
        Self {
            builder,
            records: Vec::new(),
            deferred: Vec::new(),
            finished: Vec::new(),
            by_lane: Vec::new(),
            completion_index: HashMap::new(),
            after: Vec::new(),
            placing: Duration::ZERO,
            steps: Steps::default(),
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

    /// Reports a replica's appends as complete after this group commit.
    fn finish(&mut self, lane: usize, replica: ReplicaId, finished: Finished) {
        let at = *self.completion_index.entry(replica).or_insert(self.finished.len());
        match self.finished.get_mut(at) {
            Some((_, earlier)) => {
                let replaced = std::mem::replace(earlier, finished);
                earlier.inherit(replaced);
            }
            None => self.finished.push((lane, finished)),
        }
    }

    pub(super) fn encode(&mut self, record: WalRecord) {
        self.builder.push(&record);
        self.records.push(record);
    }
}

impl Flusher {
    /// Encodes work into the group commit (`round`), in the order in which it was queued.
    pub(super) fn encode(&self, mut work: Vec<Work>, round: &mut Round) {
        round.steps.begin();
        let failed = self.write_or_delay(&mut work);
        round.steps.end("segment writes");
        for Work { lane, kind, .. } in work {
            match kind {
                // The Raft group has been stopped, so drop its queued work and completions.
                Kind::Append { partition, .. } if failed.contains(&partition.replica()) => {}
                Kind::Append { partition, writes, last, next_offset, callback } => {
                    let replica = partition.replica();
                    writes.iter().for_each(|write| round.add(write.wal_record(replica), write.segment()));
                    round.finish(
                        lane,
                        replica,
                        Finished::Appended { partition, last, synced_offset: Some(next_offset), callback },
                    );
                }
                Kind::Record { record, .. } if !self.prepare_files(&record) => {}
                Kind::Record { record, after } => {
                    let replica = record.replica();
                    round.add(record, None);
                    test_hook! {
                        let after = self.plant(lane, after);
                    }
                    round.after.push((lane, Some(replica), after));
                }
                Kind::Barrier(replica, sender) => {
                    if let Err(error) = self.write_behind.save(replica) {
                        tracing::debug!(%error, %replica, "batches remain in the write-ahead log only");
                    }
                    round.after.push((lane, None, AfterDurable::Signal(sender)));
                }
            }
        }
        round.steps.end("encoding and delayed segment writes");
    }

    /// Passes all batches to their backlogs or their segments. Returns the replicas for which that failed.
    fn write_or_delay(&self, work: &mut [Work]) -> HashSet<ReplicaId> {
        let now = (self.monotonic)();
        let mut urgent: BTreeMap<ReplicaId, Writes> = BTreeMap::new();
        let mut bytes = 0;
        for item in work {
            let size = item.bytes() as u64;
            let Kind::Append { partition, writes, .. } = &mut item.kind else { continue };
            bytes += size;
            // Batches that are about to bypass the WAL are written during the previous group commit's sync.
            let is_needed =
                self.segment_syncer.has_placed() && writes.iter().any(|it| it.size() >= LARGE_BATCH.get());
            if is_needed
                || urgent.contains_key(&partition.replica())
                || !self.write_behind.delay(partition, writes, now)
            {
                let group =
                    urgent.entry(partition.replica()).or_insert_with(|| Writes::new(Arc::clone(partition)));
                group.writes.extend_from_slice(writes);
            }
        }
        let failed = match urgent.is_empty() {
            true => HashSet::new(),
            false => self.segments_written(&self.segment_writer.write(urgent.into_values().collect())),
        };
        self.files.wrote(Vec::new(), bytes);
        self.space.wrote(bytes);
        failed
    }

    /// Completes the files that a WAL record will truncate or remove. Returns `false` if the record must be dropped.
    fn prepare_files(&self, record: &WalRecord) -> bool {
        match record {
            WalRecord::Created { .. } | WalRecord::Vote { .. } => true,
            WalRecord::Dropped { replica } => {
                self.write_behind.remove(*replica);
                true
            }
            _ => match self.partition(record.replica()) {
                Some(partition) => self.write_behind.admits_record(&partition),
                None => self.write_behind.write_replica(record.replica()),
            },
        }
    }

    /// Handles the results of the segment writes. Returns the replicas whose writes failed.
    pub(super) fn segments_written(&self, groups: &[Writes]) -> HashSet<ReplicaId> {
        let mut failed = HashSet::new();
        for Writes { partition, writes, result } in groups {
            match result {
                Some(Ok(())) if partition.is_internal() => reserve_space(writes),
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    stop_after(partition, error);
                    failed.insert(partition.replica());
                    test_hook! {
                        if self.faults.mutation == super::Mutation::ErrorSpreads {
                            failed.extend(groups.iter().map(|it| it.partition.replica()));
                        }
                    }
                }
                None => _ = failed.insert(partition.replica()),
            }
        }
        failed
    }

    /// Encodes the deferred WAL records of the group commit `round`. First, each segment that received enough bytes is
    /// fsynced. For batches in those segments, the WAL stores only pointers. Other batches are copied into the WAL.
    pub(super) fn place(&self, round: &mut Round) -> Result<(), LogStoreError> {
        if round.deferred.is_empty() {
            return Ok(());
        }
        let mut chosen = self.segment_syncer.choose(&round.deferred);
        // Another thread's write may have failed, and then the batches are not in their segment.
        let is_intact = |replica| self.partition(replica).is_some_and(|it| !it.is_broken());
        chosen.retain(|(replica, _)| self.write_behind.write_replica(*replica) && is_intact(*replica));
        let segments = Vec::from_iter(chosen.into_iter().map(|(_, segment)| segment));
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
                if let Some(range) = segments[at].take_evictable() {
                    let segment = Arc::clone(&segments[at]);
                    self.files.add(Job::Run(Box::new(move |_| segment.evict(range))));
                }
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
