//! Steps 3 to 6 of recovery: reconciles directories and segments with the replayed WAL, and opens the logs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    Progress, RecoveredGroup, RecoveryOptions,
    history::{History, ReplicaHistory},
    ring::Ring,
    spill,
};
use crate::{
    BatchHeader, Caching, GroupState, Log, LogEnd, LogStoreError, RecordBatch, ReplicaId, Segment,
    SegmentPool, Threshold, WalRecord,
    batch::HEADER_BYTES,
    caching::adopt_tail,
    data_directory::{DataDirectory, META},
    disk::{Access, Advice, Disk, DiskFile},
    error::doctor,
    mutation::{Mutation, planted},
    partition_files::{
        is_directory_of, is_missing, is_partition_file, is_partition_name, remove_partition_directory,
        write_partition_metadata,
    },
    segment::raft_file::{RAFT_HEAD_BYTES, RaftHead},
    unclaimed::{holds_records, is_protected, set_aside},
    wal::{
        Payload, WalOptions, WalReader, WalWriter,
        checkpoint::{CHECKPOINT, CHECKPOINT_COPY, Checkpoint},
    },
};

/// Number of segment files that recovery keeps open while it writes batches.
const OPEN_FILES: Threshold<usize> = Threshold::new("files open in recovery", 1..=256);
/// Up to this many files are synced individually. Above that, the whole file system is synced if the platform supports
/// it.
const MAX_INDIVIDUAL_SYNCS: Threshold<usize> = Threshold::new("syncs in recovery", 1..=256);

/// The most buffers in one vectored write. A batch needs two.
const MAX_SLICES_PER_WRITE: usize = 512;

/// A position in a replica's log. Places are ordered as in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// Base offset of the segment.
    segment: i64,
    position: u64,
}

/// The place before all batches.
const START: Place = Place { segment: i64::MIN, position: 0 };

/// A batch whose data is stored in the WAL.
struct WalBatch {
    /// Byte position in its segment.
    position: u64,
    head: [u8; HEADER_BYTES],
    record: WalRecord,
    payload: Payload,
}

/// The batches that one group commit added to one segment.
struct Run {
    replica: ReplicaId,
    /// Base offset of the segment.
    segment: i64,
    /// Never empty.
    batches: Vec<WalBatch>,
}

impl Run {
    fn start(&self) -> Place {
        Place { segment: self.segment, position: self.batches[0].position }
    }
}

/// Updates the partition files to match the replayed WAL.
pub(super) struct Redo<'a> {
    disk: &'a dyn Disk,
    data: &'a Path,
    history: &'a History,
    /// The directory of each replica.
    dirs: HashMap<ReplicaId, PathBuf>,
    /// Segment files open for writing, by replica and base offset.
    open: HashMap<(ReplicaId, i64), Arc<dyn DiskFile>>,
    /// The segments that were truncated or have batches in the WAL. Maps (replica, base offset) to the byte range of
    /// those batches. The map is sorted to make recovery deterministic, so that a crash during recovery can be
    /// reproduced.
    touched: BTreeMap<(ReplicaId, i64), Range<u64>>,
    /// The first error of each unwritable replica, reported when its log is opened.
    failed: HashMap<ReplicaId, LogStoreError>,
    /// Replicas that cannot be written.
    unwritable: BTreeSet<ReplicaId>,
    /// Batches that an earlier recovery could not write and saved in `.rescued` files.
    rescued: HashMap<ReplicaId, Vec<WalRecord>>,
    /// `.rescued` files to delete once the new checkpoint is durable.
    obsolete: Vec<PathBuf>,
}

impl<'a> Redo<'a> {
    pub(super) fn new(disk: &'a dyn Disk, data: &'a Path, history: &'a History) -> Self {
        let dirs = history.states.iter().map(|state| (state.replica, data.join(state.directory()))).collect();
        Self {
            disk,
            data,
            history,
            dirs,
            open: HashMap::new(),
            touched: BTreeMap::new(),
            failed: HashMap::new(),
            unwritable: BTreeSet::new(),
            rescued: HashMap::new(),
            obsolete: Vec::new(),
        }
    }

    /// Removes temporary files and obsolete replica directories. A directory is obsolete if its replica was deleted, or
    /// if the replica's creation never became durable. If a directory belongs to no replica but contains records, it is
    /// moved aside instead of removed.
    pub(super) fn clear_data_directory(&self) -> Result<(), LogStoreError> {
        let owned: HashSet<_> = self.dirs.values().collect();
        for entry in self.disk.list(self.data).map_err(LogStoreError::io("list", self.data))? {
            let path = self.data.join(&entry.name);
            let name = entry.name.to_string_lossy();
            if !entry.is_dir {
                if name.strip_suffix(".tmp").is_some_and(is_data_file) {
                    self.disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                }
                continue;
            }
            if owned.contains(&path) || !is_partition_name(&name) {
                continue;
            }

            let must_keep = is_protected(self.disk, &path)?
                || (!self.was_dropped(&name) && holds_records(self.disk, &path)?);
            if must_keep {
                set_aside(self.disk, self.data, &name)?;
            } else if let Err(error) = remove_partition_directory(self.disk, &path) {
                // A leftover directory is harmless, because the node checks for one before it creates a replica with
                // the same directory name.
                tracing::warn!(%error, "a directory that belongs to no partition could not be removed");
            }
        }
        Ok(())
    }

    /// Whether the directory's replica was durably dropped. A directory gets the `-delete` suffix only after its
    /// `Dropped` record is durable.
    fn was_dropped(&self, directory: &str) -> bool {
        directory.ends_with("-delete") || self.history.dropped.values().any(|dropped| dropped == directory)
    }

    /// Creates missing directories. If a replica's segments differ from the WAL, rewrites the replica's batches from there
    /// on. Returns the replicas that were rewritten completely. The WAL may not fit in memory, so this step reads it again.
    pub(super) fn prepare(
        &mut self,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<BTreeSet<ReplicaId>, LogStoreError> {
        for state in self.history.states.iter() {
            if let Err(error) = self.make_directory(state, options.mutation) {
                self.fail(state.replica, error);
            }
        }
        self.write_rescued(options.mutation)?;

        let mut rewrite_from = self.compare(rounds, options)?;
        for replica in self.rescued.keys() {
            rewrite_from.insert(*replica, START);
        }
        if planted!(options.mutation, HeadsNotCompared) {
            rewrite_from.retain(|replica, _| self.rescued.contains_key(replica));
        }
        self.write_batches_from(&rewrite_from, Access::Write, rounds, options)?;

        if !planted!(options.mutation, CutTailsKept) {
            self.redo_truncations();
        }

        let completely_rewritten = rewrite_from.into_iter().filter(|(_, from)| *from == START);
        Ok(completely_rewritten.map(|(replica, _)| replica).collect())
    }

    /// Dry run: returns each replica with the error that opening its log would produce.
    pub(super) fn examine(
        mut self,
        pool: &Arc<SegmentPool>,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<Vec<(GroupState, Option<LogStoreError>)>, LogStoreError> {
        // A dry run rewrites nothing. It needs only what the comparison adds to `touched` and `failed`.
        self.compare(rounds, options)?;
        let restorable = self.restorable_replicas();

        let mut groups = Vec::with_capacity(self.history.states.len());
        // A log that fails the check may still be recoverable: startup rewrites its batches from the WAL and retries.
        let mut repairable = BTreeSet::new();
        for state in self.history.states.iter() {
            let mut error = self.failed.remove(&state.replica);
            if error.is_none() && !restorable.contains(&state.replica) {
                error = self.check_log(pool, state, options).err();
                if error.is_some() {
                    repairable.insert(state.replica);
                }
            }
            groups.push((state.clone(), error));
        }

        // That works only if the WAL has batches of the log, and all of them are intact.
        let touched = self.touched_replicas();
        repairable.retain(|replica| touched.contains(replica));
        self.each_run(rounds, options, |_, rounds, _, run| {
            if !repairable.contains(&run.replica) {
                return Ok(());
            }
            for batch in &run.batches {
                if rounds.payload(&batch.record, &batch.payload)?.is_none() {
                    repairable.remove(&run.replica);
                    break;
                }
            }
            Ok(())
        })?;

        for (state, error) in &mut groups {
            if repairable.contains(&state.replica) {
                *error = None;
            }
        }
        Ok(groups)
    }

    /// Checks a replica's log without changing it.
    fn check_log(
        &self,
        pool: &Arc<SegmentPool>,
        state: &GroupState,
        options: &RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        let unchecked = self.unchecked(state, options.mutation);
        let dir = &self.dirs[&state.replica];
        let config = (options.config)(state);
        Log::check(pool, dir, state, unchecked.as_ref(), config, options.now_ms)
    }

    /// The replicas that have a segment in `touched`.
    fn touched_replicas(&self) -> BTreeSet<ReplicaId> {
        self.touched.keys().map(|(replica, _)| *replica).collect()
    }

    /// Finds the replicas that have batches in the WAL which are missing from their segments. If a segment also lacks
    /// data that precedes the WAL's batches, its replica is marked as failed.
    ///
    /// Returns where to begin rewriting: one group commit before the first difference, because that one may be torn.
    fn compare(
        &mut self,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<BTreeMap<ReplicaId, Place>, LogStoreError> {
        let mut rewrite_from = BTreeMap::new();
        let mut latest_run_starts = HashMap::new();
        let mut compared_bytes = 0;
        self.each_run(rounds, options, |redo, _, progress, run| {
            let Run { replica, segment, .. } = run;
            let start = run.start();

            let is_first_run_of_segment = !redo.touched.contains_key(&(replica, segment));
            if is_first_run_of_segment
                && let Err(error) = redo.check_reaches(replica, segment, start.position)
            {
                redo.fail(replica, error);
            }

            let touched = redo.touched.entry((replica, segment)).or_insert(start.position..0);
            touched.start = touched.start.min(start.position);
            for batch in &run.batches {
                let size = BatchHeader::decode(&batch.head).size() as u64;
                touched.end = touched.end.max(batch.position + size);
                compared_bytes += size;
            }

            let previous_run_start = latest_run_starts.insert(replica, start).unwrap_or(START);
            if !rewrite_from.contains_key(&replica) && !redo.has_heads(&run) {
                rewrite_from.insert(replica, previous_run_start);
            }

            progress(Progress::Comparing {
                done_bytes: compared_bytes,
                total_bytes: redo.history.batch_bytes,
            });
            Ok(())
        })?;
        Ok(rewrite_from)
    }

    /// Checks that a segment file is at least `position` bytes long. The WAL has the segment's batches only from
    /// `position` on, so it cannot restore earlier bytes. Writing those batches to a shorter file would leave a hole,
    /// yet make the file look complete.
    fn check_reaches(&self, replica: ReplicaId, segment: i64, position: u64) -> Result<(), LogStoreError> {
        if position == 0 {
            return Ok(());
        }

        let path = self.segment_path(replica, segment);
        let file = match self.disk.open(&path, Access::Read) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(LogStoreError::lost(&path));
            }
            opened => opened.map_err(LogStoreError::io("open", &path))?,
        };

        let len = file.len().map_err(LogStoreError::io("measure", &path))?;
        if len < position {
            return Err(LogStoreError::cut_short(&path, len, position));
        }
        Ok(())
    }

    /// Reads the WAL from the checkpoint on, and passes its batches to `visit`, one run at a time. Leaves out the
    /// batches that a later record removed.
    fn each_run(
        &mut self,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
        mut visit: impl FnMut(
            &mut Self,
            &mut WalReader,
            &mut dyn FnMut(Progress),
            Run,
        ) -> Result<(), LogStoreError>,
    ) -> Result<(), LogStoreError> {
        rounds.rewind();
        let mut record_number = 0;
        while let Some(round) = rounds.next_round()? {
            let mut runs: BTreeMap<(ReplicaId, i64), Vec<WalBatch>> = BTreeMap::new();
            for record in round.records() {
                record_number += 1;
                let (record, Some(payload)) = record? else { continue };
                let WalRecord::Placed { replica, index, segment, position, head } = record else { continue };

                if self.dirs.contains_key(&replica)
                    && let Some(known) = self.history.replicas.get(&replica)
                    && known.survives(record_number, index, options.mutation)
                    && let Some(state) = self.history.states.get(replica)
                    && known.is_needed(state, segment)
                {
                    let batch = WalBatch { position, head, record, payload };
                    runs.entry((replica, segment)).or_default().push(batch);
                }
            }

            for ((replica, segment), batches) in runs {
                visit(self, rounds, options.progress, Run { replica, segment, batches })?;
            }
        }
        Ok(())
    }

    /// Whether the segment contains the run's batch headers at the expected positions.
    fn has_heads(&mut self, run: &Run) -> bool {
        let Ok(file) = self.open_segment(run.replica, run.segment, Access::Read) else { return false };
        let batches = &run.batches;
        if let (Some(first), Some(last)) = (batches.first(), batches.last()) {
            // Prefetch the range to avoid one disk read per header. A failed hint only costs time.
            let _ = file.advise(first.position..last.position + HEADER_BYTES as u64, Advice::WillNeed);
        }

        let mut on_disk = [0; HEADER_BYTES];
        batches.iter().all(|batch| {
            file.read_at(&mut on_disk, batch.position).is_ok_and(|read| read == on_disk.len())
                && on_disk == batch.head
        })
    }

    /// Copies these replicas' batches from the WAL to their segments, except batches that were truncated later.
    pub(super) fn write_batches(
        &mut self,
        replicas: &BTreeSet<ReplicaId>,
        access: Access,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        let rewrite_from = replicas.iter().map(|replica| (*replica, START)).collect();
        self.write_batches_from(&rewrite_from, access, rounds, options)
    }

    /// Like `write_batches`, but for each replica only from the given place on.
    fn write_batches_from(
        &mut self,
        rewrite_from: &BTreeMap<ReplicaId, Place>,
        access: Access,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        self.open.clear();
        if rewrite_from.is_empty() {
            return Ok(());
        }

        let mutation = options.mutation;
        let mut written_bytes = 0;
        self.each_run(rounds, options, |redo, rounds, progress, run| {
            let is_wanted = rewrite_from.get(&run.replica).is_some_and(|from| run.start() >= *from);
            if !is_wanted {
                return Ok(());
            }

            let mut intact = Vec::with_capacity(run.batches.len());
            for in_wal in &run.batches {
                // Skip a batch whose copy in the WAL is corrupt. The copy in the segment may still be intact. Otherwise
                // the log will fail to open.
                if let Some(batch) = rounds.payload(&in_wal.record, &in_wal.payload)? {
                    written_bytes += batch.size() as u64;
                    intact.push((in_wal.position, batch));
                }
            }

            match redo.write_run(run.replica, run.segment, &intact, access, mutation) {
                Err(error) if access == Access::Existing && is_missing(&error) => {}
                Err(error) => redo.fail(run.replica, error),
                Ok(()) => {}
            }
            progress(Progress::Writing { done_bytes: written_bytes, total_bytes: redo.history.batch_bytes });
            Ok(())
        })?;
        self.open.clear();
        Ok(())
    }

    /// Retries each log that failed to open, after rewriting the log's batches from the WAL. `rewritten` are the replicas
    /// for which `prepare` has already done that. Reports the partitions that stay offline.
    pub(super) fn retry_failed_logs(
        &mut self,
        pool: &Arc<SegmentPool>,
        rounds: &mut WalReader,
        groups: &mut [RecoveredGroup],
        rewritten: BTreeSet<ReplicaId>,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        let touched = self.touched_replicas();
        let mut repairable = BTreeSet::new();
        for group in groups.iter() {
            let replica = group.state.replica;
            let rewrite_may_help = touched.contains(&replica)
                && !rewritten.contains(&replica)
                && !self.unwritable.contains(&replica);
            if group.log.is_err() && rewrite_may_help {
                repairable.insert(replica);
            }
        }

        self.write_batches(&repairable, Access::Write, rounds, options)?;
        for group in groups.iter_mut() {
            if repairable.contains(&group.state.replica) {
                *group = self.open_group(pool, &group.state, options);
            }
        }

        for RecoveredGroup { state, log } in groups.iter() {
            if let Err(error) = log {
                tracing::error!(
                    topic = state.topic,
                    partition = state.partition,
                    %error,
                    "this partition is offline; other partitions are still served. Its files were not changed: restore \
                     its directory from a backup or make it readable. {}",
                    doctor(self.data)
                );
            }
        }
        Ok(())
    }

    /// Whether all replicas recovered normally, so the node can keep appending to the existing WAL.
    pub(super) fn allows_resuming_wal(&self, groups: &[RecoveredGroup]) -> bool {
        let had_caching_on =
            self.history.states.iter().any(|state| matches!(state.caching, Caching::On { .. }));
        self.rescued.is_empty()
            && self.obsolete.is_empty()
            && self.unwritable.is_empty()
            && !had_caching_on
            && groups.iter().all(|group| group.log.is_ok())
    }

    /// Marks the segment ranges that hold batches from the WAL as unsynced, so that the next checkpoint syncs those
    /// ranges.
    pub(super) fn mark_unsynced(&self, groups: &[RecoveredGroup], mutation: Mutation) -> Vec<Arc<Segment>> {
        if planted!(mutation, MarkedSynced) {
            return Vec::new();
        }

        let mut logs = HashMap::new();
        for group in groups {
            if let Ok(log) = &group.log {
                logs.insert(group.state.replica, log);
            }
        }

        let mut dirty = Vec::new();
        for ((replica, base_offset), range) in &self.touched {
            if let Some(log) = logs.get(replica)
                && let Some(segment) = log.mark_unsynced(*base_offset, range.clone())
            {
                dirty.push(segment);
            }
        }
        dirty
    }

    /// Syncs everything, writes a checkpoint and starts an empty WAL.
    pub(super) fn start_empty_wal(
        &self,
        directory: &mut DataDirectory,
        mut wal_options: WalOptions,
        mut checkpoint: Checkpoint,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<WalWriter, LogStoreError> {
        let mutation = options.mutation;
        if planted!(mutation, CheckpointBeforeSegments) {
            let ring = Ring::prepare(self.disk, &mut wal_options)?;
            checkpoint.position.file = ring.first();
            checkpoint.write(self.disk, self.data)?;
        }

        (options.progress)(Progress::Syncing);
        self.sync(mutation)?;
        if planted!(mutation, MetaFirst) {
            directory.finish_first_start()?;
        }

        let ring = if planted!(mutation, RingNotMadeFirst) {
            checkpoint.write(self.disk, self.data)?;
            directory.finish_first_start()?;
            Ring::prepare(self.disk, &mut wal_options)?
        } else {
            let ring = Ring::prepare(self.disk, &mut wal_options)?;
            checkpoint.position.file = ring.first();
            checkpoint.write(self.disk, self.data)?;
            ring
        };

        self.forget_rescued()?;
        directory.finish_first_start()?;

        let files = ring.open_and_remove_surplus(self.disk)?;
        Ok(WalWriter::new(wal_options, options.salt, checkpoint.position.round, files))
    }

    /// Checks the `.rescued` files in which an earlier recovery saved batches. Returns the replicas for which the next
    /// startup can write those batches to the segments.
    fn restorable_replicas(&mut self) -> BTreeSet<ReplicaId> {
        let mut restorable = BTreeSet::new();
        for state in self.history.states.iter() {
            let replica = state.replica;
            let records = match spill::read(self.disk, &spill::path(self.data, replica)) {
                Ok(records) => records,
                Err(error) if is_missing(&error) => continue,
                Err(error) => {
                    self.fail(replica, error);
                    continue;
                }
            };

            let Some(WalRecord::Batch { segment, position, .. }) = records.first() else { continue };
            if let Err(error) = self.check_reaches(replica, *segment, *position) {
                self.fail(replica, error);
                continue;
            }
            restorable.insert(replica);
        }
        restorable
    }

    /// Writes the batches that an earlier recovery had saved because it could not write them.
    fn write_rescued(&mut self, mutation: Mutation) -> Result<(), LogStoreError> {
        for entry in self.disk.list(self.data).map_err(LogStoreError::io("list", self.data))? {
            let name = entry.name.to_string_lossy();
            let Some(replica) = spill::replica_of(&name) else { continue };
            let path = self.data.join(&entry.name);
            if !self.dirs.contains_key(&replica) {
                if self.history.dropped.contains_key(&replica) {
                    self.obsolete.push(path);
                } else {
                    set_aside(self.disk, self.data, &name)?;
                }
                continue;
            }

            let records = match spill::read(self.disk, &path) {
                Ok(records) => records,
                Err(error) => {
                    self.fail(replica, error);
                    continue;
                }
            };
            for record in &records {
                if let Err(error) = self.write_rescued_batch(replica, record, mutation) {
                    self.fail(replica, error);
                }
            }

            self.rescued.insert(replica, records);
            if !self.unwritable.contains(&replica) {
                self.obsolete.push(path);
            }
        }
        Ok(())
    }

    fn write_rescued_batch(
        &mut self,
        replica: ReplicaId,
        record: &WalRecord,
        mutation: Mutation,
    ) -> Result<(), LogStoreError> {
        let WalRecord::Batch { segment, position, batch, .. } = record else { return Ok(()) };
        self.check_reaches(replica, *segment, *position)?;
        self.write_run(replica, *segment, &[(*position, batch.clone())], Access::Write, mutation)
    }

    /// For each replica whose files cannot be written, copies its batches from the WAL to a `.rescued` file.
    pub(super) fn rescue(&mut self, rounds: &mut WalReader, mutation: Mutation) -> Result<(), LogStoreError> {
        if self.unwritable.is_empty() || planted!(mutation, NothingRescued) {
            return Ok(());
        }

        let mut kept: BTreeMap<ReplicaId, Vec<WalRecord>> = BTreeMap::new();
        for replica in &self.unwritable {
            kept.insert(*replica, self.rescued.remove(replica).unwrap_or_default());
        }

        rounds.rewind();
        let mut record_number = 0;
        while let Some(round) = rounds.next_round()? {
            for record in round.records() {
                record_number += 1;
                let (record, Some(payload)) = record? else { continue };
                let WalRecord::Placed { replica, index, segment, position, .. } = record else { continue };

                if let Some(known) = self.history.replicas.get(&replica)
                    && known.survives(record_number, index, mutation)
                    && let Some(records) = kept.get_mut(&replica)
                    && let Some(batch) = rounds.payload(&record, &payload)?
                {
                    records.push(WalRecord::Batch { replica, index, segment, position, batch });
                }
            }
        }

        for (replica, records) in kept {
            if !records.is_empty() {
                spill::write(self.disk, &spill::path(self.data, replica), &records)?;
            }
        }
        Ok(())
    }

    /// Durably deletes the `.rescued` files whose batches have been written to their segments. Otherwise the next
    /// recovery could write those batches again, over newer data.
    fn forget_rescued(&self) -> Result<(), LogStoreError> {
        if self.obsolete.is_empty() {
            return Ok(());
        }

        for path in &self.obsolete {
            self.disk.remove_file(path).map_err(LogStoreError::io("remove", path))?;
        }
        self.disk.sync_dir(self.data).map_err(LogStoreError::io("sync", self.data))
    }

    /// Repeats the log truncations that the WAL records, because their changes to the segment files may not have been
    /// durable. Each segment that was closed since the checkpoint is truncated to its final size. Stale segment files
    /// between those segments are deleted. The active segment is truncated later, when its log is opened.
    fn redo_truncations(&mut self) {
        for state in self.history.states.iter() {
            let Some(known) = self.history.replicas.get(&state.replica) else { continue };
            if known.cuts.is_empty() || self.unwritable.contains(&state.replica) {
                continue;
            }

            if let Err(error) = self.redo_truncations_of(state, known) {
                self.fail(state.replica, error);
            }
        }
    }

    fn redo_truncations_of(&self, state: &GroupState, known: &ReplicaHistory) -> Result<(), LogStoreError> {
        let dir = &self.dirs[&state.replica];
        for entry in self.disk.list(dir).map_err(LogStoreError::io("list", dir))? {
            let name = entry.name.to_string_lossy();
            let Some(base) = name.split_once('.').and_then(|(base, _)| base.parse::<i64>().ok()) else {
                continue;
            };
            // This snapshot is the only source of producer state for purged batches.
            if name.ends_with(".snapshot") && state.floor.is_some_and(|(_, offset)| offset == base) {
                continue;
            }

            let path = dir.join(&entry.name);
            // `unchecked` is the lowest position that the log end has had since the checkpoint. No truncation went
            // below it, so only segments after it can be leftovers of a truncation.
            let may_be_leftover = known.unchecked.is_none_or(|end| base > end.segment);
            let is_in_log = base == state.end.segment || known.closed.contains_key(&base);
            if may_be_leftover && !is_in_log {
                self.disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
            } else if let Some(final_size) = known.closed.get(&base)
                && name.ends_with(".log")
            {
                self.truncate_durably(&path, *final_size)?;
            }
        }
        self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
    }

    fn truncate_durably(&self, path: &Path, size: u64) -> Result<(), LogStoreError> {
        let file = self.disk.open(path, Access::Write).map_err(LogStoreError::io("open", path))?;
        if file.len().map_err(LogStoreError::io("measure", path))? > size {
            file.set_len(size).map_err(LogStoreError::io("cut", path))?;
        }
        // Sync even if the length is already correct: the truncation may exist only in the page cache.
        file.sync().map_err(LogStoreError::io("sync", path))
    }

    /// Makes sure that a replica has a directory of its own, with its `partition.metadata`.
    fn make_directory(&self, state: &GroupState, mutation: Mutation) -> Result<(), LogStoreError> {
        let dir = &self.dirs[&state.replica];
        self.disk.create_dir(dir).map_err(LogStoreError::io("make", dir))?;

        if let Some(known) = self.history.replicas.get(&state.replica) {
            let is_directory_durable = known.has_placed && !planted!(mutation, PlacedDirectoriesEmptied);
            if known.is_new && !is_directory_durable && !planted!(mutation, NewDirectoriesKept) {
                self.claim_directory(state, dir)?;
            }
        }

        write_partition_metadata(self.disk, dir, state.topic_id)
    }

    /// Clears a new replica's directory if it holds the files of an earlier replica with the same directory name.
    fn claim_directory(&self, state: &GroupState, dir: &Path) -> Result<(), LogStoreError> {
        let name = state.directory();
        match writer_of(self.disk, dir)? {
            Some(writer) if writer == state.replica => Ok(()),
            // The directory has this topic's ID, and no `.raft` file in it names a replica. An earlier replica of the
            // topic would have left such a file, so keep the directory.
            None if is_directory_of(self.disk, dir, state.topic_id) => Ok(()),
            // No WAL record says that the other replica was dropped, so its files are not deleted.
            Some(_) if !self.was_dropped(&name) => {
                set_aside(self.disk, self.data, &name)?;
                self.disk.create_dir(dir).map_err(LogStoreError::io("make", dir))
            }
            _ => self.empty_directory(dir),
        }
    }

    /// Deletes a dropped replica's files from a directory whose name a new replica now uses. Dropping a replica renames
    /// its directory without a sync, so a power failure can undo the rename. The new replica loses nothing here,
    /// because all its batches are in the WAL. If the WAL holds only a pointer to one of those batches, this function
    /// is not called: the rename is made durable before such a pointer is written.
    fn empty_directory(&self, dir: &Path) -> Result<(), LogStoreError> {
        let mut emptied = false;
        for entry in self.disk.list(dir).map_err(LogStoreError::io("list", dir))? {
            if !entry.is_dir && is_partition_file(&entry.name.to_string_lossy()) {
                let path = dir.join(&entry.name);
                self.disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                emptied = true;
            }
        }
        if !emptied {
            return Ok(());
        }

        // Make these deletions durable now. Once the new checkpoint contains the replica, later recoveries do not empty
        // its directory again, so files that reappeared after a crash would stay.
        self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
    }

    /// Marks a replica as unwritable. Only its first error is kept.
    fn fail(&mut self, replica: ReplicaId, error: LogStoreError) {
        self.unwritable.insert(replica);
        self.failed.entry(replica).or_insert(error);
    }

    /// Writes batches, each given with its byte position, to a segment. Does nothing for an unwritable replica.
    fn write_run(
        &mut self,
        replica: ReplicaId,
        segment: i64,
        batches: &[(u64, RecordBatch)],
        access: Access,
        mutation: Mutation,
    ) -> Result<(), LogStoreError> {
        if self.unwritable.contains(&replica) {
            return Ok(());
        }

        let path = self.segment_path(replica, segment);
        let file = self.open_segment(replica, segment, access)?;
        if let Some((first_position, _)) = batches.first()
            && let Some((last_position, last_batch)) = batches.last()
        {
            let touched = self.touched.entry((replica, segment)).or_insert(*first_position..0);
            touched.start = touched.start.min(*first_position);
            touched.end = touched.end.max(last_position + last_batch.size() as u64);
        }

        // Adjacent batches share a write. `slices` holds the bytes from `begin` to `end`.
        let mut slices = Vec::new();
        let mut begin = 0;
        let mut end = 0;
        for (position, batch) in batches {
            if *position != end || slices.len() >= MAX_SLICES_PER_WRITE {
                write_slices(&*file, &path, &slices, begin, mutation)?;
                slices.clear();
                begin = *position;
                end = begin;
            }
            slices.push(IoSlice::new(&batch.head));
            slices.push(IoSlice::new(&batch.records));
            end += batch.size() as u64;
        }
        write_slices(&*file, &path, &slices, begin, mutation)
    }

    /// Opens a segment file and caches the handle.
    fn open_segment(
        &mut self,
        replica: ReplicaId,
        segment: i64,
        access: Access,
    ) -> Result<Arc<dyn DiskFile>, LogStoreError> {
        if let Some(file) = self.open.get(&(replica, segment)) {
            return Ok(Arc::clone(file));
        }

        if self.open.len() >= OPEN_FILES.get() {
            self.open.clear();
        }
        let path = self.segment_path(replica, segment);
        let file = self.disk.open(&path, access).map_err(LogStoreError::io("open", &path))?;
        self.open.insert((replica, segment), Arc::clone(&file));
        Ok(file)
    }

    fn segment_path(&self, replica: ReplicaId, segment: i64) -> PathBuf {
        self.dirs[&replica].join(format!("{segment:020}.log"))
    }

    pub(super) fn open_logs(
        &mut self,
        pool: &Arc<SegmentPool>,
        options: &mut RecoveryOptions<'_>,
    ) -> Vec<RecoveredGroup> {
        self.open.clear();
        let total = self.history.states.len();
        let mut groups = Vec::with_capacity(total);
        for state in self.history.states.iter() {
            groups.push(self.open_group(pool, state, options));
            (options.progress)(Progress::Opening { done_logs: groups.len(), total_logs: total });
        }
        groups
    }

    /// Opening a log adds its cached tail to the state: the batches that write caching acknowledged without a WAL record.
    /// A replica that cannot be opened keeps its old state, so that a later start still looks for those batches.
    fn open_group(
        &mut self,
        pool: &Arc<SegmentPool>,
        state: &GroupState,
        options: &RecoveryOptions<'_>,
    ) -> RecoveredGroup {
        let mut with_tail = state.clone();
        match self.open_log(pool, &mut with_tail, options) {
            Ok(log) => RecoveredGroup { state: with_tail, log: Ok(log) },
            Err(error) => RecoveredGroup { state: state.clone(), log: Err(error) },
        }
    }

    fn open_log(
        &mut self,
        pool: &Arc<SegmentPool>,
        state: &mut GroupState,
        options: &RecoveryOptions<'_>,
    ) -> Result<Arc<Log>, LogStoreError> {
        if let Some(error) = self.failed.remove(&state.replica) {
            return Err(error);
        }
        let known = self.history.replicas.get(&state.replica);
        if let Some(ReplicaHistory { broken: Some(error), .. }) = known {
            return Err(LogStoreError::Invariant { replica: state.replica, reason: error.to_string() });
        }

        let adopted = adopt_tail(self.disk, &self.segment_path(state.replica, state.end.segment), state)?;
        let unchecked = self.unchecked(state, options.mutation);
        let dir = &self.dirs[&state.replica];

        // The new checkpoint does not record that a segment was truncated. The log may also roll without ever writing
        // or syncing that segment again. Recovery must therefore sync the truncated segment itself.
        let is_truncated =
            known.is_some_and(|known| !known.cuts.is_empty()) || self.has_bytes_past_end(state);
        let log = Log::open(pool, dir, state, unchecked.as_ref(), (options.config)(state), options.now_ms)?;
        if is_truncated || !adopted.is_empty() {
            self.touched.entry((state.replica, state.end.segment)).or_default();
        }
        Ok(log)
    }

    /// The position from which every batch of the log must be verified. `None` makes [`Log::open`] verify the whole
    /// active segment.
    fn unchecked(&self, state: &GroupState, mutation: Mutation) -> Option<LogEnd> {
        if self.rescued.contains_key(&state.replica) {
            return None;
        }
        if planted!(mutation, WalkSkipped) {
            return Some(state.end);
        }

        let known = self.history.replicas.get(&state.replica)?;
        let empty_log = LogEnd { segment: 0, position: 0, last: None, next_offset: 0 };
        Some(known.unchecked.unwrap_or(empty_log))
    }

    /// Whether the active segment file extends past the durable log end.
    fn has_bytes_past_end(&self, state: &GroupState) -> bool {
        let file = self.disk.open(&self.segment_path(state.replica, state.end.segment), Access::Read);
        file.and_then(|file| file.len()).is_ok_and(|len| len > state.end.position)
    }

    /// Makes the changed segments and their directories durable.
    pub(super) fn sync(&self, mutation: Mutation) -> Result<(), LogStoreError> {
        if self.touched.len() > MAX_INDIVIDUAL_SYNCS.get() && !crate::sys::IS_PORTABLE {
            return self.disk.sync_file_system(self.data).map_err(LogStoreError::io("sync", self.data));
        }

        for (replica, segment) in self.touched.keys() {
            if self.unwritable.contains(replica) {
                continue;
            }
            let path = self.segment_path(*replica, *segment);
            // A segment that was purged by a later WAL record no longer exists.
            if self.disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
                let file = self.disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
                file.sync().map_err(LogStoreError::io("sync", &path))?;
            }
        }

        if planted!(mutation, DirectoriesNotSynced) {
            return Ok(());
        }
        for replica in self.touched_replicas().difference(&self.unwritable) {
            let dir = &self.dirs[replica];
            self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        }
        self.disk.sync_dir(self.data).map_err(LogStoreError::io("sync", self.data))
    }
}

fn write_slices(
    file: &dyn DiskFile,
    path: &Path,
    slices: &[IoSlice<'_>],
    position: u64,
    mutation: Mutation,
) -> Result<(), LogStoreError> {
    if slices.is_empty() {
        return Ok(());
    }

    if planted!(mutation, EqualBytesSkipped) {
        let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        let mut on_disk = vec![0; bytes.len()];
        if file.read_at(&mut on_disk, position).is_ok_and(|read| read == bytes.len()) && on_disk == bytes {
            return Ok(());
        }
    }
    file.write_all_at(slices, position).map_err(LogStoreError::io("write", path))
}

/// Whether a file in the data directory is one of ours.
fn is_data_file(name: &str) -> bool {
    [CHECKPOINT, CHECKPOINT_COPY, META].contains(&name) || spill::replica_of(name).is_some()
}

/// The replica that owns the segments in a directory, according to their `.raft` files. `None` if no `.raft` file is
/// intact, which can happen after a power cut.
fn writer_of(disk: &dyn Disk, dir: &Path) -> Result<Option<ReplicaId>, LogStoreError> {
    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        if !entry.name.to_string_lossy().ends_with(".raft") {
            continue;
        }

        let path = dir.join(&entry.name);
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let mut head = [0; RAFT_HEAD_BYTES];
        let read = file.read_at(&mut head, 0).map_err(LogStoreError::io("read", &path))?;
        if let Ok(head) = RaftHead::decode(&head[..read]) {
            return Ok(Some(head.owner.replica));
        }
    }
    Ok(None)
}
