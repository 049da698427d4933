//! Repairs a partition with corrupt or missing segments by building a valid log from all intact batches.
//!
//! ```text
//!   expected   0 .................. 500 ......... 900 ............................ 1300
//!   found      0.log, intact        missing       900.log, corrupt from 1100 to 1150
//!   repaired   0.log                500.log       900.log       1100.log       1150.log
//!              unchanged            no records    truncated     no records     the rest, copied
//! ```
//! Every record keeps its offset and lost offsets are not reused, so committed consumer offsets stay valid. Gaps are
//! filled with empty batches, like those left by Kafka's compaction, which clients skip. The repaired log starts at the
//! first intact batch, unless the caller wants a gap there too.
//!
//! # Crashes
//! Each file is backed up before it is changed, and each run of intact batches is copied to its own file before the
//! original is truncated. Rerunning an interrupted repair therefore finds the same batches.

use std::{
    collections::BTreeMap,
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    BatchHeader, GroupState, LeaderEpoch, LogEnd, LogId, LogStoreError, TermStart, Vote,
    batch::{self, HEADER_BYTES},
    compaction::Gap,
    data_directory::SAVED_PRODUCERS,
    disk::{Access, Disk, DiskFile, temporary_name, write_file_atomically},
    partition_files::{is_missing, parse_name},
};

/// Bytes read or copied at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// Position of the magic byte in a batch.
const MAGIC_AT: usize = 16;
/// A batch's CRC covers the bytes from this position to its end.
const CRC_COVERS_FROM: usize = 21;

/// Consecutive intact batches in one file, with contiguous offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Base offset of the segment file.
    pub file: i64,
    /// Byte range in the file.
    pub positions: Range<u64>,
    pub offsets: Range<i64>,
    pub batches: u64,
    /// One entry for each leader epoch in these batches.
    epochs: Vec<EpochBoundary>,
}

impl Run {
    fn bytes(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// Whether the run is at the start of the file that is named after its first offset.
    fn is_in_place(&self) -> bool {
        self.offsets.start == self.file && self.positions.start == 0
    }
}

/// Where a leader epoch begins, in a run or in a repaired log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EpochBoundary {
    epoch: LeaderEpoch,
    batches_before: u64,
    offset: i64,
}

/// A corrupt byte range in a segment file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// Base offset of the segment file.
    pub file: i64,
    pub path: PathBuf,
    /// Position of the first corrupt byte.
    pub position: u64,
    /// Length of the corrupt range.
    pub bytes: u64,
}

/// The offsets that a repaired log covers at least.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub start: Option<i64>,
    pub end: i64,
    /// The leader epoch of the gap, if no batch is intact.
    pub epoch: LeaderEpoch,
}

/// The result of scanning a partition's `.log` files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentScan {
    /// The intact batches, in order.
    pub runs: Vec<Run>,
    /// The corrupt ranges.
    pub corruptions: Vec<Corruption>,
    /// File lengths by base offset.
    files: BTreeMap<i64, u64>,
}

impl SegmentScan {
    /// Reads all of a partition's segments and checks each batch.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]. A missing directory counts as empty.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, LogStoreError> {
        let mut scan = Self::default();
        let entries = match disk.list(dir).map_err(LogStoreError::io("list", dir)) {
            Err(error) if is_missing(&error) => return Ok(scan),
            listed => listed?,
        };

        for entry in entries {
            if let Some((base, "log")) = parse_name(&entry.name.to_string_lossy()) {
                let path = dir.join(&entry.name);
                let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
                scan.files.insert(base, file.len().map_err(LogStoreError::io("measure", &path))?);
            }
        }

        let bases: Vec<i64> = scan.files.keys().copied().collect();
        for (number, base) in bases.iter().enumerate() {
            // A file's batches must end where the next file begins, unless an earlier repair was interrupted.
            let next_base = bases.get(number + 1).copied().unwrap_or(i64::MAX);
            scan.read_file(disk, dir, *base..next_base)?;
        }
        Ok(scan)
    }

    /// Scans the segment whose base offset is `offsets.start`. A batch outside of `offsets` counts as corrupt.
    fn read_file(&mut self, disk: &dyn Disk, dir: &Path, offsets: Range<i64>) -> Result<(), LogStoreError> {
        let base = offsets.start;
        let path = dir.join(log_name(base));
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let mut reader =
            Reader { file, path, len: self.files[&base], buffer: Vec::new(), buffer_position: 0 };

        let mut position = 0;
        // After corrupt bytes, the next batch's offset is unknown.
        let mut expected_offset = Some(base);
        let mut corrupt_from = None;
        while position < reader.len {
            let header = match reader.batch_at(position)? {
                Some(header) if self.accepts(&header, &offsets, expected_offset) => header,
                _ => {
                    corrupt_from.get_or_insert(position);
                    expected_offset = None;
                    position = reader.next_candidate(position + 1)?;
                    continue;
                }
            };

            if let Some(from) = corrupt_from.take() {
                self.add_corruption(base, &reader.path, from..position);
            }

            let end = position + header.size() as u64;
            self.add_batch(base, position..end, &header);
            position = end;
            expected_offset = Some(header.next_offset());
        }

        if let Some(from) = corrupt_from {
            self.add_corruption(base, &reader.path, from..reader.len);
        }
        Ok(())
    }

    /// Whether a batch can follow those found so far. Its CRC covers neither its base offset nor its leader epoch.
    fn accepts(&self, header: &BatchHeader, file_offsets: &Range<i64>, expected_offset: Option<i64>) -> bool {
        let last_run = self.runs.last();
        let last_end = last_run.map_or(i64::MIN, |run| run.offsets.end);
        let last_epoch =
            last_run.and_then(|run| run.epochs.last()).map_or(LeaderEpoch::ZERO, |start| start.epoch);

        let is_expected = expected_offset.is_none_or(|offset| header.base_offset == offset);
        let is_in_range = header.base_offset >= last_end.max(file_offsets.start)
            && header.next_offset() <= file_offsets.end;
        is_expected && is_in_range && header.last_offset_delta >= 0 && header.leader_epoch() >= last_epoch
    }

    fn add_corruption(&mut self, file: i64, path: &Path, positions: Range<u64>) {
        let bytes = positions.end - positions.start;
        self.corruptions.push(Corruption { file, path: path.to_owned(), position: positions.start, bytes });
    }

    /// Adds an intact batch to the last run, or begins a new run with it.
    fn add_batch(&mut self, file: i64, positions: Range<u64>, header: &BatchHeader) {
        let continues_run = self.runs.last().is_some_and(|run| {
            run.file == file && run.positions.end == positions.start && run.offsets.end == header.base_offset
        });
        if !continues_run {
            self.runs.push(Run {
                file,
                positions: positions.clone(),
                offsets: header.base_offset..header.base_offset,
                batches: 0,
                epochs: Vec::new(),
            });
        }
        let Some(run) = self.runs.last_mut() else { return };

        let epoch = header.leader_epoch();
        if run.epochs.last().is_none_or(|last| last.epoch != epoch) {
            run.epochs.push(EpochBoundary { epoch, batches_before: run.batches, offset: header.base_offset });
        }

        run.positions.end = positions.end;
        run.offsets.end = header.next_offset();
        run.batches += u64::from(header.entries());
    }

    /// The offset ranges in `start..end` that no intact batch covers.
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

    /// Whether the files contain exactly the log that `state` describes.
    pub fn matches_state(&self, state: &GroupState) -> bool {
        let floor = state.floor.map_or(0, |(_, offset)| offset);
        if state.end.next_offset <= floor {
            return self.runs.iter().all(|run| run.offsets.end <= floor);
        }

        let ends_there = self.runs.last().is_some_and(|run| {
            run.file == state.end.segment
                && run.positions.end == state.end.position
                && run.offsets.end == state.end.next_offset
        });
        self.corruptions.is_empty() && ends_there && self.lost(floor, state.end.next_offset).is_empty()
    }

    /// Builds a log from the intact batches. Files that must be changed or cannot be used are first copied to
    /// `backup_dir`. All changes are durable on return. The caller must not have any segment of the partition open.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; the repair can be repeated.
    pub fn rebuild(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        backup_dir: &Path,
        bounds: Bounds,
    ) -> Result<RepairedLog, LogStoreError> {
        disk.create_dir(dir).map_err(LogStoreError::io("make", dir))?;

        let changed: Vec<i64> = self.files.keys().copied().filter(|base| !self.is_intact(*base)).collect();
        for base in &changed {
            back_up_once(disk, &dir.join(log_name(*base)), backup_dir)?;
        }

        // Copy each run to its new file before truncating the source file.
        let mut new_lengths = self.copy_runs(disk, dir)?;
        let repaired = self.fill_gaps(disk, dir, bounds, &mut new_lengths)?;

        for base in changed {
            let path = dir.join(log_name(base));
            match new_lengths.get(&base) {
                Some(len) => {
                    let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
                    file.set_len(*len).map_err(LogStoreError::io("cut", &path))?;
                    file.sync().map_err(LogStoreError::io("sync", &path))?;
                }
                None => disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?,
            }
        }

        remove_derived_files(disk, dir)?;
        disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        Ok(repaired)
    }

    /// Whether a file consists of exactly one run, which begins at the file's base offset.
    fn is_intact(&self, base: i64) -> bool {
        let mut runs = self.runs.iter().filter(|run| run.file == base);
        let Some(first) = runs.next() else { return false };

        first.is_in_place() && first.positions.end == self.files[&base] && runs.next().is_none()
    }

    /// Makes each run the start of a file of its own. Returns the lengths that these files should have, by base offset.
    fn copy_runs(&self, disk: &dyn Disk, dir: &Path) -> Result<BTreeMap<i64, u64>, LogStoreError> {
        let mut lengths = BTreeMap::new();

        // A file's first run may be copied to the file's own name, which replaces the file. The file's later runs must
        // be copied before that happens, so go in reverse order.
        for run in self.runs.iter().rev() {
            lengths.insert(run.offsets.start, run.bytes());
            if !run.is_in_place() {
                let from = dir.join(log_name(run.file));
                let to = dir.join(log_name(run.offsets.start));
                copy(disk, &from, &run.positions, &to)?;
            }
        }
        Ok(lengths)
    }

    /// Fills the lost offset ranges with segments of empty batches, and returns the repaired log. Adds the new segments
    /// to `lengths`.
    fn fill_gaps(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        bounds: Bounds,
        lengths: &mut BTreeMap<i64, u64>,
    ) -> Result<RepairedLog, LogStoreError> {
        let first_run = self.runs.first();
        let first_intact = first_run.map_or(bounds.end, |run| run.offsets.start);
        let start = bounds.start.map_or(first_intact, |start| start.min(first_intact));
        let mut repaired = RepairedLog {
            start,
            end: LogEnd { segment: 0, position: 0, last: None, next_offset: start },
            batches: 0,
            epochs: Vec::new(),
        };

        // A gap has the epoch of the batch before it. A gap at the start has that of the batch after it.
        let mut gap_epoch =
            first_run.and_then(|run| run.epochs.first()).map_or(bounds.epoch, |first| first.epoch);
        if start < first_intact {
            repaired.epochs.push(EpochBoundary { epoch: gap_epoch, batches_before: 0, offset: start });
        }

        for run in &self.runs {
            repaired.fill_up_to(disk, dir, run.offsets.start, gap_epoch, lengths)?;
            repaired.add_run(run);
            if let Some(last) = run.epochs.last() {
                gap_epoch = last.epoch;
            }
        }
        repaired.fill_up_to(disk, dir, bounds.end, gap_epoch, lengths)?;

        Ok(repaired)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairedLog {
    /// The new log start offset.
    pub start: i64,
    end: LogEnd,
    batches: u64,
    epochs: Vec<EpochBoundary>,
}

impl RepairedLog {
    /// If the log ends before `end_offset`, extends it that far with segments of one empty batch each. Adds these
    /// segments to `lengths`.
    fn fill_up_to(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        end_offset: i64,
        epoch: LeaderEpoch,
        lengths: &mut BTreeMap<i64, u64>,
    ) -> Result<(), LogStoreError> {
        while self.end.next_offset < end_offset {
            // A batch's last offset delta is an `i32`, so a long gap takes several batches.
            let base = self.end.next_offset;
            let next_offset = end_offset.min(base.saturating_add(i64::from(i32::MAX)));

            let batch = Gap::loss(base, next_offset, epoch).into_batch().head;
            let path = dir.join(log_name(base));
            write_file_atomically(disk, &path, &batch).map_err(LogStoreError::io("write", &path))?;

            let len = batch.len() as u64;
            lengths.insert(base, len);
            self.batches += 1;
            self.end = LogEnd { segment: base, position: len, last: None, next_offset };
        }
        Ok(())
    }

    /// Extends the log by a run, which is a segment of its own.
    fn add_run(&mut self, run: &Run) {
        for start in &run.epochs {
            if self.epochs.last().is_none_or(|last| last.epoch != start.epoch) {
                self.epochs
                    .push(EpochBoundary { batches_before: self.batches + start.batches_before, ..*start });
            }
        }

        self.batches += run.batches;
        self.end = LogEnd {
            segment: run.offsets.start,
            position: run.bytes(),
            last: None,
            next_offset: run.offsets.end,
        };
    }

    /// The log ID just before the repaired log's first entry. The caller creates a Raft snapshot at this ID.
    pub fn floor(&self, before: &GroupState) -> LogId {
        let last_term = before.end.last.map_or(0, |last| last.term);
        LogId { term: self.epochs.first().map_or(last_term, |start| start.epoch.term()), index: 1 }
    }

    /// The replica's new state: entries are renumbered, and all of them count as committed.
    pub fn state(&self, before: &GroupState, snapshot: bytes::Bytes) -> GroupState {
        let floor = self.floor(before);
        let term = self.epochs.last().map_or(floor.term, |start| start.epoch.term());
        let last = LogId { term, index: floor.index + self.batches };

        let mut terms = Vec::new();
        for start in &self.epochs {
            // If offsets were lost at the start of the log, a filler batch takes their place. That batch counts as part
            // of the first term.
            let is_first = terms.is_empty();
            terms.push(TermStart {
                term: start.epoch.term(),
                first_index: if is_first { floor.index + 1 } else { floor.index + 1 + start.batches_before },
                start_offset: if is_first { self.start } else { start.offset },
            });
        }

        let vote = match before.vote {
            Some(vote) if vote.term > term => vote,
            _ => Vote { term, node: before.replica.0, committed: true },
        };

        GroupState {
            vote: Some(vote),
            terms,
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

pub(super) fn log_name(base: i64) -> String {
    format!("{base:020}.log")
}

/// Removes the indexes and the saved producer state. The repair gives new Raft indexes to the entries of unchanged
/// segments too, so this covers all segments. Opening the log rebuilds the index files.
fn remove_derived_files(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        let name = entry.name.to_string_lossy();
        let is_index = matches!(parse_name(&name), Some((_, "index" | "timeindex" | "raft")));
        if is_index || name == SAVED_PRODUCERS {
            let path = dir.join(&entry.name);
            disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
        }
    }
    Ok(())
}

/// Copies a file to the folder `backup_dir` under its own name. An existing copy is kept: it was made earlier, before the file
/// was changed.
fn back_up_once(disk: &dyn Disk, path: &Path, backup_dir: &Path) -> Result<(), LogStoreError> {
    let copy_path = backup_dir.join(path.file_name().unwrap_or_default());
    if disk.exists(&copy_path).map_err(LogStoreError::io("look for", &copy_path))? {
        return Ok(());
    }

    let file = disk.open(path, Access::Read).map_err(LogStoreError::io("open", path))?;
    let len = file.len().map_err(LogStoreError::io("measure", path))?;
    copy(disk, path, &(0..len), &copy_path)
}

/// Atomically copies a byte range to a new file.
fn copy(disk: &dyn Disk, from: &Path, range: &Range<u64>, to: &Path) -> Result<(), LogStoreError> {
    let source = disk.open(from, Access::Read).map_err(LogStoreError::io("open", from))?;
    let temporary = temporary_name(to);
    let target = disk.open(&temporary, Access::Replace).map_err(LogStoreError::io("open", &temporary))?;

    let mut buffer = vec![0; CHUNK_BYTES];
    let mut position = range.start;
    while position < range.end {
        let wanted = CHUNK_BYTES.min(usize::try_from(range.end - position).unwrap_or(CHUNK_BYTES));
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

/// Reads a `.log` file that may be corrupt anywhere.
struct Reader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    len: u64,
    buffer: Vec<u8>,
    /// File position of the start of `buffer`.
    buffer_position: u64,
}

impl Reader {
    /// Up to `len` bytes at `position`; fewer at the end of the file.
    fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8], LogStoreError> {
        let left = usize::try_from(self.len - position).unwrap_or(usize::MAX);
        let len = len.min(left);

        let buffer_end = self.buffer_position + self.buffer.len() as u64;
        if position < self.buffer_position || position + len as u64 > buffer_end {
            self.buffer.resize(CHUNK_BYTES.max(len).min(left), 0);
            self.buffer_position = position;
            let read = self
                .file
                .read_at(&mut self.buffer, position)
                .map_err(LogStoreError::io("read", &self.path))?;
            self.buffer.truncate(read);
        }

        let start = (position - self.buffer_position) as usize;
        let end = (start + len).min(self.buffer.len());
        Ok(&self.buffer[start..end])
    }

    /// The header of the batch at `position`, if it is complete and its CRC matches.
    fn batch_at(&mut self, position: u64) -> Result<Option<BatchHeader>, LogStoreError> {
        let left = self.len - position;
        let Ok(header) = BatchHeader::parse(self.bytes(position, HEADER_BYTES)?) else { return Ok(None) };
        if header.size() as u64 > left {
            return Ok(None);
        }

        let batch = self.bytes(position, header.size())?;
        let is_intact =
            batch.len() == header.size() && batch::crc32c(&batch[CRC_COVERS_FROM..]) == header.crc;
        Ok(is_intact.then_some(header))
    }

    /// The next position at or after `position` at which a header may begin; the file's end if there is none.
    fn next_candidate(&mut self, mut position: u64) -> Result<u64, LogStoreError> {
        let file_len = self.len;
        while position + (HEADER_BYTES as u64) <= file_len {
            let chunk = self.bytes(position, CHUNK_BYTES)?;

            // A header that crosses the end of this chunk is found in the next one.
            let starts = chunk.len().saturating_sub(HEADER_BYTES) + 1;
            for start in 0..starts {
                let candidate = position + start as u64;
                if may_be_header(&chunk[start..start + HEADER_BYTES], file_len - candidate) {
                    return Ok(candidate);
                }
            }
            position += starts as u64;
        }
        Ok(file_len)
    }
}

/// Whether `head` is plausible as the header of a batch of at most `max_bytes`.
fn may_be_header(head: &[u8], max_bytes: u64) -> bool {
    // Check the magic first: it rules out nearly all positions.
    if head[MAGIC_AT].cast_signed() != batch::MAGIC {
        return false;
    }

    let Ok(header) = BatchHeader::parse(head) else { return false };
    header.base_offset >= 0 && header.last_offset_delta >= 0 && header.size() as u64 <= max_bytes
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

    /// Three segments of ten three-record batches, starting at offset 6. The leader epoch increases with each segment.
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
                    batch.set_leader_epoch(LeaderEpoch::new(4 + segment as i32));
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
        fn repaired(&self) -> Vec<i64> {
            let backup_dir = self.folder.path().join("aside");
            fs::create_dir_all(&backup_dir).unwrap();
            let scan = SegmentScan::read(&RealDisk, &self.dir()).unwrap();
            let repaired = scan
                .rebuild(
                    &RealDisk,
                    &self.dir(),
                    &backup_dir,
                    Bounds { start: None, end: END, epoch: LeaderEpoch::ZERO },
                )
                .unwrap();
            let before = GroupState::new(ReplicaId(3), Uuid::from_u128(1), "t".to_owned(), 0);
            let state = repaired.state(&before, Bytes::new());
            assert_eq!(state.end.next_offset, END, "no offset is reused");
            let again = SegmentScan::read(&RealDisk, &self.dir()).unwrap();
            assert!(again.corruptions.is_empty() && again.matches_state(&state), "{again:?} {state:?}");
            let disk: Arc<dyn Disk> = Arc::new(RealDisk);
            let pool = SegmentPool::new(disk, PoolLimits::default());
            let log = Log::open(&pool, &self.dir(), &state, None, LogConfig::default(), 0).unwrap();
            let mut offsets = Vec::new();
            let mut next = log.log_start();
            while next < END {
                let read = log.read(next, 1, true, END, Waiting::ForDisk).unwrap();
                let bytes = match &read.slices[0] {
                    crate::LogSlice::Bytes(bytes) | crate::LogSlice::Mapped(bytes) => bytes.clone(),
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
        let scan = SegmentScan::read(&RealDisk, &partition.dir()).unwrap();
        assert_eq!((scan.runs.len(), scan.corruptions.len(), scan.lost(6, END).len()), (3, 0, 0));
        assert_eq!(partition.repaired(), without(&[]));

        // The operator deleted the oldest segment to free space.
        fs::remove_file(partition.log(0)).unwrap();
        assert_eq!(partition.repaired(), without(&[(6, 36)]));

        // A segment in the middle is missing.
        let partition = Partition::new();
        fs::remove_file(partition.log(1)).unwrap();
        assert_eq!(partition.repaired(), without(&[(36, 66)]));

        // The first and last segments are truncated.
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
        assert_eq!(partition.repaired(), without(&[(33, 36), (93, 96)]));

        // All segments are missing.
        let partition = Partition::new();
        for segment in 0..3 {
            fs::remove_file(partition.log(segment)).unwrap();
        }
        assert_eq!(partition.repaired(), Vec::<i64>::new());
    }

    #[test]
    fn corruption_loses_only_the_affected_batch() {
        for position in [0, 5, 7, 100] {
            let partition = Partition::new();
            let file = fs::OpenOptions::new().write(true).read(true).open(partition.log(1)).unwrap();
            let mut byte = [0];
            for batch in [0, 4] {
                let at = batch * partition.batch_bytes + position;
                file.read_exact_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ 0x41], at).unwrap();
            }
            assert_eq!(partition.repaired(), without(&[(36, 39), (48, 51)]), "byte {position}");
            let backup_dir = fs::read(partition.folder.path().join("aside").join(log_name(36))).unwrap();
            assert_eq!(backup_dir.len() as u64, BATCHES as u64 * partition.batch_bytes, "as it was found");
            assert_eq!(
                partition.repaired(),
                without(&[(36, 39), (48, 51)]),
                "a second repair changes nothing"
            );
        }
    }
}
