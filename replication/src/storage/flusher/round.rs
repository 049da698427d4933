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
    Append, Flusher,
    commit::Finished,
    queue::{AfterDurable, Kind, Work},
    segment_sync::{Candidate, LARGE_BATCH, Synced},
    segment_write::Writes,
    slow::Steps,
};
use crate::{
    Partition,
    storage::{background::Job, write_behind::stop_after},
};

/// Minimum disk space preallocated past the log end of each internal partition.
const PREALLOCATED_BYTES: u64 = 64 << 10;

/// A group commit under construction. Each flusher thread reuses one, to keep its buffers.
pub(super) struct Round {
    pub(super) builder: RoundBuilder,
    /// The records that `builder` has encoded.
    pub(super) records: Vec<WalRecord>,
    /// The first large batch and every record after it. The WAL may store a pointer into the segment instead of a
    /// batch. That is decided only when the group commit is written, so encoding waits until then.
    deferred: Vec<DeferredRecord>,
    /// One completion for each replica that has appends in this group commit.
    pub(super) completions: Vec<AppendCompletion>,
    /// Where each replica is in `completions`.
    pub(super) completion_index: HashMap<ReplicaId, usize>,
    /// What follows the other records and the barriers, in the order in which they were queued.
    pub(super) follow_ups: Vec<FollowUp>,
    /// Buffers for sorting the completions.
    pub(super) by_lane: Vec<Vec<Finished>>,
    /// The time spent on fsyncs of the segments that this group commit's records point into.
    pub(super) segment_sync_time: Duration,
    pub(super) steps: Steps,
}

/// A WAL record that is not encoded yet.
pub(super) struct DeferredRecord {
    pub(super) record: WalRecord,
    /// The segment of the batch, if the record is one.
    pub(super) segment: Option<Arc<Segment>>,
}

/// The completion of a replica's appends, and the lane that runs it.
pub(super) struct AppendCompletion {
    pub(super) lane: usize,
    pub(super) finished: Finished,
}

/// An action to run once the group commit is durable.
pub(super) struct FollowUp {
    pub(super) lane: usize,
    /// The action is dropped if a record of this replica is invalid. `None` for a barrier, which is always answered.
    pub(super) replica: Option<ReplicaId>,
    pub(super) action: AfterDurable,
}

impl Round {
    pub(super) fn new(builder: RoundBuilder) -> Self {
        Self {
            builder,
            records: Vec::new(),
            deferred: Vec::new(),
            completions: Vec::new(),
            by_lane: Vec::new(),
            completion_index: HashMap::new(),
            follow_ups: Vec::new(),
            segment_sync_time: Duration::ZERO,
            steps: Steps::default(),
        }
    }

    /// Adds a WAL record to the group commit. If the record is a batch, `segment` is the segment that the batch was
    /// written to.
    pub(super) fn add(&mut self, record: WalRecord, segment: Option<&Arc<Segment>>) {
        let is_large = matches!(&record, WalRecord::Batch { batch, .. } if batch.size() >= LARGE_BATCH.get());
        if is_large || !self.deferred.is_empty() {
            self.deferred.push(DeferredRecord { record, segment: segment.cloned() });
        } else {
            self.encode(record);
        }
    }

    /// Reports a replica's appends as complete after this group commit.
    fn finish(&mut self, lane: usize, replica: ReplicaId, finished: Finished) {
        let index = *self.completion_index.entry(replica).or_insert(self.completions.len());
        match self.completions.get_mut(index) {
            Some(completion) => {
                let earlier = std::mem::replace(&mut completion.finished, finished);
                completion.finished.inherit(earlier);
            }
            None => self.completions.push(AppendCompletion { lane, finished }),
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
                Kind::Append(append) if failed.contains(&append.partition.replica()) => {}
                Kind::Append(Append { partition, writes, last, next_offset, callback }) => {
                    let replica = partition.replica();
                    for write in &writes {
                        round.add(write.wal_record(replica), write.segment());
                    }

                    let finished =
                        Finished::Appended { partition, last, synced_offset: Some(next_offset), callback };
                    round.finish(lane, replica, finished);
                }
                Kind::Record { record, after } => {
                    let is_admitted = self.prepare_files(&record);
                    if !is_admitted {
                        continue;
                    }

                    let replica = record.replica();
                    round.add(record, None);
                    test_hook! {
                        let after = self.plant(lane, after);
                    }
                    round.follow_ups.push(FollowUp { lane, replica: Some(replica), action: after });
                }
                Kind::Barrier(replica, sender) => {
                    if let Err(error) = self.write_behind.save(replica) {
                        tracing::debug!(%error, %replica, "batches remain in the write-ahead log only");
                    }
                    round.follow_ups.push(FollowUp {
                        lane,
                        replica: None,
                        action: AfterDurable::Signal(sender),
                    });
                }
            }
        }
        round.steps.end("encoding and delayed segment writes");
    }

    /// Passes all batches to their segments, or to `write_behind`. Returns the replicas whose writes failed.
    fn write_or_delay(&self, work: &mut [Work]) -> HashSet<ReplicaId> {
        let now = (self.monotonic)();
        let mut urgent: BTreeMap<ReplicaId, Writes> = BTreeMap::new();
        let mut bytes = 0;

        for item in work {
            let item_bytes = item.bytes() as u64;
            let Kind::Append(Append { partition, writes, .. }) = &mut item.kind else { continue };
            bytes += item_bytes;

            // Batches that are about to bypass the WAL are written now, during the previous group commit's sync.
            let may_bypass_wal = self.segment_syncer.has_placed()
                && writes.iter().any(|write| write.size() >= LARGE_BATCH.get());
            // A delayed write would overtake the replica's urgent ones.
            if !may_bypass_wal && !urgent.contains_key(&partition.replica()) {
                let is_delayed = self.write_behind.try_delay(partition, writes, now);
                if is_delayed {
                    reserve_space(partition, writes);
                    continue;
                }
            }

            let group =
                urgent.entry(partition.replica()).or_insert_with(|| Writes::new(Arc::clone(partition)));
            group.writes.extend_from_slice(writes);
        }

        let failed = if urgent.is_empty() {
            HashSet::new()
        } else {
            let results = self.segment_writer.write(urgent.into_values().collect());
            self.segments_written(&results)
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
                Some(partition) => self.write_behind.write_before_record(&partition),
                None => self.write_behind.write_replica(record.replica()),
            },
        }
    }

    /// Handles the results of the segment writes. Returns the replicas whose writes failed.
    pub(super) fn segments_written(&self, groups: &[Writes]) -> HashSet<ReplicaId> {
        let mut failed = HashSet::new();
        for Writes { partition, writes, result } in groups {
            match result {
                Some(Ok(())) => reserve_space(partition, writes),
                Some(Err(error)) => {
                    stop_after(partition, error);
                    failed.insert(partition.replica());
                    test_hook! {
                        if self.faults.mutation == super::Mutation::ErrorSpreads {
                            failed.extend(groups.iter().map(|group| group.partition.replica()));
                        }
                    }
                }
                // The partition had already stopped.
                None => {
                    failed.insert(partition.replica());
                }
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

        let mut segments = Vec::new();
        for Candidate { replica, segment } in self.segment_syncer.choose(&round.deferred) {
            let is_written = self.write_behind.write_replica(replica);
            // Another thread's write may have failed, and then the batches are not in their segment.
            if is_written && self.partition(replica).is_some_and(|partition| !partition.is_broken()) {
                segments.push(segment);
            }
        }

        let begun = (self.monotonic)();
        let synced = self.sync_placed(&segments)?;
        round.segment_sync_time = (self.monotonic)().saturating_sub(begun);

        for DeferredRecord { record, segment } in std::mem::take(&mut round.deferred) {
            let is_placed = segment.is_some_and(|segment| synced.contains(&Arc::as_ptr(&segment)));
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
        for Synced { index, still_exists, took } in self.segment_syncer.sync(segments)? {
            (self.on_sync)(took);
            if !still_exists? {
                continue;
            }

            let segment = &segments[index];
            placed.insert(Arc::as_ptr(segment));
            if let Some(range) = segment.take_evictable() {
                let segment = Arc::clone(segment);
                self.files.add(Job::Run(Box::new(move |_| segment.evict(range))));
            }
        }
        Ok(placed)
    }
}

/// Preallocates disk space for an internal topic, so that topic deletion and offset commits still work when other
/// programs have filled the disk.
fn reserve_space(partition: &Partition, writes: &[QueuedWrite]) {
    if !partition.is_internal() {
        return;
    }

    for write in writes {
        let QueuedWrite::Batch { segment, position, batch, .. } = write else { continue };
        let end = position + batch.size() as u64;
        let enters_new_block = *position == 0 || position / PREALLOCATED_BYTES != end / PREALLOCATED_BYTES;

        // Two blocks, so that a whole one is still left when the log enters the next.
        if enters_new_block && let Err(error) = segment.reserve(end..end + 2 * PREALLOCATED_BYTES) {
            tracing::debug!(%error, "failed to preallocate space for an internal topic");
        }
    }
}
