//! Reading a [`Log`]: by offset. `by_time` serves ListOffsets, `by_index` reads by Raft index, and `scrub` checks CRCs.
//!
//! A fetch finds its byte range in a segment without reading every batch. The start position is the cached end of an
//! earlier read, or is found with the index and a short scan of batch headers. The range ends either at an index entry
//! or at the fetch's upper bound. The position of that bound is known from the log's in-memory tail. Data that is in
//! the page cache is returned from the memory map. Other data is returned as a file range.

mod by_index;
mod by_time;
pub(super) mod scrub;

use std::{ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};

use super::{Anchor, Boundary, Hint, Log, LogRead, LogSlice, Place, Slot, State, TailBatch};
use crate::{
    BatchHeader, ControlEntry, LogId, LogStoreError, RecordBatch, Threshold,
    batch::HEADER_BYTES,
    disk::Waiting,
    partition_files::is_missing,
    segment::{
        HeaderWalk, OpenSegment, ScannedBatch, Segment, SegmentIndex, WalkError, raft_file::SegmentStats,
        relative,
    },
};

/// Non-blocking reads within this many bytes of a segment's written end are served from the memory map. Older data goes
/// through `sendfile`. A larger value costs more CPU, because mapped pages must be faulted in and copied, and
/// `sendfile` avoids the copy. A larger value would also serve small partitions almost entirely from the map, even data
/// just read from disk. In a test that read 64 partitions of 11 MB, a value of 16 MiB took 50% more CPU per byte. This
/// held with both a cold and a warm cache.
const TAIL_BYTES: Threshold<u64> = Threshold::new("tail read", 0..=1 << 20);

/// Retention may remove a segment while it is being read. The read is then repeated once with the segments that are left.
pub(super) fn retry_if_deleted<T>(read: impl Fn() -> Result<T, LogStoreError>) -> Result<T, LogStoreError> {
    match read() {
        Err(error) if is_missing(&error) => read(),
        done => done,
    }
}

/// A snapshot of a segment's metadata, usable without holding the log's lock.
#[derive(Clone)]
pub(super) struct View {
    pub(super) segment: Arc<Segment>,
    pub(super) stats: SegmentStats,
    first: Option<LogId>,
    index: Option<Arc<SegmentIndex>>,
    pub(super) interval: u64,
    /// Bytes already written to the segment file.
    pub(super) written: u64,
}

/// The target of a search within a segment.
#[derive(Clone, Copy, Debug)]
pub(super) enum SeekTarget {
    /// The batch that holds an offset, or the next one.
    Offset(i64),
    /// The Nth batch of the segment, counting from 0.
    Ordinal(u32),
    /// The last batch boundary at or before a position.
    Position(u64),
}

impl View {
    fn index(&self) -> Result<Arc<SegmentIndex>, LogStoreError> {
        match &self.index {
            Some(index) => Ok(Arc::clone(index)),
            None => self.segment.index(&self.stats, self.first, self.interval),
        }
    }

    /// Returns the segment's offset and time indexes. If they must first be loaded or rebuilt, a non-blocking caller
    /// gets `WalkError::WouldWait`.
    fn index_for(&self, open: &OpenSegment, waiting: Waiting) -> Result<Arc<SegmentIndex>, WalkError> {
        match (waiting, &self.index) {
            (Waiting::Never, None) => open.index_in_memory(&self.stats).ok_or(WalkError::WouldWait),
            _ => Ok(self.index()?),
        }
    }

    /// Starts a header scan at the last indexed batch before `goal`.
    fn walk<'a>(
        &self,
        index: &SegmentIndex,
        open: &'a OpenSegment,
        goal: SeekTarget,
        waiting: Waiting,
    ) -> HeaderWalk<'a> {
        let offsets = &index.offsets;
        let base_offset = self.segment.base_offset();
        let mut from = match goal {
            SeekTarget::Offset(offset) => offsets.floor_by_offset(relative(offset, base_offset)),
            SeekTarget::Ordinal(ordinal) => offsets.floor_by_ordinal(ordinal),
            SeekTarget::Position(position) => offsets.floor_by_position(position),
        };

        // Index entries for bytes that are not yet in the file cannot be used.
        if from.is_some_and(|entry| u64::from(entry.position) >= self.written) {
            from = offsets.floor_by_position(self.written.saturating_sub(1));
        }

        let position = from.map_or(0, |entry| u64::from(entry.position));
        let ordinal = from.map_or(0, |entry| entry.ordinal);
        let walk =
            HeaderWalk::new(self.segment.path(), open, position, ordinal, self.written).waiting(waiting);
        if position == 0 { walk.expecting(base_offset) } else { walk }
    }

    /// The batch at a seek target, if it is in the file.
    pub(super) fn batch_at(&self, goal: SeekTarget) -> Result<Option<ScannedBatch>, LogStoreError> {
        if self.written == 0 {
            return Ok(None);
        }

        let open = self.segment.handle()?;
        match self.seek(&open, goal, Waiting::ForDisk) {
            Ok(result) => Ok(result.found),
            Err(WalkError::Failed(error)) => Err(error),
            Err(WalkError::WouldWait) => Ok(None),
        }
    }

    /// Finds the batch boundary for a seek target, or the end of the written bytes if the target lies beyond them.
    fn seek(&self, open: &OpenSegment, goal: SeekTarget, waiting: Waiting) -> Result<SeekResult, WalkError> {
        let index = self.index_for(open, waiting)?;
        let mut walk = self.walk(&index, open, goal, waiting);

        let mut next_offset = None;
        loop {
            let position = walk.position();
            let Some(found) = walk.next()? else {
                return Ok(SeekResult { position, offset: next_offset, found: None });
            };

            let reached = match goal {
                SeekTarget::Offset(offset) => found.header.last_offset() >= offset,
                SeekTarget::Ordinal(ordinal) => found.ordinal + (found.header.entries() - 1) >= ordinal,
                SeekTarget::Position(position) => found.position + found.header.size() as u64 > position,
            };
            if reached {
                let offset = Some(found.header.base_offset);
                return Ok(SeekResult { position: found.position, offset, found: Some(found) });
            }
            next_offset = Some(found.header.next_offset());
        }
    }
}

struct SeekResult {
    position: u64,
    /// The offset at `position`, if a header was read there.
    offset: Option<i64>,
    found: Option<ScannedBatch>,
}

/// The batch boundary at which a read of a segment stops.
#[derive(Clone, Copy)]
struct Stop {
    position: u64,
    /// The offset at `position`, if it is known.
    offset: Option<i64>,
}

impl Stop {
    fn at(position: u64) -> Self {
        Self { position, offset: None }
    }

    fn after(batch: &TailBatch) -> Self {
        Self { position: batch.position + batch.size, offset: Some(batch.next_offset) }
    }
}

impl State {
    /// The first batch that has not been written to a segment file yet.
    pub(super) fn first_unwritten(&self) -> Option<&TailBatch> {
        self.tail.get(self.tail_batches_below(self.written))
    }

    /// The batches of a segment that are in the in-memory tail, from `position` on.
    fn tail_from(&self, segment: i64, position: u64) -> impl Iterator<Item = &TailBatch> {
        let first = self.tail.partition_point(|batch| batch.place() < Place { segment, position });
        self.tail.range(first..).take_while(move |batch| batch.segment == segment)
    }

    /// How many of the bytes that `view` covers are in the file by now.
    fn written_bytes(&self, view: &View) -> u64 {
        self.written_of(view.segment.base_offset(), view.stats.bytes).min(view.stats.bytes)
    }

    /// How much of the segment at `base_offset`, whose size is `bytes`, is in its file.
    fn written_of(&self, base_offset: i64, bytes: u64) -> u64 {
        match self.first_unwritten() {
            Some(unwritten) if unwritten.segment == base_offset => unwritten.position,
            Some(unwritten) if unwritten.segment < base_offset => 0,
            _ => bytes,
        }
    }

    pub(super) fn view(&self, slot: &Slot) -> View {
        let written = self.written_of(slot.base_offset(), slot.stats.bytes);
        View {
            segment: Arc::clone(&slot.segment),
            stats: slot.stats,
            first: slot.first,
            index: slot.index.clone(),
            interval: self.interval(),
            written,
        }
    }

    /// The file position of the batch that contains `offset`, if known without I/O.
    fn known_position(&self, offset: i64, slot: &Slot) -> Option<u64> {
        if offset >= slot.stats.end_offset {
            return Some(slot.stats.bytes);
        }
        if offset <= slot.base_offset() {
            return Some(0);
        }

        // The tail is contiguous, so only its first batch can begin above `offset`.
        let at = self.tail.partition_point(|batch| batch.next_offset <= offset);
        if let Some(batch) = self.tail.get(at)
            && batch.segment == slot.base_offset()
            && (at > 0 || batch.base_offset() <= offset)
        {
            return Some(batch.position);
        }

        let hint =
            self.hints.iter().find(|hint| hint.offset == offset && hint.segment == slot.base_offset())?;
        Some(hint.position)
    }

    /// Caches a new hint in place of the oldest one. `read_from` is the segment in which its position was found, without
    /// the lock. If compaction has replaced that segment since, the position belongs to another file.
    pub(super) fn remember(&mut self, hint: Hint, read_from: &Arc<Segment>) {
        let current = &self.segments[self.slot_of(hint.segment)].segment;
        if !Arc::ptr_eq(current, read_from) {
            return;
        }

        if !self.hints.iter().any(|known| known.offset == hint.offset && known.segment == hint.segment) {
            let next = self.next_hint;
            self.hints[next] = hint;
            self.next_hint = (next + 1) % self.hints.len();
        }
    }

    /// The Raft index of a batch, given its zero-based number within the segment (`ordinal`).
    pub(super) fn index_of(&self, slot: &Slot, ordinal: u32) -> u64 {
        let anchor = slot.anchor;
        let mut index = anchor.index + u64::from(ordinal.saturating_sub(anchor.ordinal));

        // Each control entry between the anchor and the batch takes up an index too.
        for control in self.controls.range(self.controls_below(anchor.index)..) {
            if control.log_id.index > index {
                break;
            }
            index += 1;
        }
        index
    }

    /// Finds the first batch at or after Raft index `index`. Returns its segment and its zero-based number within that
    /// segment.
    fn slot_from(&self, index: u64) -> Option<(&Slot, u32)> {
        let filled = self.segments.iter().filter(|slot| slot.anchor.ordinal < slot.stats.batches);
        let mut found = None;
        for slot in filled {
            let Anchor { ordinal: first_ordinal, index: first_index } = slot.anchor;
            if first_index >= index {
                return found.or(Some((slot, first_ordinal)));
            }

            let batches_before = index - first_index - self.controls_between(first_index, index);
            found = match u32::try_from(u64::from(first_ordinal) + batches_before) {
                Ok(ordinal) if ordinal < slot.stats.batches => Some((slot, ordinal)),
                _ => None,
            };
        }
        found
    }
}

impl Log {
    /// The first batch at or after Raft index `index`.
    pub(super) fn first_batch_from(
        &self,
        state: &State,
        index: u64,
    ) -> Result<Option<Boundary>, LogStoreError> {
        // If the tail begins below `index`, the batch is either in the tail or does not exist.
        let at = state.tail_batches_below(index);
        let tail_covers_index = at > 0;
        if tail_covers_index && at == state.tail.len() {
            return Ok(None);
        }

        let Some((slot, ordinal)) = state.slot_from(index) else { return Ok(None) };
        let segment = slot.base_offset();
        let boundary = |position, ordinal, offset| Boundary {
            index: state.index_of(slot, ordinal),
            offset,
            segment,
            position,
            ordinal,
        };

        if let Some(batch) = state.tail.get(at)
            && (tail_covers_index || (batch.segment == segment && batch.before.batches == ordinal))
        {
            return Ok(Some(boundary(batch.position, batch.before.batches, batch.base_offset())));
        }
        if ordinal == 0 {
            return Ok(Some(boundary(0, 0, segment)));
        }

        let view = state.view(slot);
        let open = view.segment.handle()?;
        match view.seek(&open, SeekTarget::Ordinal(ordinal), Waiting::ForDisk) {
            Ok(SeekResult { found: Some(found), .. }) => {
                // In a merged batch, each entry before the last has one offset; see `BatchHeader::part`.
                let within = i64::from(ordinal.saturating_sub(found.ordinal));
                Ok(Some(boundary(found.position, ordinal, found.header.base_offset + within)))
            }
            Ok(SeekResult { position, .. }) => Err(missing(&view, position)),
            Err(WalkError::Failed(error)) => Err(error),
            Err(WalkError::WouldWait) => Err(missing(&view, 0)),
        }
    }

    /// The non-batch Raft entries up to and including `index`.
    pub fn controls_upto(&self, index: u64) -> Vec<ControlEntry> {
        let state = self.state();
        let end = state.controls.partition_point(|control| control.log_id.index <= index);
        state.controls.range(..end).cloned().collect()
    }

    /// The number of entries that are not batches. Each checkpoint stores all of them.
    pub fn control_count(&self) -> usize {
        self.state().controls.len()
    }

    /// Total size of the batches after Raft index `index`. If the first of them is no longer in memory, its file
    /// position is estimated from the segment's average batch size.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let state = self.state();
        let Some((slot, ordinal)) = state.slot_from(index + 1) else { return 0 };

        let later = state.segments.iter().rev().take_while(|later| later.base_offset() > slot.base_offset());
        let later_bytes: u64 = later.map(|later| later.stats.bytes).sum();

        let in_memory = state.tail.get(state.tail.partition_point(|batch| batch.log_id.index <= index));
        let position = match in_memory {
            Some(batch) if batch.segment == slot.base_offset() && batch.before.batches == ordinal => {
                batch.position
            }
            _ => slot.stats.bytes * u64::from(ordinal) / u64::from(slot.stats.batches).max(1),
        };
        later_bytes + slot.stats.bytes - position
    }

    /// Reads whole batches, beginning with the batch that contains `offset`. If `offset` falls in a gap, begins with
    /// the next batch. Returns only batches that end at or below `upper_bound`, and at most `max_bytes` in total. With
    /// `at_least_one`, the first batch is returned even if it exceeds `max_bytes`.
    ///
    /// # Errors
    /// [`LogStoreError::OffsetOutOfRange`]; [`LogStoreError::Corrupt`]; I/O errors.
    pub fn read(
        &self,
        offset: i64,
        max_bytes: usize,
        at_least_one: bool,
        upper_bound: i64,
        waiting: Waiting,
    ) -> Result<LogRead, LogStoreError> {
        retry_if_deleted(|| {
            let mut read = LogRead::default();
            let mut offset = offset;
            loop {
                let bytes_left = max_bytes.saturating_sub(read.bytes) as u64;
                let needs_a_batch = at_least_one && read.bytes == 0;
                match self.read_segment(offset, bytes_left, needs_a_batch, upper_bound, waiting, &mut read) {
                    Ok(Some(next)) => offset = next,
                    Ok(None) => return Ok(read),
                    Err(WalkError::WouldWait) => {
                        // Return the data read so far. If there is none, the caller must retry on a thread that may
                        // block.
                        read.would_wait = read.bytes == 0;
                        read.is_cut_short = true;
                        return Ok(read);
                    }
                    Err(WalkError::Failed(_)) if read.bytes > 0 => {
                        // Return the data read so far; the next read will hit the error and report it.
                        read.is_cut_short = true;
                        return Ok(read);
                    }
                    Err(WalkError::Failed(error)) => return Err(error),
                }
            }
        })
    }

    /// Reads from one segment. Returns the offset at which the next segment begins, if the read can continue there.
    fn read_segment(
        &self,
        offset: i64,
        max_bytes: u64,
        at_least_one: bool,
        upper_bound: i64,
        waiting: Waiting,
        read: &mut LogRead,
    ) -> Result<Option<i64>, WalkError> {
        let state = self.state();
        if offset < state.log_start || offset > state.next_offset {
            let error =
                LogStoreError::OffsetOutOfRange { offset, start: state.log_start, end: state.next_offset };
            return Err(error.into());
        }
        let upper_bound = upper_bound.min(state.next_offset);
        if offset >= upper_bound {
            return Ok(None);
        }

        let slot = &state.segments[state.slot_of(offset)];
        let base_offset = slot.base_offset();
        let known_start = state.known_position(offset, slot);
        let known_end = state.known_position(upper_bound, slot);
        let mut view = state.view(slot);
        // While a view shares the active segment's index, an append has to copy that index. Most reads at the end of
        // the log do not need it.
        if let (Some(start), Some(end)) = (known_start, known_end)
            && end.saturating_sub(start) <= max_bytes
        {
            view.index = None;
        }
        drop(state);

        // Find the bytes between the two offsets. The file is opened only if it is needed.
        let mut open = None;
        let start = match known_start {
            Some(position) => position,
            None => view.seek(handle(&view, &mut open)?, SeekTarget::Offset(offset), waiting)?.position,
        };
        let end = match known_end {
            Some(position) => position,
            // Stop before the batch that contains `upper_bound`.
            None => view.seek(handle(&view, &mut open)?, SeekTarget::Offset(upper_bound), waiting)?.position,
        };
        if end <= start {
            return Ok(None);
        }

        // Shorten them to `max_bytes`, and to the first batch that is known to be corrupt.
        let segment_end = view.stats.end_offset;
        let end_offset = upper_bound.min(segment_end);
        let fits = end - start <= max_bytes;
        let mut stop = if fits {
            Stop { position: end, offset: known_end.is_some().then_some(end_offset) }
        } else {
            read.is_cut_short = true;
            self.boundary_below(&mut view, &mut open, start, start + max_bytes, at_least_one, waiting)?
        };
        if stop.position <= start {
            return Ok(None);
        }
        if let Some(position) = view.segment.corrupt_from(start) {
            if position == start {
                return Err(corrupt(&view, position).into());
            }
            if position < stop.position {
                read.is_cut_short = true;
                stop = Stop::at(position);
            }
        }

        self.add_slices(&view, &mut open, start..stop.position, waiting, read)?;

        read.below = stop.offset.unwrap_or(end_offset);
        let offsets = (read.below - offset).max(0).unsigned_abs();
        if let Some(stop_offset) = stop.offset {
            read.records += offsets;
            let hint = Hint { offset: stop_offset, segment: base_offset, position: stop.position };
            self.state().remember(hint, &view.segment);
        } else {
            // Estimate the number from the share of the bytes that was read.
            read.records += offsets.saturating_mul(stop.position - start) / (end - start);
        }

        let reached_segment_end = fits && stop.position == view.stats.bytes;
        Ok((reached_segment_end && segment_end < upper_bound).then_some(segment_end))
    }

    /// Returns the last batch boundary at or below position `limit`. If no batch fits and `at_least_one` is set,
    /// returns the end of the first batch instead.
    fn boundary_below(
        &self,
        view: &mut View,
        open: &mut Option<Arc<OpenSegment>>,
        start: u64,
        limit: u64,
        at_least_one: bool,
        waiting: Waiting,
    ) -> Result<Stop, WalkError> {
        let base_offset = view.segment.base_offset();
        let state = self.state();
        let fitting =
            state.tail_from(base_offset, start).take_while(|batch| batch.position + batch.size <= limit);
        if let Some(batch) = fitting.last() {
            return Ok(Stop::after(batch));
        }

        // No in-memory batch ends within the limit. So if the batch at `start` is in memory, that single batch is
        // already larger than the limit allows.
        let first = state.tail_from(base_offset, start).next();
        if let Some(batch) = first
            && batch.position == start
        {
            return Ok(if at_least_one { Stop::after(batch) } else { Stop::at(start) });
        }
        view.written = state.written_bytes(view);
        drop(state);

        // Reading a header this far ahead of the consumer would disturb the kernel's readahead.
        let handle = handle(view, open)?;
        if let Some((position, relative_offset)) =
            view.index_for(handle, waiting)?.offsets.exact_boundary(limit)
            && position > start
            && position <= view.written
        {
            return Ok(Stop { position, offset: Some(base_offset + i64::from(relative_offset)) });
        }

        match view.seek(handle, SeekTarget::Position(limit), waiting) {
            Ok(SeekResult { position, offset, .. }) if position > start => {
                return Ok(Stop { position, offset });
            }
            Ok(_) => {}
            // Scanning headers would block. Use an offset index entry instead, which gives a batch boundary without
            // disk I/O.
            Err(WalkError::WouldWait) => {
                let index = view.index_for(handle, waiting)?;
                if let Some(entry) = index.offsets.floor_by_position(limit)
                    && u64::from(entry.position) > start
                {
                    return Ok(Stop::at(u64::from(entry.position)));
                }
                return Err(WalkError::WouldWait);
            }
            Err(error) => return Err(error),
        }

        // Not even the first batch fits.
        if !at_least_one {
            return Ok(Stop::at(start));
        }
        let mut walk = HeaderWalk::new(view.segment.path(), handle, start, 0, view.written).waiting(waiting);
        match walk.next()? {
            Some(found) => Ok(Stop { position: walk.position(), offset: Some(found.header.next_offset()) }),
            None => Err(missing(view, start).into()),
        }
    }

    /// Adds a byte range of a segment to `read`: the written part from the file, the rest from the in-memory tail.
    fn add_slices(
        &self,
        view: &View,
        open: &mut Option<Arc<OpenSegment>>,
        range: Range<u64>,
        waiting: Waiting,
        read: &mut LogRead,
    ) -> Result<(), LogStoreError> {
        let base_offset = view.segment.base_offset();
        let mut from_memory = Vec::new();
        let mut heads = BytesMut::new();
        let mut in_file = range.clone();
        if range.end > view.written {
            let state = self.state();
            let unwritten =
                state.tail_from(base_offset, range.start).take_while(|batch| batch.position < range.end);
            for batch in unwritten {
                // A batch that was written in the meantime is read from the file instead.
                let Some(records) = &batch.records else { continue };
                in_file.end = in_file.end.min(batch.position);
                heads.extend_from_slice(&batch.head);
                from_memory.push((heads.split().freeze(), records.clone()));
            }
        }

        if !in_file.is_empty() {
            if view.segment.claim_check() {
                read.unchecked.push(base_offset);
            }
            let slice = file_slice(view, handle(view, open)?, in_file, waiting)?;
            read.slices.push(slice);
        }

        for (head, records) in from_memory {
            read.slices.push(LogSlice::Bytes(head));
            read.slices.push(LogSlice::Bytes(records));
        }
        read.bytes += (range.end - range.start) as usize;
        Ok(())
    }

    /// The segments that are not empty, and the log start offset.
    fn views(&self) -> (Vec<View>, i64) {
        let state = self.state();
        let filled = state.segments.iter().filter(|slot| !slot.is_empty());
        (filled.map(|slot| state.view(slot)).collect(), state.log_start)
    }

    /// Calls `visit` on a segment's batches in order, starting with the batch that contains offset `from`. Stops at
    /// offset `upper_bound`, or as soon as `visit` returns `Some`. `visit` gets the header, and a function that reads
    /// the whole batch.
    fn find_batch<T>(
        &self,
        view: &View,
        from: i64,
        upper_bound: i64,
        mut visit: impl FnMut(
            &BatchHeader,
            &mut dyn FnMut() -> Result<RecordBatch, LogStoreError>,
        ) -> Result<Option<T>, LogStoreError>,
    ) -> Result<Option<T>, LogStoreError> {
        // Batches move from memory to the file at any time, so find out under one lock which are where.
        let state = self.state();
        let view = &View { written: state.written_bytes(view), ..view.clone() };
        let unwritten: Vec<RecordBatch> = state
            .tail_from(view.segment.base_offset(), view.written)
            .take_while(|batch| batch.position < view.stats.bytes)
            .filter_map(|batch| Some(RecordBatch { head: batch.head, records: batch.records.clone()? }))
            .collect();
        drop(state);

        if view.written > 0 {
            let open = view.segment.handle()?;
            let index = view.index()?;
            let mut walk = view.walk(&index, &open, SeekTarget::Offset(from), Waiting::ForDisk);
            while let Some(found) = walk.next_waiting()? {
                if found.header.base_offset >= upper_bound {
                    return Ok(None);
                }
                if found.header.last_offset() < from {
                    continue;
                }
                if let Some(result) = visit(&found.header, &mut || copy_batch(&mut walk, &found))? {
                    return Ok(Some(result));
                }
            }
        }

        for batch in unwritten {
            let header = batch.header();
            if header.base_offset >= upper_bound || header.last_offset() < from {
                continue;
            }
            if let Some(result) = visit(&header, &mut || Ok(batch.clone()))? {
                return Ok(Some(result));
            }
        }
        Ok(None)
    }
}

/// Reads the batch whose header `walk` has just found, checks its CRC, and copies it to the heap.
pub(super) fn copy_batch(
    walk: &mut HeaderWalk<'_>,
    found: &ScannedBatch,
) -> Result<RecordBatch, LogStoreError> {
    let body = walk.body(found)?;
    let records = Bytes::copy_from_slice(&body[HEADER_BYTES..]);
    Ok(RecordBatch { head: found.head, records })
}

/// A written range of a segment, either from its memory map or as a file range.
fn file_slice(
    view: &View,
    open: &OpenSegment,
    range: Range<u64>,
    waiting: Waiting,
) -> Result<LogSlice, LogStoreError> {
    let failed = |operation| move |error| LogStoreError::io(operation, view.segment.path())(error);
    let position = range.start;
    let len = (range.end - position) as usize;

    // Use the memory map only for recently written bytes, which are in the page cache. `is_resident` is not enough for
    // older bytes: header reads or read-ahead may have cached just the two ends of the range, and this thread would
    // block on the pages in between.
    let is_resident = waiting == Waiting::Never
        && view.written.saturating_sub(position) <= TAIL_BYTES.get()
        && open.is_resident(position, len).map_err(failed("read"))?;
    if is_resident || open.file.descriptor().is_none() {
        let bytes = open.bytes(position, len).map_err(failed("map"))?;
        return Ok(LogSlice::Mapped(bytes));
    }

    // Check the length now: an error cannot be reported once the response is being sent.
    if open.file.len().map_err(failed("measure"))? < range.end {
        return Err(missing(view, position));
    }
    Ok(LogSlice::File { file: Arc::clone(&open.file), position, len })
}

/// The view's open segment, which is opened on first use and kept in `open`.
fn handle<'a>(view: &View, open: &'a mut Option<Arc<OpenSegment>>) -> Result<&'a OpenSegment, LogStoreError> {
    if open.is_none() {
        *open = Some(view.segment.handle()?);
    }
    Ok(open.as_deref().expect("it was opened just now"))
}

fn corrupt(view: &View, position: u64) -> LogStoreError {
    LogStoreError::Corrupt {
        path: view.segment.path(),
        position,
        reason: "the batch there is not what was written".to_owned(),
    }
}

fn missing(view: &View, position: u64) -> LogStoreError {
    LogStoreError::Corrupt {
        path: view.segment.path(),
        position,
        reason: "durably written bytes are missing".to_owned(),
    }
}
