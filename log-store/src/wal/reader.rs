//! Reads the WAL's group commits (rounds) after a checkpoint, up to the last durable one.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    BLOCK, CHECKSUMMED_HEADER, MAGIC, ROUND_HEADER, RoundHeader, Salt, WalPosition, WalRecord, file_name,
    file_number, is_of_other_version, salted,
};
use crate::{
    LogStoreError, RecordBatch,
    disk::{Access, Disk, DiskFile},
    mutation::{Mutation, planted},
};

/// A round (one group commit) read from the WAL: its records and the location of its batch payloads.
#[derive(Clone, Debug)]
pub struct Round {
    pub number: u64,
    /// The WAL position just past this group commit.
    pub end: WalPosition,
    /// Size in the file, including padding.
    pub padded_len: u64,
    /// The encoded WAL records.
    pub(super) records: Bytes,
    pub(super) crc: u32,
    /// Index into the reader's file list. `payload` is a byte range in that file.
    pub(super) file: usize,
    pub(super) payload: Range<u64>,
}

impl Round {
    /// Whether this is the empty group commit that recovery writes as a marker when it resumes the WAL.
    pub(crate) fn marks_recovery(&self) -> bool {
        self.records.is_empty()
    }

    /// Decodes every WAL record of this group commit. A batch is returned as [`WalRecord::Placed`], without its
    /// payload. If the payload is stored in the WAL, the payload's location is returned too. Pass that location to
    /// [`WalReader::payload`] to read the batch.
    ///
    /// # Errors
    /// Yields [`LogStoreError::Rejected`] for a record that cannot be decoded. The group commit's checksum is valid, so
    /// another version must have written that record.
    pub fn records(
        &self,
    ) -> impl Iterator<Item = Result<(WalRecord, Option<Payload>), LogStoreError>> + use<> {
        let (number, file) = (self.number, self.file);
        let mut records = self.records.clone();
        let mut payload = self.payload.clone();
        std::iter::from_fn(move || {
            if records.is_empty() {
                return None;
            }
            let record = WalRecord::decode_head(&mut records).and_then(|(record, held)| {
                let Some(length) = held.map(u64::from) else { return Some((record, None)) };
                let begin = payload.start;
                payload.start += length;
                (payload.start <= payload.end)
                    .then_some((record, Some(Payload { file, bytes: begin..begin + length })))
            });
            if record.is_none() {
                records.clear();
            }
            Some(record.ok_or_else(|| {
                LogStoreError::Rejected(format!(
                    "round {number} of the write-ahead log is intact but holds a record that this version does not \
                     know: start the version that wrote it"
                ))
            }))
        })
    }
}

/// The location of a batch's payload in the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Payload {
    file: usize,
    pub(super) bytes: Range<u64>,
}

/// Bytes to read at a time when the reads are sequential.
const WINDOW: usize = 4 << 20;
/// The size of the first read, in bytes. At that point it is not yet known whether the reads will be sequential.
const FIRST_WINDOW: usize = 16 << 10;
/// Forward gaps up to this size still count as sequential reading.
const MAX_SEQUENTIAL_GAP: u64 = 128 << 10;

#[derive(Debug)]
struct ReadFile {
    number: u32,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// The header of the first group commit in the file.
    first: Bytes,
}

/// Bytes that were read ahead.
#[derive(Debug)]
struct Window {
    file: usize,
    start: u64,
    bytes: Bytes,
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

/// Reads the WAL's group commits. Only those with the given salt (the WAL's random identifier) are accepted.
#[derive(Debug)]
pub struct WalReader {
    dir: PathBuf,
    pub(super) salt: Salt,
    pub(super) mutation: Mutation,
    files: Vec<ReadFile>,
    window: Option<Window>,
    expected: u64,
    /// CRC of the previous group commit. `None` until the reader has read the first group commit after the checkpoint.
    pub(super) before: Option<u32>,
    /// (file index, byte position) of the next group commit, unless it starts a new file.
    at: (usize, u64),
    /// The initial values of `at` and `expected`, for `WalReader::rewind`.
    start: ((usize, u64), u64),
    /// The location of each group commit found in the first pass over the WAL. Later passes read only these group
    /// commits.
    found: Vec<(usize, u64)>,
    /// Whether the first pass over the WAL has reached its end.
    is_read: bool,
    /// Padded size of the last group commit.
    last_len: u64,
    /// One entry for each WAL file that contains group commits: (file number, number of the file's last group commit).
    pub(super) written: Vec<(u32, u64)>,
}

impl WalReader {
    /// Opens the WAL directory. After kill -9, a group commit or a directory entry may exist only in the page cache,
    /// where a later power failure would lose it. So the files and the directory are synced first.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if the file that `after` points to is missing.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        salt: u64,
        after: WalPosition,
        mutation: Mutation,
    ) -> Result<Self, LogStoreError> {
        let skip_sync = planted!(mutation, UnsyncedLogTrusted);
        let mut files = Vec::new();
        for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
            let Some(number) = file_number(&entry.name).filter(|_| !entry.is_dir) else { continue };
            let path = dir.join(&entry.name);
            let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
            if !skip_sync {
                file.sync().map_err(LogStoreError::io("sync", &path))?;
            }
            let len = file.len().map_err(LogStoreError::io("measure", &path))?;
            let mut first = vec![0; ROUND_HEADER];
            let read = file.read_at(&mut first, 0).map_err(LogStoreError::io("read", &path))?;
            first.truncate(read);
            files.push(ReadFile { number, file, len, first: first.into() });
        }
        if !skip_sync {
            disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
        }
        let Some(index) = files.iter().position(|file| file.number == after.file) else {
            return Err(LogStoreError::Rejected(format!(
                "{} of the write-ahead log is not in {}: put back the directory (or the setting wal.dir) that this data \
                 directory was last used with",
                file_name(after.file),
                dir.display()
            )));
        };
        let at = (index, after.position);
        let mut next = vec![0; ROUND_HEADER];
        let read =
            files[index].file.read_at(&mut next, after.position).map_err(LogStoreError::io("read", dir))?;
        next.truncate(read);
        let begins = files.iter().map(|file| file.first.as_ref()).chain([next.as_slice()]);
        if begins.into_iter().any(|head| is_of_other_version(head, salt, after.round)) {
            return Err(LogStoreError::Rejected(format!(
                "another version wrote the write-ahead log in {}: start that version and stop it with SIGTERM, then start this version",
                dir.display()
            )));
        }
        Ok(Self {
            dir: dir.to_owned(),
            salt: Salt { value: salt, any: planted!(mutation, OldSaltTrusted) },
            mutation,
            files,
            window: None,
            expected: after.round + 1,
            before: None,
            at,
            start: (at, after.round + 1),
            found: Vec::new(),
            is_read: false,
            last_len: 0,
            written: Vec::new(),
        })
    }

    /// Restarts reading at the checkpoint's position. The end of the WAL is already known from the first pass.
    pub fn rewind(&mut self) {
        (self.at, self.expected) = self.start;
        self.before = None;
    }

    /// The numbers of the WAL files that contain group commits, and of the file that the next one goes to.
    pub(crate) fn used_files(&self) -> impl Iterator<Item = u32> {
        self.written.iter().map(|(number, _)| *number).chain([self.end().file])
    }

    /// The number of the WAL file that the checkpoint points to.
    pub(super) fn begins_in(&self) -> u32 {
        let ((file, _), _) = self.start;
        self.files[file].number
    }

    /// The end position of the last group commit read.
    pub(crate) fn end(&self) -> WalPosition {
        let (index, position) = self.at;
        WalPosition { round: self.expected - 1, file: self.files[index].number, position }
    }

    /// The next group commit, or `None` after the last one.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if a later group commit exists after a corrupt or missing
    /// one.
    pub fn next_round(&mut self) -> Result<Option<Round>, LogStoreError> {
        if self.is_read {
            return self.reread_next();
        }
        for at in self.candidate_locations(self.at, self.expected) {
            if let Some(round) = self.round_at(at)?
                && self.is_durable(&round)?
            {
                self.advance_past(&round);
                self.last_len = round.padded_len;
                self.found.push(at);
                match self.written.last_mut().filter(|(file, _)| *file == round.end.file) {
                    Some((_, last)) => *last = round.number,
                    None => self.written.push((round.end.file, round.number)),
                }
                return Ok(Some(round));
            }
        }
        self.is_read = true;
        if !planted!(self.mutation, LaterRoundIgnored) {
            self.check_nothing_later()?;
        }
        Ok(None)
    }

    /// Reads the next group commit after a rewind.
    fn reread_next(&mut self) -> Result<Option<Round>, LogStoreError> {
        let number = usize::try_from(self.expected - self.start.1).unwrap_or(usize::MAX);
        let Some(at) = self.found.get(number).copied() else { return Ok(None) };
        let Some(round) = self.round_at(at)? else {
            return Err(LogStoreError::Rejected(format!(
                "round {} of the write-ahead log in {} was intact but is corrupt when read again: the disk is \
                 unreliable. Nothing was discarded: copy the directory to another disk and start from there",
                self.expected,
                self.dir.display()
            )));
        };
        self.advance_past(&round);
        Ok(Some(round))
    }

    fn advance_past(&mut self, round: &Round) {
        self.expected += 1;
        self.before = Some(round.crc);
        self.at = (round.file, round.end.position);
    }

    /// Candidate locations of group commit `number`: right after the previous one, or at the start of another file.
    fn candidate_locations(&self, here: (usize, u64), number: u64) -> Vec<(usize, u64)> {
        let begins = |file: &ReadFile| {
            RoundHeader::decode(&file.first, self.salt).is_some_and(|header| header.number == number)
        };
        let file_starts =
            self.files.iter().enumerate().filter(|(_, file)| begins(file)).map(|(index, _)| (index, 0));
        std::iter::once(here).chain(file_starts).collect()
    }

    /// Reads the next expected group commit at this location, if its header and records are intact. The payload is not
    /// verified.
    fn round_at(&mut self, (file, position): (usize, u64)) -> Result<Option<Round>, LogStoreError> {
        let head = self.read(file, position, ROUND_HEADER)?;
        let Some(header) = RoundHeader::decode(&head, self.salt) else { return Ok(None) };
        if header.number != self.expected || self.before.is_some_and(|before| before != header.before) {
            return Ok(None);
        }
        let begin = position + ROUND_HEADER as u64;
        let payload = begin..begin + u64::from(header.payload);
        let Ok(length) = usize::try_from(header.records) else { return Ok(None) };
        let records = self.read(file, payload.end, length)?;
        if records.len() < length {
            return Ok(None);
        }
        let mut crc = salted(header.salt);
        crc.update(&records);
        crc.update(&head[..CHECKSUMMED_HEADER]);
        if crc.finalize() != header.crc {
            return Ok(None);
        }
        let padded_len = header.padded_len();
        let end = WalPosition {
            round: header.number,
            file: self.files[file].number,
            position: position + padded_len,
        };
        Ok(Some(Round { number: header.number, end, padded_len, records, crc: header.crc, file, payload }))
    }

    /// Whether the group commit `round` was written completely. That is the case if the WAL contains the next group
    /// commit, or if the payload of `round` is intact.
    fn is_durable(&mut self, round: &Round) -> Result<bool, LogStoreError> {
        for (file, position) in self.candidate_locations((round.file, round.end.position), round.number + 1) {
            let head = self.read(file, position, ROUND_HEADER)?;
            let next = RoundHeader::decode(&head, self.salt);
            if next.is_some_and(|next| next.number == round.number + 1 && next.before == round.crc) {
                return Ok(true);
            }
        }
        let mut bytes = 0;
        for record in round.records() {
            // Ignore a decoding error here. The caller reports the error when it applies the records.
            let Ok((record, payload)) = record else { return Ok(true) };
            if let Some(payload) = payload {
                bytes += payload.bytes.end - payload.bytes.start;
                if self.payload(&record, &payload)?.is_none() {
                    return Ok(false);
                }
            }
        }
        Ok(bytes == round.payload.end - round.payload.start)
    }

    /// Reads a batch from the WAL; `None` if its payload is corrupt.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn payload(
        &mut self,
        record: &WalRecord,
        payload: &Payload,
    ) -> Result<Option<RecordBatch>, LogStoreError> {
        let WalRecord::Placed { head, .. } = record else { return Ok(None) };
        let Ok(len) = usize::try_from(payload.bytes.end - payload.bytes.start) else { return Ok(None) };
        let records = self.read(payload.file, payload.bytes.start, len)?;
        let batch = RecordBatch { head: *head, records };
        Ok((batch.records.len() == len && batch.is_crc_valid()).then_some(batch))
    }

    /// The start position and raw bytes of the last group commit.
    pub(super) fn last_round(&mut self) -> Result<Option<(u64, Bytes)>, LogStoreError> {
        let (file, end) = self.at;
        let Ok(len) = usize::try_from(self.last_len) else { return Ok(None) };
        if len == 0 {
            return Ok(None);
        }
        let begin = end - self.last_len;
        Ok(Some((begin, self.read(file, begin, len)?)))
    }

    /// Up to `len` bytes at `position`; fewer at the end of the file.
    fn read(&mut self, index: usize, position: u64, len: usize) -> Result<Bytes, LogStoreError> {
        let file = &self.files[index];
        let rest = usize::try_from(file.len.saturating_sub(position)).unwrap_or(usize::MAX);
        let len = len.min(rest);
        let mut ahead = FIRST_WINDOW;
        if let Some(window) = self.window.as_ref().filter(|window| window.file == index) {
            if window.start <= position && position + len as u64 <= window.end() {
                let from = (position - window.start) as usize;
                return Ok(window.bytes.slice(from..from + len));
            }
            if (window.start..window.end() + MAX_SEQUENTIAL_GAP).contains(&position) {
                ahead = (2 * window.bytes.len()).clamp(FIRST_WINDOW, WINDOW);
            }
        }
        let mut bytes = vec![0; len.max(ahead.min(rest))];
        let read = file.file.read_at(&mut bytes, position).map_err(|source| LogStoreError::Io {
            operation: "read",
            path: self.dir.join(file_name(file.number)),
            source,
        })?;
        bytes.truncate(read);
        let bytes = Bytes::from(bytes);
        let part = bytes.slice(..len.min(read));
        self.window = Some(Window { file: index, start: position, bytes });
        Ok(part)
    }

    /// Fails if the WAL contains a group commit that is newer than the first unreadable one. A group commit is written
    /// only after its predecessor is durable, so finding a newer one means that acknowledged data is corrupt. Finding
    /// just its header is enough. A header cannot be torn, and client data cannot imitate a header because clients do
    /// not know the random salt.
    fn check_nothing_later(&mut self) -> Result<(), LogStoreError> {
        for index in 0..self.files.len() {
            let mut position = 0;
            match self.at {
                (current, at) if current == index => position = at,
                _ => {
                    let first = &self.files[index].first;
                    let unused = first.iter().all(|byte| *byte == 0);
                    let of_other_salt = first.get(..8) == Some(MAGIC.as_slice())
                        && first.get(8..16) != Some(&self.salt.value.to_be_bytes());
                    let earlier =
                        RoundHeader::decode(first, self.salt).is_some_and(|it| it.number < self.expected);
                    if unused || of_other_salt || earlier {
                        continue;
                    }
                }
            }
            while position < self.files[index].len {
                let head = self.read(index, position, ROUND_HEADER)?;
                if let Some(header) = RoundHeader::decode(&head, self.salt)
                    && header.number > self.expected
                {
                    let file = self.dir.join(file_name(self.files[index].number));
                    return Err(LogStoreError::Rejected(format!(
                        "round {} of the write-ahead log is corrupt or missing, but round {} is there ({} at byte \
                         {position}): acknowledged records would be lost. Restore the files of {} from a backup, or \
                         start from an empty data directory and let the other replicas fill it",
                        self.expected,
                        header.number,
                        file.display(),
                        self.dir.display()
                    )));
                }
                position += BLOCK as u64;
            }
        }
        Ok(())
    }
}
