//! Compacts the closed segments of a `Log`. `Filter` decides which records are retained.
//!
//! ```text
//!  group adjacent segments that fit in one -> write a new file -> swap it into the log -> delete the old files
//! ```
//! A crash leaves either the old files, or the new file and possibly some of the old ones. Surviving old files
//! take precedence, and the new file is truncated where the first of them starts.
//!
//! A segment must not be compacted while any of its batches is in the WAL, because recovery would rewrite the batch at
//! its old position. The caller uses the last checkpoint to select safe segments. Compaction writes no WAL record,
//! since Raft indexes and offsets do not change.

pub(super) mod erase;
pub(super) mod hollow;

use std::{
    collections::HashSet,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
};

use super::{
    Log, Slot,
    read::{View, copy_batch},
};
use crate::{
    BatchHeader, LogStoreError, RecordBatch, Threshold,
    batch::BatchError,
    batch::HEADER_BYTES,
    compaction::{Filter, Gap, OffsetMap, Retained, Rules},
    coverage,
    disk::{Access, DiskFile, temporary_name, write_cache_file},
    partition_files::remove_file,
    segment::{HeaderWalk, Segment, SegmentIndex, raft_file::SegmentStats},
};

/// File that stores the offset up to which the log is compacted.
pub(crate) const CLEANED: &str = "cleaner-offset-checkpoint";

/// The version suffix that follows the offset in `cleaner-offset-checkpoint`. Older Alluvium versions wrote no suffix.
/// They also left the codec bits set in batches that compaction had emptied, which stalls some clients. So if the
/// suffix is missing, the log is compacted again from the start.
const CLEANED_VERSION: &str = "\nversion 2\n";

/// Read size in bytes.
const READ_CHUNK_BYTES: Threshold<usize> = Threshold::new("compaction read", 128..=1 << 20);
/// Write size in bytes. Kept small because other I/O waits for each write.
const WRITE_CHUNK_BYTES: Threshold<usize> = Threshold::new("compaction write", 1..=128 << 10);

/// The range of a log that is eligible for compaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DirtyRange {
    /// First dirty (not yet compacted) offset.
    pub from: i64,
    /// First offset that may not be compacted.
    pub upto: i64,
    /// Bytes already compacted.
    pub clean: u64,
    /// Bytes not yet compacted.
    pub dirty: u64,
    /// Append time of the oldest dirty data, in Unix milliseconds.
    pub since_ms: i64,
}

impl DirtyRange {
    /// The size of the key map for compacting this range.
    pub fn map_bytes(&self, max_bytes: usize) -> usize {
        OffsetMap::bytes_for(self.records(), max_bytes)
    }

    fn records(&self) -> u64 {
        u64::try_from(self.upto - self.from).unwrap_or(0)
    }
}

/// Parameters of one compaction run.
pub struct CompactionJob<'a> {
    /// The range to compact.
    pub dirty_range: DirtyRange,
    /// Rules for which records to retain.
    pub rules: Rules<'a>,
    /// Memory limit of the offset map, in bytes.
    pub memory: usize,
    /// Whether the partition directory still belongs to this log. Compaction holds this mutex while it replaces files.
    pub owns_directory: &'a Mutex<bool>,
    /// Called with the size of each batch read; may block to throttle. Returning `false` aborts the compaction.
    pub should_continue: &'a mut dyn FnMut(usize) -> bool,
}

/// The result of one compaction run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionResult {
    /// Below this offset the log has only the newest record of each key.
    pub upto: i64,
    /// Segment bytes before compaction.
    pub before: u64,
    /// Segment bytes after compaction.
    pub after: u64,
}

/// Compaction statistics of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    /// Bytes of the segments that were not compacted yet.
    pub waiting: u64,
    /// Bytes removed by compaction since the log was opened.
    pub saved: u64,
}

impl Log {
    /// Returns the log's compaction statistics.
    pub fn compacted(&self) -> Compacted {
        let upto = self.cleaned_upto();
        let state = self.state();
        let waiting = state.segments.iter().filter(|slot| slot.stats.end_offset > upto);
        Compacted { waiting: waiting.map(Slot::size).sum(), saved: state.saved }
    }

    /// The offset up to which the log was compacted.
    pub fn cleaned_upto(&self) -> i64 {
        if let Some(known) = self.state().cleaned {
            return known;
        }

        // `cleaner-offset-checkpoint` is only a cache: if it is unreadable, the next compaction just reads more than
        // necessary.
        let read = || {
            let file = self.pool.disk().open(&self.dir.join(CLEANED), Access::Read).ok()?;
            let text = String::from_utf8(file.read_all().ok()?).ok()?;
            text.strip_suffix(CLEANED_VERSION)?.parse().ok()
        };
        let known = read().unwrap_or(0);
        *self.state().cleaned.get_or_insert(known)
    }

    /// Whether the last segment has held records for longer than `max.compaction.lag.ms`.
    pub fn is_roll_overdue(&self, now_ms: i64) -> bool {
        let state = self.state();
        let Some(last) = state.segments.iter().rfind(|slot| !slot.is_empty()) else { return false };

        let has_only_roll_marker = last.stats.bytes == HEADER_BYTES as u64;
        let age_ms = now_ms.saturating_sub(last.stats.first_append_ms);
        !has_only_roll_marker && age_ms > state.config.max_compaction_lag_ms
    }

    /// The range below offset `limit` that is eligible for compaction. The range ends before the first segment that is
    /// not fully written or has records younger than `min.compaction.lag.ms`. Returns `None` if nothing in that range
    /// still needs compaction.
    pub fn dirty_range(&self, limit: i64, now_ms: i64) -> Option<DirtyRange> {
        let from = self.cleaned_upto();
        let state = self.state();
        let first = state.segments.front()?.base_offset();
        let mut dirty_range =
            DirtyRange { from: from.max(first), upto: first, clean: 0, dirty: 0, since_ms: i64::MAX };

        for slot in state.closed_segments() {
            let has_index_files = slot.index.is_none();
            if !has_index_files || slot.stats.end_offset > limit {
                break;
            }

            let age_ms = now_ms.saturating_sub(slot.latest_ms()).max(0);
            if slot.stats.end_offset <= from {
                dirty_range.clean += slot.stats.bytes;
            } else if age_ms < state.config.min_compaction_lag_ms {
                break;
            } else {
                dirty_range.dirty += slot.stats.bytes;
                dirty_range.since_ms = dirty_range.since_ms.min(slot.stats.first_append_ms);
            }
            dirty_range.upto = slot.stats.end_offset;
        }
        (dirty_range.dirty > 0).then_some(dirty_range)
    }

    /// Compacts the given dirty range together with the clean segments before it. Returns `None` if aborted.
    ///
    /// # Errors
    /// I/O errors, or `LogStoreError::Corrupt` for a corrupt batch; compaction stops at that point.
    pub fn compact(&self, job: &mut CompactionJob<'_>) -> Result<Option<CompactionResult>, LogStoreError> {
        let CompactionJob { dirty_range, rules, memory, owns_directory, should_continue } = job;

        // This guard is held until the compaction ends. It keeps hollowing out, and `supersede` waits for it.
        let pending_purges = lock(&self.rewriting);

        // The offsets up to which the log is purged, or is about to be. Each must remain a batch boundary.
        let mut purge_points = pending_purges.offsets.clone();
        if let Some((_, offset)) = self.purged() {
            purge_points.push(offset);
        }

        let should_continue =
            &mut |bytes| !self.is_superseded.load(Ordering::SeqCst) && should_continue(bytes);
        if self.is_superseded.load(Ordering::SeqCst) {
            return Ok(None);
        }

        // First pass: find the latest offset of each key.
        let views = self.closed_views(dirty_range.upto);
        let mut keys = OffsetMap::with_key_capacity(dirty_range.records(), *memory);
        let Some(upto) = map_keys(&views, dirty_range, rules, &mut keys, should_continue)? else {
            return Ok(None);
        };
        if upto <= dirty_range.from {
            return Err(LogStoreError::Corrupt {
                path: self.dir.to_path_buf(),
                position: 0,
                reason: "a batch has more keys than fit in the compaction offset map".to_owned(),
            });
        }

        // Second pass: rewrite the segments with the records that are retained.
        let log_start = self.log_start();
        let mut filter = Filter {
            keys: &keys,
            rules,
            log_start,
            upto,
            compacted_before: dirty_range.from,
            in_transactions: HashSet::new(),
        };
        let mut cleaned = CompactionResult { upto, before: 0, after: 0 };
        for group in self.groups(&views, upto) {
            let after =
                self.clean_group(group, &mut filter, &purge_points, should_continue, owns_directory)?;
            let Some(after) = after else { return Ok(None) };
            cleaned.before += group.iter().map(|view| view.stats.bytes).sum::<u64>();
            cleaned.after += after;
        }

        let mut state = self.state();
        state.cleaned = Some(upto);
        state.saved += cleaned.before.saturating_sub(cleaned.after);
        drop(state);

        let path = self.dir.join(CLEANED);
        if *lock(owns_directory) {
            write_cache_file(&**self.pool.disk(), &path, format!("{upto}{CLEANED_VERSION}").as_bytes())
                .map_err(LogStoreError::io("write", &path))?;
        }
        Ok(Some(cleaned))
    }

    /// Aborts a running rewrite of segments, waits for it, and prevents others. Call this before the directory is
    /// opened again, because the new `Log` would not notice that its files are replaced.
    pub fn supersede(&self) {
        self.is_superseded.store(true, Ordering::SeqCst);
        drop(lock(&self.rewriting));
    }

    /// The closed segments that end at or below an offset.
    fn closed_views(&self, upto: i64) -> Vec<View> {
        let state = self.state();
        state
            .closed_segments()
            .take_while(|slot| slot.stats.end_offset <= upto)
            .map(|slot| state.view(slot))
            .collect()
    }

    /// Groups adjacent segments that together fit in one segment.
    fn groups<'a>(&self, views: &'a [View], upto: i64) -> Vec<&'a [View]> {
        let max_bytes = self.state().max_segment_bytes();
        let mut groups = Vec::new();
        let mut rest = &views[..views.partition_point(|view| view.segment.base_offset() < upto)];
        while let Some(first) = rest.first() {
            // A segment below the log start offset stays on its own, because `replace` refuses to merge it.
            let is_deleted = first.stats.end_offset <= self.log_start();
            let count = if is_deleted { 1 } else { count_fitting(rest, max_bytes).max(1) };

            let (group, others) = rest.split_at(count);
            groups.push(group);
            rest = others;
        }
        groups
    }

    /// Replaces a group of segments with one compacted segment. Returns its size in bytes, or `None` if aborted.
    fn clean_group(
        &self,
        group: &[View],
        filter: &mut Filter<'_>,
        purge_points: &[i64],
        should_continue: &mut dyn FnMut(usize) -> bool,
        owns_directory: &Mutex<bool>,
    ) -> Result<Option<u64>, LogStoreError> {
        let before: u64 = group.iter().map(|view| view.stats.bytes).sum();
        let mut output = Output::new(self, &group[0], temporary_name(&group[0].segment.path()))?;
        let filled = output.fill(group, filter, purge_points, should_continue);
        if !matches!(filled, Ok(true)) {
            output.discard();
            return filled.map(|_| None);
        }

        let is_unchanged = group.len() == 1 && output.stats.content() == group[0].stats.content();
        if is_unchanged {
            output.discard();
            return Ok(Some(before));
        }

        output.stats.first_append_ms = group[0].stats.first_append_ms;
        let after = output.stats.bytes;
        let is_replaced = self.replace(group, output, owns_directory)?;
        Ok(is_replaced.then_some(after))
    }

    /// Replaces the `old` segments with the compacted file. Returns `false`, and discards that file, if they
    /// have changed or must not be merged any more, or if the directory no longer belongs to this log.
    fn replace(
        &self,
        old: &[View],
        mut output: Output<'_>,
        owns_directory: &Mutex<bool>,
    ) -> Result<bool, LogStoreError> {
        let synced = output.write_and_sync();
        let owns_directory = lock(owns_directory);
        if synced.is_err() || !*owns_directory {
            output.discard();
            synced?;
            return Ok(false);
        }

        let Output { file, path, stats, mut index, base_offset, hole, .. } = output;
        index.close(&stats, base_offset);
        let index = Arc::new(index);
        // The segment holds the new file open, so reads can use the file even before it is renamed.
        let segment = Segment::from_compaction(&self.pool, &self.dir, self.owner, base_offset, file);

        let mut state = self.state();
        let at = state.segments.partition_point(|slot| slot.base_offset() < base_offset);
        let is_unchanged = |(view, slot): (&View, &Slot)| {
            Arc::ptr_eq(&view.segment, &slot.segment) && view.stats == slot.stats
        };
        let are_still_in_log = at + old.len() < state.segments.len()
            && old.iter().zip(state.segments.range(at..)).all(is_unchanged);

        // If the log start offset has passed `old[0]` meanwhile, the log may be about to be purged up to the end of that
        // segment. The producer snapshot at that offset is then the only source of the purged batches' producer state.
        // It is among the files of `old[1]`, which a merge deletes.
        let deletes_needed_snapshot = old.len() > 1 && old[0].stats.end_offset <= state.log_start;
        if !are_still_in_log || deletes_needed_snapshot {
            drop(state);
            remove_file(&**self.pool.disk(), &path)?;
            return Ok(false);
        }

        // Swap the segments in memory, and then on disk.
        let Slot { first, anchor, .. } = state.segments[at];
        // Only hollowing keeps the positions of batches.
        let ages = if hole > 0 { std::mem::take(&mut state.segments[at].ages) } else { Vec::new() };
        for slot in state.segments.drain(at..at + old.len()) {
            slot.segment.retire(slot.size());
        }
        let slot = Slot {
            segment: Arc::clone(&segment),
            stats,
            first,
            anchor,
            index: Some(Arc::clone(&index)),
            hole,
            ages,
        };
        state.segments.insert(at, slot);
        state.hints = Default::default();
        drop(state);

        coverage::mark_if("compaction merges segments", || old.len() > 1);
        self.replace_files(old, &segment, &path)?;
        if segment.is_gone() {
            // Retention has deleted the segment in the meantime. If that happened before the rename, the rename
            // recreated the segment's file, so remove the files again.
            for path in segment.files() {
                remove_file(&**self.pool.disk(), &path)?;
            }
            return Ok(true);
        }

        if let Some(first) = first {
            segment.write_indexes(first, &stats, &index, true)?;
            let mut state = self.state();
            let slot = state.segments.iter_mut().find(|slot| Arc::ptr_eq(&slot.segment, &segment));
            if let Some(slot) = slot {
                slot.index = None;
            }
        }
        segment.unpin();
        Ok(true)
    }

    /// Renames the new file into place and deletes the files that it replaces. A crash must not leave indexes that do
    /// not match their segment, because that would look like corruption. So each step is synced before the next.
    fn replace_files(&self, old: &[View], segment: &Segment, new: &Path) -> Result<(), LogStoreError> {
        let disk = &**self.pool.disk();
        let sync = || disk.sync_dir(&self.dir).map_err(LogStoreError::io("sync", &*self.dir));

        segment.discard_indexes()?;
        sync()?;

        disk.rename(new, &segment.path()).map_err(LogStoreError::io("rename", new))?;
        sync()?;

        for path in old[1..].iter().flat_map(|view| view.segment.files()) {
            remove_file(disk, &path)?;
        }
        if old.len() > 1 {
            sync()?;
        }

        segment.mark_renamed();
        Ok(())
    }
}

/// Inserts the keys of the dirty range into `keys`. Returns the offset below which all of them were inserted, which is
/// the end of the range unless the map fills up. Returns `None` if aborted.
fn map_keys(
    views: &[View],
    dirty_range: &DirtyRange,
    rules: &Rules<'_>,
    keys: &mut OffsetMap,
    should_continue: &mut dyn FnMut(usize) -> bool,
) -> Result<Option<i64>, LogStoreError> {
    let mut upto = dirty_range.upto;
    for view in views.iter().filter(|view| view.stats.end_offset > dirty_range.from) {
        let end = each_batch(view, should_continue, |batch, header| {
            let has_keys = header.record_count > 0
                && !header.is_control()
                && header.last_offset() >= dirty_range.from
                && !(header.is_transactional() && (rules.is_aborted)(header));
            if !has_keys {
                return Ok(true);
            }

            let fits = keys.insert_batch(batch, dirty_range.from)?;
            if !fits {
                coverage::mark("the offset map fills up");
                upto = header.base_offset;
            }
            Ok(fits)
        })?;

        match end {
            ScanEnd::Completed => {}
            ScanEnd::Stopped => break,
            ScanEnd::Aborted => return Ok(None),
        }
    }
    Ok(Some(upto))
}

/// Counts the segments at the start of `views` whose bytes, entries and offsets together fit in one segment.
fn count_fitting(views: &[View], max_bytes: u64) -> usize {
    let mut bytes = 0_u64;
    let mut entries = 0_u32;
    for (count, view) in views.iter().enumerate() {
        bytes += view.stats.bytes;
        let offsets = view.stats.end_offset - views[0].segment.base_offset();
        match entries.checked_add(view.stats.batches) {
            Some(sum) if bytes <= max_bytes && offsets <= i64::from(i32::MAX) => entries = sum,
            _ => return count,
        }
    }
    views.len()
}

/// Why a batch could not be handled.
enum BatchFailure {
    Batch(BatchError),
    Store(LogStoreError),
}

impl From<BatchError> for BatchFailure {
    fn from(error: BatchError) -> Self {
        Self::Batch(error)
    }
}

impl From<LogStoreError> for BatchFailure {
    fn from(error: LogStoreError) -> Self {
        Self::Store(error)
    }
}

/// How [`each_batch`] ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanEnd {
    Completed,
    /// `take` returned `false`.
    Stopped,
    /// `should_continue` returned `false`.
    Aborted,
}

/// Calls `take` on each batch of a segment.
fn each_batch(
    view: &View,
    should_continue: &mut dyn FnMut(usize) -> bool,
    mut take: impl FnMut(&RecordBatch, &BatchHeader) -> Result<bool, BatchFailure>,
) -> Result<ScanEnd, LogStoreError> {
    let open = view.segment.handle()?;
    let mut walk = HeaderWalk::new(view.segment.path(), &open, 0, 0, view.stats.bytes)
        .expecting(view.segment.base_offset())
        .reading(READ_CHUNK_BYTES.get());

    while let Some(found) = walk.next_waiting()? {
        if !should_continue(found.header.size()) {
            return Ok(ScanEnd::Aborted);
        }
        let batch = copy_batch(&mut walk, &found)?;
        match take(&batch, &found.header) {
            Ok(true) => {}
            Ok(false) => return Ok(ScanEnd::Stopped),
            Err(BatchFailure::Batch(error)) => return Err(walk.corrupt(&error.to_string())),
            Err(BatchFailure::Store(error)) => return Err(error),
        }
    }
    Ok(ScanEnd::Completed)
}

/// Writer for the compacted segment file.
struct Output<'a> {
    log: &'a Log,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    base_offset: i64,
    interval: u64,
    stats: SegmentStats,
    index: SegmentIndex,
    /// The emptied batches since the last one that was added.
    gap: Option<Gap>,
    /// See `Slot::hole`.
    hole: u64,
    /// Bytes that are not in the file yet.
    buffer: Vec<u8>,
}

impl<'a> Output<'a> {
    fn new(log: &'a Log, first: &View, path: PathBuf) -> Result<Self, LogStoreError> {
        let file = log.pool.disk().open(&path, Access::Replace).map_err(LogStoreError::io("open", &path))?;
        let base_offset = first.segment.base_offset();
        Ok(Self {
            log,
            path,
            file,
            base_offset,
            interval: first.interval,
            stats: SegmentStats::empty(base_offset),
            index: SegmentIndex::default(),
            gap: None,
            hole: 0,
            buffer: Vec::new(),
        })
    }

    /// Copies the retained records of `group`. Returns `false` if aborted.
    fn fill(
        &mut self,
        group: &[View],
        filter: &mut Filter<'_>,
        purge_points: &[i64],
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, LogStoreError> {
        for view in group {
            let appended_ms = view.stats.last_append_ms;
            let end = each_batch(view, should_continue, |batch, header| {
                // Opening the log counts the entries below the purge point, which a merged batch would not tell.
                let offsets = header.base_offset..header.next_offset();
                if purge_points.iter().any(|point| offsets.contains(point)) {
                    self.end_gap(appended_ms)?;
                }

                match filter.apply(batch)? {
                    Retained::All => self.add_after_gap(batch, appended_ms)?,
                    Retained::Some(left) => self.add_after_gap(&left, appended_ms)?,
                    Retained::Nothing => self.add_to_gap(header, appended_ms)?,
                }
                Ok(true)
            })?;

            // An old segment ends here, so stop merging emptied batches. If the next old segment survives a crash,
            // recovery truncates the new file at this offset. The new file therefore needs a batch boundary here.
            self.end_gap(appended_ms)?;
            if end == ScanEnd::Aborted {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn add_after_gap(&mut self, batch: &RecordBatch, appended_ms: i64) -> Result<(), LogStoreError> {
        self.end_gap(appended_ms)?;
        self.add(batch, appended_ms)
    }

    /// Merges a batch whose records were all removed into the pending range of emptied batches (`gap`).
    fn add_to_gap(&mut self, header: &BatchHeader, appended_ms: i64) -> Result<(), LogStoreError> {
        let gap = Gap::of(header);
        let merged = self.gap.and_then(|pending| pending.merged_with(gap));
        if merged.is_none() {
            self.end_gap(appended_ms)?;
        }
        self.gap = Some(merged.unwrap_or(gap));
        Ok(())
    }

    /// Adds one empty batch for the pending emptied batches, if there are any.
    fn end_gap(&mut self, appended_ms: i64) -> Result<(), LogStoreError> {
        match self.gap.take() {
            Some(gap) => self.add(&gap.into_batch(), appended_ms),
            None => Ok(()),
        }
    }

    fn add(&mut self, batch: &RecordBatch, appended_ms: i64) -> Result<(), LogStoreError> {
        let header = batch.header();
        self.index.add(&mut self.stats, self.base_offset, &batch.head, &header, self.interval, appended_ms);

        self.buffer.extend_from_slice(&batch.head);
        self.buffer.extend_from_slice(&batch.records);
        if self.buffer.len() >= WRITE_CHUNK_BYTES.get() {
            self.write()?;
        }
        Ok(())
    }

    /// Writes the buffer and forces write-back, so the final sync has little to do.
    fn write(&mut self) -> Result<(), LogStoreError> {
        let start = self.stats.bytes - self.buffer.len() as u64;
        let write = || {
            self.file.write_all_at(&[IoSlice::new(&self.buffer)], start)?;
            self.file.write_back(start..self.stats.bytes)
        };
        write().map_err(LogStoreError::io("write", &self.path))?;
        self.buffer.clear();
        Ok(())
    }

    fn write_and_sync(&mut self) -> Result<(), LogStoreError> {
        self.write()?;
        self.file.sync().map_err(LogStoreError::io("sync", &self.path))
    }

    /// Deletes the temporary file. If that fails, the next startup deletes it.
    fn discard(&self) {
        if let Err(error) = remove_file(&**self.log.pool.disk(), &self.path) {
            tracing::debug!(%error, "failed to delete the temporary file of an aborted compaction");
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
