//! Checks and repairs the data directory of a stopped node.
//!
//! ```text
//!   examine   read-only: dry-runs recovery and checks every batch, index and file name
//!   repair    runs recovery as at startup; if that fails, derives the log ends from the segment files
//!             -> rebuilds each corrupt log from its intact batches (`salvage`)
//!             -> writes a checkpoint of the repaired logs
//! ```
//! Nothing is deleted: files that the repair changed or could not use are kept in `<data>/damaged`. The
//! checkpoint is written last, so an interrupted repair can be rerun.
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
    inspect::{OffsetIndexEntry, offset_entries, time_entries},
    salvage::{Bounds, Corruption, SegmentScan, log_name},
};
use crate::{
    BatchHeader, GroupState, GroupStates, LeaderEpoch, Log, LogId, LogStoreError, RecordBatch, ReplicaId,
    SegmentPool,
    batch::HEADER_BYTES,
    config::LogConfig,
    data_directory::{
        DataDirectory, LOCK, META, Opener, PEER_PROGRESS_FILE, RECOVERING, REJOINING, RESTORING, SUPERSEDED,
        TAKEN_OVER, identity, own_wal_dir,
    },
    disk::{Access, Disk, DiskFile, write_file_atomically},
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

        let mut corrupt = self.partitions.iter().filter(|partition| !partition.faults.is_empty());
        let is_metadata_corrupt = corrupt.clone().any(|partition| partition.is_metadata);
        if self.rejected.is_some() || is_metadata_corrupt {
            Some(REPLACE_NODE)
        } else if corrupt.all(|partition| partition.is_replicated) {
            Some(START_NODE)
        } else {
            None
        }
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
    let disk = &*target.disk;
    let mut expected = DurableState::default();

    // Keep the directory locked, so that the node cannot start during the check.
    let (_directory, rejected) = match target.open() {
        Ok(directory) => {
            let rejected = match expected.read(target) {
                Ok(()) => expected.dry_run_recovery(target, &directory),
                Err(error) => Some(error),
            };
            (Some(directory), rejected)
        }
        Err(error) => {
            let error = target.unless_in_use(error)?;
            expected.states = target.checkpointed_states();
            (None, Some(error))
        }
    };
    let mut found = Found {
        rejected: rejected.map(|error| error.to_string()),
        is_in_cluster: target.is_in_cluster(&expected.states)?,
        ..Found::default()
    };

    for state in expected.states.iter() {
        let first_in_wal = expected.first_in_wal.get(&state.replica).copied();
        let mut partition = examine_partition(disk, &target.data, state, first_in_wal)?;
        partition.is_replicated = found.is_in_cluster && !target.is_only_replica(state);
        partition.is_metadata = state.topic_id == target.metadata.topic_id;

        if partition.faults.is_empty()
            && let Some(reason) = expected.broken.remove(&state.replica)
        {
            partition.faults.push(reason);
        }
        found.partitions.push(partition);
    }

    found.unknown = unknown_files(disk, &target.data, &found)?;
    Ok(found)
}

/// Lists what does not belong to Alluvium in the data directory, and in the directories of the `found` partitions.
fn unknown_files(disk: &dyn Disk, data: &Path, found: &Found) -> Result<Vec<PathBuf>, LogStoreError> {
    let partition_dirs: HashSet<&PathBuf> = found.partitions.iter().map(|partition| &partition.dir).collect();

    let mut unknown = Vec::new();
    for entry in disk.list(data).map_err(LogStoreError::io("list", data))? {
        let path = data.join(&entry.name);
        if partition_dirs.contains(&path) {
            for file in disk.list(&path).map_err(LogStoreError::io("list", &path))? {
                if file.is_dir || !is_partition_file(&file.name.to_string_lossy()) {
                    unknown.push(path.join(&file.name));
                }
            }
            continue;
        }

        // If recovery fails, partitions created since the checkpoint are not known, so do not report their directories
        // as unknown files.
        let name = entry.name.to_string_lossy();
        let may_be_new_partition = found.rejected.is_some() && is_partition_name(&name);
        if !is_ours(&name) && !may_be_new_partition {
            unknown.push(path);
        }
    }
    Ok(unknown)
}

/// Whether `name` is a data directory entry that Alluvium creates, other than a partition directory.
fn is_ours(name: &str) -> bool {
    const NAMES: [&str; 19] = [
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
        crate::data_directory::ISSUER_KEYS,
        crate::data_directory::LAST_ADMIN_PASSWORD,
        crate::data_directory::REACHED_ADDRESSES,
        crate::data_directory::SCRUB_PROGRESS,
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
    first_in_wal: HashMap<ReplicaId, BatchLocation>,
    /// Why recovery would not serve a replica.
    broken: HashMap<ReplicaId, String>,
}

/// Where a batch begins. Locations compare in log order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BatchLocation {
    /// Base offset of the segment.
    segment: i64,
    position: u64,
    /// Base offset of the batch.
    offset: i64,
}

impl DurableState {
    /// Loads the checkpoint and applies the WAL to it. After an error, `self` has what was read until then.
    fn read(&mut self, target: &RepairTarget<'_>) -> Result<(), LogStoreError> {
        let disk = &*target.disk;
        let Some(checkpoint) = Checkpoint::load(disk, &target.data)? else {
            let path = target.data.join(CHECKPOINT);
            return Err(LogStoreError::Rejected(format!("{} and its copy are missing", path.display())));
        };
        self.states = checkpoint.groups;
        let mut rounds =
            WalReader::open(disk, &target.wal_path(), checkpoint.salt, checkpoint.position, Mutation::None)?;

        // Batches that recovery has saved in a `.rescued` file count like those in the WAL.
        for state in self.states.iter() {
            let rescued = spill::read(disk, &spill::path(&target.data, state.replica)).unwrap_or_default();
            if let Some(WalRecord::Batch { segment, position, batch, .. }) = rescued.first() {
                let location =
                    BatchLocation { segment: *segment, position: *position, offset: batch.base_offset() };
                self.first_in_wal.insert(state.replica, location);
            }
        }

        let corrupt: HashSet<_> = checkpoint.corrupt.iter().map(|group| group.replica).collect();
        while let Some(round) = rounds.next_round()? {
            for record in round.records() {
                let (record, batch_data) = record?;
                if corrupt.contains(&record.replica()) {
                    continue;
                }

                if let WalRecord::Placed { replica, segment, position, head, .. } = &record
                    && batch_data.is_some()
                {
                    let offset = BatchHeader::decode(head).base_offset;
                    let location = BatchLocation { segment: *segment, position: *position, offset };
                    let first = self.first_in_wal.entry(*replica).or_insert(location);
                    *first = location.min(*first);
                }
                self.states.fold(&record)?;
            }
        }

        if let Some(replica) = corrupt.iter().min() {
            return Err(LogStoreError::Rejected(format!(
                "the checkpoint and its copy are both corrupt in the state of {} partitions (replica {replica})",
                corrupt.len()
            )));
        }
        Ok(())
    }

    /// Notes the replicas that recovery would not serve. Returns the error that would prevent startup, if any.
    fn dry_run_recovery(
        &mut self,
        target: &RepairTarget<'_>,
        directory: &DataDirectory,
    ) -> Option<LogStoreError> {
        match recovery::examine(&target.pool(), directory, target.options(&mut |_| {})) {
            Ok(examination) => {
                for (state, reason) in examination.groups {
                    if let Some(reason) = reason {
                        self.broken.insert(state.replica, reason.to_string());
                    }
                }
                examination.rejected
            }
            Err(error) => Some(error),
        }
    }
}

/// Checks one partition's files. The batch at `first_in_wal` and later ones need not be intact in the segments.
fn examine_partition(
    disk: &dyn Disk,
    data: &Path,
    state: &GroupState,
    first_in_wal: Option<BatchLocation>,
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

    let log_end = BatchLocation {
        segment: state.end.segment,
        position: state.end.position,
        offset: state.end.next_offset,
    };
    let checked_end = first_in_wal.map_or(log_end, |first| first.min(log_end));
    found.lost = scan.lost(state.local_start(), checked_end.offset);

    for Corruption { file, path, position, bytes } in &scan.corruptions {
        if (*file, *position) < (checked_end.segment, checked_end.position) {
            found.faults.push(format!(
                "{} is corrupt at byte {position}: {bytes} bytes are not a valid batch for that position",
                path.display()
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
    let entries = match disk.list(dir).map_err(LogStoreError::io("list", dir)) {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        listed => listed?,
    };

    let mut bad = Vec::new();
    for entry in entries {
        let name = entry.name.to_string_lossy();
        let Some((base, extension @ ("index" | "timeindex"))) = parse_name(&name) else { continue };

        let path = dir.join(&entry.name);
        let index = disk
            .open(&path, Access::Read)
            .and_then(|file| file.read_all())
            .map_err(LogStoreError::io("read", &path))?;
        let Ok(log) = disk.open(&dir.join(log_name(base)), Access::Read) else { continue };

        let is_valid = match extension {
            "index" => is_offset_index_valid(&index, base, &*log),
            _ => is_time_index_valid(&index, base),
        };
        if !is_valid {
            bad.push(path);
        }
    }
    Ok(bad)
}

/// Whether each entry points to the batch in `log` that contains the entry's offset.
fn is_offset_index_valid(index: &[u8], base_offset: i64, log: &dyn DiskFile) -> bool {
    let points_to_its_batch = |&OffsetIndexEntry { offset, position }: &OffsetIndexEntry| {
        let mut head = [0; HEADER_BYTES];
        if log.read_exact_at(&mut head, u64::from(position)).is_err() {
            return false;
        }
        BatchHeader::parse(&head)
            .is_ok_and(|header| (header.base_offset..=header.last_offset()).contains(&offset))
    };

    let (entries, trailing_bytes) = offset_entries(index, base_offset);
    trailing_bytes == 0 && entries.iter().all(points_to_its_batch)
}

fn is_time_index_valid(index: &[u8], base_offset: i64) -> bool {
    let (entries, trailing_bytes) = time_entries(index, base_offset);
    trailing_bytes == 0 && entries.is_sorted() && entries.iter().all(|entry| entry.offset >= base_offset)
}

/// Repairs the data directory so that a node can start and serve all surviving batches. Files that are changed or
/// unusable are preserved in a backup directory. Returns the path of that backup directory.
///
/// # Errors
/// [`LogStoreError::Rejected`] if the directory is in use, is not a data directory, or belongs to a cluster node that
/// cannot start; [`LogStoreError::Io`]. The repair can be run again.
pub fn repair(target: &RepairTarget<'_>) -> Result<PathBuf, LogStoreError> {
    let disk = &*target.disk;
    let data = &*target.data;
    let identity = target.identity()?;
    own_wal_dir(disk, &target.wal_path(), identity.directory_id)?;
    let mut directory = target.open()?;
    let pool = target.pool();
    let backup_dir = create_backup_dir(disk, data)?;

    let before = try_recovery(target, &pool, &mut directory)?;

    let (groups, position) = if target.is_in_cluster(&before.states)? {
        let position = before.wal_position.ok_or_else(|| LogStoreError::Rejected(REPLACE_NODE.to_owned()))?;
        (repair_cluster_node(target, &pool, &backup_dir, &before.states)?, position)
    } else {
        let groups = repair_single_node(target, &pool, &backup_dir, &before)?;
        let position = match before.wal_position {
            Some(position) => position,
            None => create_empty_wal(target, &backup_dir)?,
        };
        (groups, position)
    };

    let checkpoint = Checkpoint { salt: before.salt, position, groups, corrupt: Vec::new() };
    checkpoint.write(disk, data)?;
    disk.sync_dir(data).map_err(LogStoreError::io("sync", data))?;
    Ok(backup_dir)
}

/// What a repair starts from.
struct StateBeforeRepair {
    /// The recovered states, or those of the checkpoint if recovery failed.
    states: GroupStates,
    /// Where the WAL continues; `None` if recovery failed.
    wal_position: Option<WalPosition>,
    salt: u64,
}

/// Runs recovery as at startup. Only an I/O error ends the repair; other failures fall back to the checkpoint.
fn try_recovery(
    target: &RepairTarget<'_>,
    pool: &Arc<SegmentPool>,
    directory: &mut DataDirectory,
) -> Result<StateBeforeRepair, LogStoreError> {
    match recovery::recover(pool, directory, target.options(&mut |_| {})) {
        Ok(recovered) => {
            for segment in &recovered.dirty {
                segment.sync()?;
            }

            // The rest of `recovered` is dropped here. That closes the logs before the repair changes their files.
            Ok(StateBeforeRepair {
                states: recovered.states,
                wal_position: Some(recovered.wal.position()),
                salt: recovered.wal.salt(),
            })
        }
        Err(error @ LogStoreError::Io { .. }) => Err(error),
        Err(_) => Ok(StateBeforeRepair {
            states: target.checkpointed_states(),
            wal_position: None,
            salt: target.salt,
        }),
    }
}

/// Repairs the partitions that have no other replica. Returns the states of all replicas.
fn repair_cluster_node(
    target: &RepairTarget<'_>,
    pool: &Arc<SegmentPool>,
    backup_dir: &Path,
    states: &GroupStates,
) -> Result<GroupStates, LogStoreError> {
    let named = match target.named_replicas(pool, target.metadata_state(states), true) {
        // A node that was catching up has no complete metadata.
        Err(LogStoreError::Rejected(_)) => Vec::new(),
        named => named?,
    };
    let named_by_id = by_replica_id(&named);

    let mut repaired = GroupStates::default();
    for state in states.iter() {
        if target.is_only_replica(state) {
            let named = named_by_id.get(&state.replica).copied();
            repaired.insert(rebuild(target, backup_dir, state, named)?);
        } else {
            repaired.insert(state.clone());
        }
    }
    Ok(repaired)
}

/// Repairs the metadata log, which lists the other replicas, and then those. Returns the states of all replicas.
fn repair_single_node(
    target: &RepairTarget<'_>,
    pool: &Arc<SegmentPool>,
    backup_dir: &Path,
    before: &StateBeforeRepair,
) -> Result<GroupStates, LogStoreError> {
    let states = &before.states;
    let mut repaired = GroupStates::default();

    let metadata = rebuild(target, backup_dir, target.metadata_state(states), None)?;
    let mut named = target.named_replicas(pool, &metadata, false)?;
    repaired.insert(metadata.clone());

    let orphans = orphaned_replicas(target, states, &named);
    if !orphans.is_empty() {
        append_topic_records(target, &metadata, &orphans)?;
        repaired.insert(rebuild(target, backup_dir, &metadata, None)?);
        named.extend(orphans.into_iter().map(|state| NamedReplica { state, keeps_start: false }));
    }

    // The checkpoint may be older than the metadata log. It can list replicas that have since been replaced.
    let is_recovered = before.wal_position.is_some();
    let named_by_id = by_replica_id(&named);
    for state in states.iter() {
        let named = named_by_id.get(&state.replica).copied();
        let is_current = is_recovered || named.is_some();
        if is_current && state.replica != metadata.replica {
            repaired.insert(rebuild(target, backup_dir, state, named)?);
        }
    }

    // It can also lack replicas that were created later.
    for replica in &named {
        if states.get(replica.state.replica).is_none() && target.has_directory_of(&replica.state) {
            repaired.insert(rebuild(target, backup_dir, &replica.state, Some(replica))?);
        }
    }
    Ok(repaired)
}

fn by_replica_id(replicas: &[NamedReplica]) -> HashMap<ReplicaId, &NamedReplica> {
    replicas.iter().map(|named| (named.state.replica, named)).collect()
}

/// Finds replicas whose topics have lost their records in the metadata log. Those records must be recreated. Otherwise
/// the next startup would treat the topics as deleted and remove the replicas.
fn orphaned_replicas(
    target: &RepairTarget<'_>,
    states: &GroupStates,
    named: &[NamedReplica],
) -> Vec<GroupState> {
    let named_replicas: HashSet<_> = named.iter().map(|named| named.state.replica).collect();
    let named_topics: HashSet<_> = named.iter().map(|named| named.state.topic.as_str()).collect();
    let unnamed = states.iter().filter(|state| {
        state.topic_id != target.metadata.topic_id
            && !named_replicas.contains(&state.replica)
            && !named_topics.contains(state.topic.as_str())
    });
    let unnamed: Vec<&GroupState> = unnamed.collect();

    // One surviving directory brings back all of its topic's replicas.
    let surviving_topics: HashSet<_> =
        unnamed.iter().filter(|state| target.has_directory_of(state)).map(|state| state.topic_id).collect();
    unnamed.into_iter().filter(|state| surviving_topics.contains(&state.topic_id)).cloned().collect()
}

/// Appends records for these replicas' topics to the metadata log.
fn append_topic_records(
    target: &RepairTarget<'_>,
    metadata: &GroupState,
    replicas: &[GroupState],
) -> Result<(), LogStoreError> {
    let offset = metadata.end.next_offset;
    let term = metadata.terms.last().map_or(0, |term_start| term_start.term);

    let mut batch = (target.rebuild_topic_records)(replicas);
    batch.set_base_offset(offset);
    batch.set_leader_epoch(LeaderEpoch::of_term(term));

    let path = target.data.join(metadata.directory()).join(log_name(offset));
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

    let keeps_start = named.is_some_and(|named| named.keeps_start);
    let bounds = Bounds {
        start: keeps_start.then(|| state.local_start()),
        end: state.end.next_offset,
        epoch: state.end.last.map_or(LeaderEpoch::ZERO, |last| LeaderEpoch::of_term(last.term)),
    };
    let repaired = scan.rebuild(disk, &dir, &backup_dir, bounds)?;

    let named_state = named.map_or(state, |named| &named.state);
    let snapshot = (target.snapshot)(state, named_state, repaired.floor(state), repaired.start);
    Ok(repaired.state(state, snapshot))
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
        let log = dir.join(log_name(segment));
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

/// A folder or a WAL file that a repair has moved aside, if there is any.
pub fn kept_by_repair(disk: &dyn Disk, data: &Path, wal: &Path) -> Result<Option<PathBuf>, LogStoreError> {
    let paths_in = |dir: &Path| match disk.list(dir) {
        Ok(entries) => Ok(entries.into_iter().map(|entry| dir.join(entry.name)).collect()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(LogStoreError::io("list", dir)(error)),
    };
    for backup in paths_in(&data.join(DAMAGED))? {
        if !paths_in(&backup)?.is_empty() {
            return Ok(Some(backup));
        }
    }
    Ok(paths_in(wal)?.into_iter().find(|path| path.extension() == Some(DAMAGED.as_ref())))
}

/// Makes a new folder for the files that this repair moves aside.
fn create_backup_dir(disk: &dyn Disk, data: &Path) -> Result<PathBuf, LogStoreError> {
    let damaged = data.join(DAMAGED);
    disk.create_dir(&damaged).map_err(LogStoreError::io("make", &damaged))?;

    let mut number = 1;
    loop {
        let backup_dir = damaged.join(number.to_string());
        if !disk.exists(&backup_dir).map_err(LogStoreError::io("look for", &backup_dir))? {
            disk.create_dir(&backup_dir).map_err(LogStoreError::io("make", &backup_dir))?;
            return Ok(backup_dir);
        }
        number += 1;
    }
}

/// Creates an empty WAL. The old WAL files are preserved under new names.
fn create_empty_wal(target: &RepairTarget<'_>, backup_dir: &Path) -> Result<WalPosition, LogStoreError> {
    let disk = &*target.disk;
    let dir = target.wal_path();

    let mut next_file = 0;
    for entry in disk.list(&dir).map_err(LogStoreError::io("list", &dir))? {
        if entry.is_dir {
            continue;
        }
        let Some(number) = file_number(&entry.name) else { continue };
        next_file = next_file.max(number + 1);

        // Rename within the WAL directory, because the backup directory may be on another file system.
        let from = dir.join(&entry.name);
        let to = dir.join(format!("{number}.wal.damaged"));
        disk.rename(&from, &to).map_err(LogStoreError::io("rename", &from))?;
    }

    let last_round = target.data.join(LAST_ROUND);
    if disk.exists(&last_round).map_err(LogStoreError::io("look for", &last_round))? {
        disk.rename(&last_round, &backup_dir.join(LAST_ROUND))
            .map_err(LogStoreError::io("rename", &last_round))?;
    }

    let options = WalOptions::new(dir, target.wal_file_bytes()?, 0);
    NewWalFile::new(&options, next_file).make(disk, &|| true)?;
    Ok(WalPosition { round: 0, file: next_file, position: 0 })
}

impl RepairTarget<'_> {
    /// The replica states in the checkpoint; empty if it is missing or unreadable.
    fn checkpointed_states(&self) -> GroupStates {
        match Checkpoint::load(&*self.disk, &self.data) {
            Ok(Some(checkpoint)) => checkpoint.groups,
            Ok(None) | Err(_) => GroupStates::default(),
        }
    }

    /// The metadata replica among `states`, or else its initial state.
    fn metadata_state<'a>(&'a self, states: &'a GroupStates) -> &'a GroupState {
        // Find it by topic ID rather than by replica ID. If a cluster has shrunk to one node, that node's metadata
        // replica may have any replica ID.
        states.iter().find(|state| state.topic_id == self.metadata.topic_id).unwrap_or(&self.metadata)
    }

    /// The replicas that the metadata log assigns to this node.
    fn named_replicas(
        &self,
        pool: &Arc<SegmentPool>,
        metadata: &GroupState,
        is_in_cluster: bool,
    ) -> Result<Vec<NamedReplica>, LogStoreError> {
        let dir = self.data.join(metadata.directory());
        let log = Log::open(pool, &dir, metadata, None, LogConfig::default(), self.now_ms)?;
        (self.replicas)(&log, is_in_cluster)
    }

    fn has_directory_of(&self, state: &GroupState) -> bool {
        is_directory_of(&*self.disk, &self.data.join(state.directory()), state.topic_id)
    }

    fn is_only_replica(&self, state: &GroupState) -> bool {
        (self.members)(state) == BTreeSet::from([state.replica])
    }

    fn is_in_cluster(&self, states: &GroupStates) -> Result<bool, LogStoreError> {
        let knows_members = |state: &GroupState| !(self.members)(state).is_empty();
        let has_peer =
            |state: &GroupState| (self.members)(state).iter().any(|member| *member != state.replica);
        if states.iter().any(knows_members) {
            return Ok(states.iter().any(has_peer));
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

    /// The size of the largest existing WAL file, or the default size if all are missing or empty.
    fn wal_file_bytes(&self) -> Result<u64, LogStoreError> {
        let dir = self.wal_path();

        let mut largest = 0;
        for entry in self.disk.list(&dir).map_err(LogStoreError::io("list", &dir))? {
            if entry.name.to_string_lossy().contains(".wal") {
                let path = dir.join(&entry.name);
                let file = self.disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
                largest = largest.max(file.len().map_err(LogStoreError::io("measure", &path))?);
            }
        }

        Ok(if largest > 0 { largest } else { FILE_BYTES })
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
