//! Writes rounds, syncs them, and manages the files of the ring: makes new ones and reuses old ones.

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
    BLOCK, MAGIC, RING_FILES, ROUND_BYTES, ROUND_HEADER, SUMMED_HEADER, WalOptions, WalPosition, WalReader,
    WalRecord, file_name, last_round::LastRound, salted,
};
use crate::{
    BatchHeader, LogStoreError,
    disk::{Access, Disk, DiskFile, temporary_name},
    mutation::planted,
    sys,
};

/// A round under construction. The contents of batches are copied once, into the aligned buffer that is written to the
/// file. The builder is reused for round after round.
pub struct RoundBuilder {
    salt: u64,
    /// Memory aligned to pages, as direct writes need it.
    pub(super) buffer: MmapMut,
    /// Bytes used by the header and the payload.
    pub(super) len: usize,
    /// The encoded records, which are written after the payload.
    records: Vec<u8>,
    /// Bytes of batches that the round refers to by position instead of containing them.
    placed: u64,
}

impl std::fmt::Debug for RoundBuilder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RoundBuilder").field("bytes", &self.len()).finish_non_exhaustive()
    }
}

impl RoundBuilder {
    /// Initial memory of a builder: small, because most nodes have little to write.
    const INITIAL: usize = 256 << 10;

    /// An empty round of the writer with this salt.
    pub fn new(salt: u64) -> Self {
        Self { salt, buffer: sys::pages(Self::INITIAL), len: ROUND_HEADER, records: Vec::new(), placed: 0 }
    }

    /// Whether the round has no records.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Bytes of the round so far, header included.
    pub fn len(&self) -> usize {
        self.len + self.records.len()
    }

    /// Bytes it takes in the file, padding included.
    pub fn padded_len(&self) -> usize {
        self.len().next_multiple_of(BLOCK)
    }

    /// Bytes of batches that the round refers to by position instead of containing them.
    pub fn placed_bytes(&self) -> u64 {
        self.placed
    }

    /// Adds a record.
    pub fn push(&mut self, record: &WalRecord) {
        record.encode_head(&mut self.records);
        let payload = record.payload();
        let begin = self.len;
        self.len += payload.len();
        self.make_room();
        self.buffer[begin..self.len].copy_from_slice(payload);
        if let WalRecord::Placed { head, .. } = record {
            self.placed += BatchHeader::decode(head).size() as u64;
        }
    }

    /// Grows the buffer to the size of the round.
    fn make_room(&mut self) {
        let padded = self.padded_len();
        if padded > self.buffer.len() {
            let mut buffer = sys::pages(padded.next_power_of_two().max(sys::HUGE_PAGE));
            let used = self.len.min(self.buffer.len());
            buffer[..used].copy_from_slice(&self.buffer[..used]);
            self.buffer = buffer;
        }
    }

    /// Removes the records and keeps the memory, unless a huge record made it grow.
    pub fn reset(&mut self) {
        self.len = ROUND_HEADER;
        self.records.clear();
        self.records.shrink_to(ROUND_BYTES);
        self.placed = 0;
        if self.buffer.len() > 2 * ROUND_BYTES {
            self.buffer = sys::pages(Self::INITIAL);
        }
    }

    /// Writes the records, the padding and the header into the buffer; returns the round's CRC and the bytes to write.
    pub(super) fn seal(&mut self, number: u64, before: u32) -> (u32, &[u8]) {
        let (len, padded) = (self.len(), self.padded_len());
        let round = &mut self.buffer[..padded];
        round[self.len..len].copy_from_slice(&self.records);
        round[len..].fill(0);
        let mut header = &mut round[..SUMMED_HEADER];
        header.put_slice(&MAGIC);
        header.put_u64(self.salt);
        header.put_u64(number);
        header.put_u32((self.len - ROUND_HEADER) as u32);
        header.put_u32(self.records.len() as u32);
        header.put_u32(before);
        let mut crc = salted(self.salt);
        crc.update(&self.records);
        crc.update(&round[..SUMMED_HEADER]);
        let crc = crc.finalize();
        (&mut round[SUMMED_HEADER..ROUND_HEADER]).put_u32(crc);
        (crc, &self.buffer[..padded])
    }
}

/// A file of the ring that is to be made. A worker makes it, at its own pace.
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

    /// Makes the file: durable, its name included. See [`DiskFile::preallocate`] for `wants_zeros`.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; the ring continues without the file until another one is requested.
    pub fn make(self, disk: &dyn Disk, wants_zeros: &dyn Fn() -> bool) -> Result<WalFile, LogStoreError> {
        let temporary = temporary_name(&self.path);
        if let Err(error) = self.make_as(disk, &temporary, wants_zeros) {
            // A full disk has no room for half a file. If the removal fails too, the next start removes it.
            let _ = disk.remove_file(&temporary);
            return Err(error);
        }
        let dir = self.path.parent().unwrap_or(Path::new("."));
        disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        WalFile::open(disk, self.number, self.path).map(|file| WalFile { used: 0..0, ..file })
    }

    fn make_as(
        &self,
        disk: &dyn Disk,
        temporary: &Path,
        wants_zeros: &dyn Fn() -> bool,
    ) -> Result<(), LogStoreError> {
        let made = disk.open(temporary, Access::Replace).map_err(LogStoreError::io("open", temporary))?;
        // Zeros written through the page cache would reach the disk all at once, and a round would wait 30 ms for them.
        let file = disk.open(temporary, Access::Direct).map_err(LogStoreError::io("open", temporary))?;
        drop(made);
        file.preallocate(self.bytes, wants_zeros).map_err(LogStoreError::io("preallocate", temporary))?;
        file.sync().map_err(LogStoreError::io("sync", temporary))?;
        disk.rename(temporary, &self.path).map_err(LogStoreError::io("rename", temporary))
    }
}

/// A file of the ring, ready to be written.
#[derive(Debug)]
pub struct WalFile {
    number: u32,
    pub(super) path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// No records are outside of this range.
    used: Range<u64>,
}

impl WalFile {
    /// Opens an existing file, which must have the ring's file size.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub(crate) fn open(disk: &dyn Disk, number: u32, path: PathBuf) -> Result<Self, LogStoreError> {
        let file = disk.open(&path, Access::Direct).map_err(LogStoreError::io("open", &path))?;
        Ok(Self { number, path, file, used: 0..u64::MAX })
    }
}

/// What happened last to the current round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Durable,
    Written,
    Failed,
}

/// Writes rounds into the ring.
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
    /// The file being written, and where the next round goes.
    current: WalFile,
    position: u64,
    /// The last round written, and its CRC.
    round: u64,
    crc: u32,
    phase: Phase,
    /// Full files, each with the number of its last round, oldest first.
    full: VecDeque<(WalFile, u64)>,
    /// Files that may be overwritten from their start.
    free: VecDeque<WalFile>,
    /// Number of the next file to make, while the ring may still grow.
    next_number: u32,
    making: bool,
    /// The last attempt to make a file failed.
    stunted: bool,
    /// Number of files that the ring needs to take another load like the last one.
    pub(super) wanted: usize,
    /// The free file in which the newest checkpoint's last round ended. Recovery begins to read there, so the file may be
    /// overwritten but not removed.
    named_by_checkpoint: Option<u32>,
    /// Bytes that recovery would have to read, for each round that no checkpoint covers: the round, and the batches that it
    /// refers to.
    uncovered: VecDeque<(u64, u64)>,
    uncovered_bytes: u64,
    /// Writes the number of each durable round to the file `last-round`.
    last_round: Option<LastRound>,
    /// Bytes at the start of the current file whose rounds a checkpoint covers.
    covered: u64,
    /// Files that were begun since [`WalWriter::needs_wiping`] was called.
    files_begun: usize,
}

impl WalWriter {
    /// A writer whose first round follows `round`. `files` are free, and there is at least one; the files and their names
    /// are already durable.
    ///
    /// # Panics
    /// Without a file.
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
            making: false,
            stunted: false,
            wanted: 0,
            named_by_checkpoint: None,
            uncovered: VecDeque::new(),
            uncovered_bytes: 0,
            last_round: None,
            covered: 0,
            files_begun: 0,
        }
    }

    /// A writer that continues after the rounds that recovery read. `files` are all files of the ring. It writes the last
    /// round again: the earlier ones must be durable, or the last one would not have been written, but some bytes of the
    /// last one may be in the page cache and not on the disk. Then it writes a round without records, which tells the next
    /// recovery that this one continued the ring.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::WalFull`] without room for the mark.
    ///
    /// # Panics
    /// Where a file that contains rounds is not in `files`.
    pub(crate) fn resume(
        options: WalOptions,
        reader: &mut WalReader,
        uncovered: VecDeque<(u64, u64)>,
        files: Vec<WalFile>,
    ) -> Result<Self, LogStoreError> {
        let (end, salt) = (reader.end(), reader.salt.value);
        let mut files: Vec<_> = files.into_iter().map(Some).collect();
        let mut take = |number: u32| {
            let found = files.iter_mut().find(|file| file.as_ref().is_some_and(|it| it.number == number));
            found.and_then(Option::take).unwrap_or_else(|| panic!("{} is gone", file_name(number)))
        };
        let current = take(end.file);
        if !planted!(reader.mutation, LastRoundNotRewritten)
            && let Some((position, round)) = reader.last_round()?
        {
            let mut pages = sys::pages(round.len());
            pages[..round.len()].copy_from_slice(&round);
            let slices = [IoSlice::new(&pages[..round.len()])];
            current
                .file
                .write_all_at(&slices, position)
                .map_err(LogStoreError::io("write", &current.path))?;
            current.file.sync().map_err(LogStoreError::io("sync", &current.path))?;
        }
        let written = reader.written.iter().filter(|(number, _)| *number != end.file);
        let full = written.map(|(number, last)| (take(*number), *last)).collect();
        let mut writer = Self::new(
            options,
            salt,
            end.round,
            std::iter::once(current).chain(files.into_iter().flatten()).collect(),
        );
        writer.position = end.position;
        writer.crc = reader.before.unwrap_or(0);
        writer.full = full;
        writer.named_by_checkpoint = Some(reader.begins_in());
        writer.next_number =
            writer.full.iter().map(|(file, _)| file.number + 1).fold(writer.next_number, u32::max);
        writer.uncovered_bytes = uncovered.iter().map(|(_, bytes)| bytes).sum();
        writer.uncovered = uncovered;
        // without uncovered rounds the next recovery needs no mark
        if writer.uncovered_bytes > 0 {
            let mut mark = writer.builder();
            writer.write_round(&mut mark)?;
        }
        Ok(writer)
    }

    /// Writes the number of the last round, which is durable or covered by the checkpoint, to `last_round`, and from now on
    /// the number of each round that becomes durable.
    pub(crate) fn note_rounds(&mut self, last_round: LastRound) {
        last_round.note(self.round);
        self.last_round = Some(last_round);
    }

    /// An empty round for this writer.
    pub fn builder(&self) -> RoundBuilder {
        RoundBuilder::new(self.salt)
    }

    /// The salt of the ring.
    pub fn salt(&self) -> u64 {
        self.salt
    }

    /// The layout.
    pub fn options(&self) -> &WalOptions {
        &self.options
    }

    /// Where the last round ended. A checkpoint stores it together with the groups' states as of that round; capture both
    /// at once.
    pub fn position(&self) -> WalPosition {
        WalPosition { round: self.round, file: self.current.number, position: self.position }
    }

    /// Whether a round of this many bytes can be written now. If not, a new file or a checkpoint is needed first.
    pub fn has_room(&self, padded_len: usize) -> bool {
        self.fits(padded_len) || !self.free.is_empty()
    }

    fn fits(&self, padded_len: usize) -> bool {
        self.position + padded_len as u64 <= self.options.file_bytes
    }

    /// Whether a checkpoint should be written: when two thirds of the ring's bytes would have to be read by recovery, or
    /// two thirds of its files are in use. The last third takes the rounds that are written during the checkpoint, when the
    /// disk writes two bytes for each byte of the log. A ring that failed to grow counts only the files it has.
    pub fn checkpoint_due(&self) -> bool {
        let files = if self.stunted { self.files() } else { self.files().max(self.fewest_files()) };
        let used = 1 + self.full.len();
        3 * self.uncovered_bytes >= 2 * self.options.file_bytes * files as u64 || 3 * used > 2 * files.max(2)
    }

    /// Number of files to which the ring grows as rounds are written.
    fn fewest_files(&self) -> usize {
        self.options.files.min(RING_FILES)
    }

    /// Bytes of each file.
    pub fn file_bytes(&self) -> u64 {
        self.options.file_bytes
    }

    /// Bytes that a ring of that size takes before a checkpoint is due.
    pub fn fewest_bytes(&self) -> u64 {
        self.options.file_bytes * self.fewest_files() as u64 / 3 * 2
    }

    /// Files of the ring.
    pub fn files(&self) -> usize {
        1 + self.full.len() + self.free.len()
    }

    /// Prepares for another load of `bytes`: [`WalWriter::is_whole`] is true once the ring can take that much before a
    /// checkpoint is due.
    pub fn expect_load(&mut self, bytes: u64) {
        let files = bytes.saturating_add(bytes / 2).div_ceil(self.options.file_bytes) + 1;
        self.wanted = usize::try_from(files).unwrap_or(usize::MAX).min(self.options.files);
    }

    /// Whether the ring has all files that the expected load needs.
    pub fn is_whole(&self) -> bool {
        self.files() >= self.wanted
    }

    /// Whether `percent` of the current file is used and no other file is free.
    pub fn needs_reserve(&self, percent: u64) -> bool {
        self.free.is_empty() && self.position * 100 >= self.options.file_bytes * percent
    }

    /// Whether a file is being made.
    pub fn is_growing(&self) -> bool {
        self.making
    }

    /// Whether there are full files, which a checkpoint could free.
    pub fn has_full_file(&self) -> bool {
        !self.full.is_empty()
    }

    /// Bytes that recovery would have to read: of the rounds that no checkpoint covers, and of the batches that they refer
    /// to.
    pub fn uncovered_bytes(&self) -> u64 {
        self.uncovered_bytes
    }

    /// The next file to make, if one is needed: while the ring is small and has no free file, or with `whole` until it has
    /// all files that the expected load needs.
    pub fn next_file(&mut self, whole: bool) -> Option<NewWalFile> {
        let files = if whole { self.wanted } else { self.fewest_files() };
        if self.making || self.files() >= files || !(whole || self.free.is_empty()) {
            return None;
        }
        self.making = true;
        Some(NewWalFile::new(&self.options, self.next_number))
    }

    /// Adds a file that was made; `None` if it could not be made.
    pub fn add(&mut self, file: Option<WalFile>) {
        self.making = false;
        self.stunted = file.is_none();
        if let Some(file) = file {
            self.next_number = self.next_number.max(file.number + 1);
            self.free.push_back(file);
        }
    }

    /// Writes the round and resets the builder; [`WalWriter::sync`] makes it durable. Returns the round's number.
    ///
    /// # Errors
    /// [`LogStoreError::Io`], final. [`LogStoreError::WalFull`] if [`WalWriter::has_room`] is false; then nothing was
    /// changed.
    ///
    /// # Panics
    /// If the previous round is not durable yet (durability rule 1).
    pub fn write(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        self.check_alive()?;
        assert_eq!(self.phase, Phase::Durable, "a round is written while the one before it is not durable");
        self.write_now(round)
    }

    /// A planted bug: [`WalWriter::write`] although the previous round is not durable.
    ///
    /// # Errors
    /// As [`WalWriter::write`].
    #[cfg(feature = "mutants")]
    #[doc(hidden)]
    pub fn write_overtaking(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        self.write_now(round)
    }

    fn write_now(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        assert_eq!(round.salt, self.salt, "the round belongs to another ring");
        let padded = round.padded_len();
        if !self.fits(padded) {
            let Some(next) = self.free.pop_front() else { return Err(LogStoreError::WalFull) };
            let full = std::mem::replace(&mut self.current, next);
            self.full.push_back((full, self.round));
            (self.position, self.covered) = (0, 0);
            self.files_begun += 1;
        }
        let number = self.round + 1;
        let (crc, bytes) = round.seal(number, self.crc);
        let used = &mut self.current.used;
        *used = used.start.min(self.position)..used.end.max(self.position + padded as u64);
        if let Err(source) = self.current.file.write_all_at(&[IoSlice::new(bytes)], self.position) {
            self.phase = Phase::Failed;
            return Err(LogStoreError::io("write", &self.current.path)(source));
        }
        // recovery reads both the round and the batches that it refers to
        let uncovered = padded as u64 + round.placed;
        round.reset();
        (self.round, self.crc) = (number, crc);
        self.position += padded as u64;
        self.uncovered.push_back((number, uncovered));
        self.uncovered_bytes += uncovered;
        self.phase = Phase::Written;
        Ok(number)
    }

    /// Makes the round just written durable.
    ///
    /// # Errors
    /// [`LogStoreError::Io`], final.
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
    ///
    /// # Errors
    /// As theirs.
    pub fn write_round(&mut self, round: &mut RoundBuilder) -> Result<u64, LogStoreError> {
        let number = self.write(round)?;
        self.sync()?;
        Ok(number)
    }

    /// Frees the files whose rounds are all covered, after a checkpoint as of `round` and its copy are durable.
    pub fn release(&mut self, round: u64) {
        self.named_by_checkpoint = None;
        while let Some((_, last)) = self.full.front()
            && *last <= round
            && let Some((file, last)) = self.full.pop_front()
        {
            if last == round {
                self.named_by_checkpoint = Some(file.number);
            }
            self.free.push_back(file);
        }
        while let Some((number, bytes)) = self.uncovered.front()
            && *number <= round
        {
            self.uncovered_bytes -= bytes;
            self.uncovered.pop_front();
        }
    }

    /// Takes free files out of the ring until it has only `files` left, or no free one. Returns their paths; the caller may
    /// remove them at any time, because neither the checkpoint that freed them nor a later one needs their rounds. If a
    /// power cut brings a removed name back, the file counts as free again.
    pub fn shrink_to(&mut self, files: usize) -> Vec<PathBuf> {
        let mut removed = Vec::new();
        while self.files() > files
            && let Some(at) = self.free.iter().rposition(|file| Some(file.number) != self.named_by_checkpoint)
            && let Some(file) = self.free.remove(at)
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
