//! Compacts the closed segments of a [`Log`] (`compaction` says what stays).
//!
//! ```text
//!  segments that are small enough together -> one new file beside the old ones -> the log uses it -> the old files go
//!  after a crash: the old files, or the new one and perhaps some of the old that it replaces; these are used then, and the new
//!                 file is cut where the first of them begins
//! ```
//! No batch of a compacted segment may be in the write-ahead log: recovery would write it back to its old place. The caller knows from the
//! last checkpoint which segments are free of that. No record in the write-ahead log tells of a compaction: entries and offsets stay the same.

use std::{
    collections::HashSet,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use super::{Log, Slot, read::View};
use crate::{
    BatchHeader, LogStoreError, RecordBatch,
    batch::{BatchError, HEADER_BYTES},
    compaction::{Filter, Gap, Keys, Left, Rules},
    disk::{Access, DiskFile, temporary_name, write_cache_file},
    partition_files::remove_file,
    segment::{HeaderWalk, Segment, SegmentIndex, raft_file::SegmentStats},
};

/// Has the offset up to which the log was compacted.
pub(crate) const CLEANED: &str = "cleaner-offset-checkpoint";

/// Follows the offset in that file. A log without it is compacted once more from its start: older versions left the codec in emptied
/// batches, where some clients stop.
const CLEANED_VERSION: &str = "\nversion 2\n";

/// Bytes that are read at a time.
const READ: usize = 1 << 20;
/// Bytes that are written at a time: others wait for the disk as long as that takes.
const WRITTEN: usize = 128 << 10;

/// What there is to compact.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Dirt {
    /// What was not compacted yet begins here.
    pub from: i64,
    /// What may be compacted ends here.
    pub upto: i64,
    /// Bytes of what was compacted before.
    pub clean: u64,
    /// Bytes of what was not.
    pub dirty: u64,
    /// When the oldest of it was appended, milliseconds.
    pub since_ms: i64,
}

/// What a compaction needs.
pub struct Cleaning<'a> {
    /// What to compact.
    pub dirt: Dirt,
    /// What stays.
    pub rules: Rules<'a>,
    /// Bytes for the table of keys.
    pub memory: usize,
    /// Whether the directory still belongs to this log; locked while files are replaced.
    pub owns_directory: &'a Mutex<bool>,
    /// Called with the size of each batch that was read; may block to slow this down. `false` ends the compaction.
    pub may_go_on: &'a mut dyn FnMut(usize) -> bool,
}

/// What a compaction did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Up to here the log has only the newest record of each key.
    pub upto: i64,
    /// Bytes of the segments before.
    pub before: u64,
    /// Bytes of the segments after.
    pub after: u64,
}

/// How far a log is compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    /// Bytes of the segments that were not compacted yet.
    pub waiting: u64,
    /// Bytes that compactions left out, since the log was opened.
    pub saved: u64,
}

impl Log {
    /// How far the log is compacted.
    pub fn compacted(&self) -> Compacted {
        let upto = self.cleaned_upto();
        let state = self.state();
        let waiting = state.segments.iter().filter(|slot| slot.stats.end_offset > upto);
        Compacted { waiting: waiting.map(|slot| slot.stats.bytes).sum(), saved: state.saved }
    }

    /// The offset up to which the log was compacted.
    pub fn cleaned_upto(&self) -> i64 {
        if let Some(known) = self.state().cleaned {
            return known;
        }
        // it is a cache: if it is missing, the next compaction reads more than it would have to
        let read = || {
            let file = self.pool.disk().open(&self.dir.join(CLEANED), Access::Read).ok()?;
            String::from_utf8(file.read_all().ok()?).ok()?.strip_suffix(CLEANED_VERSION)?.parse().ok()
        };
        let known = read().unwrap_or(0);
        *self.state().cleaned.get_or_insert(known)
    }

    /// What may be compacted below `limit`. A segment that is not written whole, or has records younger than
    /// `min.compaction.lag.ms`, ends it. `None`: nothing new.
    pub fn dirt(&self, limit: i64, now_ms: i64) -> Option<Dirt> {
        let from = self.cleaned_upto();
        let state = self.state();
        let first = state.segments.front()?.base_offset();
        let mut dirt = Dirt { from: from.max(first), upto: first, clean: 0, dirty: 0, since_ms: i64::MAX };
        let closed = state.segments.iter().take(state.segments.len() - 1);
        for slot in closed.take_while(|slot| slot.index.is_none() && slot.stats.end_offset <= limit) {
            let youngest = slot.stats.largest_timestamp.max(slot.stats.last_append_ms);
            if slot.stats.end_offset <= from {
                dirt.clean += slot.stats.bytes;
            } else if now_ms.saturating_sub(youngest) < state.config.min_compaction_lag_ms {
                break;
            } else {
                dirt.dirty += slot.stats.bytes;
                dirt.since_ms = dirt.since_ms.min(slot.stats.first_append_ms);
            }
            dirt.upto = slot.stats.end_offset;
        }
        (dirt.dirty > 0).then_some(dirt)
    }

    /// Compacts what `cleaning.dirt` names, together with what was compacted before. `None`: it had to end early.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`] where a batch is damaged: nothing from there on is compacted. The system's.
    pub fn compact(&self, cleaning: &mut Cleaning<'_>) -> Result<Option<Cleaned>, LogStoreError> {
        let Cleaning { dirt, rules, memory, owns_directory, may_go_on } = cleaning;
        let views = self.closed_views(dirt.upto);
        let records = u64::try_from(dirt.upto - dirt.from).unwrap_or(0);
        let mut keys = Keys::with_room_for(records, *memory);
        let mut upto = dirt.upto;
        for view in views.iter().filter(|view| view.stats.end_offset > dirt.from) {
            let goes_on = each_batch(view, *may_go_on, |batch, header| {
                let has_keys = header.record_count > 0
                    && !header.is_control()
                    && header.last_offset() >= dirt.from
                    && !(header.is_transactional() && (rules.is_aborted)(header));
                if has_keys && !keys.take_in(batch, dirt.from)? {
                    upto = header.base_offset;
                    return Ok(false);
                }
                Ok(true)
            })?;
            match goes_on {
                Some(true) => {}
                Some(false) => break,
                None => return Ok(None),
            }
        }
        if upto <= dirt.from {
            let (path, position) = (self.dir.to_path_buf(), 0);
            let reason = "a batch has more keys than a compaction has room for".to_owned();
            return Err(LogStoreError::Corrupt { path, position, reason });
        }
        let log_start = self.log_start();
        let mut filter = Filter {
            keys: &keys,
            rules,
            log_start,
            upto,
            compacted_before: dirt.from,
            in_transactions: HashSet::new(),
        };
        let mut cleaned = Cleaned { upto, before: 0, after: 0 };
        for group in self.groups(&views, upto) {
            let Some(after) = self.clean_group(group, &mut filter, *may_go_on, owns_directory)? else {
                return Ok(None);
            };
            cleaned.before += group.iter().map(|view| view.stats.bytes).sum::<u64>();
            cleaned.after += after;
        }
        {
            let mut state = self.state();
            state.cleaned = Some(upto);
            state.saved += cleaned.before.saturating_sub(cleaned.after);
        }
        let path = self.dir.join(CLEANED);
        if *lock(owns_directory) {
            write_cache_file(&**self.pool.disk(), &path, format!("{upto}{CLEANED_VERSION}").as_bytes())
                .map_err(LogStoreError::io("write", &path))?;
        }
        Ok(Some(cleaned))
    }

    /// The closed segments that end at or below an offset.
    fn closed_views(&self, upto: i64) -> Vec<View> {
        let state = self.state();
        let closed = state.segments.iter().take(state.segments.len() - 1);
        closed.take_while(|slot| slot.stats.end_offset <= upto).map(|slot| state.view(slot)).collect()
    }

    /// Segments that follow each other and fit into one.
    fn groups<'a>(&self, views: &'a [View], upto: i64) -> Vec<&'a [View]> {
        let largest = self.state().config.segment_bytes.min(i32::MAX as u64);
        let mut groups = Vec::new();
        let mut rest = &views[..views.partition_point(|view| view.segment.base_offset() < upto)];
        while let Some(first) = rest.first() {
            let (mut bytes, mut entries) = (0_u64, 0_u32);
            let fits = rest.iter().take_while(|view| {
                bytes += view.stats.bytes;
                let counted = entries.checked_add(view.stats.batches);
                entries = counted.unwrap_or(u32::MAX);
                let span = view.stats.end_offset - first.segment.base_offset();
                counted.is_some() && bytes <= largest && span <= i64::from(i32::MAX)
            });
            let (group, others) = rest.split_at(fits.count().max(1));
            groups.push(group);
            rest = others;
        }
        groups
    }

    /// Replaces segments by one without the records that go. Returns its bytes; `None` if the compaction has to end.
    fn clean_group(
        &self,
        group: &[View],
        filter: &mut Filter<'_>,
        may_go_on: &mut dyn FnMut(usize) -> bool,
        owns_directory: &Mutex<bool>,
    ) -> Result<Option<u64>, LogStoreError> {
        let before: u64 = group.iter().map(|view| view.stats.bytes).sum();
        let mut output = Output::new(self, &group[0])?;
        match output.fill(group, filter, may_go_on) {
            Ok(true) => {}
            other => {
                output.discard();
                return other.map(|_| None);
            }
        }
        if group.len() == 1 && output.stats.content() == group[0].stats.content() {
            output.discard();
            return Ok(Some(before));
        }
        output.stats.first_append_ms = group[0].stats.first_append_ms;
        let after = output.stats.bytes;
        Ok(self.replace(group, output, owns_directory)?.then_some(after))
    }

    /// Puts a new file in the place of segments; `false` if the log does not have them any more.
    fn replace(
        &self,
        old: &[View],
        mut output: Output<'_>,
        owns_directory: &Mutex<bool>,
    ) -> Result<bool, LogStoreError> {
        let synced = output.write().and_then(|()| {
            let file = &output.file;
            file.sync().map_err(LogStoreError::io("sync", &output.path))
        });
        let owns_directory = lock(owns_directory);
        if synced.is_err() || !*owns_directory {
            output.discard();
            return synced.map(|()| false);
        }
        let Output { file, path, stats, mut index, base_offset, .. } = output;
        index.close(&stats, base_offset);
        let index = Arc::new(index);
        // readers use the new file at once: this segment has it open, whatever its name is
        let segment = Segment::in_place_of_others(&self.pool, &self.dir, self.owner, base_offset, file);
        let first = {
            let mut guard = self.state();
            let state = &mut *guard;
            let at = state.segments.partition_point(|slot| slot.base_offset() < base_offset);
            let is_there = at + old.len() < state.segments.len()
                && old.iter().zip(state.segments.range(at..)).all(|(view, slot)| {
                    Arc::ptr_eq(&view.segment, &slot.segment) && view.stats == slot.stats
                });
            if !is_there {
                drop(guard);
                remove_file(&**self.pool.disk(), &path)?;
                return Ok(false);
            }
            let (first, anchor) = (state.segments[at].first, state.segments[at].anchor);
            for slot in state.segments.drain(at..at + old.len()) {
                slot.segment.forget();
            }
            let index = Some(Arc::clone(&index));
            state.segments.insert(at, Slot { segment: Arc::clone(&segment), stats, first, anchor, index });
            state.hints = Default::default();
            first
        };
        self.replace_files(old, &segment, &path)?;
        if segment.is_gone() {
            // retention removed it meanwhile, perhaps before the new file had its name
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

    /// Gives the new file its name, and removes the files that it replaces. Each step is durable before the next one: index files that
    /// do not fit their segment would look like damage.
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
        segment.has_its_name();
        Ok(())
    }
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

/// Calls `take` for the batches of a segment until it returns `false`, which is then the result. `None`: `may_go_on` said no.
fn each_batch(
    view: &View,
    may_go_on: &mut dyn FnMut(usize) -> bool,
    mut take: impl FnMut(&RecordBatch, &BatchHeader) -> Result<bool, BatchFailure>,
) -> Result<Option<bool>, LogStoreError> {
    let open = view.segment.handle()?;
    let mut walk = HeaderWalk::new(view.segment.path(), &open, 0, 0, view.stats.bytes)
        .expecting(view.segment.base_offset())
        .reading(READ);
    while let Some(found) = walk.next_waiting()? {
        if !may_go_on(found.header.size()) {
            return Ok(None);
        }
        let body = walk.body(&found)?;
        let records = bytes::Bytes::copy_from_slice(&body[HEADER_BYTES..]);
        match take(&RecordBatch { head: found.head, records }, &found.header) {
            Ok(true) => {}
            Ok(false) => return Ok(Some(false)),
            Err(BatchFailure::Batch(error)) => return Err(walk.damaged(&error.to_string())),
            Err(BatchFailure::Store(error)) => return Err(error),
        }
    }
    Ok(Some(true))
}

/// The new file.
struct Output<'a> {
    log: &'a Log,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    base_offset: i64,
    interval: u64,
    stats: SegmentStats,
    index: SegmentIndex,
    gap: Option<Gap>,
    /// Bytes that are not in the file yet.
    buffer: Vec<u8>,
}

impl<'a> Output<'a> {
    fn new(log: &'a Log, first: &View) -> Result<Self, LogStoreError> {
        let path = temporary_name(&first.segment.path());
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
            buffer: Vec::new(),
        })
    }

    /// Takes what stays of segments; `false` if the compaction has to end.
    fn fill(
        &mut self,
        group: &[View],
        filter: &mut Filter<'_>,
        may_go_on: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, LogStoreError> {
        for view in group {
            let appended_ms = view.stats.last_append_ms;
            let goes_on = each_batch(view, may_go_on, |batch, header| {
                match filter.apply(batch)? {
                    Left::All => self.put(batch, appended_ms)?,
                    Left::Some(left) => self.put(&left, appended_ms)?,
                    Left::Nothing => self.leave_out(header, appended_ms)?,
                }
                Ok(true)
            })?;
            // if a crash leaves the next segment's old file, the new one is cut here
            self.end_gap(appended_ms)?;
            if goes_on.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn put(&mut self, batch: &RecordBatch, appended_ms: i64) -> Result<(), LogStoreError> {
        self.end_gap(appended_ms)?;
        self.add(batch, appended_ms)
    }

    /// Notes that nothing is left of a batch.
    fn leave_out(&mut self, header: &BatchHeader, appended_ms: i64) -> Result<(), LogStoreError> {
        let gap = Gap::of(header);
        let both = match self.gap {
            Some(before) => before.and(gap),
            None => Some(gap),
        };
        if both.is_none() {
            self.end_gap(appended_ms)?;
        }
        self.gap = both.or(Some(gap));
        Ok(())
    }

    fn end_gap(&mut self, appended_ms: i64) -> Result<(), LogStoreError> {
        match self.gap.take() {
            Some(gap) => self.add(&gap.into_batch(), appended_ms),
            None => Ok(()),
        }
    }

    fn add(&mut self, batch: &RecordBatch, appended_ms: i64) -> Result<(), LogStoreError> {
        let header = batch.header();
        let Self { stats, index, .. } = self;
        index.add(stats, self.base_offset, &batch.head, &header, self.interval, appended_ms);
        self.buffer.extend_from_slice(&batch.head);
        self.buffer.extend_from_slice(&batch.records);
        if self.buffer.len() >= WRITTEN { self.write() } else { Ok(()) }
    }

    /// Writes what is in the buffer, also to the disk: the sync at the end then has little to do.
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

    /// Removes the file. If that fails, the next start does it.
    fn discard(&self) {
        if let Err(error) = remove_file(&**self.log.pool.disk(), &self.path) {
            tracing::debug!(%error, "a file of a compaction that ended early is left");
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
