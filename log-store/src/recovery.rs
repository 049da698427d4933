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
//!   ([`last_round`](crate::wal::last_round)): recovery refuses to start, with an explanation, before it changes anything;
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
//!
//! `history` replays the WAL in memory, `redo` updates the files, and `ring` finds the WAL files to reuse. `spill` keeps batches
//! that could not be written to their partition.

mod history;
mod redo;
mod ring;
pub(crate) mod spill;

use std::{
    collections::{BTreeSet, HashSet},
    ops::Range,
    path::Path,
    sync::Arc,
};

pub use self::spill::forget as forget_rescued;
use self::{history::History, redo::Redo, ring::Ring};
pub use crate::error::doctor;
use crate::{
    GroupState, GroupStates, Log, LogStoreError, ReplicaId, Segment, SegmentPool,
    config::LogConfig,
    data_directory::DataDirectory,
    disk::{Access, Disk},
    mutation::planted,
    wal::{
        self, WalOptions, WalPosition, WalReader, WalWriter,
        checkpoint::{CHECKPOINT, Checkpoint, DamagedGroup},
        last_round::{LAST_ROUND, LastRound, NotedRound},
    },
};

#[doc(hidden)]
pub use crate::mutation::Mutation;
pub use crate::partition_files::remove_partition_directory;
pub use crate::unclaimed::{UNCLAIMED, unclaimed};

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
    if damaged.is_empty() && !planted!(mutation, ForeignDirectoriesKept) {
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
    let groups = Redo::new(disk, directory.path(), &history).examine(pool, &mut rounds, &mut options)?;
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
         changed: restore the data directory from a backup. In a cluster, keep it elsewhere and start the node with a new one, \
         which the other replicas fill",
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
