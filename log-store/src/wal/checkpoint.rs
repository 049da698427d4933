//! A checkpoint holds the state of every local replica as of one WAL round (group commit). Recovery replays only later
//! rounds, so WAL files with earlier rounds can be reused.
//!
//! ```text
//!   <data>/checkpoint, <data>/checkpoint.copy
//!   0  magic      8  "ALVMCKPT"              table, for each group         group
//!   8  version    2  1                       replica  8                    topic id 16, partition 4, name
//!   10 salt       8  of the log's rounds     length   4                    vote: 0 | 1, term 8, node 8, committed 1
//!   18 round      8  } where that round      crc      4  CRC-32 of the     terms: count 4, (term 8, index 8, offset 8)
//!   26 file       4  } ended in the ring              group's bytes        controls: count 4, (id 16, offset 8, payload)
//!   30 position   8  }                       crc      4  CRC-32 of all     floor: 0 | 1, id 16, offset 8
//!   38 groups     4                                   bytes before         end: segment 8, position 8, last, offset 8
//!                                                                          log start 8, committed, snapshot
//!                                                                          caching, unless it is off
//!   names and payloads are length-prefixed (2 or 4 bytes); log ids are term 8, index 8; big-endian
//! ```
//! Each group has its own CRC, and there is a copy of the whole file. So a corrupt page affects only one group, which is
//! then read from the copy. If both are corrupt, this group stays offline and all others start.
//!
//! # Order
//! ```text
//!   shadow as of round R + WalWriter::position()      captured together, between two rounds (shadow: see `group`)
//!   sync segments with bytes of rounds up to R        [`sync_segments`]
//!   checkpoint.tmp, sync, rename, sync directory      [`Checkpoint::write`]
//!   checkpoint.copy.tmp, the same
//!   WalWriter::release(R)                             only now: files that end at or before R are free
//! ```

use std::{path::Path, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use super::{
    WalPosition, last_round::RecordedRound, put_log_id, put_optional, record::put_sized, take, take_log_id,
    take_optional, take_sized,
};
use crate::{
    Caching, ControlEntry, GroupState, GroupStates, LogEnd, LogStoreError, ReplicaId, Segment, TermStart,
    Threshold, Vote,
    disk::{Access, Disk, write_file_atomically},
    error::doctor,
    partition_files::is_missing,
};

const MAGIC: [u8; 8] = *b"ALVMCKPT";
/// The only version that is written and read.
const VERSION: u16 = 1;
const HEADER: usize = 42;
const TABLE_ROW: usize = 16;
/// A checkpoint syncs up to this many segments individually. Above that, it syncs the whole file system if the platform
/// supports it.
const MAX_INDIVIDUAL_SYNCS: Threshold<usize> = Threshold::new("syncs of a checkpoint", 1..=256);

/// File name of the checkpoint.
pub const CHECKPOINT: &str = "checkpoint";
/// File name of the checkpoint's redundant copy.
pub const CHECKPOINT_COPY: &str = "checkpoint.copy";

/// The state of all local replicas as of one group commit in the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The salt is a random number that identifies a WAL. The group commits written after this checkpoint carry this
    /// salt.
    pub salt: u64,
    /// The last group commit included in the checkpoint, and its end position.
    pub position: WalPosition,
    pub groups: GroupStates,
    /// Raft groups whose state is corrupt in both the checkpoint and its copy. The corrupt bytes are copied into each
    /// later checkpoint, so that these groups' files are not deleted.
    pub corrupt: Vec<CorruptGroup>,
}

/// A Raft group whose checkpointed state fails its CRC check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptGroup {
    pub replica: ReplicaId,
    /// The expected checksum.
    crc: u32,
    bytes: Bytes,
}

impl Checkpoint {
    /// Writes the checkpoint and then its copy; both are durable when it returns.
    ///
    /// # Errors
    /// [`LogStoreError::Io`], fatal for the running node. Each file then has either the complete old state or the
    /// complete new state.
    pub fn write(&self, disk: &dyn Disk, data: &Path) -> Result<(), LogStoreError> {
        let bytes = self.encode();
        for name in [CHECKPOINT, CHECKPOINT_COPY] {
            let path = data.join(name);
            write_file_atomically(disk, &path, &bytes).map_err(LogStoreError::io("write", &path))?;
        }
        Ok(())
    }

    /// Loads the checkpoint. Falls back to the checkpoint's copy if the whole file is corrupt, and for each Raft group
    /// whose state is corrupt. Returns `None` if neither file exists.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if neither file is usable, or a newer version wrote it.
    pub fn load(disk: &dyn Disk, data: &Path) -> Result<Option<Self>, LogStoreError> {
        Self::load_matching(disk, data, None)
    }

    /// The variant of `Checkpoint::load` that recovery uses. A crash can leave the checkpoint and its copy different.
    /// WAL files are reused only after both are written, so either file is then valid. However, one file may also be
    /// stale or come from another node. The file with the same salt as `recorded_round` is therefore preferred.
    /// `recorded_round` is the last group commit that this node recorded.
    ///
    /// # Errors
    /// As [`Checkpoint::load`].
    pub(crate) fn load_matching(
        disk: &dyn Disk,
        data: &Path,
        recorded_round: Option<RecordedRound>,
    ) -> Result<Option<Self>, LogStoreError> {
        // The file with the recorded salt ranks higher. Between equals, the file with the later round does.
        let rank = |file: &Parsed| {
            let has_recorded_salt = recorded_round.is_some_and(|recorded| recorded.salt == file.salt);
            (has_recorded_salt, file.position.round)
        };

        let main = File::load(disk, &data.join(CHECKPOINT))?;
        let copy = File::load(disk, &data.join(CHECKPOINT_COPY))?;
        let checkpoint = match (main, copy) {
            (File::Missing, File::Missing) => return Ok(None),
            (File::Whole(main), File::Whole(copy)) if rank(&copy) > rank(&main) => {
                Self::decode(copy, Some(main))
            }
            (File::Whole(main), File::Whole(copy)) => Self::decode(main, Some(copy)),
            (File::Whole(main), _) => Self::decode(main, None),
            // The main checkpoint file is unusable, so fall back to the copy. WAL files are reused only after both
            // files are durable, so the WAL still has everything after the copy's position.
            (_, File::Whole(copy)) => Self::decode(copy, None),
            _ => {
                return Err(LogStoreError::Rejected(format!(
                    "{} and its copy are both corrupt. Nothing was changed: restore them from a backup. {}",
                    data.join(CHECKPOINT).display(),
                    doctor(data)
                )));
            }
        };
        Ok(Some(checkpoint))
    }

    /// Decodes the Raft groups of `file`. A group that is corrupt there is taken from `fallback`, if possible.
    fn decode(file: Parsed, fallback: Option<Parsed>) -> Self {
        // Use the other file to restore a Raft group's state only if both files have the same WAL position. If the
        // positions differ, the WAL between them may have been overwritten.
        let fallback = fallback.filter(|other| other.salt == file.salt && other.position == file.position);

        let mut groups = GroupStates::default();
        let mut corrupt = Vec::new();
        for (row, bytes) in file.table.iter().zip(file.groups) {
            let state = row.decode(&bytes).or_else(|| fallback.as_ref()?.decode_row(row));
            match state {
                Some(state) => groups.insert(state),
                None => corrupt.push(CorruptGroup { replica: row.replica, crc: row.crc, bytes }),
            }
        }
        Self { salt: file.salt, position: file.position, groups, corrupt }
    }

    /// Whether the checkpoint and its copy are equal. They differ after a crash between the two writes, or if one is
    /// corrupt.
    pub(crate) fn matches_its_copy(disk: &dyn Disk, data: &Path) -> Result<bool, LogStoreError> {
        let read = |name| {
            let path = data.join(name);
            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            file.read_all().map_err(LogStoreError::io("read", &path))
        };

        match (read(CHECKPOINT), read(CHECKPOINT_COPY)) {
            (Ok(main), Ok(copy)) => Ok(main == copy),
            (Err(error), _) | (_, Err(error)) if !is_missing(&error) => Err(error),
            _ => Ok(false),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut table = Vec::new();
        let mut groups = Vec::new();
        for state in self.groups.iter() {
            let begin = groups.len();
            encode_group(state, &mut groups);
            let encoded = &groups[begin..];
            Row { replica: state.replica, len: encoded.len(), crc: crc32fast::hash(encoded) }
                .encode(&mut table);
        }
        for corrupt in &self.corrupt {
            groups.extend_from_slice(&corrupt.bytes);
            Row { replica: corrupt.replica, len: corrupt.bytes.len(), crc: corrupt.crc }.encode(&mut table);
        }

        let mut bytes = Vec::with_capacity(HEADER + table.len() + size_of::<u32>() + groups.len());
        bytes.put_slice(&MAGIC);
        bytes.put_u16(VERSION);
        bytes.put_u64(self.salt);
        bytes.put_u64(self.position.round);
        bytes.put_u32(self.position.file);
        bytes.put_u64(self.position.position);
        bytes.put_u32((self.groups.len() + self.corrupt.len()) as u32);
        bytes.put_slice(&table);

        let crc = crc32fast::hash(&bytes);
        bytes.put_u32(crc);
        bytes.put_slice(&groups);
        bytes
    }
}

/// Syncs the segments that were written before the checkpoint's WAL position, calling `before_sync` on each one first.
/// Also syncs the data directory, because it lists the partition directories. Must be called before writing a
/// checkpoint.
///
/// # Errors
/// [`LogStoreError::Io`], fatal (durability rule 6).
pub fn sync_segments(
    disk: &dyn Disk,
    data: &Path,
    dirty: &[Arc<Segment>],
    before_sync: impl Fn(&Segment) -> Result<(), LogStoreError>,
) -> Result<(), LogStoreError> {
    if dirty.len() > MAX_INDIVIDUAL_SYNCS.get() && !crate::sys::IS_PORTABLE {
        for segment in dirty {
            before_sync(segment)?;
            segment.rewrite_all_recovered()?;
        }

        // Sync the whole file system once instead of each segment. Every fsync flushes the disk cache, even for a clean
        // file, and 1,000 fsyncs took five seconds.
        for segment in dirty {
            segment.mark_clean();
        }
        return disk.sync_file_system(data).map_err(LogStoreError::io("sync", data));
    }

    for segment in dirty {
        before_sync(segment)?;
        segment.sync()?;
    }
    disk.sync_dir(data).map_err(LogStoreError::io("sync", data))
}

/// A row of a checkpoint's table of contents: the length and the CRC of one Raft group's encoded state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    replica: ReplicaId,
    len: usize,
    crc: u32,
}

impl Row {
    fn encode(&self, table: &mut Vec<u8>) {
        table.put_u64(self.replica.0);
        table.put_u32(self.len as u32);
        table.put_u32(self.crc);
    }

    /// Decodes the state that this row describes; `None` if `bytes` are corrupt.
    fn decode(&self, bytes: &Bytes) -> Option<GroupState> {
        if bytes.len() != self.len || crc32fast::hash(bytes) != self.crc {
            return None;
        }
        decode_group(self.replica, &mut bytes.clone())
    }
}

/// A checkpoint file with a valid header and table of contents. The states of individual Raft groups may still be
/// corrupt.
struct Parsed {
    salt: u64,
    position: WalPosition,
    table: Vec<Row>,
    /// The encoded state for each row of `table`.
    groups: Vec<Bytes>,
}

enum File {
    Missing,
    Corrupt,
    Whole(Parsed),
}

impl File {
    fn load(disk: &dyn Disk, path: &Path) -> Result<Self, LogStoreError> {
        if !disk.exists(path).map_err(LogStoreError::io("look for", path))? {
            return Ok(Self::Missing);
        }

        let file = disk.open(path, Access::Read).map_err(LogStoreError::io("open", path))?;
        let bytes = Bytes::from(file.read_all().map_err(LogStoreError::io("read", path))?);
        match Parsed::from_bytes(&bytes) {
            Some((VERSION, parsed)) => Ok(Self::Whole(parsed)),
            Some((version, _)) => Err(LogStoreError::Rejected(format!(
                "{} has format {version}, but this version of Alluvium supports format {VERSION}: start the version that wrote it",
                path.display()
            ))),
            None => Ok(Self::Corrupt),
        }
    }
}

impl Parsed {
    /// Decodes the state for a row of the other checkpoint file, if this file has an equal row.
    fn decode_row(&self, row: &Row) -> Option<GroupState> {
        let index = self.table.iter().position(|own| own == row)?;
        row.decode(self.groups.get(index)?)
    }

    /// Returns the format version and the contents. The contents are meaningful only if the version is `VERSION`.
    fn from_bytes(whole: &Bytes) -> Option<(u16, Self)> {
        let mut bytes = whole.clone();
        let magic = take(&mut bytes, MAGIC.len())?;
        let version = bytes.try_get_u16().ok()?;
        let salt = bytes.try_get_u64().ok()?;
        let round = bytes.try_get_u64().ok()?;
        let file = bytes.try_get_u32().ok()?;
        let position = bytes.try_get_u64().ok()?;
        let count = usize::try_from(bytes.try_get_u32().ok()?).ok()?;

        let mut rows = take(&mut bytes, count.checked_mul(TABLE_ROW)?)?;
        let crc = bytes.try_get_u32().ok()?;
        if magic != MAGIC.as_slice() || crc32fast::hash(&whole[..HEADER + count * TABLE_ROW]) != crc {
            return None;
        }

        let mut table = Vec::with_capacity(count);
        let mut groups = Vec::with_capacity(count);
        while rows.has_remaining() {
            let replica = ReplicaId(rows.get_u64());
            let len = usize::try_from(rows.get_u32()).ok()?;
            table.push(Row { replica, len, crc: rows.get_u32() });
            // If the checkpoint file is truncated, only the Raft group states in its missing part are lost.
            groups.push(bytes.split_to(len.min(bytes.len())));
        }
        Some((version, Self { salt, position: WalPosition { round, file, position }, table, groups }))
    }
}

fn encode_group(state: &GroupState, out: &mut Vec<u8>) {
    out.put_slice(state.topic_id.as_bytes());
    out.put_i32(state.partition);
    out.put_u16(state.topic.len() as u16);
    out.put_slice(state.topic.as_bytes());

    out.put_u8(state.vote.is_some().into());
    if let Some(vote) = state.vote {
        out.put_u64(vote.term);
        out.put_u64(vote.node);
        out.put_u8(vote.committed.into());
    }

    out.put_u32(state.terms.len() as u32);
    for row in &state.terms {
        out.put_u64(row.term);
        out.put_u64(row.first_index);
        out.put_i64(row.start_offset);
    }

    out.put_u32(state.controls.len() as u32);
    for control in &state.controls {
        put_log_id(out, control.log_id);
        out.put_i64(control.offset);
        put_sized(out, &control.payload);
    }

    out.put_u8(state.floor.is_some().into());
    if let Some((floor, offset)) = state.floor {
        put_log_id(out, floor);
        out.put_i64(offset);
    }

    out.put_i64(state.end.segment);
    out.put_u64(state.end.position);
    put_optional(out, state.end.last);
    out.put_i64(state.end.next_offset);

    out.put_i64(state.log_start);
    put_optional(out, state.committed);
    put_sized(out, &state.snapshot);

    // Versions without write caching must be able to read the checkpoint until a topic uses it.
    if state.caching != Caching::Off {
        state.caching.encode(out);
    }
}

fn decode_group(replica: ReplicaId, bytes: &mut Bytes) -> Option<GroupState> {
    let topic_id = Uuid::from_slice(&take(bytes, 16)?).ok()?;
    let partition = bytes.try_get_i32().ok()?;
    let len = bytes.try_get_u16().ok()?;
    let topic = String::from_utf8(take(bytes, len.into())?.to_vec()).ok()?;
    let mut state = GroupState::new(replica, topic_id, topic, partition);

    let has_vote = bytes.try_get_u8().ok()? == 1;
    if has_vote {
        let term = bytes.try_get_u64().ok()?;
        let node = bytes.try_get_u64().ok()?;
        state.vote = Some(Vote { term, node, committed: bytes.try_get_u8().ok()? == 1 });
    }

    let term_count = bytes.try_get_u32().ok()?;
    for _ in 0..term_count {
        let term = bytes.try_get_u64().ok()?;
        let first_index = bytes.try_get_u64().ok()?;
        state.terms.push(TermStart { term, first_index, start_offset: bytes.try_get_i64().ok()? });
    }

    let control_count = bytes.try_get_u32().ok()?;
    for _ in 0..control_count {
        let log_id = take_log_id(bytes)?;
        let offset = bytes.try_get_i64().ok()?;
        state.controls.push(ControlEntry { log_id, offset, payload: take_sized(bytes)? });
    }

    let has_floor = bytes.try_get_u8().ok()? == 1;
    if has_floor {
        let floor = take_log_id(bytes)?;
        let offset = bytes.try_get_i64().ok()?;
        state.floor = Some((floor, offset));
    }

    let segment = bytes.try_get_i64().ok()?;
    let position = bytes.try_get_u64().ok()?;
    let last = take_optional(bytes)?;
    state.end = LogEnd { segment, position, last, next_offset: bytes.try_get_i64().ok()? };

    state.log_start = bytes.try_get_i64().ok()?;
    state.committed = take_optional(bytes)?;
    state.snapshot = take_sized(bytes)?;

    // The caching state is omitted if it is off.
    if !bytes.is_empty() {
        state.caching = Caching::decode(bytes)?;
    }
    bytes.is_empty().then_some(state)
}
