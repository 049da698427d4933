//! The log of one partition: ordered segments, the newest entries in memory, and lookup by Raft index in both.
//!
//! ```text
//!   floor            applied        written       durable        end
//!     |  sealed ... sealed | active segment ............................|
//!     |  files alone       | headers in memory ...  ...with records     |
//!                          '------------------- tail -------------------'
//! ```
//! `append` makes an entry readable and returns what the flusher has to write; `written`, `durable` and `applied` report
//! the progress of writing, syncing and applying. The **tail** is the part of the log in memory: each batch stays there
//! (its header always, its records until they are written) until all three have passed it. So reads at the end of the log
//! need neither a memory map nor the disk. Older batches are found through the sparse indexes: those of the active and of rolled
//! segments are in memory, those of sealed segments in the pool.
//!
//! Control entries (Raft no-ops, membership changes and log trims) are never written to a `.log` file, and stay in
//! memory until they are purged. They still take up Raft indexes. To get a batch's Raft index, count the batches and
//! control entries that precede it in its segment, and add the segment's first index.
//!
//! Invariants: Raft indexes and base offsets are contiguous, and terms never decrease. Applied entries are never
//! truncated. Slices of a memory map are handed out only below the committed end, so truncation cannot invalidate them.
//!
//! `open` loads a log and `read` reads it. `append`, `write`, `roll` and `truncate` change it, and `clean` compacts it.
//! `prefix` finds places within a segment up to which the log can be trimmed.

mod append;
mod clean;
mod entry;
mod late_appends;
mod measure;
mod open;
mod prefix;
mod read;
mod roll;
#[cfg(test)]
mod tests;
mod truncate;
mod write;

use std::{
    collections::VecDeque,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool},
};

use bytes::Bytes;

pub(crate) use self::clean::CLEANED;
pub use self::clean::{
    Compacted, CompactionJob, CompactionResult, DirtyRange, erase::Erased, hollow::Checkpointed,
};
pub use self::{
    entry::{Entry, EntryHead},
    measure::share_of,
    prefix::{Portion, TrimmedPrefix},
    read::scrub::AfterScrub,
    write::{QueuedWrite, write_to_segments},
};
pub use crate::disk::Waiting;
use crate::{
    BatchHeader, ControlEntry, EpochStart, GroupState, LeaderEpoch, LogEnd, LogId, LogStoreError, TermStart,
    Threshold,
    batch::HEADER_BYTES,
    config::{INDEXED_SEGMENT_OFFSETS, LogConfig},
    disk::{Disk, DiskFile},
    partition_files::write_partition_metadata,
    segment::{
        Segment, SegmentIndex, SegmentPool, SegmentSummary,
        offset_index::OFFSET_ENTRY_BYTES,
        raft_file::{SegmentOwner, SegmentStats},
        time_index::TIME_ENTRY_BYTES,
    },
};

/// A zero-copy slice of the log.
#[derive(Clone, Debug)]
pub enum LogSlice {
    /// Bytes on the heap.
    Bytes(Bytes),
    /// Bytes of a memory-mapped file.
    Mapped(Bytes),
    /// A range of a file, for `sendfile` on a thread that may wait for the disk.
    File {
        /// Remains readable while this handle exists, even if the file is unlinked.
        file: Arc<dyn DiskFile>,
        position: u64,
        len: usize,
    },
}

/// A record that a lookup by time has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedRecord {
    pub offset: i64,
    pub timestamp: i64,
    pub leader_epoch: LeaderEpoch,
}

/// The result of [`Log::read`].
#[derive(Clone, Debug, Default)]
pub struct LogRead {
    /// Complete batches. The first may start before the requested offset.
    pub slices: Vec<LogSlice>,
    /// Total size of `slices`.
    pub bytes: usize,
    /// The number of offsets read, for statistics. It is an estimate if the read ends within a segment's batch.
    pub records: u64,
    /// All offsets read are below this offset. It may be more than one past the last offset read.
    pub below: i64,
    /// The read would have blocked on disk I/O; retry it on a thread that may block.
    pub would_wait: bool,
    /// Whether the read stopped before its upper bound. A read stops early if it reaches `max_bytes`, finds corruption
    /// or would block.
    pub is_cut_short: bool,
    /// Base offsets of segments whose checksums `Log::scrub` should verify. These segments were written before the last
    /// restart, and this read is the first to access them since.
    pub unchecked: Vec<i64>,
}

/// Minimum number of log bytes between offset index entries. Kafka's interval of 4 KiB would cost more memory for
/// little gain: each search would read only a few batch headers less.
const MIN_INDEX_INTERVAL: Threshold<u64> = Threshold::new("index interval", 1..=32 << 10);

/// How many end positions of reads a log caches.
const HINTS: usize = 4;

/// The log of one partition. All methods may be called from any thread.
#[derive(Debug)]
pub struct Log {
    dir: Arc<Path>,
    owner: SegmentOwner,
    pool: Arc<SegmentPool>,
    state: Mutex<State>,
    /// Set while a rolled segment has unwritten batches or still needs its index files written.
    rolled: AtomicBool,
    /// Held, before `state`, while files are truncated or updated from a copy of the state, which a truncation outdates.
    files: Mutex<()>,
    /// Held, before all other locks, for the whole of a compaction or a hollowing. So only one of them runs at a time,
    /// and no purge is added meanwhile.
    rewriting: Mutex<PendingPurges>,
    /// Set when another `Log` takes over the directory.
    is_superseded: AtomicBool,
}

/// The purges that [`Log::prepare_hollowing`] has asked its caller for. Some may have happened already.
#[derive(Debug, Default)]
struct PendingPurges {
    /// The offsets up to which they purge. These lie within segments, and compaction must keep a batch boundary at each.
    offsets: Vec<i64>,
}

#[derive(Debug)]
struct State {
    config: LogConfig,
    /// Oldest first; the last one is active. Never empty.
    segments: VecDeque<Slot>,
    terms: Vec<TermStart>,
    controls: VecDeque<ControlEntry>,
    tail: VecDeque<TailBatch>,
    /// The last purged entry, and the offset after it.
    floor: Option<(LogId, i64)>,
    last: Option<LogId>,
    /// Where the last batch ended.
    place: Place,
    next_offset: i64,
    log_start: i64,
    /// Entries below this Raft index have been written to their segments.
    written: u64,
    durable: Option<LogId>,
    durable_offset: i64,
    applied: Option<LogId>,
    /// End positions of recent reads, cached because most reads continue a previous one.
    hints: [Hint; HINTS],
    next_hint: usize,
    /// Segments that were truncated away, and whose files have to be removed.
    pending_deletion: Vec<Arc<Segment>>,
    /// The active segment was shortened by a truncation, and its file still has to be truncated.
    shortened: bool,
    /// `leader-epoch-checkpoint` as it was last written.
    epochs: Option<Vec<EpochStart>>,
    /// The offset up to which the log is compacted; loaded lazily.
    cleaned: Option<i64>,
    /// Bytes removed by compaction since the log was opened.
    saved: u64,
    checkpointed: Checkpointed,
    late_appends: late_appends::LateAppends,
}

/// A segment with its statistics and index.
#[derive(Debug)]
struct Slot {
    segment: Arc<Segment>,
    stats: SegmentStats,
    /// Log ID of the segment's first batch, if known.
    first: Option<LogId>,
    anchor: Anchor,
    /// The segment's offset and time indexes, held in memory until a background worker has written the index files.
    index: Option<Arc<SegmentIndex>>,
    /// The bytes at the start of the file that take no disk space; see `clean::hollow`.
    hole: u64,
    /// Samples taken since the log was opened, in the order of their positions.
    ages: Vec<AgeSample>,
}

/// The starting point for mapping a segment's batches to Raft indexes.
#[derive(Clone, Copy, Debug, Default)]
struct Anchor {
    /// The number of purged batches in the segment, which is the ordinal of the first unpurged one.
    ordinal: u32,
    /// The first unpurged batch normally has this Raft index. If non-batch entries start at this index, the batch comes
    /// directly after those entries.
    index: u64,
}

/// How recent the batches before a position in a segment are.
#[derive(Clone, Copy, Debug)]
struct AgeSample {
    position: u64,
    /// The latest timestamp or append time before `position`.
    latest_ms: i64,
}

/// A byte of the log. Places compare in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// Base offset of the segment.
    segment: i64,
    position: u64,
}

/// A batch in the in-memory tail, where it stays until it is written, durable and applied.
#[derive(Debug)]
struct TailBatch {
    log_id: LogId,
    segment: i64,
    position: u64,
    head: [u8; HEADER_BYTES],
    /// `None` once the records are written to the segment.
    records: Option<Bytes>,
    size: u64,
    next_offset: i64,
    /// Segment statistics before this batch was appended, restored on truncation.
    before: SegmentStats,
}

impl TailBatch {
    fn base_offset(&self) -> i64 {
        BatchHeader::decode(&self.head).base_offset
    }

    fn place(&self) -> Place {
        Place { segment: self.segment, position: self.position }
    }
}

/// The cached file position of a batch boundary.
#[derive(Clone, Copy, Debug, Default)]
struct Hint {
    offset: i64,
    segment: i64,
    position: u64,
}

impl Hint {
    /// Matches no offset.
    const UNUSED: Self = Self { offset: -1, segment: 0, position: 0 };
}

impl Slot {
    fn new(segment: Arc<Segment>) -> Self {
        let stats = SegmentStats::empty(segment.base_offset());
        Self::with(segment, stats, None, Some(Arc::default()))
    }

    fn with(
        segment: Arc<Segment>,
        stats: SegmentStats,
        first: Option<LogId>,
        index: Option<Arc<SegmentIndex>>,
    ) -> Self {
        Self { segment, stats, first, anchor: Anchor::default(), index, hole: 0, ages: Vec::new() }
    }

    /// The bytes that the segment takes on disk.
    fn size(&self) -> u64 {
        self.stats.bytes - self.hole
    }

    fn base_offset(&self) -> i64 {
        self.segment.base_offset()
    }

    fn is_empty(&self) -> bool {
        self.stats.batches == 0
    }

    /// The later of the largest record timestamp and the last append time.
    fn latest_ms(&self) -> i64 {
        self.stats.largest_timestamp.max(self.stats.last_append_ms)
    }

    /// Whether the offset index or the time index has reached `segment.index.bytes`.
    fn has_full_index(&self, config: &LogConfig) -> bool {
        let Some(index) = &self.index else { return false };
        let max_bytes = config.segment_index_bytes as usize;
        index.offsets.len() >= max_bytes / OFFSET_ENTRY_BYTES
            || index.times.len() + 1 >= max_bytes / TIME_ENTRY_BYTES
    }

    /// The age above which the segment rolls.
    fn max_age_ms(&self, config: &LogConfig) -> i64 {
        /// Spreads base offsets over the range of the jitter, as this crate has no randomness.
        const HASH_MULTIPLIER: i64 = 0x9E37_79B9;

        // The active segment cannot be compacted, so it must roll within the maximum compaction lag.
        let longest_ms = if config.cleanup_policy.compact {
            config.segment_ms.min(config.max_compaction_lag_ms)
        } else {
            config.segment_ms
        };

        let max_jitter_ms = config.segment_jitter_ms.min(config.segment_ms);
        let jitter_ms = if max_jitter_ms > 0 {
            self.base_offset().wrapping_mul(HASH_MULTIPLIER).rem_euclid(max_jitter_ms)
        } else {
            0
        };
        longest_ms.saturating_sub(jitter_ms)
    }
}

impl State {
    fn active(&mut self) -> &mut Slot {
        self.segments.back_mut().expect("a log has an active segment")
    }

    /// The segment that contains `offset`, or would contain it.
    fn slot_of(&self, offset: i64) -> usize {
        self.segments.partition_point(|slot| slot.base_offset() <= offset).saturating_sub(1)
    }

    /// All segments but the active one.
    fn closed_segments(&self) -> impl Iterator<Item = &Slot> {
        self.segments.iter().take(self.segments.len() - 1)
    }

    /// Counts the non-batch Raft entries with an index below `index`.
    fn controls_below(&self, index: u64) -> usize {
        self.controls.partition_point(|control| control.log_id.index < index)
    }

    /// Counts the batches in the tail with a Raft index below `index`.
    fn tail_batches_below(&self, index: u64) -> usize {
        // Unless other entries lie between the batches, the difference of the indexes is the answer.
        let guess = self.tail.front().map_or(0, |first| index.saturating_sub(first.log_id.index)) as usize;
        if self.tail.get(guess).is_some_and(|batch| batch.log_id.index == index) {
            return guess;
        }
        self.tail.partition_point(|batch| batch.log_id.index < index)
    }

    /// Counts the non-batch Raft entries with an index in `from..to`.
    fn controls_between(&self, from: u64, to: u64) -> u64 {
        self.controls_below(to).saturating_sub(self.controls_below(from)) as u64
    }

    /// The number of log bytes between offset index entries.
    fn interval(&self) -> u64 {
        u64::from(self.config.index_interval_bytes).max(MIN_INDEX_INTERVAL.get())
    }

    /// Adds a row to the term table if `log_id` is the first entry of its term.
    fn begin_term_if_new(&mut self, log_id: LogId) {
        if self.terms.last().is_none_or(|row| row.term < log_id.term) {
            let start_offset = self.next_offset;
            self.terms.push(TermStart { term: log_id.term, first_index: log_id.index, start_offset });
        }
    }

    /// Whether the active segment must roll before this batch is appended.
    fn should_roll(&self, header: &BatchHeader, now_ms: i64) -> bool {
        let Some(slot) = self.segments.back() else { return false };
        if slot.is_empty() {
            return false;
        }
        let config = &self.config;
        let stats = &slot.stats;

        let is_too_large = stats.bytes + header.size() as u64 > self.max_segment_bytes();

        let last_offset = self.next_offset + i64::from(header.last_offset_delta);
        let relative_offset = last_offset - slot.base_offset();
        let has_too_many_offsets = relative_offset > i64::from(i32::MAX)
            || (config.has_key_index && relative_offset >= INDEXED_SEGMENT_OFFSETS);

        // If the segment's records have timestamps, its age is measured by those and not by the clock. A batch with old
        // timestamps therefore never causes a time-based roll.
        let since_first_append_ms = now_ms.saturating_sub(stats.first_append_ms);
        let age_ms = if stats.first_timestamp >= 0 {
            header.max_timestamp.saturating_sub(stats.first_timestamp)
        } else {
            since_first_append_ms
        };

        is_too_large
            || header.is_roll_marker()
            || has_too_many_offsets
            || slot.has_full_index(config)
            || config.rolls_for_release(stats.bytes, since_first_append_ms)
            || age_ms > slot.max_age_ms(config)
    }

    fn max_segment_bytes(&self) -> u64 {
        self.config.segment_bytes.min(i32::MAX as u64)
    }

    /// Evicts batch headers that are no longer needed from the in-memory tail.
    fn shorten_tail(&mut self) {
        let (Some(durable), Some(applied)) = (self.durable, self.applied) else { return };
        let first_needed = self.written.min(durable.index + 1).min(applied.index + 1);
        while self.tail.front().is_some_and(|batch| batch.log_id.index < first_needed) {
            self.tail.pop_front();
        }
    }

    /// The term of the entry at `index`, if it is in the log or is the last purged entry (`floor`).
    fn term_at(&self, index: u64) -> Option<u64> {
        if let Some((floor, _)) = self.floor
            && floor.index >= index
        {
            return (floor.index == index).then_some(floor.term);
        }

        let row = self.terms.iter().rev().find(|row| row.first_index <= index)?;
        (index <= self.last?.index).then_some(row.term)
    }

    /// Makes `floor` the last purged entry. Forgets the non-batch entries up to and including `floor`, and the terms
    /// that have no entry after `floor`.
    fn raise_floor(&mut self, floor: LogId, offset: i64) {
        self.floor = Some((floor, offset));

        let purged_controls = self.controls.partition_point(|control| control.log_id.index <= floor.index);
        self.controls.drain(..purged_controls);

        // A term ends before the next one begins, and the latest term with the log.
        let log_end = self.last.map_or(0, |last| last.index);
        let last_indexes = self.terms.iter().skip(1).map(|next| next.first_index - 1).chain([log_end]);
        self.terms = self
            .terms
            .iter()
            .zip(last_indexes)
            .filter(|(_, last_index)| *last_index > floor.index)
            .map(|(row, _)| *row)
            .collect();
    }
}

impl Log {
    /// Creates the directory of a new, empty replica with the initial `state`. Syncs nothing. The directory becomes
    /// durable when its parent directory is synced. The directory's contents become durable when a segment has been
    /// written and synced.
    pub fn create(
        pool: &Arc<SegmentPool>,
        dir: &Path,
        state: &GroupState,
        config: LogConfig,
    ) -> Result<Arc<Self>, LogStoreError> {
        pool.disk().create_dir(dir).map_err(LogStoreError::io("create", dir))?;
        write_partition_metadata(&**pool.disk(), dir, state.topic_id)?;

        let log = Self::unopened(pool, dir, state, config);
        log.state().segments.push_back(Slot::new(log.segment(state.end.next_offset)));
        Ok(Arc::new(log))
    }

    /// Builds a `Log` with no segments loaded yet.
    fn unopened(pool: &Arc<SegmentPool>, dir: &Path, state: &GroupState, config: LogConfig) -> Self {
        let end = state.end;
        Self {
            dir: Arc::from(dir),
            owner: SegmentOwner {
                topic_id: state.topic_id,
                partition: state.partition,
                replica: state.replica,
            },
            pool: Arc::clone(pool),
            state: Mutex::new(State {
                config,
                segments: VecDeque::new(),
                terms: state.terms.clone(),
                controls: state.controls.iter().cloned().collect(),
                tail: VecDeque::new(),
                floor: state.floor,
                last: end.last,
                place: Place { segment: end.segment, position: end.position },
                next_offset: end.next_offset,
                log_start: state.log_start,
                written: end.last.map_or(0, |last| last.index + 1),
                durable: end.last,
                durable_offset: end.next_offset,
                applied: state.floor.map(|(floor, _)| floor),
                hints: [Hint::UNUSED; HINTS],
                next_hint: 0,
                pending_deletion: Vec::new(),
                shortened: false,
                epochs: None,
                cleaned: None,
                saved: 0,
                checkpointed: Checkpointed::default(),
                late_appends: Default::default(),
            }),
            files: Mutex::default(),
            rewriting: Mutex::default(),
            is_superseded: AtomicBool::new(false),
            rolled: AtomicBool::new(false),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn segment(&self, base_offset: i64) -> Arc<Segment> {
        Segment::new(&self.pool, &self.dir, self.owner, base_offset)
    }

    /// The last entry, or the last purged entry if the log is empty.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.state().last
    }

    /// The last entry that is durable on this replica.
    pub fn durable_log_id(&self) -> Option<LogId> {
        self.state().durable
    }

    /// The last purged entry.
    pub fn floor(&self) -> Option<LogId> {
        self.state().floor.map(|(floor, _)| floor)
    }

    /// The log end, in the form that a WAL truncation record (`Cut`) stores.
    pub fn end(&self) -> LogEnd {
        let state = self.state();
        let Place { segment, position } = state.place;
        LogEnd { segment, position, last: state.last, next_offset: state.next_offset }
    }

    /// The last purged entry, and the offset after it.
    pub fn purged(&self) -> Option<(LogId, i64)> {
        self.state().floor
    }

    /// The terms that still have an unpurged entry, oldest first.
    pub fn terms(&self) -> Vec<TermStart> {
        self.state().terms.clone()
    }

    /// First offset that may be read.
    pub fn log_start(&self) -> i64 {
        self.state().log_start
    }

    /// Offset of the next record.
    pub fn next_offset(&self) -> i64 {
        self.state().next_offset
    }

    /// Offset after the last record that is durable on this replica.
    pub fn durable_offset(&self) -> i64 {
        self.state().durable_offset
    }

    /// Last append time of the segment that contains `offset`, in Unix milliseconds.
    pub fn appended_ms(&self, offset: i64) -> i64 {
        let state = self.state();
        state.segments.get(state.slot_of(offset)).map_or(0, |slot| slot.stats.last_append_ms)
    }

    /// Total size of all segments in bytes.
    pub fn size(&self) -> u64 {
        self.state().segments.iter().map(Slot::size).sum()
    }

    /// Marks a byte range of a segment as unsynced after crash recovery. Returns the segment, or `None` if it is no
    /// longer in the log.
    pub(crate) fn mark_unsynced(&self, base_offset: i64, bytes: Range<u64>) -> Option<Arc<Segment>> {
        let state = self.state();
        let slot = state.segments.iter().find(|slot| slot.base_offset() == base_offset)?;
        let end = bytes.end.min(slot.stats.bytes);
        slot.segment.mark_recovered(bytes.start.min(end)..end);
        Some(Arc::clone(&slot.segment))
    }

    /// The segments, oldest first, for retention.
    pub fn segments(&self) -> Vec<SegmentSummary> {
        let state = self.state();
        let count = state.segments.len();
        let summary = |(number, slot): (usize, &Slot)| SegmentSummary {
            base_offset: slot.base_offset(),
            end_offset: slot.stats.end_offset,
            first_index: (!slot.is_empty()).then_some(slot.anchor.index),
            size: slot.size(),
            largest_timestamp: slot.stats.largest_timestamp,
            last_append_ms: slot.stats.last_append_ms,
            active: number + 1 == count,
        };
        state.segments.iter().enumerate().map(summary).collect()
    }

    /// The path of the `.keys` file of the segment at `base_offset`. The broker writes and validates that file, and
    /// the log deletes it together with the segment.
    pub fn key_file(&self, base_offset: i64) -> PathBuf {
        self.dir.join(format!("{base_offset:020}.keys"))
    }

    pub fn disk(&self) -> &dyn Disk {
        &**self.pool.disk()
    }

    /// Closes all files of a log that is being removed. Deleting the files then frees their disk space, even if other
    /// code still holds a reference to the log. Reads in progress can finish.
    pub fn close(&self) {
        let state = self.state();
        for segment in state.segments.iter().map(|slot| &slot.segment).chain(&state.pending_deletion) {
            segment.forget();
            segment.cancel_rewrite();
        }
    }

    fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether compaction or a key index reads this log.
    pub fn is_read_by_key(&self) -> bool {
        let config = &self.state().config;
        config.cleanup_policy.compact || config.has_key_index
    }

    pub fn config(&self) -> LogConfig {
        self.state().config.clone()
    }

    pub fn set_config(&self, config: LogConfig) {
        self.state().config = config;
    }
}

/// A batch boundary: Raft index, offset and file position.
#[derive(Clone, Copy, Debug)]
struct Boundary {
    index: u64,
    offset: i64,
    segment: i64,
    position: u64,
    /// The number of Raft entries that the segment stores before this boundary.
    ordinal: u32,
}
