//! Recovery: takes the checkpoint, the rounds of the write-ahead log and the segments, and returns open logs and a
//! write-ahead log that continues where it ended.
//!
//! ```text
//!   1  load the checkpoint (or its copy); sync the write-ahead log; read the records of the rounds after the checkpoint
//!   2  fold them in memory: this gives the end, floor and vote of every replica before any segment is read
//!   3  remove the directories of dropped replicas and move aside those that no record names; compare the header of every
//!      surviving batch with its segment, and where they differ write the replica's batches from the rounds
//!   4  open each log: cut what is beyond its end, walk the headers after the checkpoint's end, check each batch there
//!   5  where a log did not open, write its batches from the rounds and open it again
//!   6  mark the batches of the rounds as unsynced in their segments, and continue the ring after the last round; the
//!      node's first checkpoint frees the rounds
//! ```
//! After a kill -9 the segments are complete, because their bytes are still in the page cache. Recovery then writes no
//! batch, and reads only the records of the rounds and the unchecked ends of the segments. After a power cut it writes the
//! batches that never reached the disk.
//!
//! In unusual cases recovery finishes all work itself before the node serves: it writes every batch of the rounds, syncs
//! everything, and begins a new ring with a checkpoint and a new salt. These cases are the first start, a log that cannot
//! be opened, a checkpoint that differs from its copy, and files of the ring that are not as they should be or have no room
//! left. It does the same where an earlier recovery continued the ring and there was no checkpoint since (a round without
//! records marks this). Otherwise, when crashes follow each other faster than checkpoints, rounds would pile up until the
//! ring is full and nothing is acknowledged any more.
//!
//! A crash during recovery does no harm: the checkpoint and its rounds stay as they are, and the next recovery repeats
//! every step with the same result. The work is bounded by the size of the ring.
//!
//! # What was promised, and what may be lost
//! A record is promised once the sync of its round has returned. Hence, with what [`wal`] assumes of the disk:
//! - after any crash, every promised batch is complete and at its place, no vote is lower than before, and no log ends
//!   after its last round;
//! - bytes beyond a log's end were never acknowledged and are cut;
//! - the very last round may be torn: it was not acknowledged (or it rotted, which recovery cannot distinguish);
//! - a missing round *before* others is damage, and so is the loss of a round that the node noted as durable
//!   ([`last_round`](crate::last_round)): recovery refuses to start, with an explanation, before it changes anything;
//! - a damaged promised batch concerns only its own log: nothing of that log is cut or removed, its group stays offline and
//!   keeps its promised end in the new checkpoint, and all other groups are served.
//!
//! A partition whose files cannot be written now (permissions, a missing mount) is offline, too. The new checkpoint frees
//! the rounds, so recovery saves the partition's batches from the rounds in `<data>/<replica>.rescued`. The next recovery
//! that can write the partition first writes these batches to it, and then removes the file, durably, before anything is
//! served.
//!
//! A file or directory is removed only for a durable record that names its replica: `Dropped`, `Cut`, `Purge`, `Installed`.
//! Directories that no record names are moved to `<data>/unclaimed` ([`unclaimed`](crate::unclaimed)) if they contain
//! records, and removed if not.
//!
//! Even batches that are found at their place are written again before they are synced ([`Segment::sync`]): after a failed
//! write-back the page cache has good bytes, but the disk has bad ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    BatchHeader, GroupState, GroupStates, Log, LogEnd, LogStoreError, RecordBatch, ReplicaId, Segment,
    SegmentPool, WalRecord,
    batch::HEADER_BYTES,
    checkpoint::{CHECKPOINT, CHECKPOINT_COPY, Checkpoint, DamagedGroup},
    config::LogConfig,
    data_directory::{DataDirectory, META},
    disk::{Access, Advice, Disk, DiskFile},
    last_round::{LAST_ROUND, LastRound, NotedRound},
    partition_files::{
        is_directory_of, is_missing, is_partition_file, is_partition_name, write_partition_metadata,
    },
    raft_file::{RAFT_HEAD_BYTES, RaftHead},
    rescued,
    unclaimed::{holds_records, set_aside},
    wal::{self, NewWalFile, Payload, WalFile, WalOptions, WalPosition, WalReader, WalWriter},
};

pub use crate::error::doctor;
#[doc(hidden)]
pub use crate::mutation::Mutation;
pub use crate::partition_files::remove_partition_directory;
pub use crate::rescued::forget as forget_rescued;
pub use crate::unclaimed::{UNCLAIMED, unclaimed};

/// Number of segment files that recovery keeps open while it writes batches.
const OPEN_FILES: usize = 256;
/// Up to so many touched files are synced one by one; more are synced by one sync of the file system.
const SYNCED_ALONE: usize = 256;

/// The progress of recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Reading the write-ahead log: bytes so far.
    Reading(u64),
    /// Comparing the batches of the write-ahead log with the segments: bytes so far, and of how many.
    Comparing(u64, u64),
    /// Writing the batches that segments lack: bytes so far, and of at most how many.
    Writing(u64, u64),
    /// Opening logs: how many so far, and of how many.
    Opening(usize, usize),
    /// Making everything durable.
    Syncing,
}

/// What recovery needs.
pub struct RecoveryOptions<'a> {
    /// Bytes of each file of the write-ahead log.
    pub wal_file_bytes: u64,
    /// A fresh random number.
    pub salt: u64,
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// The settings of a log.
    pub config: &'a dyn Fn(&GroupState) -> LogConfig,
    /// Called with the progress.
    pub progress: &'a mut dyn FnMut(Progress),
    /// The ids that a replica has without which the node cannot serve anything, and what its log contains, in words.
    pub vital: Option<(Range<u64>, &'a str)>,
    /// For tests.
    #[doc(hidden)]
    pub mutation: Mutation,
}

/// A replica after recovery.
#[derive(Debug)]
pub struct RecoveredGroup {
    /// Its state as of the last durable round.
    pub state: GroupState,
    /// Its log, or why it is offline.
    pub log: Result<Arc<Log>, LogStoreError>,
}

/// A recovered node.
#[derive(Debug)]
pub struct Recovered {
    /// Every replica.
    pub groups: Vec<RecoveredGroup>,
    /// Replicas whose state was unreadable. They are offline, and only their ids are known.
    pub lost: Vec<ReplicaId>,
    /// The states as of the last round. The flusher's shadow starts with them.
    pub states: GroupStates,
    /// The unreadable bytes of the `lost` replicas' states, which later checkpoints keep.
    pub damaged: Vec<DamagedGroup>,
    /// Segments with batches of the rounds, which have to be synced before the next checkpoint.
    pub dirty: Vec<Arc<Segment>>,
    /// Replicas that have records in the rounds.
    pub touched: HashSet<ReplicaId>,
    /// Number of the last round that was there.
    pub last_round: u64,
    /// The write-ahead log, which continues after the last round.
    pub wal: WalWriter,
}

/// Recovers a node, or starts it for the first time.
///
/// # Errors
/// [`LogStoreError::Refused`] where promised data would be lost (the message says what the operator can do);
/// [`LogStoreError::Io`] where the error concerns more than a single partition.
pub fn recover(
    pool: &Arc<SegmentPool>,
    directory: &mut DataDirectory,
    mut options: RecoveryOptions<'_>,
) -> Result<Recovered, LogStoreError> {
    let disk = pool.disk().clone();
    let disk = &*disk;
    let mutation = options.mutation;
    pool.plant(mutation);
    let data = directory.path().to_owned();
    let noted = noted(disk, directory)?;
    let before = load(disk, directory, noted)?;
    if let (Some(checkpoint), Some(vital)) = (&before, &options.vital) {
        check_vital(&data, checkpoint, vital)?;
    }
    let mut rounds = match &before {
        Some(Checkpoint { salt, position, .. }) => {
            check_ring(disk, directory, position)?;
            Some(WalReader::open(disk, directory.wal_dir(), *salt, *position, mutation)?)
        }
        None => None,
    };
    let history = match (&before, &mut rounds) {
        (Some(checkpoint), Some(rounds)) => History::read(checkpoint, rounds, &mut options)?,
        _ => History::default(),
    };
    if let Some(noted) = noted {
        check_all_rounds_are_here(directory, history.last_round, noted)?;
    }
    let damaged = before.map(|checkpoint| checkpoint.damaged).unwrap_or_default();
    let mut redo = Redo::new(disk, &data, &history);
    if damaged.is_empty() && !mutation.planted(Mutation::ForeignDirectoriesKept) {
        redo.clear_data_directory()?;
    }
    let different = match &mut rounds {
        Some(rounds) => redo.prepare(rounds, &mut options)?,
        None => BTreeSet::new(),
    };
    let mut groups = redo.open_logs(pool, &mut options);
    if let Some(rounds) = &mut rounds {
        redo.mend(pool, rounds, &mut groups, different, &mut options)?;
    }
    if let Some(vital) = &options.vital {
        check_vital_log(&data, &groups, vital)?;
    }

    let free_bytes =
        disk.free_bytes(directory.wal_dir()).map_err(LogStoreError::io("look at", directory.wal_dir()))?;
    let mut wal_options = WalOptions::new(directory.wal_dir().to_owned(), options.wal_file_bytes, free_bytes);
    let mut states = GroupStates::default();
    groups.iter().for_each(|group| states.insert(group.state.clone()));
    let lost = damaged.iter().map(|it| it.replica).collect();
    if let Some(rounds) = &mut rounds
        && damaged.is_empty()
        && !history.marked
        && redo.is_ordinary(&groups)
        && Checkpoint::is_twofold(disk, &data)?
    {
        // After a kill -9 the checkpoint's name may be in the page cache only, and the files that it freed are about to be
        // overwritten.
        disk.sync_dir(&data).map_err(LogStoreError::io("sync", &data))?;
        let ring = Ring::prepare(disk, &mut wal_options)?;
        if ring.holds(rounds, &wal_options) {
            let dirty = redo.mark_unsynced(&groups, mutation);
            let files = ring.open(disk)?;
            let mut wal = WalWriter::resume(wal_options, rounds, history.uncovered.clone(), files)?;
            note_rounds(disk, directory, &mut wal);
            let touched =
                history.replicas.keys().copied().filter(|replica| history.told.contains(replica)).collect();
            let last_round = history.last_round;
            return Ok(Recovered { groups, lost, states, damaged, dirty, touched, last_round, wal });
        }
    }
    if let Some(rounds) = &mut rounds {
        let all = history.states.iter().map(|state| state.replica).collect();
        // Write batches that seem equal, too: the disk may have other bytes than the page cache. Only into files that
        // exist: a log may have given up the segment since.
        redo.write_batches(&all, Access::Existing, rounds, &mut options)?;
        redo.rescue(rounds, mutation)?;
    }
    let checkpoint = Checkpoint {
        salt: options.salt,
        position: WalPosition { round: history.last_round, file: 0, position: 0 },
        groups: states,
        damaged,
    };
    let mut wal = redo.end(directory, wal_options, checkpoint.clone(), &mut options)?;
    note_rounds(disk, directory, &mut wal);
    let Checkpoint { groups: states, damaged, .. } = checkpoint;
    let (dirty, touched, last_round) = (Vec::new(), HashSet::new(), history.last_round);
    Ok(Recovered { groups, lost, states, damaged, dirty, touched, last_round, wal })
}

/// What a start would find.
#[derive(Debug, Default)]
pub struct Examination {
    /// Every replica, and the error that its log would fail with.
    pub groups: Vec<(GroupState, Option<LogStoreError>)>,
    /// Replicas whose state is damaged in the checkpoint and in its copy: only their ids are known.
    pub lost: Vec<ReplicaId>,
    /// Why a start would be refused although everything could be read: rounds are missing.
    pub refused: Option<LogStoreError>,
}

/// Finds what [`recover`] would find, and changes nothing.
///
/// # Errors
/// As [`recover`], where the directory cannot be read.
pub fn examine(
    pool: &Arc<SegmentPool>,
    directory: &DataDirectory,
    mut options: RecoveryOptions<'_>,
) -> Result<Examination, LogStoreError> {
    let disk = &**pool.disk();
    let noted = noted(disk, directory)?;
    let Some(checkpoint) = load(disk, directory, noted)? else { return Ok(Examination::default()) };
    let (salt, position) = (checkpoint.salt, checkpoint.position);
    check_ring(disk, directory, &position)?;
    let mut rounds = WalReader::open(disk, directory.wal_dir(), salt, position, options.mutation)?;
    let history = History::read(&checkpoint, &mut rounds, &mut options)?;
    let refused =
        noted.and_then(|noted| check_all_rounds_are_here(directory, history.last_round, noted).err());
    let mut redo = Redo::new(disk, directory.path(), &history);
    redo.compare(&mut rounds, &mut options)?;
    let rescued = BTreeSet::from_iter(redo.compare_rescued());
    let mut groups = Vec::with_capacity(history.states.len());
    // If a log does not open, the next start writes its batches from the rounds, and checks it again.
    let mut mendable = BTreeSet::new();
    for state in history.states.iter() {
        let damage = match redo.failed.remove(&state.replica) {
            Some(error) => Some(error),
            None if rescued.contains(&state.replica) => None,
            None => {
                let unchecked = redo.unchecked(state, options.mutation);
                let (dir, config) = (&redo.dirs[&state.replica], (options.config)(state));
                let damage = Log::check(pool, dir, state, unchecked.as_ref(), config, options.now_ms).err();
                mendable.extend(damage.is_some().then_some(state.replica));
                damage
            }
        };
        groups.push((state.clone(), damage));
    }
    let held: BTreeSet<_> = redo.touched.keys().map(|(replica, _)| *replica).collect();
    mendable.retain(|replica| held.contains(replica));
    redo.each_run(&mut rounds, &mut options, |_, rounds, _, replica, _, batches| {
        for batch in &batches {
            if mendable.contains(&replica) && rounds.payload(&batch.record, &batch.payload)?.is_none() {
                mendable.remove(&replica);
            }
        }
        Ok(())
    })?;
    for (_, damage) in groups.iter_mut().filter(|(state, _)| mendable.contains(&state.replica)) {
        *damage = None;
    }
    let lost = checkpoint.damaged.iter().map(|group| group.replica).collect();
    Ok(Examination { groups, lost, refused })
}

/// The last durable round, as the node noted it in the file `last-round`.
fn noted(disk: &dyn Disk, directory: &DataDirectory) -> Result<Option<NotedRound>, LogStoreError> {
    if directory.is_fresh() {
        return Ok(None);
    }
    NotedRound::read(disk, directory.path(), directory.meta().directory_id)
}

/// The checkpoint, or `None` in a first start.
fn load(
    disk: &dyn Disk,
    directory: &DataDirectory,
    noted: Option<NotedRound>,
) -> Result<Option<Checkpoint>, LogStoreError> {
    if directory.is_fresh() {
        return Ok(None);
    }
    match Checkpoint::load_fitting(disk, directory.path(), noted)? {
        Some(checkpoint) => Ok(Some(checkpoint)),
        None => Err(LogStoreError::Refused(format!(
            "{} has no checkpoint and no copy of it, so the ends of its logs are unknown. Nothing was changed: restore both \
             from a backup. {}",
            directory.path().display(),
            doctor(directory.path())
        ))),
    }
}

/// Refuses to start if the file of the ring is missing in which the rounds after the checkpoint begin.
fn check_ring(
    disk: &dyn Disk,
    directory: &DataDirectory,
    position: &WalPosition,
) -> Result<(), LogStoreError> {
    let path = directory.wal_dir().join(wal::file_name(position.file));
    if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(());
    }
    Err(LogStoreError::Refused(format!(
        "{} is missing, in which the write-ahead log goes on behind the checkpoint. Nothing was changed: put the file back, or set \
         wal.dir to the directory that was used before. {}",
        path.display(),
        doctor(directory.path())
    )))
}

/// Refuses to start if the node wrote more rounds than there are: a file of the ring is missing, empty, cut short or an old
/// copy, or the checkpoint is from another time. Recovery would cut or remove the records of the missing rounds.
fn check_all_rounds_are_here(
    directory: &DataDirectory,
    last_round: u64,
    noted: NotedRound,
) -> Result<(), LogStoreError> {
    if last_round >= noted.round {
        return Ok(());
    }
    let data = directory.path();
    Err(LogStoreError::Refused(format!(
        "the write-ahead log in {} ends at round {last_round}, but round {} was written ({}): a file of it is missing, empty or \
         older than the others. Nothing was changed: put its files back as the node left them. {}",
        directory.wal_dir().display(),
        noted.round,
        data.join(LAST_ROUND).display(),
        doctor(data)
    )))
}

/// Makes the writer note each durable round, for [`check_all_rounds_are_here`] at the next start.
fn note_rounds(disk: &dyn Disk, directory: &DataDirectory, wal: &mut WalWriter) {
    match LastRound::open(disk, directory.path(), directory.meta().directory_id, wal.salt()) {
        Ok(last_round) => wal.note_rounds(last_round),
        Err(error) => {
            tracing::warn!(%error, "a lost file of the write-ahead log would not be noticed after a crash")
        }
    }
}

/// Refuses before anything is written, so that the replica's rounds are still there when the operator restores the
/// checkpoint.
fn check_vital(
    data: &Path,
    checkpoint: &Checkpoint,
    (replicas, what): &(Range<u64>, &str),
) -> Result<(), LogStoreError> {
    if checkpoint.damaged.iter().all(|group| !replicas.contains(&group.replica.0)) {
        return Ok(());
    }
    Err(LogStoreError::Refused(format!(
        "{} and its copy are both damaged where they tell of {what}, without which nothing can be served. Nothing was \
         changed: restore the data directory from a backup, or start from an empty one and let the other replicas \
         fill it",
        data.join(CHECKPOINT).display()
    )))
}

/// Refuses while the rounds are still there: after a repair the next start finds everything that this one found.
fn check_vital_log(
    data: &Path,
    groups: &[RecoveredGroup],
    (replicas, what): &(Range<u64>, &str),
) -> Result<(), LogStoreError> {
    let vital = groups.iter().find(|group| replicas.contains(&group.state.replica.0));
    let Some(Err(error)) = vital.map(|group| &group.log) else { return Ok(()) };
    Err(LogStoreError::Refused(format!(
        "{what} cannot be read, and without it nothing can be served: {error}. Nothing was removed: restore the file from a \
         backup. {}",
        doctor(data)
    )))
}

/// The result of folding all rounds into the checkpoint's states.
#[derive(Default)]
struct History {
    states: GroupStates,
    last_round: u64,
    /// Bytes of batches whose contents are in the rounds.
    batch_bytes: u64,
    /// For each round its number, and its bytes together with those of the batches that it refers to.
    uncovered: VecDeque<(u64, u64)>,
    /// An earlier recovery continued the ring and left its mark.
    marked: bool,
    /// Replicas that have records in the rounds.
    told: HashSet<ReplicaId>,
    /// Replicas that were dropped, with the names of their directories.
    dropped: HashMap<ReplicaId, String>,
    replicas: HashMap<ReplicaId, ReplicaHistory>,
}

/// What the rounds say about one replica, in addition to its state.
#[derive(Default)]
struct ReplicaHistory {
    /// It was created after the checkpoint: all of its batches are in the rounds, or the rounds refer to them.
    new: bool,
    /// Some rounds refer to batches in its segments. So its directory was durable before these rounds were written.
    placed: bool,
    /// The lowest end that the log had since the checkpoint. Everything after it was written since.
    unchecked: Option<LogEnd>,
    /// Each cut: the number of its record in the history, and the first index that it removed.
    cuts: Vec<(u64, u64)>,
    /// Segments that were closed since the checkpoint, with the position at which each ends.
    closed: BTreeMap<i64, u64>,
    /// The error of the first record that did not fit. All later records are ignored.
    broken: Option<LogStoreError>,
}

impl ReplicaHistory {
    /// Whether the batch in record `number` of the history was not cut off later.
    fn survives(&self, number: u64, index: u64, mutation: Mutation) -> bool {
        if mutation.planted(Mutation::OnlyAfterTheLastCut) {
            return self.cuts.iter().all(|(cut, _)| *cut < number);
        }
        self.broken.is_none() && self.cuts.iter().all(|(cut, from)| *cut < number || index < *from)
    }
}

impl History {
    fn read(
        checkpoint: &Checkpoint,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<Self, LogStoreError> {
        let mut history = Self {
            states: checkpoint.groups.clone(),
            last_round: checkpoint.position.round,
            batch_bytes: 0,
            uncovered: VecDeque::new(),
            marked: false,
            told: HashSet::new(),
            dropped: HashMap::new(),
            replicas: HashMap::new(),
        };
        for state in checkpoint.groups.iter() {
            let known = ReplicaHistory { unchecked: Some(state.end), ..ReplicaHistory::default() };
            history.replicas.insert(state.replica, known);
        }
        let damaged: HashSet<_> = checkpoint.damaged.iter().map(|group| group.replica).collect();
        let mut number = 0;
        let mut bytes = 0;
        while let Some(round) = rounds.next_round()? {
            let mut uncovered = round.padded_len;
            for record in round.records() {
                number += 1;
                let (record, held) = record?;
                if let WalRecord::Placed { head, .. } = &record
                    && held.is_none()
                {
                    uncovered += BatchHeader::decode(head).size() as u64;
                }
                if !damaged.contains(&record.replica()) {
                    history.fold(number, &record, held.is_some());
                }
            }
            history.last_round = round.number;
            history.marked |= round.marks_recovery();
            history.uncovered.push_back((round.number, uncovered));
            bytes += round.padded_len;
            (options.progress)(Progress::Reading(bytes));
        }
        for state in history.states.iter_mut() {
            if !options.mutation.planted(Mutation::ClampForgotten) {
                state.clamp(state.committed, state.log_start);
            }
        }
        Ok(history)
    }

    /// Folds a record. `held`: it is a batch, and its contents are in the round.
    fn fold(&mut self, number: u64, record: &WalRecord, held: bool) {
        let replica = record.replica();
        self.told.insert(replica);
        let known = self.replicas.entry(replica).or_default();
        if known.broken.is_some() {
            return;
        }
        let resets = match record {
            WalRecord::Installed { log_id, .. } => {
                self.states.get(replica).is_some_and(|state| !state.holds(*log_id))
            }
            _ => false,
        };
        let before = self.states.get(replica).map(|state| state.end);
        if let WalRecord::Dropped { .. } = record
            && let Some(state) = self.states.get(replica)
        {
            self.dropped.insert(replica, state.directory());
        }
        if let Err(error) = self.states.fold(record) {
            tracing::error!(%replica, %error, "a round of the write-ahead log does not fit; the replica stays offline");
            known.broken = Some(error);
            return;
        }
        match record {
            WalRecord::Created { .. } => known.new = true,
            WalRecord::Dropped { .. } => _ = self.replicas.remove(&replica),
            WalRecord::Placed { segment, head, .. } => {
                if held {
                    self.batch_bytes += BatchHeader::decode(head).size() as u64;
                } else {
                    known.placed = true;
                }
                known.close_before(before, *segment);
            }
            WalRecord::Cut { after, end, .. } => {
                known.closed.split_off(&end.segment);
                known.cuts.push((number, after.map_or(0, |after| after.index + 1)));
                known.lower_unchecked(*end);
            }
            WalRecord::Installed { next_offset, log_id, .. } if resets => {
                known.cuts.push((number, 0));
                known.closed.clear();
                let (segment, last) = (*next_offset, Some(*log_id));
                known.unchecked = Some(LogEnd { segment, position: 0, last, next_offset: segment });
            }
            WalRecord::Vote { .. }
            | WalRecord::Control { .. }
            | WalRecord::Batch { .. }
            | WalRecord::Purge { .. }
            | WalRecord::Installed { .. }
            | WalRecord::Snapshot { .. } => {}
        }
    }
}

impl ReplicaHistory {
    /// Notes that the log ended at `end` when a batch went into `segment`: if that is another segment, the earlier one was
    /// closed.
    fn close_before(&mut self, end: Option<LogEnd>, segment: i64) {
        if let Some(end) = end.filter(|end| end.segment != segment) {
            self.closed.insert(end.segment, end.position);
        }
    }

    /// Whether a segment still has batches above the purge floor. If not, its file may have been removed.
    fn is_needed(&self, state: &GroupState, segment: i64) -> bool {
        let next = self.closed.range(segment + 1..).next().map_or(state.end.segment, |(base, _)| *base);
        let end = if next > segment { next } else { state.end.next_offset };
        state.floor.is_none_or(|(_, floor)| floor < end)
    }

    fn lower_unchecked(&mut self, end: LogEnd) {
        if self.unchecked.is_some_and(|old| (end.segment, end.position) < (old.segment, old.position)) {
            self.unchecked = Some(end);
        }
    }
}

/// A batch whose contents are in a round.
struct Held {
    position: u64,
    head: [u8; HEADER_BYTES],
    record: WalRecord,
    payload: Payload,
}

/// Changes the files so that they match the history.
struct Redo<'a> {
    disk: &'a dyn Disk,
    data: &'a Path,
    history: &'a History,
    /// The directory of each replica.
    dirs: HashMap<ReplicaId, PathBuf>,
    /// Segment files open for writing, by replica and base offset.
    open: HashMap<(ReplicaId, i64), Arc<dyn DiskFile>>,
    /// Every segment that has batches in the rounds, with their range in the segment, and every segment that was cut.
    /// Sorted, so that recovery does the same operations on the same disk, and a crash in it can be reproduced.
    touched: BTreeMap<(ReplicaId, i64), Range<u64>>,
    /// Why replicas cannot be written, until the error is reported as that of their log.
    failed: HashMap<ReplicaId, LogStoreError>,
    /// Replicas that cannot be written.
    unwritten: BTreeSet<ReplicaId>,
    /// Batches that an earlier recovery could not write, and had saved.
    rescued: HashMap<ReplicaId, Vec<WalRecord>>,
    /// Files with such batches that can be removed once the new checkpoint is durable.
    needless: Vec<PathBuf>,
}

impl<'a> Redo<'a> {
    fn new(disk: &'a dyn Disk, data: &'a Path, history: &'a History) -> Self {
        let dirs = history.states.iter().map(|state| (state.replica, data.join(state.directory()))).collect();
        Self {
            disk,
            data,
            history,
            dirs,
            open: HashMap::new(),
            touched: BTreeMap::new(),
            failed: HashMap::new(),
            unwritten: BTreeSet::new(),
            rescued: HashMap::new(),
            needless: Vec::new(),
        }
    }

    /// Removes the directories of deleted replicas, those of replicas whose creation was never promised, and temporary
    /// files. A directory with records that belongs to no replica is moved aside instead.
    fn clear_data_directory(&self) -> Result<(), LogStoreError> {
        let owned: HashSet<_> = self.dirs.values().collect();
        for entry in self.disk.list(self.data).map_err(LogStoreError::io("list", self.data))? {
            let path = self.data.join(&entry.name);
            let name = entry.name.to_string_lossy();
            if !entry.is_dir {
                if name.strip_suffix(".tmp").is_some_and(is_data_file) {
                    self.disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                }
            } else if owned.contains(&path) || !is_partition_name(&name) {
                // a partition's directory, or not one of ours
            } else if !self.is_given_up(&name) && holds_records(self.disk, &path)? {
                set_aside(self.disk, self.data, &name)?;
            } else if let Err(error) = remove_partition_directory(self.disk, &path) {
                // it does no harm: a new replica of that name makes its own check
                tracing::warn!(%error, "a directory that belongs to no partition could not be removed");
            }
        }
        Ok(())
    }

    /// Whether a durable record says that the replica was dropped to which this directory belonged. The ending `-delete` is
    /// only given to a directory after such a record.
    fn is_given_up(&self, directory: &str) -> bool {
        directory.ends_with("-delete") || self.history.dropped.values().any(|dropped| dropped == directory)
    }

    /// Creates missing directories, and writes the batches of replicas whose segments differ from the rounds; returns these
    /// replicas. Rounds are read again instead of being kept in memory, because the ring may be larger than that.
    fn prepare(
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
        let mut different = self.compare(rounds, options)?;
        different.extend(self.rescued.keys());
        if options.mutation.planted(Mutation::HeadsNotCompared) {
            different.retain(|replica| self.rescued.contains_key(replica));
        }
        self.write_batches(&different, Access::Write, rounds, options)?;
        if !options.mutation.planted(Mutation::CutTailsKept) {
            self.remove_cut_tails();
        }
        Ok(different)
    }

    /// Finds the replicas whose segments lack batches that the rounds contain. A replica whose segments lack earlier bytes,
    /// too, is marked as failed.
    fn compare(
        &mut self,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<BTreeSet<ReplicaId>, LogStoreError> {
        let mut different = BTreeSet::new();
        let mut compared = 0;
        self.each_run(rounds, options, |redo, _, progress, replica, segment, batches| {
            let begin = batches[0].position;
            if !redo.touched.contains_key(&(replica, segment))
                && let Err(error) = redo.check_reaches(replica, segment, begin)
            {
                redo.fail(replica, error);
            }
            let range = redo.touched.entry((replica, segment)).or_insert(begin..0);
            range.start = range.start.min(begin);
            for batch in &batches {
                let end = batch.position + BatchHeader::decode(&batch.head).size() as u64;
                range.end = range.end.max(end);
                compared += end - batch.position;
            }
            if !different.contains(&replica) && !redo.has_heads(replica, segment, &batches) {
                different.insert(replica);
            }
            progress(Progress::Comparing(compared, redo.history.batch_bytes));
            Ok(())
        })?;
        Ok(different)
    }

    /// Checks that a segment has all bytes before `position`, the place of its first batch from the rounds. The rounds
    /// cannot restore earlier bytes: if that batch were written after a hole, the file would only seem complete.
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
        match file.len().map_err(LogStoreError::io("measure", &path))? {
            len if len < position => Err(LogStoreError::cut_short(&path, len, position)),
            _ => Ok(()),
        }
    }

    /// Calls `take` for the surviving batches in the rounds, with all batches that one round has for one segment at a time.
    fn each_run(
        &mut self,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
        mut take: impl FnMut(
            &mut Self,
            &mut WalReader,
            &mut dyn FnMut(Progress),
            ReplicaId,
            i64,
            Vec<Held>,
        ) -> Result<(), LogStoreError>,
    ) -> Result<(), LogStoreError> {
        rounds.rewind();
        let mut number = 0;
        while let Some(round) = rounds.next_round()? {
            let mut runs: BTreeMap<(ReplicaId, i64), Vec<Held>> = BTreeMap::new();
            for record in round.records() {
                number += 1;
                if let (record @ WalRecord::Placed { replica, index, segment, position, head }, Some(payload)) =
                    record?
                    && self.dirs.contains_key(&replica)
                    && let Some(known) = self.history.replicas.get(&replica)
                    && known.survives(number, index, options.mutation)
                    && let Some(state) = self.history.states.get(replica)
                    && known.is_needed(state, segment)
                {
                    let held = Held { position, head, record, payload };
                    runs.entry((replica, segment)).or_default().push(held);
                }
            }
            for ((replica, segment), batches) in runs {
                take(self, rounds, options.progress, replica, segment, batches)?;
            }
        }
        Ok(())
    }

    /// Whether a segment has the headers of these batches at their places.
    fn has_heads(&mut self, replica: ReplicaId, segment: i64, batches: &[Held]) -> bool {
        let Ok(file) = self.open_segment(replica, segment, Access::Read) else { return false };
        if let (Some(first), Some(last)) = (batches.first(), batches.last()) {
            // read everything ahead, because reading header by header would ask the disk for each one; without the advice
            // it is only slower
            let _ = file.advise(first.position..last.position + HEADER_BYTES as u64, Advice::WillNeed);
        }
        let mut there = [0; HEADER_BYTES];
        batches.iter().all(|batch| {
            file.read_at(&mut there, batch.position).is_ok_and(|read| read == there.len())
                && there == batch.head
        })
    }

    /// Writes the surviving batches of these replicas from the rounds into their segments.
    fn write_batches(
        &mut self,
        replicas: &BTreeSet<ReplicaId>,
        access: Access,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        self.open.clear();
        if replicas.is_empty() {
            return Ok(());
        }
        let mutation = options.mutation;
        let mut written = 0;
        self.each_run(rounds, options, |redo, rounds, progress, replica, segment, batches| {
            if !replicas.contains(&replica) {
                return Ok(());
            }
            let mut whole = Vec::with_capacity(batches.len());
            for held in &batches {
                // a batch that is damaged in the round may be intact in its segment; if not, the log will not open
                if let Some(batch) = rounds.payload(&held.record, &held.payload)? {
                    written += batch.size() as u64;
                    whole.push((held.position, batch));
                }
            }
            match redo.write_run(replica, segment, &whole, access, mutation) {
                Err(error) if access == Access::Existing && is_missing(&error) => {}
                Err(error) => redo.fail(replica, error),
                Ok(()) => {}
            }
            progress(Progress::Writing(written, redo.history.batch_bytes));
            Ok(())
        })?;
        self.open.clear();
        Ok(())
    }

    /// Writes the batches of logs that did not open, and opens these logs again.
    fn mend(
        &mut self,
        pool: &Arc<SegmentPool>,
        rounds: &mut WalReader,
        groups: &mut [RecoveredGroup],
        written: BTreeSet<ReplicaId>,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<(), LogStoreError> {
        let held: BTreeSet<_> = self.touched.keys().map(|(replica, _)| *replica).collect();
        let mendable: BTreeSet<_> = groups
            .iter()
            .filter(|group| group.log.is_err())
            .map(|group| group.state.replica)
            .filter(|replica| {
                held.contains(replica) && !written.contains(replica) && !self.unwritten.contains(replica)
            })
            .collect();
        self.write_batches(&mendable, Access::Write, rounds, options)?;
        for group in groups.iter_mut().filter(|group| mendable.contains(&group.state.replica)) {
            group.log = self.open_log(pool, &group.state, options);
        }
        for RecoveredGroup { state, log } in groups.iter() {
            if let Err(error) = log {
                tracing::error!(
                    topic = state.topic,
                    partition = state.partition,
                    %error,
                    "this partition is offline, the others are served. Nothing of it was changed: restore its directory from a \
                     copy or make it readable. {}",
                    doctor(self.data)
                );
            }
        }
        Ok(())
    }

    /// Whether no replica needs special treatment, so that the node can continue the ring.
    fn is_ordinary(&self, groups: &[RecoveredGroup]) -> bool {
        self.rescued.is_empty()
            && self.needless.is_empty()
            && self.unwritten.is_empty()
            && groups.iter().all(|group| group.log.is_ok())
    }

    /// Marks the batches of the rounds as unsynced in their segments, so that the next checkpoint syncs them.
    fn mark_unsynced(&self, groups: &[RecoveredGroup], mutation: Mutation) -> Vec<Arc<Segment>> {
        let logs: HashMap<_, _> =
            groups.iter().filter_map(|group| Some((group.state.replica, group.log.as_ref().ok()?))).collect();
        if mutation.planted(Mutation::MarkedSynced) {
            return Vec::new();
        }
        self.touched
            .iter()
            .filter_map(|((replica, segment), range)| {
                logs.get(replica)?.mark_unsynced(*segment, range.clone())
            })
            .collect()
    }

    /// Makes everything durable, and begins a new ring with a checkpoint.
    fn end(
        &self,
        directory: &mut DataDirectory,
        mut wal_options: WalOptions,
        mut checkpoint: Checkpoint,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<WalWriter, LogStoreError> {
        let mutation = options.mutation;
        if mutation.planted(Mutation::CheckpointBeforeSegments) {
            let ring = Ring::prepare(self.disk, &mut wal_options)?;
            checkpoint.position.file = ring.first();
            checkpoint.write(self.disk, self.data)?;
        }
        (options.progress)(Progress::Syncing);
        self.sync(mutation)?;
        if mutation.planted(Mutation::MetaFirst) {
            directory.finish_first_start()?;
        }
        let ring = if mutation.planted(Mutation::RingNotMadeFirst) {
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
        let files = ring.open(self.disk)?;
        Ok(WalWriter::new(wal_options, options.salt, checkpoint.position.round, files))
    }

    /// Finds the replicas that have batches from an earlier recovery which the next start can write.
    fn compare_rescued(&mut self) -> Vec<ReplicaId> {
        let mut different = Vec::new();
        for state in self.history.states.iter() {
            let reached = match rescued::read(self.disk, &rescued::path(self.data, state.replica)) {
                Err(error) if is_missing(&error) => continue,
                Err(error) => Err(error),
                Ok(records) => match records.first() {
                    Some(WalRecord::Batch { segment, position, .. }) => {
                        self.check_reaches(state.replica, *segment, *position)
                    }
                    _ => continue,
                },
            };
            match reached {
                Ok(()) => different.push(state.replica),
                Err(error) => self.fail(state.replica, error),
            }
        }
        different
    }

    /// Writes the batches that an earlier recovery had saved because it could not write them.
    fn write_rescued(&mut self, mutation: Mutation) -> Result<(), LogStoreError> {
        for entry in self.disk.list(self.data).map_err(LogStoreError::io("list", self.data))? {
            let name = entry.name.to_string_lossy();
            let Some(replica) = rescued::replica_of(&name) else { continue };
            let path = self.data.join(&entry.name);
            if !self.dirs.contains_key(&replica) {
                match self.history.dropped.contains_key(&replica) {
                    true => self.needless.push(path),
                    false => _ = set_aside(self.disk, self.data, &name)?,
                }
                continue;
            }
            let records = match rescued::read(self.disk, &path) {
                Ok(records) => records,
                Err(error) => {
                    self.fail(replica, error);
                    continue;
                }
            };
            for record in &records {
                if let WalRecord::Batch { segment, position, batch, .. } = record
                    && let Err(error) = self.check_reaches(replica, *segment, *position).and_then(|()| {
                        let batch = (*position, batch.clone());
                        self.write_run(replica, *segment, &[batch], Access::Write, mutation)
                    })
                {
                    self.fail(replica, error);
                }
            }
            self.rescued.insert(replica, records);
            if !self.unwritten.contains(&replica) {
                self.needless.push(path);
            }
        }
        Ok(())
    }

    /// Saves the batches in the rounds of replicas that cannot be written.
    fn rescue(&mut self, rounds: &mut WalReader, mutation: Mutation) -> Result<(), LogStoreError> {
        if self.unwritten.is_empty() || mutation.planted(Mutation::NothingRescued) {
            return Ok(());
        }
        let mut kept: BTreeMap<ReplicaId, Vec<WalRecord>> = BTreeMap::new();
        for replica in &self.unwritten {
            kept.insert(*replica, self.rescued.remove(replica).unwrap_or_default());
        }
        rounds.rewind();
        let mut number = 0;
        while let Some(round) = rounds.next_round()? {
            for record in round.records() {
                number += 1;
                if let (record @ WalRecord::Placed { replica, index, segment, position, .. }, Some(payload)) =
                    record?
                    && let Some(known) = self.history.replicas.get(&replica)
                    && known.survives(number, index, mutation)
                    && let Some(records) = kept.get_mut(&replica)
                    && let Some(batch) = rounds.payload(&record, &payload)?
                {
                    records.push(WalRecord::Batch { replica, index, segment, position, batch });
                }
            }
        }
        for (replica, records) in kept.into_iter().filter(|(_, records)| !records.is_empty()) {
            rescued::write(self.disk, &rescued::path(self.data, replica), &records)?;
        }
        Ok(())
    }

    /// Removes the files with saved batches, durably. These batches are in their segments now, and the next recovery must
    /// not write them over newer ones.
    fn forget_rescued(&self) -> Result<(), LogStoreError> {
        for path in &self.needless {
            self.disk.remove_file(path).map_err(LogStoreError::io("remove", path))?;
        }
        if self.needless.is_empty() {
            return Ok(());
        }
        self.disk.sync_dir(self.data).map_err(LogStoreError::io("sync", self.data))
    }

    /// Repeats earlier cuts, because their removals may not have become durable: cuts the segments that were closed since
    /// to their ends, and removes the segments between them. The active segment is cut when its log is opened.
    fn remove_cut_tails(&mut self) {
        let mut failed = Vec::new();
        for state in self.history.states.iter().filter(|state| !self.unwritten.contains(&state.replica)) {
            if let Some(known) =
                self.history.replicas.get(&state.replica).filter(|known| !known.cuts.is_empty())
                && let Err(error) = self.remove_cut_tails_of(state, known)
            {
                failed.push((state.replica, error));
            }
        }
        failed.into_iter().for_each(|(replica, error)| self.fail(replica, error));
    }

    fn remove_cut_tails_of(&self, state: &GroupState, known: &ReplicaHistory) -> Result<(), LogStoreError> {
        let dir = &self.dirs[&state.replica];
        for entry in self.disk.list(dir).map_err(LogStoreError::io("list", dir))? {
            let name = entry.name.to_string_lossy();
            let Some(base) = name.split_once('.').and_then(|(base, _)| base.parse::<i64>().ok()) else {
                continue;
            };
            // only this file has the producers' state of purged batches
            if name.ends_with(".snapshot") && state.floor.is_some_and(|(_, offset)| offset == base) {
                continue;
            }
            let path = dir.join(&entry.name);
            // nothing was cut before the lowest end since the checkpoint
            let since = known.unchecked.is_none_or(|end| base > end.segment);
            if since && base != state.end.segment && !known.closed.contains_key(&base) {
                self.disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
            } else if let Some(end) = known.closed.get(&base)
                && name.ends_with(".log")
            {
                let file = self.disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
                if file.len().map_err(LogStoreError::io("measure", &path))? > *end {
                    file.set_len(*end).map_err(LogStoreError::io("cut", &path))?;
                }
                // even if the file is short enough: that may be so in the page cache only
                file.sync().map_err(LogStoreError::io("sync", &path))?;
            }
        }
        self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
    }

    fn make_directory(&self, state: &GroupState, mutation: Mutation) -> Result<(), LogStoreError> {
        let dir = &self.dirs[&state.replica];
        self.disk.create_dir(dir).map_err(LogStoreError::io("make", dir))?;
        let known = self.history.replicas.get(&state.replica);
        let placed_is_kept = !mutation.planted(Mutation::PlacedDirectoriesEmptied);
        if known.is_some_and(|known| known.new && !(known.placed && placed_is_kept))
            && !mutation.planted(Mutation::NewDirectoriesKept)
        {
            let name = state.directory();
            match writer_of(self.disk, dir)? {
                Some(writer) if writer == state.replica => {}
                // a former replica of the same topic would have left its number
                None if is_directory_of(self.disk, dir, state.topic_id) => {}
                Some(_) if !self.is_given_up(&name) => {
                    set_aside(self.disk, self.data, &name)?;
                    self.disk.create_dir(dir).map_err(LogStoreError::io("make", dir))?;
                }
                _ => self.empty_directory(dir)?,
            }
        }
        write_partition_metadata(self.disk, dir, state.topic_id)
    }

    /// Removes a dropped replica's files from the directory of the partition's next replica. When the replica was dropped,
    /// its directory was renamed but not synced, so after a power cut it may be back under its old name. The next replica
    /// loses nothing, because all its batches are in the rounds. This is not done once a round refers to batches in the
    /// next replica's segments: before such a round the directory, and with it the rename, became durable.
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
        // the new checkpoint will contain the replica, and later recoveries will not empty its directory again
        self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
    }

    fn fail(&mut self, replica: ReplicaId, error: LogStoreError) {
        self.unwritten.insert(replica);
        self.failed.entry(replica).or_insert(error);
    }

    fn write_run(
        &mut self,
        replica: ReplicaId,
        segment: i64,
        batches: &[(u64, RecordBatch)],
        access: Access,
        mutation: Mutation,
    ) -> Result<(), LogStoreError> {
        if self.unwritten.contains(&replica) {
            return Ok(());
        }
        let path = self.segment_path(replica, segment);
        let file = self.open_segment(replica, segment, access)?;
        if let (Some((first, _)), Some((last, batch))) = (batches.first(), batches.last()) {
            let range = self.touched.entry((replica, segment)).or_insert(*first..0);
            *range = range.start.min(*first)..range.end.max(last + batch.size() as u64);
        }
        let mut slices = Vec::new();
        let (mut begin, mut end) = (0, 0);
        for (position, batch) in batches {
            if *position != end || slices.len() >= 512 {
                write(&*file, &path, &slices, begin, mutation)?;
                slices.clear();
                begin = *position;
                end = begin;
            }
            slices.push(IoSlice::new(&batch.head));
            slices.push(IoSlice::new(&batch.records));
            end += batch.size() as u64;
        }
        write(&*file, &path, &slices, begin, mutation)
    }

    /// The file of a segment, which stays open for later calls.
    fn open_segment(
        &mut self,
        replica: ReplicaId,
        segment: i64,
        access: Access,
    ) -> Result<Arc<dyn DiskFile>, LogStoreError> {
        if let Some(file) = self.open.get(&(replica, segment)) {
            return Ok(Arc::clone(file));
        }
        if self.open.len() >= OPEN_FILES {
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

    fn open_logs(
        &mut self,
        pool: &Arc<SegmentPool>,
        options: &mut RecoveryOptions<'_>,
    ) -> Vec<RecoveredGroup> {
        self.open.clear();
        let total = self.history.states.len();
        let mut groups = Vec::with_capacity(total);
        for state in self.history.states.iter() {
            let log = self.open_log(pool, state, options);
            groups.push(RecoveredGroup { state: state.clone(), log });
            (options.progress)(Progress::Opening(groups.len(), total));
        }
        groups
    }

    fn open_log(
        &mut self,
        pool: &Arc<SegmentPool>,
        state: &GroupState,
        options: &RecoveryOptions<'_>,
    ) -> Result<Arc<Log>, LogStoreError> {
        if let Some(error) = self.failed.remove(&state.replica) {
            return Err(error);
        }
        let known = self.history.replicas.get(&state.replica);
        if let Some(ReplicaHistory { broken: Some(error), .. }) = known {
            return Err(LogStoreError::Invariant { replica: state.replica, reason: error.to_string() });
        }
        let unchecked = self.unchecked(state, options.mutation);
        let dir = &self.dirs[&state.replica];
        // The cut must be durable before the checkpoint, which no longer mentions it: the next segment may be created
        // without another write to this one.
        let cut = known.is_some_and(|known| !known.cuts.is_empty()) || self.is_longer(state);
        let log = Log::open(pool, dir, state, unchecked.as_ref(), (options.config)(state), options.now_ms)?;
        if cut {
            self.touched.entry((state.replica, state.end.segment)).or_default();
        }
        Ok(log)
    }

    /// The position from which on every batch of a log is checked.
    fn unchecked(&self, state: &GroupState, mutation: Mutation) -> Option<LogEnd> {
        if self.rescued.contains_key(&state.replica) {
            return None;
        }
        if mutation.planted(Mutation::WalkSkipped) {
            return Some(state.end);
        }
        let known = self.history.replicas.get(&state.replica)?;
        known.unchecked.or(Some(LogEnd { segment: 0, position: 0, last: None, next_offset: 0 }))
    }

    /// Whether the active segment has more bytes than were promised.
    fn is_longer(&self, state: &GroupState) -> bool {
        let file = self.disk.open(&self.segment_path(state.replica, state.end.segment), Access::Read);
        file.and_then(|file| file.len()).is_ok_and(|len| len > state.end.position)
    }

    /// Makes the changed segments and their directories durable.
    fn sync(&self, mutation: Mutation) -> Result<(), LogStoreError> {
        if self.touched.len() > SYNCED_ALONE {
            return self.disk.sync_file_system(self.data).map_err(LogStoreError::io("sync", self.data));
        }
        for (replica, segment) in self.touched.keys().filter(|(replica, _)| !self.unwritten.contains(replica))
        {
            let path = self.segment_path(*replica, *segment);
            // a segment that was purged by a later round no longer exists
            if self.disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
                let file = self.disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
                file.sync().map_err(LogStoreError::io("sync", &path))?;
            }
        }
        if mutation.planted(Mutation::DirectoriesNotSynced) {
            return Ok(());
        }
        let touched: BTreeSet<_> = self.touched.keys().map(|(replica, _)| replica).collect();
        for replica in touched.into_iter().filter(|replica| !self.unwritten.contains(replica)) {
            let dir = &self.dirs[replica];
            self.disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        }
        self.disk.sync_dir(self.data).map_err(LogStoreError::io("sync", self.data))
    }
}

fn write(
    file: &dyn DiskFile,
    path: &Path,
    slices: &[IoSlice<'_>],
    position: u64,
    mutation: Mutation,
) -> Result<(), LogStoreError> {
    if slices.is_empty() {
        return Ok(());
    }
    if mutation.planted(Mutation::EqualBytesSkipped) {
        let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        let mut there = vec![0; bytes.len()];
        if file.read_at(&mut there, position).is_ok_and(|read| read == bytes.len()) && there == bytes {
            return Ok(());
        }
    }
    file.write_all_at(slices, position).map_err(LogStoreError::io("write", path))
}

/// Whether a file in the data directory is one of ours.
fn is_data_file(name: &str) -> bool {
    [CHECKPOINT, CHECKPOINT_COPY, META].contains(&name) || rescued::replica_of(name).is_some()
}

/// The replica that owns the segments in a directory, according to their `.raft` files; `None` where none is intact, as
/// after a power cut.
fn writer_of(disk: &dyn Disk, dir: &Path) -> Result<Option<ReplicaId>, LogStoreError> {
    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        if entry.name.to_string_lossy().ends_with(".raft") {
            let path = dir.join(&entry.name);
            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            let mut head = [0; RAFT_HEAD_BYTES];
            let read = file.read_at(&mut head, 0).map_err(LogStoreError::io("read", &path))?;
            if let Ok(head) = RaftHead::decode(&head[..read]) {
                return Ok(Some(head.owner.replica));
            }
        }
    }
    Ok(None)
}

/// The files of the ring, as they are before recovery's checkpoint.
struct Ring {
    /// Files of the right size. All of them are free once the checkpoint of a new ring is durable.
    usable: Vec<(u32, PathBuf)>,
    /// Files of another size, or more files than the ring may have.
    surplus: Vec<PathBuf>,
}

impl Ring {
    /// Makes sure that at least one file exists durably, before a checkpoint refers to it.
    fn prepare(disk: &dyn Disk, options: &mut WalOptions) -> Result<Self, LogStoreError> {
        let mut ring = Self { usable: Vec::new(), surplus: Vec::new() };
        let mut next = 0;
        for entry in disk.list(&options.dir).map_err(LogStoreError::io("list", &options.dir))? {
            let path = options.dir.join(&entry.name);
            if entry.name.to_string_lossy().ends_with(".wal.tmp") {
                disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                continue;
            }
            let Some(number) = crate::wal::file_number(&entry.name).filter(|_| !entry.is_dir) else {
                continue;
            };
            next = next.max(number + 1);
            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            if file.len().map_err(LogStoreError::io("measure", &path))? == options.file_bytes {
                ring.usable.push((number, path));
            } else {
                ring.surplus.push(path);
            }
        }
        ring.usable.sort();
        // the existing files already take their part of the disk, so they count as affordable
        options.files = options.files.max(ring.usable.len()).min(options.most_files());
        if ring.usable.len() > options.files {
            ring.surplus.extend(ring.usable.drain(options.files..).map(|(_, path)| path));
        }
        if ring.usable.is_empty() {
            let file = NewWalFile::new(options, next);
            let path = file.path().to_owned();
            file.make(disk, &|| true)?;
            ring.usable.push((next, path));
        }
        disk.sync_dir(&options.dir).map_err(LogStoreError::io("sync", &options.dir))?;
        Ok(ring)
    }

    fn first(&self) -> u32 {
        self.usable[0].0
    }

    /// Whether the ring can be continued: all files are as they should be, those with rounds are among them, and there is
    /// room for one more round. A single file must be at most half full: otherwise the node would soon wait for a second
    /// one, which cannot be created on a full disk.
    fn holds(&self, rounds: &WalReader, options: &WalOptions) -> bool {
        let used: BTreeSet<u32> = rounds.used_files().collect();
        let position = rounds.end().position;
        self.surplus.is_empty()
            && (self.usable.len() > 1 || 2 * position <= options.file_bytes)
            && (used.len() < self.usable.len() || position < options.file_bytes)
            && used.iter().all(|number| self.usable.iter().any(|(usable, _)| usable == number))
    }

    /// Opens the usable files, and removes the surplus ones.
    fn open(self, disk: &dyn Disk) -> Result<Vec<WalFile>, LogStoreError> {
        for path in &self.surplus {
            disk.remove_file(path).map_err(LogStoreError::io("remove", path))?;
        }
        self.usable.into_iter().map(|(number, path)| WalFile::open(disk, number, path)).collect()
    }
}
