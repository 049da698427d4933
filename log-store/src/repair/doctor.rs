//! Finds out what is wrong with the data directory of a stopped node, and repairs it as far as possible.
//!
//! ```text
//!   examine   what a start would find, every batch of every segment, every index, every name      changes nothing
//!   repair    recovery as in a start; if it refuses, the ends of the logs are taken from their files
//!             -> rebuilds each damaged log from its intact batches (`salvage`)
//!             -> writes a checkpoint of the repaired logs
//! ```
//! Nothing is deleted: files that the repair changed or could not use are in `<data>/damaged` afterwards. The checkpoint is
//! written last, so an interrupted repair can simply be run again.
//!
//! A repaired replica has renumbered entries and is its group's only voter. So on a node of a cluster only partitions without other replicas
//! are repaired; the cluster replaces the rest.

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
    salvage::Remains,
};
use crate::{
    BatchHeader, GroupState, GroupStates, Log, LogId, LogStoreError, RecordBatch, ReplicaId, SegmentPool,
    batch::HEADER_BYTES,
    config::LogConfig,
    data_directory::{
        DataDirectory, LOCK, META, Opener, PROMISES, RECOVERING, REJOINING, SUPERSEDED, identity, own_wal_dir,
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

/// Why a node of a cluster that cannot start is not repaired.
pub const REPLACE_NODE: &str = "this node belongs to a cluster, and repairing it could lose acknowledged records there. Move its data \
    directory aside, and start it with the same ID on a new directory";
/// Why its replicas are not.
pub const START_NODE: &str = "the corrupt partitions have replicas on other nodes, and repairing one replica could lose acknowledged \
    records. Start the node: the cluster replaces a corrupt replica of three or more by itself";

/// A stopped node's directory, and the knowledge about metadata and Raft that the crates above provide.
pub struct Patient<'a> {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The data directory.
    pub data: PathBuf,
    /// The write-ahead log's directory, where it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// A fresh random number.
    pub salt: u64,
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// The replica of the cluster's metadata, in its state at creation. Its log names all other replicas.
    pub metadata: GroupState,
    /// Reads the metadata's log and returns all replicas of this node, each in its state at creation.
    pub replicas: &'a dyn Fn(&Log) -> Result<Vec<GroupState>, LogStoreError>,
    /// The replicas of a replica's Raft group; none if that is unknown.
    pub members: &'a dyn Fn(&GroupState) -> BTreeSet<ReplicaId>,
    /// Makes metadata records for the topics of these replicas.
    pub topics_again: &'a dyn Fn(&[GroupState]) -> RecordBatch,
    /// Makes a snapshot for the only replica of a partition, as of an entry and the offset after it.
    pub snapshot: &'a dyn Fn(&GroupState, LogId, i64) -> Bytes,
}

/// What was found about a partition.
#[derive(Clone, Debug)]
pub struct PartitionFound {
    /// Its topic.
    pub topic: String,
    /// Its number.
    pub partition: i32,
    /// Its directory.
    pub dir: PathBuf,
    /// The first readable offset, and the offset after the last record.
    pub offsets: Range<i64>,
    /// Offsets of records that are lost.
    pub lost: Vec<Range<i64>>,
    /// What is wrong, in words; empty if nothing is.
    pub faults: Vec<String>,
    /// Damaged indexes, which the next start makes again.
    pub indexes: Vec<PathBuf>,
    /// Whether other nodes may have replicas of it.
    pub is_replicated: bool,
    /// Whether it holds the cluster's metadata.
    pub is_metadata: bool,
}

/// What was found in a data directory.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// Every partition.
    pub partitions: Vec<PartitionFound>,
    /// Why the node would not start.
    pub refused: Option<String>,
    /// Files and directories that do not belong to Alluvium.
    pub unknown: Vec<PathBuf>,
    /// Whether the node is one of several.
    pub is_in_cluster: bool,
}

impl Found {
    /// Whether a start would serve all records.
    pub fn is_whole(&self) -> bool {
        self.refused.is_none() && self.partitions.iter().all(|partition| partition.faults.is_empty())
    }

    /// Why nothing that is wrong may be repaired, and what to do instead.
    pub fn why_no_repair(&self) -> Option<&'static str> {
        if !self.is_in_cluster || self.is_whole() {
            return None;
        }
        let is_repairable = |it: &PartitionFound| !it.faults.is_empty() && !it.is_replicated;
        let is_corrupt_metadata = |it: &PartitionFound| !it.faults.is_empty() && it.is_metadata;
        if self.refused.is_some() || self.partitions.iter().any(is_corrupt_metadata) {
            return Some(REPLACE_NODE);
        }
        (!self.partitions.iter().any(is_repairable)).then_some(START_NODE)
    }
}

/// Checks every file, and changes nothing.
///
/// # Errors
/// The directory is no data directory, is in use, or cannot be read.
pub fn examine(patient: &Patient<'_>) -> Result<Found, LogStoreError> {
    let disk = &*patient.disk;
    let lock = patient.data.join(LOCK);
    let had_lock = disk.exists(&lock).map_err(LogStoreError::io("look for", &lock))?;
    let found = examine_locked(patient);
    if !had_lock {
        // Examining must leave no trace. The lock file may not exist if the directory was refused before it was locked.
        let _ = disk.remove_file(&lock);
    }
    found
}

fn examine_locked(patient: &Patient<'_>) -> Result<Found, LogStoreError> {
    let (disk, data) = (&*patient.disk, &*patient.data);
    let mut found = Found::default();
    let mut promised = Promised::default();
    // the lock keeps the node from starting meanwhile
    let (_directory, refused) = match patient.open() {
        Ok(directory) => {
            let refused = promised.read(patient).err();
            let refused = refused.or_else(|| promised.compare(patient, &directory));
            (Some(directory), refused)
        }
        Err(error) => {
            let error = patient.unless_in_use(error)?;
            let checkpoint = Checkpoint::load(disk, data).ok().flatten();
            promised.states = checkpoint.map(|checkpoint| checkpoint.groups).unwrap_or_default();
            (None, Some(error))
        }
    };
    found.refused = refused.map(|error| error.to_string());
    found.is_in_cluster = patient.is_in_cluster(&promised.states)?;
    for state in std::mem::take(&mut promised.states).iter() {
        let held = promised.held.get(&state.replica);
        let mut partition = examine_partition(disk, data, state, held)?;
        partition.is_replicated = found.is_in_cluster && !patient.is_only_replica(state);
        partition.is_metadata = state.topic_id == patient.metadata.topic_id;
        if partition.faults.is_empty() {
            partition.faults.extend(promised.broken.remove(&state.replica));
        }
        found.partitions.push(partition);
    }
    let known: HashSet<PathBuf> = found.partitions.iter().map(|partition| partition.dir.clone()).collect();
    for entry in disk.list(data).map_err(LogStoreError::io("list", data))? {
        let (path, name) = (data.join(&entry.name), entry.name.to_string_lossy());
        if known.contains(&path) {
            let files = disk.list(&path).map_err(LogStoreError::io("list", &path))?;
            let strange =
                files.iter().filter(|file| file.is_dir || !is_partition_file(&file.name.to_string_lossy()));
            found.unknown.extend(strange.map(|file| path.join(&file.name)));
        } else if is_ours(&name) || found.refused.is_some() && is_partition_name(&name) {
            // if recovery refuses, partitions created since the checkpoint are not known yet, so their directories are not
            // unknown files
        } else {
            found.unknown.push(path);
        }
    }
    Ok(found)
}

/// Whether this is one of Alluvium's own names in a data directory, other than a partition's.
fn is_ours(name: &str) -> bool {
    const NAMES: [&str; 13] = [
        META,
        LOCK,
        CHECKPOINT,
        CHECKPOINT_COPY,
        LAST_ROUND,
        PROMISES,
        RECOVERING,
        REJOINING,
        SUPERSEDED,
        UNCLAIMED,
        DAMAGED,
        "wal",
        "lost+found",
    ];
    NAMES.contains(&name) || name.ends_with(".tmp") || spill::replica_of(name).is_some()
}

/// What the checkpoint and the write-ahead log promise.
#[derive(Default)]
struct Promised {
    states: GroupStates,
    /// The first batch of each replica whose contents are in the write-ahead log. A start writes it, and all that follow,
    /// into the segments.
    held: HashMap<ReplicaId, Place>,
    /// Why recovery would not serve a replica.
    broken: HashMap<ReplicaId, String>,
}

/// Segment, byte in it, and offset of a batch.
type Place = (i64, u64, i64);

impl Promised {
    fn read(&mut self, patient: &Patient<'_>) -> Result<(), LogStoreError> {
        let Some(checkpoint) = Checkpoint::load(&*patient.disk, &patient.data)? else {
            let path = patient.data.join(CHECKPOINT);
            return Err(LogStoreError::Refused(format!("{} and its copy are missing", path.display())));
        };
        self.states = checkpoint.groups;
        let (salt, position) = (checkpoint.salt, checkpoint.position);
        let mut rounds =
            WalReader::open(&*patient.disk, &patient.wal_path(), salt, position, Mutation::None)?;
        for state in self.states.iter() {
            let records = spill::read(&*patient.disk, &spill::path(&patient.data, state.replica));
            if let Some(WalRecord::Batch { segment, position, batch, .. }) =
                records.unwrap_or_default().first()
            {
                self.held.insert(state.replica, (*segment, *position, batch.base_offset()));
            }
        }
        let damaged: HashSet<_> = checkpoint.damaged.iter().map(|group| group.replica).collect();
        while let Some(round) = rounds.next_round()? {
            for record in round.records() {
                let (record, held) = record?;
                if damaged.contains(&record.replica()) {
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
        match damaged.iter().min() {
            Some(replica) => Err(LogStoreError::Refused(format!(
                "the checkpoint and its copy are both damaged where they tell of {} partitions (replica {replica})",
                damaged.len()
            ))),
            None => Ok(()),
        }
    }

    /// Asks recovery what it would do; returns the reason why the node would not start.
    fn compare(&mut self, patient: &Patient<'_>, directory: &DataDirectory) -> Option<LogStoreError> {
        match recovery::examine(&patient.pool(), directory, patient.options(&mut |_| {})) {
            Ok(examination) => {
                let broken = examination.groups.into_iter();
                self.broken =
                    broken.filter_map(|(state, why)| Some((state.replica, why?.to_string()))).collect();
                examination.refused
            }
            Err(error) => Some(error),
        }
    }
}

/// `held`: the batches from this place on are in the write-ahead log, so a start does not need them in the segments.
fn examine_partition(
    disk: &dyn Disk,
    data: &Path,
    state: &GroupState,
    held: Option<&Place>,
) -> Result<PartitionFound, LogStoreError> {
    let dir = data.join(state.directory());
    let mut found = PartitionFound {
        topic: state.topic.clone(),
        partition: state.partition,
        dir: dir.clone(),
        offsets: state.log_start..state.end.next_offset,
        lost: Vec::new(),
        faults: Vec::new(),
        indexes: Vec::new(),
        is_replicated: false,
        is_metadata: false,
    };
    let remains = match Remains::read(disk, &dir) {
        Ok(remains) => remains,
        Err(error) => {
            found.faults.push(error.to_string());
            return Ok(found);
        }
    };
    let end = (state.end.segment, state.end.position, state.end.next_offset);
    let end = held.map_or(end, |held| end.min(*held));
    let start = state.log_start.max(state.floor.map_or(0, |(_, offset)| offset));
    found.lost = remains.lost(start, end.2);
    for damage in &remains.damages {
        if (damage.file, damage.position) < (end.0, end.1) {
            let (path, position, bytes) = (damage.path.display(), damage.position, damage.bytes);
            found.faults.push(format!(
                "{path} is damaged at byte {position}: {bytes} bytes are no batch in its place"
            ));
        }
    }
    if found.faults.is_empty() && !found.lost.is_empty() {
        found.faults.push(format!("{}: segments are missing", dir.display()));
    }
    found.indexes = bad_indexes(disk, &dir)?;
    Ok(found)
}

/// Indexes with an entry that does not lead to a batch. They are caches, which a start makes again.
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

/// Repairs the directory so that a node can start from it and serve all batches that are left. Returns the folder with the
/// files that were changed or are of no use.
///
/// # Errors
/// [`LogStoreError::Refused`] where the directory is in use, is no data directory, or is that of a cluster's node that cannot start;
/// [`LogStoreError::Io`]. The repair can be run again.
pub fn repair(patient: &Patient<'_>) -> Result<PathBuf, LogStoreError> {
    let (disk, data) = (&*patient.disk, &*patient.data);
    let identity = patient.identity()?;
    own_wal_dir(disk, &patient.wal_path(), identity.directory_id)?;
    let mut directory = patient.open()?;
    let pool = patient.pool();
    let aside = make_aside(disk, data)?;
    let (states, position, salt) =
        match recovery::recover(&pool, &mut directory, patient.options(&mut |_| {})) {
            Ok(recovered) => {
                for segment in &recovered.dirty {
                    segment.sync()?;
                }
                // this drops the open logs, whose files are about to be changed
                (recovered.states, Some(recovered.wal.position()), recovered.wal.salt())
            }
            Err(error @ LogStoreError::Io { .. }) => return Err(error),
            Err(_) => {
                let checkpoint = Checkpoint::load(disk, data).ok().flatten();
                (checkpoint.map(|checkpoint| checkpoint.groups).unwrap_or_default(), None, patient.salt)
            }
        };
    let mut mended = GroupStates::default();
    if patient.is_in_cluster(&states)? {
        let position = position.ok_or_else(|| LogStoreError::Refused(REPLACE_NODE.to_owned()))?;
        for state in states.iter() {
            mended.insert(if patient.is_only_replica(state) {
                mend(patient, &aside, state)?
            } else {
                state.clone()
            });
        }
        return finish_repair(
            patient,
            Checkpoint { salt, position, groups: mended, damaged: Vec::new() },
            aside,
        );
    }
    // the last node of a cluster that has shrunk may have any of its replicas
    let metadata =
        states.iter().find(|state| state.topic_id == patient.metadata.topic_id).unwrap_or(&patient.metadata);
    let metadata_replica = metadata.replica;
    mended.insert(mend(patient, &aside, metadata)?);
    let metadata = mended.get(metadata_replica).unwrap_or(metadata);
    let log = Log::open(
        &pool,
        &data.join(metadata.directory()),
        metadata,
        None,
        LogConfig::default(),
        patient.now_ms,
    )?;
    let mut named = (patient.replicas)(&log)?;
    drop(log);
    let forgotten = forgotten(patient, &states, &named);
    if !forgotten.is_empty() {
        let metadata = metadata.clone();
        tell_again(patient, &metadata, &forgotten)?;
        mended.insert(mend(patient, &aside, &metadata)?);
        named.extend(forgotten);
    }
    // A replica that the checkpoint does not know was created after it. One that it knows may have been replaced since.
    let still_there: HashSet<_> = named.iter().map(|state| state.replica).collect();
    let unknown = named.iter().filter(|state| states.get(state.replica).is_none());
    let known = states.iter().filter(|state| position.is_some() || still_there.contains(&state.replica));
    for state in known.filter(|state| state.replica != metadata_replica) {
        mended.insert(mend(patient, &aside, state)?);
    }
    for state in unknown.filter(|state| is_directory_of(disk, &data.join(state.directory()), state.topic_id))
    {
        mended.insert(mend(patient, &aside, state)?);
    }
    let position = match position {
        Some(position) => position,
        None => begin_ring(patient, &aside)?,
    };
    finish_repair(patient, Checkpoint { salt, position, groups: mended, damaged: Vec::new() }, aside)
}

fn finish_repair(
    patient: &Patient<'_>,
    checkpoint: Checkpoint,
    aside: PathBuf,
) -> Result<PathBuf, LogStoreError> {
    let (disk, data) = (&*patient.disk, &*patient.data);
    checkpoint.write(disk, data)?;
    disk.sync_dir(data).map_err(LogStoreError::io("sync", data))?;
    Ok(aside)
}

/// Replicas of topics whose records the metadata lost. Without new records the next start would take these topics for
/// deleted and remove them.
fn forgotten(patient: &Patient<'_>, states: &GroupStates, named: &[GroupState]) -> Vec<GroupState> {
    let known: HashSet<_> = named.iter().map(|state| state.replica).collect();
    let names: HashSet<_> = named.iter().map(|state| state.topic.as_str()).collect();
    let unknown = || {
        states.iter().filter(|state| {
            state.topic_id != patient.metadata.topic_id
                && !known.contains(&state.replica)
                && !names.contains(state.topic.as_str())
        })
    };
    let is_there = |state: &&GroupState| {
        is_directory_of(&*patient.disk, &patient.data.join(state.directory()), state.topic_id)
    };
    let topics: HashSet<_> = unknown().filter(is_there).map(|state| state.topic_id).collect();
    unknown().filter(|state| topics.contains(&state.topic_id)).cloned().collect()
}

/// Appends records for these replicas' topics to the metadata's log.
fn tell_again(
    patient: &Patient<'_>,
    metadata: &GroupState,
    replicas: &[GroupState],
) -> Result<(), LogStoreError> {
    let offset = metadata.end.next_offset;
    let term = metadata.terms.last().map_or(0, |row| row.term);
    let mut batch = (patient.topics_again)(replicas);
    batch.set_base_offset(offset);
    batch.set_leader_epoch(i32::try_from(term).unwrap_or(i32::MAX));
    let path = patient.data.join(metadata.directory()).join(format!("{offset:020}.log"));
    write_file_atomically(&*patient.disk, &path, &batch.to_bytes()).map_err(LogStoreError::io("write", &path))
}

/// Repairs the files of a replica, and returns the state that matches them.
fn mend(patient: &Patient<'_>, aside: &Path, state: &GroupState) -> Result<GroupState, LogStoreError> {
    let disk = &*patient.disk;
    take_in_rescued(patient, aside, state)?;
    let dir = patient.data.join(state.directory());
    let remains = Remains::read(disk, &dir)?;
    if remains.is(state) {
        return Ok(state.clone());
    }
    let aside = aside.join(state.directory());
    disk.create_dir(&aside).map_err(LogStoreError::io("make", &aside))?;
    let mended = remains.mend(disk, &dir, &aside, state.end.next_offset)?;
    let floor = mended.floor(state);
    Ok(mended.state(state, (patient.snapshot)(state, floor, mended.start)))
}

/// Writes the batches that recovery had rescued to their places in the segments, and moves the file with them aside. Where
/// bytes before a batch are missing, a hole is left.
fn take_in_rescued(patient: &Patient<'_>, aside: &Path, state: &GroupState) -> Result<(), LogStoreError> {
    let disk = &*patient.disk;
    let path = spill::path(&patient.data, state.replica);
    if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(());
    }
    let dir = patient.data.join(state.directory());
    disk.create_dir(&dir).map_err(LogStoreError::io("make", &dir))?;
    let mut segments = HashMap::new();
    // a damaged file of rescued batches is not used, but kept
    for record in spill::read(disk, &path).unwrap_or_default() {
        let WalRecord::Batch { segment, position, batch, .. } = record else { continue };
        let log = dir.join(format!("{segment:020}.log"));
        let file = match segments.entry(segment) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(closed) => {
                // without its `.raft` file no start takes the segment for complete, if the repair is interrupted here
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
    let kept = aside.join(path.file_name().unwrap_or_default());
    disk.rename(&path, &kept).map_err(LogStoreError::io("rename", &path))
}

/// Makes a new folder for the files that this repair moves aside.
fn make_aside(disk: &dyn Disk, data: &Path) -> Result<PathBuf, LogStoreError> {
    let damaged = data.join(DAMAGED);
    disk.create_dir(&damaged).map_err(LogStoreError::io("make", &damaged))?;
    let mut number = 1;
    loop {
        let aside = damaged.join(number.to_string());
        if !disk.exists(&aside).map_err(LogStoreError::io("look for", &aside))? {
            disk.create_dir(&aside).map_err(LogStoreError::io("make", &aside))?;
            return Ok(aside);
        }
        number += 1;
    }
}

/// Begins an empty write-ahead log. The files of the old one are renamed and keep their bytes.
fn begin_ring(patient: &Patient<'_>, aside: &Path) -> Result<WalPosition, LogStoreError> {
    let (disk, dir) = (&*patient.disk, patient.wal_path());
    let mut next = 0;
    for entry in disk.list(&dir).map_err(LogStoreError::io("list", &dir))? {
        let Some(number) = file_number(&entry.name).filter(|_| !entry.is_dir) else { continue };
        next = next.max(number + 1);
        // renamed in place, because the write-ahead log may be on another disk than the data
        let (from, to) = (dir.join(&entry.name), dir.join(format!("{number}.wal.damaged")));
        disk.rename(&from, &to).map_err(LogStoreError::io("rename", &from))?;
    }
    let note = patient.data.join(LAST_ROUND);
    if disk.exists(&note).map_err(LogStoreError::io("look for", &note))? {
        disk.rename(&note, &aside.join(LAST_ROUND)).map_err(LogStoreError::io("rename", &note))?;
    }
    let options = WalOptions::new(dir, patient.wal_file_bytes()?, 0);
    NewWalFile::new(&options, next).make(disk, &|| true)?;
    Ok(WalPosition { round: 0, file: next, position: 0 })
}

impl Patient<'_> {
    fn is_only_replica(&self, state: &GroupState) -> bool {
        (self.members)(state) == BTreeSet::from([state.replica])
    }

    fn is_in_cluster(&self, states: &GroupStates) -> Result<bool, LogStoreError> {
        if states.iter().any(|state| !(self.members)(state).is_empty()) {
            return Ok(states
                .iter()
                .any(|state| (self.members)(state).iter().any(|it| *it != state.replica)));
        }
        // without a checkpoint only this file shows that the node has met others
        let promises = self.data.join(PROMISES);
        self.disk.exists(&promises).map_err(LogStoreError::io("look for", &promises))
    }

    fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data.join("wal"))
    }

    fn pool(&self) -> Arc<SegmentPool> {
        SegmentPool::new(Arc::clone(&self.disk), crate::segment::PoolLimits::default())
    }

    fn identity(&self) -> Result<crate::data_directory::Meta, LogStoreError> {
        identity(&*self.disk, &self.data)?.ok_or_else(|| {
            LogStoreError::Refused(format!(
                "{} is no data directory: it has no {META}. Restore that file from a backup if this was one",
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

    /// Returns the error as the reason why the node would not start. Fails instead if the directory is no data directory or
    /// is in use.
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
            vital: None,
            mutation: Mutation::None,
        }
    }
}
