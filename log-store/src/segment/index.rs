//! Builds a segment's indexes in memory, writes them to their files, and loads or rebuilds them.

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use super::{
    INDEXES, Segment, lock,
    mapped::{CachedIndex, OpenSegment},
    offset_index::{OFFSET_ENTRY_BYTES, ORDINAL_BYTES, OffsetIndex, OffsetIndexEntry},
    raft_file::{IndexSums, RAFT_ORDINALS_AT, RaftFileError, RaftHead, RaftSummary, SegmentStats},
    time_index::{TIME_ENTRY_BYTES, TimeIndex, TimeIndexEntry},
    walk::HeaderWalk,
};
use crate::{
    BatchHeader, LogId, LogStoreError,
    batch::HEADER_BYTES,
    disk::{Access, Disk},
    mutation::planted,
    partition_files::remove_file,
};

/// How many bytes of the `.log` file are read at a time while its indexes are rebuilt.
const REBUILD_CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentIndex {
    pub(crate) offsets: OffsetIndex,
    pub(crate) times: TimeIndex,
}

impl SegmentIndex {
    fn memory(&self) -> usize {
        self.offsets.len() * size_of::<OffsetIndexEntry>() + self.times.len() * size_of::<TimeIndexEntry>()
    }

    /// Adds the next batch of a segment to `stats` and the indexes. Both appending and scanning a file use this, so
    /// both give the same result.
    pub(crate) fn add(
        &mut self,
        stats: &mut SegmentStats,
        base_offset: i64,
        head: &[u8; HEADER_BYTES],
        header: &BatchHeader,
        interval: u64,
        append_ms: i64,
    ) {
        let last_offset = header.last_offset();
        let relative_offset = relative(last_offset, base_offset);
        if header.max_timestamp > stats.largest_timestamp {
            stats.largest_timestamp = header.max_timestamp;
            stats.largest_timestamp_offset = last_offset;
        }

        // The indexes are sparse: a batch gets an entry if it begins over `interval` bytes after the last indexed one.
        let last_indexed = self.offsets.last().map_or(0, |entry| u64::from(entry.position));
        if stats.bytes - last_indexed > interval
            && let Ok(position) = u32::try_from(stats.bytes)
        {
            self.offsets.push(OffsetIndexEntry { relative_offset, position, ordinal: stats.batches });
            self.index_largest_timestamp(stats, base_offset);
        }

        if stats.batches == 0 {
            stats.first_timestamp = header.max_timestamp;
            stats.first_append_ms = append_ms;
        }
        stats.last_append_ms = append_ms;
        stats.batches += header.entries();
        stats.bytes += header.size() as u64;
        stats.end_offset = last_offset + 1;

        let mut crc = crc32fast::Hasher::new_with_initial(stats.headers_crc);
        crc.update(head);
        stats.headers_crc = crc.finalize();
    }

    /// Adds the last entry of the time index, which has the segment's largest timestamp.
    pub(crate) fn close(&mut self, stats: &SegmentStats, base_offset: i64) {
        self.index_largest_timestamp(stats, base_offset);
    }

    fn index_largest_timestamp(&mut self, stats: &SegmentStats, base_offset: i64) {
        self.times.push_if_later(TimeIndexEntry {
            timestamp: stats.largest_timestamp,
            relative_offset: relative(stats.largest_timestamp_offset, base_offset),
        });
    }
}

/// An offset relative to its segment's base offset. A segment is closed before this would exceed 2^31 - 1.
pub(crate) fn relative(offset: i64, base_offset: i64) -> u32 {
    u32::try_from(offset.saturating_sub(base_offset).max(0)).unwrap_or(u32::MAX)
}

/// The content of a `.raft` file.
#[derive(Debug, Default)]
pub(crate) struct RaftFile {
    pub(crate) head: Option<RaftHead>,
    pub(crate) summary: Option<RaftSummary>,
    ordinals: Vec<u8>,
}

impl Segment {
    /// Removes the index files.
    pub(crate) fn discard_indexes(&self) -> Result<(), LogStoreError> {
        *lock(&self.persisted) = IndexSums::default();
        self.dir_dirty.store(true, Ordering::SeqCst);
        for extension in INDEXES {
            remove_file(&*self.pool.disk, &self.file(extension))?;
        }
        Ok(())
    }

    /// Writes the index files and the summary for the first `stats.bytes` bytes. Entries that are already in the files
    /// are not written again. Nothing is synced: after a crash the files are checked, and rebuilt if they are corrupt.
    pub(crate) fn write_indexes(
        &self,
        first: LogId,
        stats: &SegmentStats,
        index: &SegmentIndex,
        sealed: bool,
    ) -> Result<(), LogStoreError> {
        let mut persisted = lock(&self.persisted);
        // The segment is being deleted, and another log may already be reusing its file names.
        if self.is_gone() {
            return Ok(());
        }

        // Reset first, so that after a failure the next call rewrites the files from the start.
        let before = std::mem::take(&mut *persisted);

        // Encode the entries that the files lack, and find where they belong.
        let offset_entries = before.offset_entries as usize;
        let time_entries = before.time_entries as usize;
        let (offsets, ordinals) = index.offsets.encode_from(offset_entries);
        let times = index.times.encode_from(time_entries);
        let offsets_at = offset_entries * OFFSET_ENTRY_BYTES;
        let times_at = time_entries * TIME_ENTRY_BYTES;
        let ordinals_at = offset_entries * ORDINAL_BYTES;

        let sums = IndexSums {
            offset_entries: u32::try_from(index.offsets.len()).unwrap_or(u32::MAX),
            offset_crc: extend_crc(before.offset_crc, offsets_at, &offsets),
            time_entries: u32::try_from(index.times.len()).unwrap_or(u32::MAX),
            time_crc: extend_crc(before.time_crc, times_at, &times),
            ordinal_crc: extend_crc(before.ordinal_crc, ordinals_at, &ordinals),
        };

        self.replace_tail("index", offsets_at, &offsets)?;
        self.replace_tail("timeindex", times_at, &times)?;
        self.replace_tail("raft", RAFT_ORDINALS_AT + ordinals_at, &ordinals)?;

        let head = RaftHead { owner: self.owner, first, base_offset: self.base_offset }.encode();
        let summary = RaftSummary { sealed, stats: *stats, sums }.encode();
        let path = self.file("raft");
        let file = self.open_file(&path, Access::Write)?;
        file.write_all_at(&[IoSlice::new(&head), IoSlice::new(&summary)], 0)
            .map_err(LogStoreError::io("write", &path))?;

        self.dir_dirty.store(true, Ordering::SeqCst);
        *persisted = sums;
        Ok(())
    }

    /// Writes to an index file at `position` and truncates anything after the written bytes.
    fn replace_tail(&self, extension: &str, position: usize, bytes: &[u8]) -> Result<(), LogStoreError> {
        let path = self.file(extension);
        let file = self.open_file(&path, Access::Write)?;
        file.write_all_at(&[IoSlice::new(bytes)], position as u64)
            .map_err(LogStoreError::io("write", &path))?;

        let end = (position + bytes.len()) as u64;
        let len = file.len().map_err(LogStoreError::io("measure", &path))?;
        if len > end {
            file.set_len(end).map_err(LogStoreError::io("cut", &path))?;
        }
        Ok(())
    }

    /// Reads the `.raft` file: its header, and the summary if it is valid.
    ///
    /// # Errors
    /// The file belongs to another replica, or a newer version wrote it.
    pub(crate) fn read_raft_file(&self) -> Result<RaftFile, LogStoreError> {
        let path = self.file("raft");
        let Some(bytes) = read_file(&*self.pool.disk, &path)? else { return Ok(RaftFile::default()) };

        let head = match RaftHead::decode(&bytes) {
            Ok(head) => head,
            Err(RaftFileError::Corrupt) => return Ok(RaftFile::default()),
            Err(RaftFileError::Version(_)) => {
                return Err(LogStoreError::Rejected(format!(
                    "{} was written by a newer version; start that version, or restore a backup made with this version",
                    path.display()
                )));
            }
        };
        if head.owner != self.owner || head.base_offset != self.base_offset {
            return Err(LogStoreError::Corrupt {
                path,
                position: 0,
                reason: format!("it belongs to {:?}, not to {:?}", head.owner, self.owner),
            });
        }

        let ordinals = bytes.get(RAFT_ORDINALS_AT..).unwrap_or_default().to_vec();
        Ok(RaftFile { head: Some(head), summary: RaftSummary::decode(&bytes), ordinals })
    }

    /// Reads the index files; `None` if they do not match the checksums in the `.raft` file's summary.
    pub(crate) fn read_index(&self, raft: &RaftFile) -> Result<Option<SegmentIndex>, LogStoreError> {
        let Some(summary) = &raft.summary else { return Ok(None) };
        let sums = summary.sums;
        let offsets_len = sums.offset_entries as usize * OFFSET_ENTRY_BYTES;
        let times_len = sums.time_entries as usize * TIME_ENTRY_BYTES;
        let ordinals_len = sums.offset_entries as usize * ORDINAL_BYTES;

        let offsets = self.read_index_file("index", offsets_len, sums.offset_crc, summary.sealed)?;
        let times = self.read_index_file("timeindex", times_len, sums.time_crc, summary.sealed)?;
        let ordinals =
            verified_prefix(raft.ordinals.clone(), ordinals_len, Some(sums.ordinal_crc), summary.sealed);
        let (Some(offsets), Some(times), Some(ordinals)) = (offsets, times, ordinals) else {
            return Ok(None);
        };

        let Ok(offsets) = OffsetIndex::decode(&offsets, &ordinals, summary.stats.bytes) else {
            return Ok(None);
        };
        let Ok(times) = TimeIndex::decode(&times) else { return Ok(None) };

        *lock(&self.persisted) = sums;
        Ok(Some(SegmentIndex { offsets, times }))
    }

    /// Reads the first `len` bytes of an index file; `None` if `verified_prefix` rejects it. A missing file counts as
    /// empty.
    fn read_index_file(
        &self,
        extension: &str,
        len: usize,
        crc: u32,
        sealed: bool,
    ) -> Result<Option<Vec<u8>>, LogStoreError> {
        let bytes = read_file(&*self.pool.disk, &self.file(extension))?.unwrap_or_default();
        let crc = if planted!(self.pool.mutation(), IndexTrusted) { None } else { Some(crc) };
        Ok(verified_prefix(bytes, len, crc, sealed))
    }

    /// The indexes of a sealed segment. They are read from their files, or rebuilt from the `.log` if the files are
    /// missing or do not match.
    pub(crate) fn index(
        &self,
        stats: &SegmentStats,
        first: Option<LogId>,
        interval: u64,
    ) -> Result<Arc<SegmentIndex>, LogStoreError> {
        let open = self.handle()?;
        let mut in_memory = lock(&open.index);
        if let Some(index) = in_memory.as_ref().and_then(|cached| cached.matching(stats)) {
            return Ok(index);
        }

        let raft = self.read_raft_file()?;
        let files_are_current =
            raft.summary.is_some_and(|summary| summary.stats.content() == stats.content());
        let from_files = if files_are_current { self.read_index(&raft)? } else { None };
        let index = match from_files {
            Some(index) => index,
            None => self.rebuild_sealed(&open, stats, first, interval)?,
        };

        let index = Arc::new(index);
        *in_memory = Some(CachedIndex { content: stats.content(), index: Arc::clone(&index) });
        drop(in_memory);

        self.pool.account_index_memory(self.key, &open, index.memory());
        Ok(index)
    }

    /// Rebuilds the indexes of a sealed segment. Also rewrites their files if `first`, the log ID of the segment's first
    /// batch, is known: the `.raft` file needs it.
    fn rebuild_sealed(
        &self,
        open: &OpenSegment,
        stats: &SegmentStats,
        first: Option<LogId>,
        interval: u64,
    ) -> Result<SegmentIndex, LogStoreError> {
        tracing::info!(path = %self.path().display(), "rebuilding indexes");
        let (scanned, index) = self.rebuild(open, stats.bytes, interval, stats.last_append_ms)?;

        if let Some(first) = first {
            *lock(&self.persisted) = IndexSums::default();
            // The scan gave every batch the append time of the last one.
            let scanned = SegmentStats { first_append_ms: stats.first_append_ms, ..scanned };
            if let Err(error) = self.write_indexes(first, &scanned, &index, true) {
                tracing::warn!(%error, "failed to write indexes; they will be rebuilt when needed");
            }
        }
        Ok(index)
    }

    /// Computes statistics and indexes from the first `bytes` bytes of the file.
    pub(crate) fn rebuild(
        &self,
        open: &OpenSegment,
        bytes: u64,
        interval: u64,
        append_ms: i64,
    ) -> Result<(SegmentStats, SegmentIndex), LogStoreError> {
        let mut stats = SegmentStats::empty(self.base_offset);
        let mut index = SegmentIndex::default();

        let mut walk = HeaderWalk::new(self.path(), open, 0, 0, bytes)
            .expecting(self.base_offset)
            .reading(REBUILD_CHUNK_BYTES);
        while let Some(batch) = walk.next_waiting()? {
            index.add(&mut stats, self.base_offset, &batch.head, &batch.header, interval, append_ms);
        }

        index.close(&stats, self.base_offset);
        Ok((stats, index))
    }
}

/// Extends `crc`, the CRC-32 of `len` bytes, by the `appended` bytes.
fn extend_crc(crc: u32, len: usize, appended: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial_len(crc, len as u64);
    hasher.update(appended);
    hasher.finalize()
}

/// Returns the first `len` bytes of an index file, or `None` if the file has the wrong length or those bytes do not
/// match `crc`. For a sealed segment, the file must be exactly `len` bytes long. For an active segment it may be
/// longer, because the node may have stopped before updating the summary. Mutation tests pass no `crc`, which skips the
/// CRC check.
fn verified_prefix(mut bytes: Vec<u8>, len: usize, crc: Option<u32>, sealed: bool) -> Option<Vec<u8>> {
    if bytes.len() < len || (sealed && bytes.len() > len) {
        return None;
    }

    bytes.truncate(len);
    let is_intact = crc.is_none_or(|crc| crc32fast::hash(&bytes) == crc);
    is_intact.then_some(bytes)
}

/// Reads a whole file; `None` if it does not exist.
fn read_file(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, LogStoreError> {
    match disk.open(path, Access::Read) {
        Ok(file) => file.read_all().map(Some).map_err(LogStoreError::io("read", path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(LogStoreError::io("open", path)(error)),
    }
}
