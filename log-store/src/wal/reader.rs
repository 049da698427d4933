//! Reads the WAL's group commits (rounds) after a checkpoint, up to the last durable one.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    BLOCK, CHECKSUMMED_HEADER, MAGIC, ROUND_HEADER, RoundHeader, SALT_FIELD, Salt, WalPosition, WalRecord,
    file_name, file_number, is_of_other_version, salted,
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
        let number = self.number;
        let mut undecoded = self.records.clone();
        let mut unassigned = Payload { file: self.file, bytes: self.payload.clone() };

        std::iter::from_fn(move || {
            if undecoded.is_empty() {
                return None;
            }
            let Some(record) = take_record(&mut undecoded, &mut unassigned) else {
                // End the iteration after this error.
                undecoded.clear();
                return Some(Err(LogStoreError::Rejected(format!(
                    "round {number} of the write-ahead log is intact but holds a record that this version does not \
                     know: start the version that wrote it"
                ))));
            };
            Some(Ok(record))
        })
    }

    /// The location just past this group commit.
    fn end_location(&self) -> Location {
        Location { file: self.file, position: self.end.position }
    }
}

/// Takes one record from the front of `records`, and its payload, if it has one, from the front of `payloads`. Returns
/// `None` if the record is invalid or its payload does not fit.
fn take_record(records: &mut Bytes, payloads: &mut Payload) -> Option<(WalRecord, Option<Payload>)> {
    let (record, payload_len) = WalRecord::decode_head(records)?;
    let Some(payload_len) = payload_len else { return Some((record, None)) };

    let start = payloads.bytes.start;
    let end = start + u64::from(payload_len);
    payloads.bytes.start = end;
    if end > payloads.bytes.end {
        return None;
    }
    Some((record, Some(Payload { file: payloads.file, bytes: start..end })))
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
    first_header: Bytes,
}

/// A byte in one of the reader's files.
#[derive(Clone, Copy, Debug)]
struct Location {
    /// Index into the reader's file list; not the number in the file's name.
    file: usize,
    position: u64,
}

/// A WAL file that contains group commits after the checkpoint.
#[derive(Debug)]
pub(super) struct WrittenFile {
    /// The `n` in `<n>.wal`.
    pub(super) number: u32,
    /// Sequence number of its last group commit.
    pub(super) last_round: u64,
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
    /// Sequence number of the next group commit.
    expected: u64,
    /// CRC of the previous group commit. `None` until the reader has read the first group commit after the checkpoint.
    pub(super) previous_crc: Option<u32>,
    /// Where the next group commit is, unless it starts a new file.
    next: Location,
    /// The initial value of `next`: the checkpoint's position.
    start: Location,
    /// The initial value of `expected`.
    first_round: u64,
    /// The location of each group commit found in the first pass over the WAL. Later passes read only these group
    /// commits.
    found: Vec<Location>,
    /// Whether the first pass over the WAL has reached its end.
    is_first_pass_done: bool,
    /// Padded size of the last group commit.
    last_len: u64,
    /// The WAL files that contain group commits, in the order in which they were written.
    pub(super) written: Vec<WrittenFile>,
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
            if entry.is_dir {
                continue;
            }
            let Some(number) = file_number(&entry.name) else { continue };

            let path = dir.join(&entry.name);
            let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
            if !skip_sync {
                file.sync().map_err(LogStoreError::io("sync", &path))?;
            }
            let len = file.len().map_err(LogStoreError::io("measure", &path))?;
            let first_header = read_header(&*file, 0).map_err(LogStoreError::io("read", &path))?;
            files.push(ReadFile { number, file, len, first_header });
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
        let start = Location { file: index, position: after.position };

        // The first group commit after the checkpoint is at `start`, or at the start of a file.
        let header_at_start =
            read_header(&*files[index].file, after.position).map_err(LogStoreError::io("read", dir))?;
        let is_foreign = |header: &[u8]| is_of_other_version(header, salt, after.round);
        if files.iter().any(|file| is_foreign(&file.first_header)) || is_foreign(&header_at_start) {
            return Err(LogStoreError::Rejected(format!(
                "another version wrote the write-ahead log in {}: start that version and stop it with SIGTERM, then start this version",
                dir.display()
            )));
        }

        Ok(Self {
            dir: dir.to_owned(),
            salt: Salt { value: salt, accepts_any: planted!(mutation, OldSaltTrusted) },
            mutation,
            files,
            window: None,
            expected: after.round + 1,
            previous_crc: None,
            next: start,
            start,
            first_round: after.round + 1,
            found: Vec::new(),
            is_first_pass_done: false,
            last_len: 0,
            written: Vec::new(),
        })
    }

    /// Restarts reading at the checkpoint's position. The end of the WAL is already known from the first pass.
    pub fn rewind(&mut self) {
        self.next = self.start;
        self.expected = self.first_round;
        self.previous_crc = None;
    }

    /// The numbers of the WAL files that contain group commits, and of the file that the next one goes to.
    pub(crate) fn used_files(&self) -> impl Iterator<Item = u32> {
        self.written.iter().map(|file| file.number).chain([self.end().file])
    }

    /// The number of the WAL file that the checkpoint points to.
    pub(super) fn begins_in(&self) -> u32 {
        self.files[self.start.file].number
    }

    /// The end position of the last group commit read.
    pub(crate) fn end(&self) -> WalPosition {
        let Location { file, position } = self.next;
        WalPosition { round: self.expected - 1, file: self.files[file].number, position }
    }

    /// The next group commit, or `None` after the last one.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if a later group commit exists after a corrupt or missing
    /// one.
    pub fn next_round(&mut self) -> Result<Option<Round>, LogStoreError> {
        if self.is_first_pass_done {
            return self.reread_next();
        }

        for location in self.candidate_locations(self.next, self.expected) {
            if let Some(round) = self.round_at(location)?
                && self.is_durable(&round)?
            {
                self.advance_past(&round);
                self.remember(&round, location);
                return Ok(Some(round));
            }
        }

        self.is_first_pass_done = true;
        if !planted!(self.mutation, LaterRoundIgnored) {
            self.check_nothing_later()?;
        }
        Ok(None)
    }

    /// Notes a group commit of the first pass, for later passes and for the writer that resumes the WAL.
    fn remember(&mut self, round: &Round, location: Location) {
        self.last_len = round.padded_len;
        self.found.push(location);

        match self.written.last_mut() {
            Some(file) if file.number == round.end.file => file.last_round = round.number,
            _ => self.written.push(WrittenFile { number: round.end.file, last_round: round.number }),
        }
    }

    /// Reads the next group commit after a rewind.
    fn reread_next(&mut self) -> Result<Option<Round>, LogStoreError> {
        let rounds_read = usize::try_from(self.expected - self.first_round).unwrap_or(usize::MAX);
        let Some(location) = self.found.get(rounds_read).copied() else { return Ok(None) };

        let Some(round) = self.round_at(location)? else {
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
        self.previous_crc = Some(round.crc);
        self.next = round.end_location();
    }

    /// Candidate locations of group commit `number`: right after the previous one, or at the start of another file.
    fn candidate_locations(&self, after_previous: Location, number: u64) -> Vec<Location> {
        let mut candidates = vec![after_previous];
        for (index, file) in self.files.iter().enumerate() {
            let first_round = RoundHeader::decode(&file.first_header, self.salt);
            if first_round.is_some_and(|header| header.number == number) {
                candidates.push(Location { file: index, position: 0 });
            }
        }
        candidates
    }

    /// Reads the next expected group commit at this location, if its header and records are intact. The payload is not
    /// verified.
    fn round_at(&mut self, Location { file, position }: Location) -> Result<Option<Round>, LogStoreError> {
        let head = self.read(file, position, ROUND_HEADER)?;
        let Some(header) = RoundHeader::decode(&head, self.salt) else { return Ok(None) };
        let follows_previous = self.previous_crc.is_none_or(|crc| crc == header.previous_crc);
        if header.number != self.expected || !follows_previous {
            return Ok(None);
        }

        let payload_start = position + ROUND_HEADER as u64;
        let payload = payload_start..payload_start + u64::from(header.payload_len);
        let Ok(records_len) = usize::try_from(header.records_len) else { return Ok(None) };
        let records = self.read(file, payload.end, records_len)?;
        if records.len() < records_len {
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
        Ok(self.has_successor(round)? || self.is_payload_intact(round)?)
    }

    /// Whether the WAL contains the header of the group commit after `round`.
    fn has_successor(&mut self, round: &Round) -> Result<bool, LogStoreError> {
        let number = round.number + 1;
        for Location { file, position } in self.candidate_locations(round.end_location(), number) {
            let head = self.read(file, position, ROUND_HEADER)?;
            let header = RoundHeader::decode(&head, self.salt);
            if header.is_some_and(|header| header.number == number && header.previous_crc == round.crc) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether every batch of `round` passes its CRC check, and the batches fill the payload exactly.
    fn is_payload_intact(&mut self, round: &Round) -> Result<bool, LogStoreError> {
        let mut verified_bytes = 0;
        for record in round.records() {
            // Ignore a decoding error here. The caller reports the error when it applies the records.
            let Ok((record, payload)) = record else { return Ok(true) };
            let Some(payload) = payload else { continue };

            verified_bytes += payload.bytes.end - payload.bytes.start;
            if self.payload(&record, &payload)?.is_none() {
                return Ok(false);
            }
        }
        Ok(verified_bytes == round.payload.end - round.payload.start)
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
        let Location { file, position: end } = self.next;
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

        let mut read_ahead = FIRST_WINDOW;
        if let Some(window) = &self.window
            && window.file == index
        {
            if window.start <= position && position + len as u64 <= window.end() {
                let from = (position - window.start) as usize;
                return Ok(window.bytes.slice(from..from + len));
            }
            let is_sequential = (window.start..window.end() + MAX_SEQUENTIAL_GAP).contains(&position);
            if is_sequential {
                read_ahead = (2 * window.bytes.len()).clamp(FIRST_WINDOW, WINDOW);
            }
        }

        let mut bytes = vec![0; len.max(read_ahead.min(rest))];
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
            let mut position = if index == self.next.file {
                self.next.position
            } else if self.may_hold_later_rounds(&self.files[index]) {
                0
            } else {
                continue;
            };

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

    /// Whether a file needs to be searched for later group commits. It does not if its first header shows that it is
    /// unused, belongs to another WAL, or was begun before the expected group commit.
    fn may_hold_later_rounds(&self, file: &ReadFile) -> bool {
        let header = &file.first_header;
        let is_unused = header.iter().all(|byte| *byte == 0);
        let has_other_salt =
            header.starts_with(&MAGIC) && header.get(SALT_FIELD) != Some(&self.salt.value.to_be_bytes());
        let begins_earlier =
            RoundHeader::decode(header, self.salt).is_some_and(|first| first.number < self.expected);
        !(is_unused || has_other_salt || begins_earlier)
    }
}

/// Reads the bytes of a group commit's header; fewer at the end of the file.
fn read_header(file: &dyn DiskFile, position: u64) -> io::Result<Bytes> {
    let mut header = vec![0; ROUND_HEADER];
    let read = file.read_at(&mut header, position)?;
    header.truncate(read);
    Ok(header.into())
}
