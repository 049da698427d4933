//! Repairs a partition with damaged or missing segments: finds every intact batch, and makes a valid log of them.
//!
//! ```text
//!   promised   0 .................. 500 ......... 900 ............................ 1300
//!   found      0.log, whole         missing       900.log, rotten from 1100 to 1150
//!   mended     0.log                500.log       900.log       1100.log       1150.log
//!              as it was            no records    cut           no records     the rest, copied
//! ```
//! Every record keeps its offset, and the offsets of lost records are not used again, so consumer groups keep their place.
//! Lost offsets are covered by batches without records, such as Kafka's compaction leaves, and clients skip them. Before
//! the first intact batch nothing is covered: the log starts there.
//!
//! # Crashes
//! Before a file is changed, a copy of it is made in the folder `aside`, and before a file is cut, each run of batches in
//! it is copied to a file of its own. So an interrupted repair finds the same batches again when it is repeated.

use std::{
    collections::BTreeMap,
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    BatchHeader, GroupState, LogEnd, LogId, LogStoreError, TermStart, Vote,
    batch::{self, HEADER_BYTES},
    data_directory::SAVED_PRODUCERS,
    disk::{Access, Disk, DiskFile, temporary_name, write_file_atomically},
    partition_files::{is_missing, parse_name},
};

/// Bytes read or copied at a time.
const PIECE: usize = 1 << 20;

/// Intact batches that follow each other in a file, without a gap in their offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The offset in the name of the file.
    pub file: i64,
    /// Their range of bytes in it.
    pub positions: Range<u64>,
    /// Their offsets.
    pub offsets: Range<i64>,
    /// Number of batches.
    pub batches: u64,
    /// For each leader epoch: its first batch's number and offset.
    epochs: Vec<(i32, u64, i64)>,
}

/// What is wrong with a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The offset in the name of the file.
    pub file: i64,
    /// The file.
    pub path: PathBuf,
    /// The byte from which on it is damaged.
    pub position: u64,
    /// How many bytes there do not belong to an intact batch.
    pub bytes: u64,
}

/// What a partition's `.log` files hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// Every whole batch, in order.
    pub runs: Vec<Run>,
    /// The damaged parts.
    pub damages: Vec<Damage>,
    /// The files, by the offset in their names, with their length.
    files: BTreeMap<i64, u64>,
}

impl Remains {
    /// Reads all of a partition's segments and checks each batch.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]. A missing directory counts as empty.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, LogStoreError> {
        let mut remains = Self::default();
        let entries = match disk.list(dir).map_err(LogStoreError::io("list", dir)) {
            Err(error) if is_missing(&error) => return Ok(remains),
            listed => listed?,
        };
        for entry in entries {
            if let Some((base, "log")) = parse_name(&entry.name.to_string_lossy()) {
                let path = dir.join(&entry.name);
                let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
                remains.files.insert(base, file.len().map_err(LogStoreError::io("measure", &path))?);
            }
        }
        let bases: Vec<i64> = remains.files.keys().copied().collect();
        for (number, base) in bases.iter().enumerate() {
            // a file's batches must end where the next file begins, unless an earlier repair was interrupted
            let below = bases.get(number + 1).copied().unwrap_or(i64::MAX);
            remains.read_file(disk, dir, *base, below)?;
        }
        Ok(remains)
    }

    fn read_file(&mut self, disk: &dyn Disk, dir: &Path, base: i64, below: i64) -> Result<(), LogStoreError> {
        let path = dir.join(log_name(base));
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let mut reader = Reader { file, path, len: self.files[&base], buffer: Vec::new(), at: 0 };
        let mut position = 0;
        let mut expected = Some(base);
        let mut damaged_from = None;
        while position < reader.len {
            let ended = self.runs.last().map_or(i64::MIN, |run| run.offsets.end);
            let epoch = self.runs.last().and_then(|run| run.epochs.last()).map_or(0, |(epoch, ..)| *epoch);
            let header = reader.batch_at(position)?.filter(|header| {
                let follows = expected.is_none_or(|offset| header.base_offset == offset);
                let in_place = header.base_offset >= ended.max(base) && header.next_offset() <= below;
                follows && in_place && header.last_offset_delta >= 0 && header.partition_leader_epoch >= epoch
            });
            let Some(header) = header else {
                damaged_from.get_or_insert(position);
                expected = None;
                position = reader.next_candidate(position + 1)?;
                continue;
            };
            if let Some(from) = damaged_from.take() {
                self.damages.push(Damage {
                    file: base,
                    path: reader.path.clone(),
                    position: from,
                    bytes: position - from,
                });
            }
            let end = position + header.size() as u64;
            self.add(base, position..end, &header);
            (position, expected) = (end, Some(header.next_offset()));
        }
        if let Some(from) = damaged_from {
            let bytes = reader.len - from;
            self.damages.push(Damage { file: base, path: reader.path.clone(), position: from, bytes });
        }
        Ok(())
    }

    fn add(&mut self, file: i64, positions: Range<u64>, header: &BatchHeader) {
        let follows = self.runs.last().is_some_and(|run| {
            run.file == file && run.positions.end == positions.start && run.offsets.end == header.base_offset
        });
        if !follows {
            let offsets = header.base_offset..header.base_offset;
            self.runs.push(Run {
                file,
                positions: positions.clone(),
                offsets,
                batches: 0,
                epochs: Vec::new(),
            });
        }
        let Some(run) = self.runs.last_mut() else { return };
        let epoch = header.partition_leader_epoch;
        if run.epochs.last().is_none_or(|(last, ..)| *last != epoch) {
            run.epochs.push((epoch, run.batches, header.base_offset));
        }
        run.positions.end = positions.end;
        run.offsets.end = header.next_offset();
        run.batches += u64::from(header.entries());
    }

    /// Offsets from `start` to `end` that are in no run.
    pub fn lost(&self, start: i64, end: i64) -> Vec<Range<i64>> {
        let mut next = start;
        let mut lost = Vec::new();
        for run in &self.runs {
            if run.offsets.start > next && next < end {
                lost.push(next..run.offsets.start.min(end));
            }
            next = next.max(run.offsets.end);
        }
        if next < end {
            lost.push(next..end);
        }
        lost
    }

    /// Whether the files contain exactly the log that `state` promises.
    pub fn is(&self, state: &GroupState) -> bool {
        let floor = state.floor.map_or(0, |(_, offset)| offset);
        if state.end.next_offset <= floor {
            return self.runs.iter().all(|run| run.offsets.end <= floor);
        }
        let ends_there = self.runs.last().is_some_and(|run| {
            let place = (run.file, run.positions.end, run.offsets.end);
            place == (state.end.segment, state.end.position, state.end.next_offset)
        });
        self.damages.is_empty() && ends_there && self.lost(floor, state.end.next_offset).is_empty()
    }

    /// Makes a log of the intact batches, which ends at `end` or after the last intact batch. Copies the files that it
    /// changes or cannot use to the folder `aside` first. Everything is durable when it returns. No segment of the
    /// partition may be open.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; the repair can be repeated.
    pub fn mend(&self, disk: &dyn Disk, dir: &Path, aside: &Path, end: i64) -> Result<Mended, LogStoreError> {
        disk.create_dir(dir).map_err(LogStoreError::io("make", dir))?;
        let fits = |base: &i64| {
            let mut runs = self.runs.iter().filter(|run| run.file == *base);
            let whole = runs
                .next()
                .is_some_and(|run| run.offsets.start == *base && run.positions == (0..self.files[base]));
            whole && runs.next().is_none()
        };
        let changed: Vec<i64> = self.files.keys().copied().filter(|base| !fits(base)).collect();
        for base in &changed {
            set_aside(disk, &dir.join(log_name(*base)), aside)?;
        }
        // copy every run to its new file before the file that it came from is cut
        let mut kept: BTreeMap<i64, u64> = BTreeMap::new();
        // last runs first, because the first run of a file may keep that file's name
        for run in self.runs.iter().rev() {
            let bytes = run.positions.end - run.positions.start;
            kept.insert(run.offsets.start, bytes);
            if run.offsets.start != run.file || run.positions.start != 0 {
                copy(
                    disk,
                    &dir.join(log_name(run.file)),
                    &run.positions,
                    &dir.join(log_name(run.offsets.start)),
                )?;
            }
        }
        let mended = self.cover(disk, dir, end, &mut kept)?;
        for base in changed {
            let path = dir.join(log_name(base));
            match kept.get(&base) {
                Some(bytes) => {
                    let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
                    file.set_len(*bytes).map_err(LogStoreError::io("cut", &path))?;
                    file.sync().map_err(LogStoreError::io("sync", &path))?;
                }
                None => disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?,
            }
        }
        // the indexes of unchanged segments are removed, too, because their entries get other Raft indexes; opening the log
        // makes them again
        for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
            let path = dir.join(&entry.name);
            let name = entry.name.to_string_lossy();
            if name == SAVED_PRODUCERS
                || matches!(parse_name(&name), Some((_, "index" | "timeindex" | "raft")))
            {
                disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
            }
        }
        disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        Ok(mended)
    }

    /// Writes segments without records for the lost offsets between runs and at the end, and returns the resulting log.
    fn cover(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        end: i64,
        kept: &mut BTreeMap<i64, u64>,
    ) -> Result<Mended, LogStoreError> {
        let mut mended = Mended {
            start: self.runs.first().map_or(end, |run| run.offsets.start),
            end: LogEnd { segment: 0, position: 0, last: None, next_offset: 0 },
            batches: 0,
            epochs: Vec::new(),
        };
        let mut next = mended.start;
        let mut epoch = 0;
        let behind = self.runs.last().map_or(end, |run| run.offsets.end.max(end));
        let places = self.runs.iter().map(|run| (run.offsets.start, Some(run))).chain([(behind, None)]);
        for (start, run) in places {
            while next < start {
                let covered = next..start.min(next.saturating_add(i64::from(i32::MAX)));
                let bytes = batch_without_records(&covered, epoch);
                let path = dir.join(log_name(next));
                write_file_atomically(disk, &path, &bytes).map_err(LogStoreError::io("write", &path))?;
                kept.insert(next, bytes.len() as u64);
                mended.end.segment = next;
                mended.end.position = bytes.len() as u64;
                mended.batches += 1;
                next = covered.end;
            }
            let Some(run) = run else { break };
            for (found, number, offset) in &run.epochs {
                if mended.epochs.last().is_none_or(|(last, ..)| last != found) {
                    mended.epochs.push((*found, mended.batches + number, *offset));
                }
                epoch = *found;
            }
            mended.end.segment = run.offsets.start;
            mended.end.position = run.positions.end - run.positions.start;
            mended.batches += run.batches;
            next = run.offsets.end;
        }
        mended.end.next_offset = next;
        Ok(mended)
    }
}

/// The repaired log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mended {
    /// Its first offset.
    pub start: i64,
    end: LogEnd,
    batches: u64,
    epochs: Vec<(i32, u64, i64)>,
}

impl Mended {
    /// The entry before the first one of the log. The caller makes a snapshot as of this entry.
    pub fn floor(&self, before: &GroupState) -> LogId {
        let last = before.end.last.map_or(0, |last| last.term);
        LogId { term: self.epochs.first().map_or(last, |(epoch, ..)| epoch.unsigned_abs().into()), index: 1 }
    }

    /// The replica's new state: entries are numbered anew, and all of them count as committed.
    pub fn state(&self, before: &GroupState, snapshot: bytes::Bytes) -> GroupState {
        let floor = self.floor(before);
        let term = self.epochs.last().map_or(floor.term, |(epoch, ..)| epoch.unsigned_abs().into());
        let last = LogId { term, index: floor.index + self.batches };
        let terms = self.epochs.iter().enumerate().map(|(place, (epoch, number, offset))| TermStart {
            term: epoch.unsigned_abs().into(),
            // the batch that covers a loss at the very start belongs to the first term
            first_index: if place == 0 { floor.index + 1 } else { floor.index + 1 + number },
            start_offset: if place == 0 { self.start } else { *offset },
        });
        let vote = Vote { term, node: before.replica.0, committed: true };
        GroupState {
            vote: Some(before.vote.filter(|vote| vote.term > term).unwrap_or(vote)),
            terms: terms.collect(),
            controls: Vec::new(),
            floor: Some((floor, self.start)),
            end: LogEnd { last: Some(last), ..self.end },
            log_start: before.log_start.clamp(self.start, self.end.next_offset),
            committed: Some(last),
            snapshot,
            ..before.clone()
        }
    }
}

fn log_name(base: i64) -> String {
    format!("{base:020}.log")
}

/// A batch without records that covers these offsets, at most `i32::MAX` of them.
fn batch_without_records(offsets: &Range<i64>, epoch: i32) -> [u8; HEADER_BYTES] {
    let mut header = BatchHeader {
        base_offset: offsets.start,
        batch_length: HEADER_BYTES as i32 - 12,
        partition_leader_epoch: epoch,
        crc: 0,
        attributes: 0,
        last_offset_delta: i32::try_from(offsets.end - offsets.start - 1).unwrap_or(i32::MAX),
        base_timestamp: -1,
        max_timestamp: -1,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        record_count: 0,
    };
    header.crc = batch::crc32c(&header.encode()[21..]);
    header.encode()
}

/// Copies a file to the folder `aside` under its own name. An existing copy is kept: it was made earlier, before the file
/// was changed.
fn set_aside(disk: &dyn Disk, path: &Path, aside: &Path) -> Result<(), LogStoreError> {
    let copy_path = aside.join(path.file_name().unwrap_or_default());
    if disk.exists(&copy_path).map_err(LogStoreError::io("look for", &copy_path))? {
        return Ok(());
    }
    let file = disk.open(path, Access::Read).map_err(LogStoreError::io("open", path))?;
    let len = file.len().map_err(LogStoreError::io("measure", path))?;
    copy(disk, path, &(0..len), &copy_path)
}

/// Copies a part of a file. The new file appears complete or not at all.
fn copy(disk: &dyn Disk, from: &Path, range: &Range<u64>, to: &Path) -> Result<(), LogStoreError> {
    let source = disk.open(from, Access::Read).map_err(LogStoreError::io("open", from))?;
    let temporary = temporary_name(to);
    let target = disk.open(&temporary, Access::Replace).map_err(LogStoreError::io("open", &temporary))?;
    let mut buffer = vec![0; PIECE];
    let mut position = range.start;
    while position < range.end {
        let wanted = PIECE.min(usize::try_from(range.end - position).unwrap_or(PIECE));
        source.read_exact_at(&mut buffer[..wanted], position).map_err(LogStoreError::io("read", from))?;
        target
            .write_all_at(&[IoSlice::new(&buffer[..wanted])], position - range.start)
            .map_err(LogStoreError::io("write", &temporary))?;
        position += wanted as u64;
    }
    target.sync().map_err(LogStoreError::io("sync", &temporary))?;
    disk.rename(&temporary, to).map_err(LogStoreError::io("rename", &temporary))?;
    let dir = to.parent().unwrap_or(Path::new("."));
    disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
}

/// Reads a `.log` file that may be damaged anywhere.
struct Reader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    len: u64,
    buffer: Vec<u8>,
    /// Where the buffer begins.
    at: u64,
}

impl Reader {
    /// Up to `len` bytes at `position`; fewer where the file ends.
    fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8], LogStoreError> {
        let len = len.min(usize::try_from(self.len - position).unwrap_or(usize::MAX));
        if position < self.at || position + len as u64 > self.at + self.buffer.len() as u64 {
            let ahead = PIECE.max(len).min(usize::try_from(self.len - position).unwrap_or(usize::MAX));
            self.buffer.resize(ahead, 0);
            self.at = position;
            let read = self
                .file
                .read_at(&mut self.buffer, position)
                .map_err(LogStoreError::io("read", &self.path))?;
            self.buffer.truncate(read);
        }
        let start = (position - self.at) as usize;
        Ok(&self.buffer[start..(start + len).min(self.buffer.len())])
    }

    /// The header of an intact batch at `position`, whose checksum is right; `None` if there is none.
    fn batch_at(&mut self, position: u64) -> Result<Option<BatchHeader>, LogStoreError> {
        let left = self.len - position;
        let Ok(header) = BatchHeader::parse(self.bytes(position, HEADER_BYTES)?) else { return Ok(None) };
        if header.size() as u64 > left {
            return Ok(None);
        }
        let batch = self.bytes(position, header.size())?;
        Ok((batch.len() == header.size() && batch::crc32c(&batch[21..]) == header.crc).then_some(header))
    }

    /// The next position at or after `position` at which a header may begin; the file's end if there is none.
    fn next_candidate(&mut self, mut position: u64) -> Result<u64, LogStoreError> {
        while position + (HEADER_BYTES as u64) <= self.len {
            let left = self.len;
            let bytes = self.bytes(position, PIECE)?;
            let starts = bytes.len().saturating_sub(HEADER_BYTES) + 1;
            let found = (0..starts).find(|start| {
                let head = &bytes[*start..*start + HEADER_BYTES];
                // check the magic first: it rules out nearly all positions
                head[16] == 2
                    && BatchHeader::parse(head).is_ok_and(|header| {
                        header.base_offset >= 0
                            && header.last_offset_delta >= 0
                            && position + *start as u64 + header.size() as u64 <= left
                    })
            });
            match found {
                Some(start) => return Ok(position + start as u64),
                None => position += starts as u64,
            }
        }
        Ok(self.len)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::FileExt};

    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;
    use crate::{
        Log, ReplicaId, SegmentPool, Waiting,
        batch::{BatchBuilder, compression::Codec},
        config::LogConfig,
        disk::RealDisk,
        segment::PoolLimits,
    };

    /// Batches of three records each, ten in each of three segments, from offset 6 on; the epoch rises with the segment.
    struct Partition {
        folder: tempfile::TempDir,
        batch_bytes: u64,
    }

    const BATCHES: i64 = 10;
    const END: i64 = 6 + 3 * 3 * BATCHES;

    impl Partition {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let mut batch_bytes = 0;
            fs::create_dir(folder.path().join("t-0")).unwrap();
            for segment in 0..3 {
                let base = 6 + segment * 3 * BATCHES;
                let mut bytes = Vec::new();
                for number in 0..BATCHES {
                    let mut builder = BatchBuilder::new(Codec::None);
                    for record in 0..3 {
                        builder.append(1000 + record, None, Some(&[7; 100]), &[]);
                    }
                    let mut batch = builder.build();
                    batch.set_base_offset(base + 3 * number);
                    batch.set_leader_epoch(4 + segment as i32);
                    batch_bytes = batch.size() as u64;
                    bytes.extend_from_slice(&batch.to_bytes());
                }
                fs::write(folder.path().join("t-0").join(log_name(base)), bytes).unwrap();
            }
            Self { folder, batch_bytes }
        }

        fn dir(&self) -> PathBuf {
            self.folder.path().join("t-0")
        }

        fn log(&self, segment: i64) -> PathBuf {
            self.dir().join(log_name(6 + segment * 3 * BATCHES))
        }

        /// Repairs the partition, opens its log, and reads the offsets of all records.
        fn mended(&self) -> Vec<i64> {
            let aside = self.folder.path().join("aside");
            fs::create_dir_all(&aside).unwrap();
            let remains = Remains::read(&RealDisk, &self.dir()).unwrap();
            let mended = remains.mend(&RealDisk, &self.dir(), &aside, END).unwrap();
            let before = GroupState::new(ReplicaId(3), Uuid::from_u128(1), "t".to_owned(), 0);
            let state = mended.state(&before, Bytes::new());
            assert_eq!(state.end.next_offset, END, "no offset is given out again");
            let again = Remains::read(&RealDisk, &self.dir()).unwrap();
            assert!(again.damages.is_empty() && again.is(&state), "{again:?} {state:?}");
            let disk: Arc<dyn Disk> = Arc::new(RealDisk);
            let pool = SegmentPool::new(disk, PoolLimits::default());
            let log = Log::open(&pool, &self.dir(), &state, None, LogConfig::default(), 0).unwrap();
            let mut offsets = Vec::new();
            let mut next = log.log_start();
            while next < END {
                let read = log.read(next, 1, true, END, Waiting::ForDisk).unwrap();
                let bytes = match &read.slices[0] {
                    crate::LogSlice::Bytes(bytes) => bytes.clone(),
                    crate::LogSlice::File { file, position, len } => {
                        let mut bytes = vec![0; *len];
                        file.read_exact_at(&mut bytes, *position).unwrap();
                        bytes.into()
                    }
                };
                let header = BatchHeader::parse(&bytes).unwrap();
                offsets.extend((0..i64::from(header.record_count)).map(|delta| header.base_offset + delta));
                next = header.next_offset();
            }
            offsets
        }
    }

    fn without(lost: &[(i64, i64)]) -> Vec<i64> {
        (6..END).filter(|offset| !lost.iter().any(|(start, end)| (*start..*end).contains(offset))).collect()
    }

    #[test]
    fn every_whole_batch_is_served_whatever_is_lost_around_it() {
        let partition = Partition::new();
        let remains = Remains::read(&RealDisk, &partition.dir()).unwrap();
        assert_eq!((remains.runs.len(), remains.damages.len(), remains.lost(6, END).len()), (3, 0, 0));
        assert_eq!(partition.mended(), without(&[]));

        // the operator made room by hand: the oldest segment is missing
        fs::remove_file(partition.log(0)).unwrap();
        assert_eq!(partition.mended(), without(&[(6, 36)]));

        // and one in the middle
        let partition = Partition::new();
        fs::remove_file(partition.log(1)).unwrap();
        assert_eq!(partition.mended(), without(&[(36, 66)]));

        // a cut end, of the last one and of another
        let partition = Partition::new();
        for segment in [0, 2] {
            let len = BATCHES as u64 * partition.batch_bytes;
            fs::OpenOptions::new()
                .write(true)
                .open(partition.log(segment))
                .unwrap()
                .set_len(len - 10)
                .unwrap();
        }
        assert_eq!(partition.mended(), without(&[(33, 36), (93, 96)]));

        // all of them
        let partition = Partition::new();
        (0..3).for_each(|segment| fs::remove_file(partition.log(segment)).unwrap());
        assert_eq!(partition.mended(), Vec::<i64>::new());
    }

    #[test]
    fn rotten_bytes_cost_their_own_batch() {
        for position in [0, 5, 7, 100] {
            let partition = Partition::new();
            let file = fs::OpenOptions::new().write(true).read(true).open(partition.log(1)).unwrap();
            let mut byte = [0];
            for batch in [0, 4] {
                let at = batch * partition.batch_bytes + position;
                file.read_exact_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ 0x41], at).unwrap();
            }
            assert_eq!(partition.mended(), without(&[(36, 39), (48, 51)]), "byte {position}");
            let aside = fs::read(partition.folder.path().join("aside").join(log_name(36))).unwrap();
            assert_eq!(aside.len() as u64, BATCHES as u64 * partition.batch_bytes, "as it was found");
            assert_eq!(partition.mended(), without(&[(36, 39), (48, 51)]), "once more changes nothing");
        }
    }
}
