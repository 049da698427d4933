//! Crash recovery: replays the WAL's group commits ("rounds") after the checkpoint, reconciles the segments with them,
//! and returns the open logs and a WAL writer.
//!
//! ```text
//!   1  load the checkpoint (or its copy); sync the WAL; read the rounds after the checkpoint
//!   2  apply their records in memory, which gives each replica's log end, purge point and vote without reading a segment
//!   3  delete the directories of dropped replicas and move unreferenced ones aside; compare each surviving batch header
//!      with its segment, and on a mismatch rewrite that replica's batches from there on
//!   4  open each log: adopt its cached tail (`caching`), truncate it to its end and verify every batch written since the checkpoint
//!   5  if a log fails to open, rewrite all its batches from the WAL and retry
//!   6  mark the WAL's batches as unsynced in their segments and resume the WAL after the last round; the next
//!      checkpoint releases the rounds
//! ```
//! After kill -9 the segments lack only the last moment's batches, because the others are still in the page cache.
//! Recovery then reads only the WAL records and the unverified segment tails. After a power failure it rewrites the
//! batches that never reached the disk.
//!
//! In unusual cases, recovery does not resume the existing WAL. Instead, it copies every batch from the WAL to its
//! segment and syncs everything. It then starts an empty WAL with a checkpoint and a new salt, all before the node
//! serves requests. These are the cases:
//! - The node starts for the first time.
//! - A log cannot be opened.
//! - A replica had write caching on.
//! - The checkpoint differs from its copy.
//! - The WAL files are full, or their size or number is unexpected.
//! - The previous recovery resumed the WAL, and no checkpoint followed. Each resumption is marked by an empty group
//!   commit. Without this rule, a crash loop would fill the WAL and block all acknowledgements.
//!
//! A crash during recovery does no harm: the checkpoint and the WAL records after it stay as they are, and the next
//! recovery repeats every step with the same result. The work is bounded by the total size of the WAL files.
//!
//! # Guarantees
//! A record is durable once its group commit ("round") is synced. Given the disk assumptions in `wal`:
//! - after any crash, every durable batch is intact and at its position, no vote goes backwards, and no log extends
//!   past its last round, unless it had write caching on;
//! - bytes past a log's end were never acknowledged and are truncated;
//! - the last round may be torn, in which case it was not acknowledged (recovery cannot tell this from later
//!   corruption);
//! - a missing round followed by others is corruption, as is the loss of a round recorded in `last-round`: startup
//!   fails with an explanation before anything is changed;
//! - a corrupt durable batch affects only its own log: nothing in that log is truncated or deleted, its Raft group
//!   stays offline and keeps its log end in the new checkpoint, and all other groups are served.
//!
//! A partition whose files cannot be written now (permissions, a missing mount) stays offline. The new checkpoint
//! allows the WAL to be overwritten, so recovery copies the partition's batches from the WAL to
//! `<data>/<replica>.rescued`. The next recovery that can write the partition restores these batches and durably
//! removes that file before anything is served.
//!
//! A replica's file or directory is removed only if a durable WAL record for that replica requires it: `Dropped`,
//! `Cut`, `Purge` or `Installed`. A directory that no WAL record refers to is moved to `<data>/unclaimed`
//! ([`unclaimed`](crate::unclaimed)) if it contains Kafka records. Otherwise it is removed.
//!
//! After a failed write-back, a batch can be correct in the page cache but not on disk. So even batches that appear
//! intact are written again before they are synced (`Segment::sync`).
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

pub use self::spill::{end_rescue, forget as forget_rescued, keep as keep_rescued, rescue};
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
        checkpoint::{CHECKPOINT, Checkpoint, CorruptGroup},
        last_round::{LAST_ROUND, LastRound, RecordedRound},
    },
};

#[doc(hidden)]
pub use crate::mutation::Mutation;
pub use crate::partition_files::remove_partition_directory;
pub use crate::unclaimed::{UNCLAIMED, unclaimed};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Reading the write-ahead log: bytes so far.
    Reading(u64),
    /// Comparing the WAL's batches with the segments.
    Comparing { done_bytes: u64, total_bytes: u64 },
    /// Writing missing batches to the segments. `total_bytes` is an upper bound.
    Writing { done_bytes: u64, total_bytes: u64 },
    /// Opening logs.
    Opening { done_logs: usize, total_logs: usize },
    /// Making everything durable.
    Syncing,
}

/// Parameters of `recover`.
pub struct RecoveryOptions<'a> {
    /// Size of each WAL file.
    pub wal_file_bytes: u64,
    /// A fresh random salt, used if recovery starts a new WAL. It distinguishes new records from stale ones in reused
    /// WAL files.
    pub salt: u64,
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// Returns the log configuration of a replica.
    pub config: &'a dyn Fn(&GroupState) -> LogConfig,
    pub progress: &'a mut dyn FnMut(Progress),
    /// Identifies the replica that the node needs in order to run. Holds the range that the replica's ID lies in, and a
    /// description of the replica for error messages.
    pub required: Option<(Range<u64>, &'a str)>,
    /// A deliberate bug to enable, for mutation tests.
    #[doc(hidden)]
    pub mutation: Mutation,
}

#[derive(Debug)]
pub struct RecoveredGroup {
    /// The replica's state as of the last durable group commit.
    pub state: GroupState,
    /// The open log, or the error that keeps the replica offline.
    pub log: Result<Arc<Log>, LogStoreError>,
}

#[derive(Debug)]
pub struct Recovered {
    pub groups: Vec<RecoveredGroup>,
    /// Replicas whose state was unreadable. They are offline, and only their ids are known.
    pub lost: Vec<ReplicaId>,
    /// Replica states as of the last group commit in the WAL. They initialize the flusher's copy of the durable state.
    pub states: GroupStates,
    /// The unreadable state of the replicas in `lost`, as raw bytes. Later checkpoints include these bytes unchanged.
    pub corrupt: Vec<CorruptGroup>,
    /// The segments that hold batches that are still in the WAL. These segments must be synced before the next
    /// checkpoint.
    pub dirty: Vec<Arc<Segment>>,
    /// Replicas with WAL records since the checkpoint.
    pub touched: HashSet<ReplicaId>,
    /// Sequence number of the last group commit (`round`) found in the WAL.
    pub last_round: u64,
    /// The WAL writer, ready to append the next group commit.
    pub wal: WalWriter,
}

/// Recovers a node, or starts it for the first time.
///
/// # Errors
/// `LogStoreError::Rejected` if durable data would be lost (the message tells the operator what to do);
/// `LogStoreError::Io` if an I/O error affects more than one partition.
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

    // Steps 1 and 2. On the first start there is no checkpoint, and no WAL to read.
    let recorded_round = recorded_round(disk, directory)?;
    let mut rounds = None;
    let mut history = History::default();
    let mut corrupt = Vec::new();
    if let Some(checkpoint) = load(disk, directory, recorded_round)? {
        if let Some(required) = &options.required {
            check_required_replica(&data, &checkpoint, required)?;
        }
        let mut reader = open_wal(disk, directory, &checkpoint, mutation)?;
        history = History::read(&checkpoint, &mut reader, &mut options)?;
        rounds = Some(reader);
        corrupt = checkpoint.corrupt;
    }
    let last_round = history.last_round;
    if let Some(recorded_round) = recorded_round {
        check_no_rounds_missing(directory, last_round, recorded_round)?;
    }

    // Step 3. The directory of a replica whose state is corrupt would look as if it belonged to no replica.
    let mut redo = Redo::new(disk, &data, &history);
    if corrupt.is_empty() && !planted!(mutation, ForeignDirectoriesKept) {
        redo.clear_data_directory()?;
    }
    let rewritten = match &mut rounds {
        Some(rounds) => redo.prepare(rounds, &mut options)?,
        None => BTreeSet::new(),
    };

    // Steps 4 and 5.
    let mut groups = redo.open_logs(pool, &mut options);
    if let Some(rounds) = &mut rounds {
        redo.retry_failed_logs(pool, rounds, &mut groups, rewritten, &mut options)?;
    }
    if let Some(required) = &options.required {
        check_required_log(&data, &groups, required)?;
    }

    let mut wal_options = wal_options(disk, directory, options.wal_file_bytes)?;
    let mut states = GroupStates::default();
    for group in &groups {
        states.insert(group.state.clone());
    }
    let lost = corrupt.iter().map(|group| group.replica).collect();

    // Step 6, in the usual case: resume the WAL.
    if let Some(rounds) = &mut rounds
        && corrupt.is_empty()
        && !history.was_resumed
        && redo.allows_resuming_wal(&groups)
        && Checkpoint::matches_its_copy(disk, &data)?
    {
        // After kill -9, the rename of the checkpoint file may exist only in the page cache. Sync the directory before
        // overwriting the WAL files that this checkpoint made obsolete.
        disk.sync_dir(&data).map_err(LogStoreError::io("sync", &data))?;

        let ring = Ring::prepare(disk, &mut wal_options)?;
        if ring.can_resume(rounds, &wal_options) {
            let dirty = redo.mark_unsynced(&groups, mutation);
            let files = ring.open_and_remove_surplus(disk)?;
            let mut wal = WalWriter::resume(wal_options, rounds, history.uncovered.clone(), files)?;
            record_rounds(disk, directory, &mut wal);

            let touched = history.touched_replicas();
            return Ok(Recovered { groups, lost, states, corrupt, dirty, touched, last_round, wal });
        }
    }

    // Otherwise copy every batch out of the WAL, and start an empty one.
    if let Some(rounds) = &mut rounds {
        let all_replicas = history.states.iter().map(|state| state.replica).collect();
        // The disk may differ from the page cache, so rewrite a batch even if its segment seems to contain it already.
        // A segment may have been deleted, so write only to files that exist.
        redo.write_batches(&all_replicas, Access::Existing, rounds, &mut options)?;
        redo.rescue(rounds, mutation)?;
    }

    let checkpoint = Checkpoint {
        salt: options.salt,
        position: WalPosition { round: last_round, file: 0, position: 0 },
        groups: states,
        corrupt,
    };
    let mut wal = redo.start_empty_wal(directory, wal_options, checkpoint.clone(), &mut options)?;
    record_rounds(disk, directory, &mut wal);

    let Checkpoint { groups: states, corrupt, .. } = checkpoint;
    Ok(Recovered {
        groups,
        lost,
        states,
        corrupt,
        dirty: Vec::new(),
        touched: HashSet::new(),
        last_round,
        wal,
    })
}

/// The result of a recovery dry run.
#[derive(Debug, Default)]
pub struct Examination {
    /// The state of every replica. If recovering a replica's log would fail, the entry also holds the error.
    pub groups: Vec<(GroupState, Option<LogStoreError>)>,
    /// Replicas whose state is corrupt in the checkpoint and in its copy: only their ids are known.
    pub lost: Vec<ReplicaId>,
    /// Set if startup would fail because group commits are missing from the WAL.
    pub rejected: Option<LogStoreError>,
}

/// A read-only dry run of `recover`.
///
/// # Errors
/// The directory cannot be read. The errors are those that [`recover`] returns in that case.
pub fn examine(
    pool: &Arc<SegmentPool>,
    directory: &DataDirectory,
    mut options: RecoveryOptions<'_>,
) -> Result<Examination, LogStoreError> {
    let disk = &**pool.disk();
    let recorded_round = recorded_round(disk, directory)?;
    let Some(checkpoint) = load(disk, directory, recorded_round)? else { return Ok(Examination::default()) };

    let mut rounds = open_wal(disk, directory, &checkpoint, options.mutation)?;
    let history = History::read(&checkpoint, &mut rounds, &mut options)?;
    let rejected = recorded_round.and_then(|recorded_round| {
        check_no_rounds_missing(directory, history.last_round, recorded_round).err()
    });

    let groups = Redo::new(disk, directory.path(), &history).examine(pool, &mut rounds, &mut options)?;
    let lost = checkpoint.corrupt.iter().map(|group| group.replica).collect();
    Ok(Examination { groups, lost, rejected })
}

/// The last durable group commit (`round`) according to the `last-round` file.
fn recorded_round(
    disk: &dyn Disk,
    directory: &DataDirectory,
) -> Result<Option<RecordedRound>, LogStoreError> {
    if directory.is_fresh() {
        return Ok(None);
    }
    RecordedRound::read(disk, directory.path(), directory.meta().directory_id)
}

/// Loads the checkpoint; `None` on the first start.
fn load(
    disk: &dyn Disk,
    directory: &DataDirectory,
    recorded_round: Option<RecordedRound>,
) -> Result<Option<Checkpoint>, LogStoreError> {
    if directory.is_fresh() {
        return Ok(None);
    }

    match Checkpoint::load_matching(disk, directory.path(), recorded_round)? {
        Some(checkpoint) => Ok(Some(checkpoint)),
        None => Err(LogStoreError::Rejected(format!(
            "{} has no checkpoint and no copy of it, so the ends of its logs are unknown. Nothing was changed: restore both \
             from a backup. {}",
            directory.path().display(),
            doctor(directory.path())
        ))),
    }
}

/// Opens the WAL for reading, at the checkpoint's position.
fn open_wal(
    disk: &dyn Disk,
    directory: &DataDirectory,
    checkpoint: &Checkpoint,
    mutation: Mutation,
) -> Result<WalReader, LogStoreError> {
    check_ring(disk, directory, &checkpoint.position)?;
    WalReader::open(disk, directory.wal_dir(), checkpoint.salt, checkpoint.position, mutation)
}

/// Sizes the WAL for the space that is free on its disk.
fn wal_options(
    disk: &dyn Disk,
    directory: &DataDirectory,
    file_bytes: u64,
) -> Result<WalOptions, LogStoreError> {
    let dir = directory.wal_dir();
    let free_bytes = disk.free_bytes(dir).map_err(LogStoreError::io("get free space of", dir))?;
    Ok(WalOptions::new(dir.to_owned(), file_bytes, free_bytes))
}

/// Fails if the WAL file that the checkpoint points to is missing.
fn check_ring(
    disk: &dyn Disk,
    directory: &DataDirectory,
    position: &WalPosition,
) -> Result<(), LogStoreError> {
    let path = directory.wal_dir().join(wal::file_name(position.file));
    if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(());
    }
    Err(LogStoreError::Rejected(format!(
        "{} is missing, but the write-ahead log continues in it after the checkpoint. Nothing was changed: put the \
         file back, or set wal.dir to the directory that was used before. {}",
        path.display(),
        doctor(directory.path())
    )))
}

/// Fails if the WAL ends before the last group commit (`round`) that the node recorded as durable. That means a WAL
/// file is missing, empty, truncated or stale, or the checkpoint does not match the WAL. Continuing would delete the
/// records of the missing group commits.
fn check_no_rounds_missing(
    directory: &DataDirectory,
    last_round: u64,
    recorded_round: RecordedRound,
) -> Result<(), LogStoreError> {
    if last_round >= recorded_round.round {
        return Ok(());
    }

    let data = directory.path();
    Err(LogStoreError::Rejected(format!(
        "the write-ahead log in {} ends at round {last_round}, but round {} was written ({}): one of its files is \
         missing, empty or older than the others. Nothing was changed: put its files back as the node left them. {}",
        directory.wal_dir().display(),
        recorded_round.round,
        data.join(LAST_ROUND).display(),
        doctor(data)
    )))
}

/// Makes the WAL writer record the number of each durable group commit (`round`), so that the next startup can detect
/// missing ones.
fn record_rounds(disk: &dyn Disk, directory: &DataDirectory, wal: &mut WalWriter) {
    match LastRound::open(disk, directory.path(), directory.meta().directory_id, wal.salt()) {
        Ok(last_round) => wal.record_rounds(last_round),
        Err(error) => {
            tracing::warn!(%error, "failed to open the last-round file; a lost write-ahead log file would go undetected after a crash")
        }
    }
}

/// The node cannot run without one required replica. Fails if that replica's state in the checkpoint is corrupt. This
/// check runs before any write, so the replica's WAL records still exist when the operator restores the checkpoint.
fn check_required_replica(
    data: &Path,
    checkpoint: &Checkpoint,
    (replicas, what): &(Range<u64>, &str),
) -> Result<(), LogStoreError> {
    let is_corrupt = checkpoint.corrupt.iter().any(|group| replicas.contains(&group.replica.0));
    if !is_corrupt {
        return Ok(());
    }
    Err(LogStoreError::Rejected(format!(
        "{} and its copy are both corrupt in the state of {what}, without which nothing can be served. Nothing was \
         changed: restore the data directory from a backup. In a cluster, move it aside and start the node with a new \
         one; the node catches up from the other replicas",
        data.join(CHECKPOINT).display()
    )))
}

/// Fails if the required replica's log could not be opened, because the node cannot run without that replica. This
/// check runs before any WAL records are discarded. After a repair, the next startup can therefore still replay those
/// records.
fn check_required_log(
    data: &Path,
    groups: &[RecoveredGroup],
    (replicas, what): &(Range<u64>, &str),
) -> Result<(), LogStoreError> {
    let required = groups.iter().find(|group| replicas.contains(&group.state.replica.0));
    let Some(RecoveredGroup { log: Err(error), .. }) = required else { return Ok(()) };

    Err(LogStoreError::Rejected(format!(
        "{what} cannot be read, and without it nothing can be served: {error}. Nothing was removed: restore the file from a \
         backup. {}",
        doctor(data)
    )))
}
