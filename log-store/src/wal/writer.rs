//! Writes and syncs WAL rounds (group commits), and creates and reuses WAL files.

mod sweeping;
mod zeroing;

use std::{
    collections::VecDeque,
    io::IoSlice,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::BufMut;
use memmap2::MmapMut;

use super::{
    BLOCK, CHECKSUMMED_HEADER, MAGIC, RING_FILES, ROUND_BYTES, ROUND_HEADER, WalOptions, WalPosition,
    WalReader, WalRecord, file_name, last_round::LastRound, salted,
};
use crate::{
    BatchHeader, LogStoreError,
    disk::{Access, Disk, DiskFile, temporary_name},
    mutation::planted,
    sys,
};

/// Builds a WAL round (one group commit). Batch data is copied once, into the aligned buffer that is written to the
/// file. The builder is reused across rounds.
pub struct RoundBuilder {
    salt: u64,
    /// Page-aligned, as direct I/O requires.
    pub(super) buffer: MmapMut,
    /// Bytes used by the header and the payload.
    pub(super) len: usize,
    /// The encoded records, which are written after the payload.
    records: Vec<u8>,
    /// Total size of the batches that are written only to their segments, with just a pointer in this group commit.
    placed: u64,
}

impl std::fmt::Debug for RoundBuilder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RoundBuilder").field("bytes", &self.len()).finish_non_exhaustive()
    }
}

impl RoundBuilder {
    /// The initial buffer size. It is small because most nodes write little.
    const INITIAL: usize = 256 << 10;

    /// Creates an empty group commit. `salt` must match the writer's.
    pub fn new(salt: u64) -> Self {
        Self { salt, buffer: sys::pages(Self::INITIAL), len: ROUND_HEADER, records: Vec::new(), placed: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Current size in bytes, including the header.
    pub fn len(&self) -> usize {
        self.len + self.records.len()
    }

    /// Size in the file, including padding.
    pub fn padded_len(&self) -> usize {
        self.len().next_multiple_of(BLOCK)
    }

    /// Total size of the batches for which this group commit holds only a pointer. The data of those batches is written
    /// only to their segments.
    pub fn placed_bytes(&self) -> u64 {
        self.placed
    }

    pub fn push(&mut self, record: &WalRecord) {
        record.encode_head(&mut self.records);

        let payload = record.payload();
        let begin = self.len;
        self.len += payload.len();
        self.ensure_space();
        self.buffer[begin..self.len].copy_from_slice(payload);

        if let WalRecord::Placed { head, .. } = record {
            self.placed += BatchHeader::decode(head).size() as u64;
        }
    }

    /// Grows the buffer to fit the group commit, including its padding.
    fn ensure_space(&mut self) {
        let padded = self.padded_len();
        if padded > self.buffer.len() {
            let mut buffer = sys::pages(padded.next_power_of_two().max(sys::HUGE_PAGE));
            let used = self.len.min(self.buffer.len());
            buffer[..used].copy_from_slice(&self.buffer[..used]);
            self.buffer = buffer;
        }
    }

    /// Removes all records. Keeps the buffer for reuse, unless a huge record has enlarged it.
    pub fn reset(&mut self) {
        self.len = ROUND_HEADER;
        self.records.clear();
        self.records.shrink_to(ROUND_BYTES);
        self.placed = 0;

        if self.buffer.len() > 2 * ROUND_BYTES {
            self.buffer = sys::pages(Self::INITIAL);
        }
    }

    /// Writes the records, the padding and the header into the buffer.
    pub(super) fn seal(&mut self, number: u64, previous_crc: u32) -> SealedRound<'_> {
        let records_end = self.len();
        let padded = self.padded_len();
        let round = &mut self.buffer[..padded];
        round[self.len..records_end].copy_from_slice(&self.records);
        round[records_end..].fill(0);

        let mut header = &mut round[..CHECKSUMMED_HEADER];
        header.put_slice(&MAGIC);
        header.put_u64(self.salt);
        header.put_u64(number);
        header.put_u32((self.len - ROUND_HEADER) as u32);
        header.put_u32(self.records.len() as u32);
        header.put_u32(previous_crc);

        let mut crc = salted(self.salt);
        crc.update(&self.records);
        crc.update(&round[..CHECKSUMMED_HEADER]);
        let crc = crc.finalize();
        (&mut round[CHECKSUMMED_HEADER..ROUND_HEADER]).put_u32(crc);
        SealedRound { crc, bytes: &self.buffer[..padded] }
    }
}

/// A group commit that is ready to be written.
pub(super) struct SealedRound<'a> {
    crc: u32,
    pub(super) bytes: &'a [u8],
}

/// A request for a background worker to create a WAL file.
#[derive(Debug)]
pub struct NewWalFile {
    number: u32,
    path: PathBuf,
    bytes: u64,
}

impl NewWalFile {
    pub(crate) fn new(options: &WalOptions, number: u32) -> Self {
        Self { number, path: options.dir.join(file_name(number)), bytes: options.file_bytes }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the file and syncs it and its directory. See [`DiskFile::preallocate`] for `wants_zeros`.
    ///
    /// # Errors
    /// Returns [`LogStoreError::Io`] if the file cannot be created. The WAL then continues with its existing files
    /// until another new file is requested.
    pub fn make(self, disk: &dyn Disk, wants_zeros: &dyn Fn() -> bool) -> Result<WalFile, LogStoreError> {
        let temporary = temporary_name(&self.path);
        if let Err(error) = self.create_as(disk, &temporary, wants_zeros) {
            // Do not leave a partial file on a full disk. If deleting it fails too, the next startup deletes it.
            let _ = disk.remove_file(&temporary);
            return Err(error);
        }

        let dir = self.path.parent().unwrap_or(Path::new("."));
        disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;

        let file = WalFile::open(disk, self.number, self.path)?;
        Ok(WalFile { used: 0..0, ..file })
    }

    fn create_as(
        &self,
        disk: &dyn Disk,
        temporary: &Path,
        wants_zeros: &dyn Fn() -> bool,
    ) -> Result<(), LogStoreError> {
        let created = disk.open(temporary, Access::Replace).map_err(LogStoreError::io("open", temporary))?;
        // Use direct I/O: zeros written through the page cache would be flushed all at once and stall a group commit
        // for 30 ms.
        let file = disk.open(temporary, Access::Direct).map_err(LogStoreError::io("open", temporary))?;
        drop(created);

        file.preallocate(self.bytes, wants_zeros).map_err(LogStoreError::io("preallocate", temporary))?;
        file.sync().map_err(LogStoreError::io("sync", temporary))?;
        disk.rename(temporary, &self.path).map_err(LogStoreError::io("rename", temporary))
    }
}

/// An open WAL file, ready for writing.
#[derive(Debug)]
pub struct WalFile {
    number: u32,
    pub(super) path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The byte range that may contain records.
    used: Range<u64>,
    sweep: sweeping::Sweep,
}

impl WalFile {
    /// Opens an existing WAL file, which must have the configured size.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub(crate) fn open(disk: &dyn Disk, number: u32, path: PathBuf) -> Result<Self, LogStoreError> {
        let file = disk.open(&path, Access::Direct).map_err(LogStoreError::io("open", &path))?;
        Ok(Self { number, path, file, used: 0..u64::MAX, sweep: sweeping::Sweep::default() })
    }

    /// Writes a group commit that recovery has read to its old position again, and syncs it.
    fn rewrite(&self, position: u64, round: &[u8]) -> Result<(), LogStoreError> {
        // Direct I/O needs an aligned buffer.
        let mut pages = sys::pages(round.len());
        pages[..round.len()].copy_from_slice(round);

        let slices = [IoSlice::new(&pages[..round.len()])];
        self.file.write_all_at(&slices, position).map_err(LogStoreError::io("write", &self.path))?;
        self.file.sync().map_err(LogStoreError::io("sync", &self.path))
    }
}

/// A WAL file to which no more group commits are written until a checkpoint releases it.
#[derive(Debug)]
struct FullFile {
    file: WalFile,
    /// Sequence number of its last group commit.
    last_round: u64,
}

/// A group commit that no checkpoint covers yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UncoveredRound {
    pub(crate) number: u64,
    /// The bytes that recovery would read: the group commit itself, and the batches in segments that it only points to.
    pub(crate) bytes: u64,
}

/// The state of the most recent group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Durable,
    Written,
    Failed,
}

/// Writes group commits (rounds) to the WAL files.
///
/// ```text
///   write(round k) -> sync -> callbacks of round k -> write(round k + 1) ...
///   checkpoint_due()? -> position() + the states as of it -> checkpoint durable -> release(position.round)
///   next_file()? -> NewWalFile::make (worker) -> add(file)
/// ```
#[derive(Debug)]
pub struct WalWriter {
    pub(super) options: WalOptions,
    salt: u64,
    /// The file being written. The next group commit goes to `position` in it.
    current: WalFile,
    position: u64,
    /// Sequence number of the last group commit written; `crc` is its checksum.
    round: u64,
    crc: u32,
    phase: Phase,
    /// Oldest first.
    full: VecDeque<FullFile>,
    /// Files that may be overwritten from their start.
    free: VecDeque<WalFile>,
    /// Number of the next WAL file to create.
    next_number: u32,
    creating_file: bool,
    /// The last attempt to create a file failed.
    growth_failed: bool,
    /// Number of files needed to absorb another write burst like the last one.
    pub(super) wanted: usize,
    /// The WAL file that the latest checkpoint points to. `None` unless that file has been released for reuse. The file
    /// may be overwritten. It must not be deleted, because recovery starts reading there.
    named_by_checkpoint: Option<u32>,
    /// The group commits since the last checkpoint, oldest first.
    uncovered: VecDeque<UncoveredRound>,
    /// The sum of the sizes in `uncovered`.
    uncovered_bytes: u64,
    /// Writes the number of each durable group commit to the file `last-round`.
    last_round: Option<LastRound>,
    /// Number of bytes at the start of the current WAL file that precede the last checkpoint. Recovery no longer needs
    /// these bytes.
    covered: u64,
    /// Number of files started since the last call to `WalWriter::needs_wiping`.
    files_begun: usize,
}

impl WalWriter {
    /// Creates a writer that continues after group commit number `round`. The files in `files` must be safe to
    /// overwrite. Both the files and their directory entries must already be synced.
    ///
    /// # Panics
    /// If `files` is empty.
    pub fn new(options: WalOptions, salt: u64, round: u64, files: Vec<WalFile>) -> Self {
        let next_number = files.iter().map(|file| file.number + 1).max().unwrap_or(0);
        let mut free = VecDeque::from(files);
        let Some(current) = free.pop_front() else { panic!("a write-ahead log needs a file") };

        Self {
            options,
            salt,
            current,
            position: 0,
            round,
            crc: 0,
            phase: Phase::Durable,
            full: VecDeque::new(),
            free,
            next_number,
            creating_file: false,
            growth_failed: false,
            wanted: 0,
            named_by_checkpoint: None,
            uncovered: VecDeque::new(),
            uncovered_bytes: 0,
            last_round: None,
            covered: 0,
            files_begun: 0,
        }
    }

    /// Creates a writer that continues where recovery stopped reading. `files` are all the WAL files. Part of the last
    /// group commit may exist only in the page cache, so that group commit is written again. Earlier group commits need
    /// no rewrite, because they were durable before the last one was written. Finally writes an empty group commit,
    /// which tells the next recovery that the WAL was resumed.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::WalFull`] if the empty group commit does not fit.
    ///
    /// # Panics
    /// If a file that contains group commits is not in `files`.
    pub(crate) fn resume(
        options: WalOptions,
        reader: &mut WalReader,
        uncovered: VecDeque<UncoveredRound>,
        files: Vec<WalFile>,
    ) -> Result<Self, LogStoreError> {
        let end = reader.end();
        let mut unused = files;
        let mut take_file = |number: u32| {
            let Some(index) = unused.iter().position(|file| file.number == number) else {
                panic!("{} is gone", file_name(number))
            };
            unused.remove(index)
        };

        let current = take_file(end.file);
        if !planted!(reader.mutation, LastRoundNotRewritten)
            && let Some((position, round)) = reader.last_round()?
        {
            current.rewrite(position, &round)?;
        }

        let mut full = VecDeque::new();
        for written in &reader.written {
            if written.number != end.file {
                full.push_back(FullFile { file: take_file(written.number), last_round: written.last_round });
            }
        }

        // `new` writes to the first file, and takes the others as free.
        let writable = std::iter::once(current).chain(unused).collect();
        let mut writer = Self::new(options, reader.salt.value, end.round, writable);
        for FullFile { file, .. } in &full {
            writer.next_number = writer.next_number.max(file.number + 1);
        }
        writer.full = full;
        writer.position = end.position;
        writer.crc = reader.previous_crc.unwrap_or(0);
        writer.named_by_checkpoint = Some(reader.begins_in());
        writer.uncovered_bytes = uncovered.iter().map(|round| round.bytes).sum();
        writer.uncovered = uncovered;

        // Mark the restart with an empty group commit, unless the WAL has nothing after the checkpoint.
        if writer.uncovered_bytes > 0 {
            let mut mark = writer.builder();
            writer.write_round(&mut mark)?;
        }
        Ok(writer)
    }

    /// From now on, records the number of each durable group commit in `last_round`. The current number is recorded
    /// immediately, because that group commit is already durable in the WAL or the checkpoint.
    pub(crate) fn record_rounds(&mut self, last_round: LastRound) {
        last_round.note(self.round);
        self.last_round = Some(last_round);
    }

    /// Creates a builder for a new group commit. The builder uses this writer's salt, the random value that
    /// distinguishes group commits from stale bytes.
    pub fn builder(&self) -> RoundBuilder {
        RoundBuilder::new(self.salt)
    }

    /// The random value that distinguishes this WAL's group commits from stale bytes.
    pub fn salt(&self) -> u64 {
        self.salt
    }

    pub fn options(&self) -> &WalOptions {
        &self.options
    }

    /// The end of the last group commit. A checkpoint must capture this position and the matching replica states
    /// atomically.
    pub fn position(&self) -> WalPosition {
        WalPosition { round: self.round, file: self.current.number, position: self.position }
    }

    /// Whether a group commit of this many bytes can be written now. If not, a new file or a checkpoint is needed
    /// first.
    pub fn has_room(&self, padded_len: usize) -> bool {
        self.fits(padded_len) || !self.free.is_empty()
    }

    fn fits(&self, padded_len: usize) -> bool {
        self.position + padded_len as u64 <= self.options.file_bytes
    }

    /// Whether a checkpoint is due. It is due when recovery would have to read two thirds of the WAL's capacity, or
    /// when two thirds of the WAL files are in use. While the checkpoint runs, each new byte goes to both the WAL and a
    /// segment. The last third leaves room for those writes. If creating a WAL file failed, only the existing files
    /// count as capacity.
    pub fn checkpoint_due(&self) -> bool {
        let files = if self.growth_failed { self.files() } else { self.files().max(self.baseline_files()) };
        let capacity_bytes = self.options.file_bytes * files as u64;
        if 3 * self.uncovered_bytes >= 2 * capacity_bytes {
            return true;
        }

        let files_in_use = 1 + self.full.len();
        3 * files_in_use > 2 * files.max(2)
    }

    /// Number of files that the WAL grows to on demand, not counting extra files for write bursts.
    fn baseline_files(&self) -> usize {
        self.options.files.min(RING_FILES)
    }

    /// Size of each WAL file.
    pub fn file_bytes(&self) -> u64 {
        self.options.file_bytes
    }

    /// Bytes that a WAL of `baseline_files` files can absorb before a checkpoint is due.
    pub fn baseline_bytes(&self) -> u64 {
        self.options.file_bytes * self.baseline_files() as u64 / 3 * 2
    }

    /// Current number of WAL files.
    pub fn files(&self) -> usize {
        1 + self.full.len() + self.free.len()
    }

    /// Sets the WAL's target size. The target is chosen so that a write burst of `bytes` fits before a checkpoint is
    /// due. `WalWriter::is_whole` returns true once the WAL has grown to the target.
    pub fn expect_load(&mut self, bytes: u64) {
        // A checkpoint is due at two thirds of the capacity.
        let capacity_bytes = bytes.saturating_add(bytes / 2);
        let files = capacity_bytes.div_ceil(self.options.file_bytes) + 1;
        self.wanted = usize::try_from(files).unwrap_or(usize::MAX).min(self.options.files);
    }

    /// Whether the WAL has reached the size set by `expect_load`.
    pub fn is_whole(&self) -> bool {
        self.files() >= self.wanted
    }

    /// Whether at least `percent` percent of the current WAL file is used and no other file is ready to be written
    /// next.
    pub fn needs_reserve(&self, percent: u64) -> bool {
        self.free.is_empty() && self.position * 100 >= self.options.file_bytes * percent
    }

    /// Whether a WAL file is being created.
    pub fn is_growing(&self) -> bool {
        self.creating_file
    }

    /// Whether there are full WAL files, which a checkpoint would make reusable.
    pub fn has_full_file(&self) -> bool {
        !self.full.is_empty()
    }

    /// The number of bytes that recovery would have to read. This covers the WAL records written since the last
    /// checkpoint, plus the batches that those records point to in segment files.
    pub fn uncovered_bytes(&self) -> u64 {
        self.uncovered_bytes
    }

    /// The next WAL file to create, if any. Normally a file is created only if the WAL has fewer than `baseline_files`
    /// files and no file is ready for reuse. If `whole` is set, files are created until the WAL reaches the size that
    /// `expect_load` set.
    pub fn next_file(&mut self, whole: bool) -> Option<NewWalFile> {
        let needs_file = if whole {
            self.files() < self.wanted
        } else {
            self.files() < self.baseline_files() && self.free.is_empty()
        };
        if self.creating_file || !needs_file {
            return None;
        }

        self.creating_file = true;
        Some(NewWalFile::new(&self.options, self.next_number))
    }

    /// Adds a newly created file to the WAL; `None` reports that creation failed.
    pub fn add(&mut self, file: Option<WalFile>) {
        self.creating_file = false;
        self.growth_failed = file.is_none();
        if let Some(file) = file {
            self.next_number = self.next_number.max(file.number + 1);
            self.free.push_back(file);
        }
    }

    /// Writes a group commit and resets its builder, `round`. Returns its sequence number. [`WalWriter::sync`] makes it
    /// durable.
    ///
    /// # Errors
    /// [`LogStoreError::Io`], which is fatal. [`LogStoreError::WalFull`] if [`WalWriter::has_room`] is false; then
    /// nothing was changed.
    ///
    /// # Panics
    /// If the previous group commit is not durable yet (durability rule 1).
    pub fn write(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        self.check_alive()?;
        assert_eq!(self.phase, Phase::Durable, "a round is written while the one before it is not durable");
        self.write_now(round)
    }

    /// For mutation testing: `WalWriter::write` without checking that the previous group commit is durable.
    ///
    /// # Errors
    /// As [`WalWriter::write`].
    #[doc(hidden)]
    pub fn write_overtaking(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        self.write_now(round)
    }

    fn write_now(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        assert_eq!(round.salt, self.salt, "the round belongs to another ring");
        let padded = round.padded_len();
        if !self.fits(padded) {
            self.begin_next_file()?;
        }

        let number = self.round + 1;
        let SealedRound { crc, bytes } = round.seal(number, self.crc);
        let end = self.position + padded as u64;
        let used = &mut self.current.used;
        *used = used.start.min(self.position)..used.end.max(end);
        self.current.sweep.note_write(self.position..end);
        if let Err(source) = self.current.file.write_all_at(&[IoSlice::new(bytes)], self.position) {
            self.phase = Phase::Failed;
            return Err(LogStoreError::io("write", &self.current.path)(source));
        }

        let uncovered = UncoveredRound { number, bytes: padded as u64 + round.placed };
        round.reset();

        self.round = number;
        self.crc = crc;
        self.position = end;
        self.uncovered.push_back(uncovered);
        self.uncovered_bytes += uncovered.bytes;
        self.phase = Phase::Written;
        Ok(number)
    }

    /// Continues at the start of a free file. If there is none, fails and changes nothing.
    fn begin_next_file(&mut self) -> Result<(), LogStoreError> {
        let Some(next) = self.free.pop_front() else { return Err(LogStoreError::WalFull) };

        let file = std::mem::replace(&mut self.current, next);
        self.full.push_back(FullFile { file, last_round: self.round });
        self.position = 0;
        self.covered = 0;
        self.files_begun += 1;
        Ok(())
    }

    /// Makes the group commit just written durable.
    ///
    /// # Errors
    /// [`LogStoreError::Io`], which is fatal.
    pub fn sync(&mut self) -> Result<(), LogStoreError> {
        self.check_alive()?;
        if let Err(source) = self.current.file.sync() {
            self.phase = Phase::Failed;
            return Err(LogStoreError::io("sync", &self.current.path)(source));
        }

        self.phase = Phase::Durable;
        if let Some(last_round) = &self.last_round {
            last_round.note(self.round);
        }
        Ok(())
    }

    /// [`WalWriter::write`] and [`WalWriter::sync`].
    pub fn write_round(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        let number = self.write(round)?;
        self.sync()?;
        Ok(number)
    }

    /// Allows reuse of the WAL files that contain nothing after group commit number `round`. Call only once both copies
    /// of the checkpoint at `round` are durable.
    pub fn release(&mut self, round: u64) {
        self.named_by_checkpoint = None;
        while let Some(oldest) = self.full.front()
            && oldest.last_round <= round
            && let Some(FullFile { file, last_round }) = self.full.pop_front()
        {
            if last_round == round {
                self.named_by_checkpoint = Some(file.number);
            }
            self.free.push_back(file);
        }

        while let Some(oldest) = self.uncovered.front()
            && oldest.number <= round
        {
            self.uncovered_bytes -= oldest.bytes;
            self.uncovered.pop_front();
        }
    }

    /// Removes unused files from the WAL until only `files` remain, or all remaining files are in use. Returns the
    /// paths of the removed files. No checkpoint needs them, so the caller may delete them at any time. If a deleted
    /// file reappears after a power failure, it counts as unused.
    pub fn shrink_to(&mut self, files: usize) -> Vec<PathBuf> {
        let named_by_checkpoint = self.named_by_checkpoint;
        let is_removable = |file: &WalFile| Some(file.number) != named_by_checkpoint;

        let mut removed = Vec::new();
        while self.files() > files
            && let Some(index) = self.free.iter().rposition(is_removable)
            && let Some(file) = self.free.remove(index)
        {
            removed.push(file.path);
        }
        removed
    }

    fn check_alive(&self) -> Result<(), LogStoreError> {
        match self.phase {
            Phase::Failed => Err(LogStoreError::Poisoned),
            Phase::Durable | Phase::Written => Ok(()),
        }
    }
}
