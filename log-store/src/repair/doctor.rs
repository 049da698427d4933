//! Checks and repairs the data directory of a stopped node.
//!
//! ```text
//!   examine   read-only: dry-runs recovery and checks every batch, index and file name
//!   repair    runs recovery as at startup; if that fails, derives the log ends from the segment files
//!             -> rebuilds each corrupt log from its intact batches (`salvage`)
//!             -> writes a checkpoint of the repaired logs
//! ```
//! Nothing is deleted: files that the repair changed or could not use are kept in `<data>/damaged`. The checkpoint is written last, so an interrupted repair can be rerun.
//!
//! A repair renumbers a replica's Raft entries and makes the replica the only voter of its Raft group. In a multi-node
//! cluster, a partition is therefore repaired only if it has a single replica. If a corrupt replica has peers, the
//! cluster replaces that replica instead.

use std::{
    collections::{BTreeSet, HashMap, HashSet, hash_map::Entry},
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    inspect::{offset_entries, time_entries},
    salvage::{Bounds, SegmentScan},
};
use crate::{
    BatchHeader, GroupState, GroupStates, Log, LogId, LogStoreError, RecordBatch, ReplicaId, SegmentPool,
    batch::HEADER_BYTES,
    config::LogConfig,
    data_directory::{
        DataDirectory, LOCK, META, Opener, PEER_PROGRESS_FILE, RECOVERING, REJOINING, RESTORING, SUPERSEDED,
        TAKEN_OVER, identity, own_wal_dir,
    },
    disk::{Access, Disk, write_file_atomically},
    mutation::Mutation,
    partition_files::{
        is_directory_of, is_missing, is_partition_file, is_partition_name, parse_name, remove_file,
    },
    recovery::{self, RecoveryOptions, spill},
    unclaimed::UNCLAIMED,
    wal::{
        FILE_BYTES, NewWalFile, WalOptions, WalPosition, WalReader, WalRecord,
        checkpoint::{CHECKPOINT, CHECKPOINT_COPY, Checkpoint},
        file_number,
        last_round::LAST_ROUND,
    },
};

/// The folder in the data directory for the files that a repair changed or could not use.
pub const DAMAGED: &str = "damaged";

/// Explains why a cluster node that cannot start must be replaced instead of repaired.
pub const REPLACE_NODE: &str = "this node belongs to a cluster, and repairing it could lose acknowledged records there. Move its data \
    directory aside, and start it with the same ID on a new directory";
/// Explains why replicated partitions are not repaired.
pub const START_NODE: &str = "the corrupt partitions have replicas on other nodes, and repairing one replica could lose acknowledged records. Start \
 the node: the cluster replaces a corrupt replica automatically if the partition has three or more replicas";

/// Reads the metadata log and returns the initial state of every replica on this node. The flag says whether the node is
/// known to belong to a cluster.
pub type ListReplicas<'a> = dyn Fn(&Log, bool) -> Result<Vec<NamedReplica>, LogStoreError> + 'a;

/// A replica according to the metadata.
pub struct NamedReplica {
    pub state: GroupState,
    /// Whether lost first segments become a gap. A higher log start offset would delete their backup.
    pub keeps_start: bool,
}

/// The data directory to check or repair, with callbacks for the metadata and Raft logic that other crates implement.
pub struct RepairTarget<'a> {
    pub disk: Arc<dyn Disk>,
    pub data: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// A fresh random salt for the WAL.
    pub salt: u64,
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// The initial state of the metadata replica, whose log lists all other replicas.
    pub metadata: GroupState,
    pub replicas: &'a ListReplicas<'a>,
    /// Returns the members of a replica's Raft group; empty if unknown.
    pub members: &'a dyn Fn(&GroupState) -> BTreeSet<ReplicaId>,
    /// Builds metadata records that recreate the topics of these replicas.
    pub rebuild_topic_records: &'a dyn Fn(&[GroupState]) -> RecordBatch,
    /// Builds a snapshot for a single-replica partition, given the last included entry and the offset after it. The
    /// second state is the replica's from `replicas`.
    pub snapshot: &'a dyn Fn(&GroupState, &GroupState, LogId, i64) -> Bytes,
}

/// The check results for one partition.
#[derive(Clone, Debug)]
pub struct PartitionFindings {
    pub topic: String,
    pub partition: i32,
    pub dir: PathBuf,
    /// The first readable offset, and the offset after the last record.
    pub offsets: Range<i64>,
    /// Offsets of records that are lost.
    pub lost: Vec<Range<i64>>,
    /// Descriptions of the problems found; empty if the partition is healthy.
    pub faults: Vec<String>,
    /// Corrupt indexes, which are rebuilt at the next startup.
    pub indexes: Vec<PathBuf>,
    /// Whether other nodes may have replicas of this partition.
    pub is_replicated: bool,
    /// Whether this is the cluster metadata partition.
    pub is_metadata: bool,
}

/// The check results for a data directory.
#[derive(Clone, Debug, Default)]
pub struct Found {
    pub partitions: Vec<PartitionFindings>,
    /// Why the node would not start.
    pub rejected: Option<String>,
    /// Files and directories that do not belong to Alluvium.
    pub unknown: Vec<PathBuf>,
    /// Whether the node belongs to a multi-node cluster.
    pub is_in_cluster: bool,
}

impl Found {
    /// Whether the node would start and serve all records.
    pub fn is_whole(&self) -> bool {
        self.rejected.is_none() && self.partitions.iter().all(|partition| partition.faults.is_empty())
    }

    /// If none of the problems can safely be repaired, explains why and what to do instead.
    pub fn repair_blocker(&self) -> Option<&'static str> {
        if !self.is_in_cluster || self.is_whole() {
            return None;
        }
        let is_repairable = |it: &PartitionFindings| !it.faults.is_empty() && !it.is_replicated;
        let is_corrupt_metadata = |it: &PartitionFindings| !it.faults.is_empty() && it.is_metadata;
        if self.rejected.is_some() || self.partitions.iter().any(is_corrupt_metadata) {
            return Some(REPLACE_NODE);
        }
        (!self.partitions.iter().any(is_repairable)).then_some(START_NODE)
    }
}

/// Checks every file, and changes nothing.
///
/// # Errors
/// The directory is not a data directory, is in use, or cannot be read.
pub fn examine(target: &RepairTarget<'_>) -> Result<Found, LogStoreError> {
    let disk = &*target.disk;
    let lock = target.data.join(LOCK);
    let had_lock = disk.exists(&lock).map_err(LogStoreError::io("look for", &lock))?;
    let found = examine_locked(target);
    if !had_lock {
        // The examination must leave no trace, so remove the lock file that it created. Ignore errors: if the directory
        // was rejected before it was locked, there is no lock file.
        let _ = disk.remove_file(&lock);
    }
    found
}

fn examine_locked(target: &RepairTarget<'_>) -> Result<Found, LogStoreError> {
    let (disk, data) = (&*target.disk, &*target.data);
    let mut found = Found::default();
    let mut expected = DurableState::default();
    // Keep the directory locked, so that the node cannot start during the check.
    let (_directory, rejected) = match target.open() {
        Ok(directory) => {
            let rejected = expected.read(target).err();
            let rejected = rejected.or_else(|| expected.compare(target, &directory));
            (Some(directory), rejected)
        }
        Err(error) => {
            let error = target.unless_in_use(error)?;
            let checkpoint = Checkpoint::load(disk, data).ok().flatten();
            expected.states = checkpoint.map(|checkpoint| checkpoint.groups).unwrap_or_default();
            (None, Some(error))
        }
    };
    found.rejected = rejected.map(|error| error.to_string());
    found.is_in_cluster = target.is_in_cluster(&expected.states)?;
    for state in std::mem::take(&mut expected.states).iter() {
        let held = expected.held.get(&state.replica);
        let mut partition = examine_partition(disk, data, state, held)?;
        partition.is_replicated = found.is_in_cluster && !target.is_only_replica(state);
        partition.is_metadata = state.topic_id == target.metadata.topic_id;
        if partition.faults.is_empty() {
            partition.faults.extend(expected.broken.remove(&state.replica));
        }
        found.partitions.push(partition);
    }
    let known: HashSet<PathBuf> = found.partitions.iter().map(|partition| partition.dir.clone()).collect();
    for entry in disk.list(data).map_err(LogStoreError::io("list", data))? {
        let (path, name) = (data.join(&entry.name), entry.name.to_string_lossy());
        if known.contains(&path) {
            let files = disk.list(&path).map_err(LogStoreError::io("list", &path))?;
            let unexpected =
                files.iter().filter(|file| file.is_dir || !is_partition_file(&file.name.to_string_lossy()));
            found.unknown.extend(unexpected.map(|file| path.join(&file.name)));
        } else if is_ours(&name) || found.rejected.is_some() && is_partition_name(&name) {
            // If recovery fails, partitions created since the checkpoint are not known, so do not report their
            // directories as unknown files.
        } else {
            found.unknown.push(path);
        }
    }
    Ok(found)
}

/// Whether `name` is a data directory entry that Alluvium creates, other than a partition directory.
fn is_ours(name: &str) -> bool {
    const NAMES: [&str; 15] = [
        META,
        LOCK,
        CHECKPOINT,
        CHECKPOINT_COPY,
        LAST_ROUND,
        PEER_PROGRESS_FILE,
        RECOVERING,
        REJOINING,
        RESTORING,
        SUPERSEDED,
        TAKEN_OVER,
        UNCLAIMED,
        DAMAGED,
        "wal",
        "lost+found",
    ];
    NAMES.contains(&name) || name.ends_with(".tmp") || spill::replica_of(name).is_some()
}

/// The durable state according to the checkpoint and the WAL.
#[derive(Default)]
struct DurableState {
    states: GroupStates,
    /// For each replica, the first batch whose data is in the WAL. Recovery writes that batch and all later ones to the
    /// segment files again.
    held: HashMap<ReplicaId, BatchLocation>,
    /// Why recovery would not serve a replica.
    broken: HashMap<ReplicaId, String>,
}

/// A batch's segment, byte position and base offset.
type BatchLocation = (i64, u64, i64);

impl DurableState {
    fn read(&mut self, target: &RepairTarget<'_>) -> Result<(), LogStoreError> {
        let Some(checkpoint) = Checkpoint::load(&*target.disk, &target.data)? else {
            let path = target.data.join(CHECKPOINT);
            return Err(LogStoreError::Rejected(format!("{} and its copy are missing", path.display())));
        };
        self.states = checkpoint.groups;
        let (salt, position) = (checkpoint.salt, checkpoint.position);
        let mut rounds = WalReader::open(&*target.disk, &target.wal_path(), salt, position, Mutation::None)?;
        for state in self.states.iter() {
            let records = spill::read(&*target.disk, &spill::path(&target.data, state.replica));
            if let Some(WalRecord::Batch { segment, position, batch, .. }) =
                records.unwrap_or_default().first()
            {
                self.held.insert(state.replica, (*segment, *position, batch.base_offset()));
            }
        }
        let corrupt: HashSet<_> = checkpoint.corrupt.iter().map(|group| group.replica).collect();
        while let Some(round) = rounds.next_round()? {
            for record in round.records() {
                let (record, held) = record?;
                if corrupt.contains(&record.replica()) {
                    continue;
                }
                if let (WalRecord::Placed { replica, segment, position, head, .. }, Some(_)) = (&record, held)
                {
                    let place = (*segment, *position, BatchHeader::decode(head).base_offset);
                    self.held.entry(*replica).and_modify(|first| *first = place.min(*first)).or_insert(place);
                }
                self.states.fold(&record)?;
            }
        }
        match corrupt.iter().min() {
            Some(replica) => Err(LogStoreError::Rejected(format!(
                "the checkpoint and its copy are both corrupt in the state of {} partitions (replica {replica})",
                corrupt.len()
            ))),
            None => Ok(()),
        }
    }

    /// Dry-runs recovery. Returns the error that would prevent startup, if any.
    fn compare(&mut self, target: &RepairTarget<'_>, directory: &DataDirectory) -> Option<LogStoreError> {
        match recovery::examine(&target.pool(), directory, target.options(&mut |_| {})) {
            Ok(examination) => {
                let broken = examination.groups.into_iter();
                self.broken =
                    broken.filter_map(|(state, reason)| Some((state.replica, reason?.to_string()))).collect();
                examination.rejected
            }
            Err(error) => Some(error),
        }
    }
}

/// Checks one partition's files. `held` is the location of the partition's first batch that the WAL still holds. That
/// batch and later ones need not be intact in the segments.
fn examine_partition(
    disk: &dyn Disk,
    data: &Path,
    state: &GroupState,
    held: Option<&BatchLocation>,
) -> Result<PartitionFindings, LogStoreError> {
    let dir = data.join(state.directory());
    let mut found = PartitionFindings {
        topic: state.topic.clone(),
        partition: state.partition,
        dir: dir.clone(),
        offsets: state.log_start..crate::caching::end_with_tail(disk, &dir, state),
        lost: Vec::new(),
        faults: Vec::new(),
        indexes: Vec::new(),
        is_replicated: false,
        is_metadata: false,
    };
    let scan = match SegmentScan::read(disk, &dir) {
        Ok(scan) => scan,
        Err(error) => {
            found.faults.push(error.to_string());
            return Ok(found);
        }
    };
    let end = (state.end.segment, state.end.position, state.end.next_offset);
    let end = held.map_or(end, |held| end.min(*held));
    let start = state.local_start();
    found.lost = scan.lost(start, end.2);
    for corruption in &scan.corruptions {
        if (corruption.file, corruption.position) < (end.0, end.1) {
            let (path, position, bytes) = (corruption.path.display(), corruption.position, corruption.bytes);
            found.faults.push(format!(
                "{path} is corrupt at byte {position}: {bytes} bytes are not a valid batch for that position"
            ));
        }
    }
    if found.faults.is_empty() && !found.lost.is_empty() {
        found.faults.push(format!("{}: segments are missing", dir.display()));
    }
    found.indexes = bad_indexes(disk, &dir)?;
    Ok(found)
}

/// Finds indexes with entries that do not point to a batch. Indexes are only caches and are rebuilt at startup.
fn bad_indexes(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, LogStoreError> {
    let mut bad = Vec::new();
    let entries = match disk.list(dir).map_err(LogStoreError::io("list", dir)) {
        Err(error) if is_missing(&error) => return Ok(bad),
        listed => listed?,
    };
    for entry in entries {
        let name = entry.name.to_string_lossy();
        let Some((base, extension @ ("index" | "timeindex"))) = parse_name(&name) else { continue };
        let path = dir.join(&entry.name);
        let log = dir.join(format!("{base:020}.log"));
        let read = |path: &Path| disk.open(path, Access::Read).and_then(|file| file.read_all());
        let bytes = read(&path).map_err(LogStoreError::io("read", &path))?;
        let Ok(log) = disk.open(&log, Access::Read) else { continue };
        let is_good = match extension {
            "index" => {
                let (entries, rest) = offset_entries(&bytes, base);
                rest == 0
                    && entries.iter().all(|(offset, position)| {
                        let mut head = [0; HEADER_BYTES];
                        log.read_exact_at(&mut head, u64::from(*position)).is_ok()
                            && BatchHeader::parse(&head).is_ok_and(|header| {
                                (header.base_offset..=header.last_offset()).contains(offset)
                            })
                    })
            }
            _ => {
                let (entries, rest) = time_entries(&bytes, base);
                rest == 0 && entries.is_sorted() && entries.iter().all(|(_, offset)| *offset >= base)
            }
        };
        if !is_good {
            bad.push(path);
        }
    }
    Ok(bad)
}

/// Repairs the data directory so that a node can start and serve all surviving batches. Files that are changed or
/// unusable are preserved in a backup directory. Returns the path of that backup directory.
///
/// # Errors
/// [`LogStoreError::Rejected`] if the directory is in use, is not a data directory, or belongs to a cluster node that
/// cannot start; [`LogStoreError::Io`]. The repair can be run again.
pub fn repair(target: &RepairTarget<'_>) -> Result<PathBuf, LogStoreError> {
    let (disk, data) = (&*target.disk, &*target.data);
    let identity = target.identity()?;
    own_wal_dir(disk, &target.wal_path(), identity.directory_id)?;
    let mut directory = target.open()?;
    let pool = target.pool();
    let backup_dir = create_backup_dir(disk, data)?;
    let (states, position, salt) = match recovery::recover(&pool, &mut directory, target.options(&mut |_| {}))
    {
        Ok(recovered) => {
            for segment in &recovered.dirty {
                segment.sync()?;
            }
            // The rest of `recovered` is dropped here. That closes the logs before the repair changes their files.
            (recovered.states, Some(recovered.wal.position()), recovered.wal.salt())
        }
        Err(error @ LogStoreError::Io { .. }) => return Err(error),
        Err(_) => {
            let checkpoint = Checkpoint::load(disk, data).ok().flatten();
            (checkpoint.map(|checkpoint| checkpoint.groups).unwrap_or_default(), None, target.salt)
        }
    };
    let mut repaired = GroupStates::default();
    // Find the metadata replica by topic ID rather than by replica ID. If a cluster has shrunk to one node, that node's
    // metadata replica may have any replica ID.
    let metadata =
        states.iter().find(|state| state.topic_id == target.metadata.topic_id).unwrap_or(&target.metadata);
    let named_in = |metadata: &GroupState, is_in_cluster| {
        let dir = data.join(metadata.directory());
        let log = Log::open(&pool, &dir, metadata, None, LogConfig::default(), target.now_ms)?;
        (target.replicas)(&log, is_in_cluster)
    };
    if target.is_in_cluster(&states)? {
        let position = position.ok_or_else(|| LogStoreError::Rejected(REPLACE_NODE.to_owned()))?;
        let named = match named_in(metadata, true) {
            // A node that was catching up has no complete metadata.
            Err(LogStoreError::Rejected(_)) => Vec::new(),
            named => named?,
        };
        let named: HashMap<_, _> = named.iter().map(|it| (it.state.replica, it)).collect();
        for state in states.iter() {
            repaired.insert(if target.is_only_replica(state) {
                rebuild(target, &backup_dir, state, named.get(&state.replica).copied())?
            } else {
                state.clone()
            });
        }
        return finish_repair(
            target,
            Checkpoint { salt, position, groups: repaired, corrupt: Vec::new() },
            backup_dir,
        );
    }
    let metadata_replica = metadata.replica;
    repaired.insert(rebuild(target, &backup_dir, metadata, None)?);
    let metadata = repaired.get(metadata_replica).unwrap_or(metadata);
    let mut named = named_in(metadata, false)?;
    let orphaned_replicas = orphaned_replicas(target, &states, &named);
    if !orphaned_replicas.is_empty() {
        let metadata = metadata.clone();
        append_topic_records(target, &metadata, &orphaned_replicas)?;
        repaired.insert(rebuild(target, &backup_dir, &metadata, None)?);
        named.extend(orphaned_replicas.into_iter().map(|state| NamedReplica { state, keeps_start: false }));
    }
    // The checkpoint may be older than the metadata log. It can lack replicas that were created later, and list
    // replicas that have since been replaced.
    let still_there: HashMap<_, _> = named.iter().map(|it| (it.state.replica, it)).collect();
    let unknown = named.iter().filter(|it| states.get(it.state.replica).is_none());
    let known = states.iter().filter(|state| position.is_some() || still_there.contains_key(&state.replica));
    for state in known.filter(|state| state.replica != metadata_replica) {
        let named = still_there.get(&state.replica).copied();
        repaired.insert(rebuild(target, &backup_dir, state, named)?);
    }
    for named in
        unknown.filter(|it| is_directory_of(disk, &data.join(it.state.directory()), it.state.topic_id))
    {
        repaired.insert(rebuild(target, &backup_dir, &named.state, Some(named))?);
    }
    let position = match position {
        Some(position) => position,
        None => create_empty_wal(target, &backup_dir)?,
    };
    finish_repair(target, Checkpoint { salt, position, groups: repaired, corrupt: Vec::new() }, backup_dir)
}

fn finish_repair(
    target: &RepairTarget<'_>,
    checkpoint: Checkpoint,
    backup_dir: PathBuf,
) -> Result<PathBuf, LogStoreError> {
    let (disk, data) = (&*target.disk, &*target.data);
    checkpoint.write(disk, data)?;
    disk.sync_dir(data).map_err(LogStoreError::io("sync", data))?;
    Ok(backup_dir)
}

/// Finds replicas whose topics have lost their records in the metadata log. Those records must be recreated. Otherwise
/// the next startup would treat the topics as deleted and remove the replicas.
fn orphaned_replicas(
    target: &RepairTarget<'_>,
    states: &GroupStates,
    named: &[NamedReplica],
) -> Vec<GroupState> {
    let known: HashSet<_> = named.iter().map(|it| it.state.replica).collect();
    let names: HashSet<_> = named.iter().map(|it| it.state.topic.as_str()).collect();
    let unknown = || {
        states.iter().filter(|state| {
            state.topic_id != target.metadata.topic_id
                && !known.contains(&state.replica)
                && !names.contains(state.topic.as_str())
        })
    };
    let exists = |state: &&GroupState| {
        is_directory_of(&*target.disk, &target.data.join(state.directory()), state.topic_id)
    };
    let topics: HashSet<_> = unknown().filter(exists).map(|state| state.topic_id).collect();
    unknown().filter(|state| topics.contains(&state.topic_id)).cloned().collect()
}

/// Appends records for these replicas' topics to the metadata log.
fn append_topic_records(
    target: &RepairTarget<'_>,
    metadata: &GroupState,
    replicas: &[GroupState],
) -> Result<(), LogStoreError> {
    let offset = metadata.end.next_offset;
    let term = metadata.terms.last().map_or(0, |row| row.term);
    let mut batch = (target.rebuild_topic_records)(replicas);
    batch.set_base_offset(offset);
    batch.set_leader_epoch(i32::try_from(term).unwrap_or(i32::MAX));
    let path = target.data.join(metadata.directory()).join(format!("{offset:020}.log"));
    write_file_atomically(&*target.disk, &path, &batch.to_bytes()).map_err(LogStoreError::io("write", &path))
}

/// Repairs the files of a replica, and returns the state that matches them.
fn rebuild(
    target: &RepairTarget<'_>,
    backup_dir: &Path,
    state: &GroupState,
    named: Option<&NamedReplica>,
) -> Result<GroupState, LogStoreError> {
    let disk = &*target.disk;
    restore_rescued(target, backup_dir, state)?;
    let dir = target.data.join(state.directory());
    let scan = SegmentScan::read(disk, &dir)?;
    if scan.matches_state(state) {
        return Ok(state.clone());
    }
    let backup_dir = backup_dir.join(state.directory());
    disk.create_dir(&backup_dir).map_err(LogStoreError::io("make", &backup_dir))?;
    let end = state.end.next_offset;
    let start = named.is_some_and(|it| it.keeps_start).then(|| state.local_start());
    let epoch = state.end.last.map_or(0, |last| i32::try_from(last.term).unwrap_or(i32::MAX));
    let repaired = scan.rebuild(disk, &dir, &backup_dir, Bounds { start, end, epoch })?;
    let named = named.map_or(state, |it| &it.state);
    let floor = repaired.floor(state);
    Ok(repaired.state(state, (target.snapshot)(state, named, floor, repaired.start)))
}

/// Restores the batches that recovery saved in the replica's `.rescued` file. Each batch is written to its recorded
/// position in its segment. If the segment ends before that position, the write leaves a hole. Afterwards the
/// `.rescued` file is moved aside.
fn restore_rescued(
    target: &RepairTarget<'_>,
    backup_dir: &Path,
    state: &GroupState,
) -> Result<(), LogStoreError> {
    let disk = &*target.disk;
    let path = spill::path(&target.data, state.replica);
    if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(());
    }
    let dir = target.data.join(state.directory());
    disk.create_dir(&dir).map_err(LogStoreError::io("make", &dir))?;
    let mut segments = HashMap::new();
    // A corrupt rescue file is ignored but preserved.
    for record in spill::read(disk, &path).unwrap_or_default() {
        let WalRecord::Batch { segment, position, batch, .. } = record else { continue };
        let log = dir.join(format!("{segment:020}.log"));
        let file = match segments.entry(segment) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(closed) => {
                // Remove the `.raft` file first, so that startup does not treat the segment as complete if the repair
                // is interrupted.
                remove_file(disk, &log.with_extension("raft"))?;
                closed.insert(disk.open(&log, Access::Write).map_err(LogStoreError::io("open", &log))?)
            }
        };
        let slices = [IoSlice::new(&batch.head), IoSlice::new(&batch.records)];
        file.write_all_at(&slices, position).map_err(LogStoreError::io("write", &log))?;
    }
    for segment in segments.values() {
        segment.sync().map_err(LogStoreError::io("sync", &dir))?;
    }
    disk.sync_dir(&dir).map_err(LogStoreError::io("sync", &dir))?;
    let kept = backup_dir.join(path.file_name().unwrap_or_default());
    disk.rename(&path, &kept).map_err(LogStoreError::io("rename", &path))
}

/// Makes a new folder for the files that this repair moves aside.
fn create_backup_dir(disk: &dyn Disk, data: &Path) -> Result<PathBuf, LogStoreError> {
    let corrupt = data.join(DAMAGED);
    disk.create_dir(&corrupt).map_err(LogStoreError::io("make", &corrupt))?;
    let mut number = 1;
    loop {
        let backup_dir = corrupt.join(number.to_string());
        if !disk.exists(&backup_dir).map_err(LogStoreError::io("look for", &backup_dir))? {
            disk.create_dir(&backup_dir).map_err(LogStoreError::io("make", &backup_dir))?;
            return Ok(backup_dir);
        }
        number += 1;
    }
}

/// Creates an empty WAL. The old WAL files are preserved under new names.
fn create_empty_wal(target: &RepairTarget<'_>, backup_dir: &Path) -> Result<WalPosition, LogStoreError> {
    let (disk, dir) = (&*target.disk, target.wal_path());
    let mut next = 0;
    for entry in disk.list(&dir).map_err(LogStoreError::io("list", &dir))? {
        let Some(number) = file_number(&entry.name).filter(|_| !entry.is_dir) else { continue };
        next = next.max(number + 1);
        // Rename within the WAL directory, because the backup directory may be on another file system.
        let (from, to) = (dir.join(&entry.name), dir.join(format!("{number}.wal.damaged")));
        disk.rename(&from, &to).map_err(LogStoreError::io("rename", &from))?;
    }
    let note = target.data.join(LAST_ROUND);
    if disk.exists(&note).map_err(LogStoreError::io("look for", &note))? {
        disk.rename(&note, &backup_dir.join(LAST_ROUND)).map_err(LogStoreError::io("rename", &note))?;
    }
    let options = WalOptions::new(dir, target.wal_file_bytes()?, 0);
    NewWalFile::new(&options, next).make(disk, &|| true)?;
    Ok(WalPosition { round: 0, file: next, position: 0 })
}

impl RepairTarget<'_> {
    fn is_only_replica(&self, state: &GroupState) -> bool {
        (self.members)(state) == BTreeSet::from([state.replica])
    }

    fn is_in_cluster(&self, states: &GroupStates) -> Result<bool, LogStoreError> {
        if states.iter().any(|state| !(self.members)(state).is_empty()) {
            return Ok(states
                .iter()
                .any(|state| (self.members)(state).iter().any(|it| *it != state.replica)));
        }
        // Without a checkpoint, this file is the only evidence that the node has had peers.
        let peer_progress = self.data.join(PEER_PROGRESS_FILE);
        self.disk.exists(&peer_progress).map_err(LogStoreError::io("look for", &peer_progress))
    }

    fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data.join("wal"))
    }

    fn pool(&self) -> Arc<SegmentPool> {
        SegmentPool::new(Arc::clone(&self.disk), crate::segment::PoolLimits::default())
    }

    fn identity(&self) -> Result<crate::data_directory::Meta, LogStoreError> {
        identity(&*self.disk, &self.data)?.ok_or_else(|| {
            LogStoreError::Rejected(format!(
                "{} is not a data directory: it has no {META}. Restore that file from a backup if this was one",
                self.data.display()
            ))
        })
    }

    fn open(&self) -> Result<DataDirectory, LogStoreError> {
        let meta = self.identity()?;
        let opener = Opener {
            node_id: meta.node_id,
            new_cluster_id: meta.cluster_id,
            new_directory_id: meta.directory_id,
            wal_dir: self.wal_dir.clone(),
        };
        DataDirectory::open(Arc::clone(&self.disk), &self.data, &opener)
    }

    /// Returns `Ok(error)` if `error` should be reported as the reason why the node cannot start. Returns `Err` if the
    /// directory is not a data directory, or if it is in use.
    fn unless_in_use(&self, error: LogStoreError) -> Result<LogStoreError, LogStoreError> {
        self.identity()?;
        match self.disk.lock(&self.data.join(LOCK)) {
            Ok(_) => Ok(error),
            Err(_) => Err(error),
        }
    }

    /// The size of the write-ahead log's existing files.
    fn wal_file_bytes(&self) -> Result<u64, LogStoreError> {
        let dir = self.wal_path();
        let mut sizes = Vec::new();
        for entry in self.disk.list(&dir).map_err(LogStoreError::io("list", &dir))? {
            if entry.name.to_string_lossy().contains(".wal") {
                let path = dir.join(&entry.name);
                let file = self.disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
                sizes.push(file.len().map_err(LogStoreError::io("measure", &path))?);
            }
        }
        Ok(sizes.into_iter().max().filter(|bytes| *bytes > 0).unwrap_or(FILE_BYTES))
    }

    fn options<'a>(&self, progress: &'a mut dyn FnMut(recovery::Progress)) -> RecoveryOptions<'a> {
        RecoveryOptions {
            wal_file_bytes: self.wal_file_bytes().unwrap_or(FILE_BYTES),
            salt: self.salt,
            now_ms: self.now_ms,
            config: &|_| LogConfig::default(),
            progress,
            required: None,
            mutation: Mutation::None,
        }
    }
}
