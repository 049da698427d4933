//! Reads a [`Log`] by Raft index, to replicate and apply its entries.
//!
//! Compaction merges consecutive emptied batches into one empty batch, which stands for many entries. A reader gets
//! either one empty batch per entry, or the merged batch under the index of its first entry.

use std::ops::Range;

use super::{SeekTarget, View, copy_batch};
use crate::{
    BatchHeader, ControlEntry, Entry, EntryHead, Log, LogId, LogStoreError, RecordBatch,
    disk::Waiting,
    segment::{HeaderWalk, ScannedBatch},
};

/// Read size when reading whole batches.
const ENTRIES_CHUNK_BYTES: usize = 64 << 10;
/// Read size when reading only headers.
const HEADS_CHUNK_BYTES: usize = 4 << 10;
/// The most headers for which room is allocated in advance.
const MAX_PREALLOCATED_HEADS: u64 = 1024;

/// How a reader gets the entries that compaction merged into one empty batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Emptied {
    OneByOne,
    Merged,
}

/// What a reader needs of each batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Header,
    Records,
}

/// Consecutive Raft entries to read: batches from one segment, and the non-batch entries between them.
struct IndexRun {
    view: View,
    /// The ordinal of the first batch to read.
    ordinal: u32,
    controls: Vec<ControlEntry>,
    /// The Raft index at which to stop reading (exclusive).
    end: u64,
}

/// The result of looking up a Raft index.
enum EntryLookup {
    Control(ControlEntry),
    Tail(LogId, RecordBatch),
    TailHead(LogId, BatchHeader),
    File(IndexRun),
    Nothing,
}

impl Log {
    /// Reads a range of Raft entries, which must be in the log. Returns at most `max_bytes`, but always at least one
    /// entry.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`]; I/O errors.
    pub fn entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, LogStoreError> {
        super::retry_if_deleted(|| self.read_entries(range.clone(), max_bytes, Emptied::OneByOne))
    }

    /// Like [`Log::entries`], but leaves emptied entries merged. [`BatchHeader::entries`] gives their number.
    ///
    /// # Errors
    /// As [`Log::entries`].
    pub fn merged_entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, LogStoreError> {
        super::retry_if_deleted(|| self.read_entries(range.clone(), max_bytes, Emptied::Merged))
    }

    fn read_entries(
        &self,
        range: Range<u64>,
        max_bytes: u64,
        emptied: Emptied,
    ) -> Result<Vec<Entry>, LogStoreError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut push_if_it_fits = |entry: Entry| {
            bytes += match &entry {
                Entry::Control { payload, .. } => payload.len() as u64,
                Entry::Batch { batch, .. } | Entry::Copy { batch, .. } => batch.size() as u64,
            };
            let fits = entries.is_empty() || bytes <= max_bytes;
            if fits {
                entries.push(entry);
            }
            fits
        };

        let mut index = range.start;
        let mut has_room = true;
        while has_room && index < range.end {
            match self.look_up(index, range.end, Wanted::Records) {
                EntryLookup::Control(ControlEntry { log_id, payload, .. }) => {
                    index = log_id.index + 1;
                    has_room = push_if_it_fits(Entry::Control { log_id, payload });
                }
                EntryLookup::Tail(log_id, batch) => {
                    index = log_id.index + u64::from(batch.header().entries());
                    has_room = push_if_it_fits(Entry::Batch { log_id, batch });
                }
                EntryLookup::File(run) => {
                    index = run.each(index, ENTRIES_CHUNK_BYTES, emptied, |walk, entry| {
                        has_room = push_if_it_fits(entry.read(walk)?);
                        Ok(has_room)
                    })?;
                }
                EntryLookup::TailHead(..) | EntryLookup::Nothing => break,
            }
        }
        Ok(entries)
    }

    /// [`Log::entries`] without the records.
    ///
    /// # Errors
    /// [`LogStoreError::Corrupt`]; I/O errors.
    pub fn heads(&self, range: Range<u64>) -> Result<Vec<EntryHead>, LogStoreError> {
        super::retry_if_deleted(|| self.read_heads(range.clone(), usize::MAX, Emptied::OneByOne))
    }

    /// [`Log::merged_entries`] without the records. Returns at most `max_count` headers.
    ///
    /// # Errors
    /// As [`Log::heads`].
    pub fn merged_heads(&self, range: Range<u64>, max_count: usize) -> Result<Vec<EntryHead>, LogStoreError> {
        super::retry_if_deleted(|| self.read_heads(range.clone(), max_count, Emptied::Merged))
    }

    fn read_heads(
        &self,
        range: Range<u64>,
        max_count: usize,
        emptied: Emptied,
    ) -> Result<Vec<EntryHead>, LogStoreError> {
        let capacity = range.end.saturating_sub(range.start).min(MAX_PREALLOCATED_HEADS);
        let mut heads = Vec::with_capacity(capacity as usize);

        let mut index = range.start;
        while index < range.end && heads.len() < max_count {
            match self.look_up(index, range.end, Wanted::Header) {
                EntryLookup::Control(ControlEntry { log_id, offset, payload }) => {
                    index = log_id.index + 1;
                    heads.push(EntryHead::Control { log_id, offset, payload });
                }
                EntryLookup::TailHead(log_id, header) => {
                    index = log_id.index + u64::from(header.entries());
                    heads.push(EntryHead::Batch { log_id, header });
                }
                EntryLookup::File(run) => {
                    index = run.each(index, HEADS_CHUNK_BYTES, emptied, |_, entry| {
                        heads.push(entry.into_head());
                        Ok(heads.len() < max_count)
                    })?;
                }
                EntryLookup::Tail(..) | EntryLookup::Nothing => break,
            }
        }
        Ok(heads)
    }

    /// Finds the entry at `index`, or the next entry if that index is unused. A run in a file stops before `end`.
    fn look_up(&self, index: u64, end: u64, wanted: Wanted) -> EntryLookup {
        let state = self.state();
        if state.last.is_none_or(|last| last.index < index) {
            return EntryLookup::Nothing;
        }

        let control_at = state.controls_below(index);
        let next_control = state.controls.get(control_at);
        if let Some(control) = next_control
            && control.log_id.index == index
        {
            return EntryLookup::Control(control.clone());
        }

        if let Some(batch) = state.tail.get(state.tail_batches_below(index))
            && batch.log_id.index == index
        {
            if wanted == Wanted::Header {
                return EntryLookup::TailHead(batch.log_id, BatchHeader::decode(&batch.head));
            }
            if let Some(records) = &batch.records {
                return EntryLookup::Tail(
                    batch.log_id,
                    RecordBatch { head: batch.head, records: records.clone() },
                );
            }
        }

        // The entry is in a file, or its index is unused. Take the next control entry or batch, whichever comes first.
        let Some((slot, ordinal)) = state.slot_from(index) else {
            return next_control.cloned().map_or(EntryLookup::Nothing, EntryLookup::Control);
        };
        let next_batch_index = state.index_of(slot, ordinal);
        if let Some(control) = next_control
            && control.log_id.index < next_batch_index.min(end)
        {
            return EntryLookup::Control(control.clone());
        }
        if next_batch_index >= end {
            return EntryLookup::Nothing;
        }
        if next_batch_index > index {
            drop(state);
            return self.look_up(next_batch_index, end, wanted);
        }

        // Read from the file up to the end of the segment, or up to the first batch that is served from memory.
        let segment_end = state.index_of(slot, slot.stats.batches.saturating_sub(1)) + 1;
        let first_in_memory = match state.tail.front() {
            Some(batch) if wanted == Wanted::Header => batch.log_id.index,
            _ => state.written,
        };
        let end = end.min(segment_end).min(first_in_memory);
        if end <= index {
            return EntryLookup::Nothing;
        }

        let view = state.view(slot);
        let controls = state.controls.range(control_at..).take_while(|control| control.log_id.index < end);
        EntryLookup::File(IndexRun { view, ordinal, controls: controls.cloned().collect(), end })
    }
}

/// An entry yielded by `IndexRun::each`.
enum FileEntry {
    Control(ControlEntry),
    Batch(u64, ScannedBatch),
    /// One or more of the entries that compaction merged into a single empty batch.
    Compacted(u64, RecordBatch),
}

impl FileEntry {
    /// The entry with its records, from the `walk` that found it.
    fn read(self, walk: &mut HeaderWalk<'_>) -> Result<Entry, LogStoreError> {
        Ok(match self {
            Self::Control(ControlEntry { log_id, payload, .. }) => Entry::Control { log_id, payload },
            Self::Batch(index, found) => {
                Entry::Batch { log_id: log_id_of(&found.header, index), batch: copy_batch(walk, &found)? }
            }
            Self::Compacted(index, batch) => {
                Entry::Batch { log_id: log_id_of(&batch.header(), index), batch }
            }
        })
    }

    fn into_head(self) -> EntryHead {
        let batch_head = |index, header| EntryHead::Batch { log_id: log_id_of(&header, index), header };
        match self {
            Self::Control(ControlEntry { log_id, offset, payload }) => {
                EntryHead::Control { log_id, offset, payload }
            }
            Self::Batch(index, found) => batch_head(index, found.header),
            Self::Compacted(index, batch) => batch_head(index, batch.header()),
        }
    }
}

impl IndexRun {
    /// Calls `visit` for the entries from `index` on until it returns `false`; returns the index after the last entry
    /// visited.
    fn each(
        self,
        mut index: u64,
        chunk_bytes: usize,
        emptied: Emptied,
        mut visit: impl FnMut(&mut HeaderWalk<'_>, FileEntry) -> Result<bool, LogStoreError>,
    ) -> Result<u64, LogStoreError> {
        let open = self.view.segment.handle()?;
        let segment_index = self.view.index()?;
        let goal = SeekTarget::Ordinal(self.ordinal);
        let mut walk = self.view.walk(&segment_index, &open, goal, Waiting::ForDisk).reading(chunk_bytes);

        let mut controls = self.controls.into_iter().peekable();
        let mut ordinal = self.ordinal;
        // The merged batch that was visited last, which may stand for the next entry too.
        let mut merged_batch = None;
        let mut keep_going = true;
        while keep_going && index < self.end {
            if let Some(control) = controls.next_if(|control| control.log_id.index == index) {
                keep_going = visit(&mut walk, FileEntry::Control(control))?;
                index += 1;
                continue;
            }

            let Some(found) = advance_to(ordinal, merged_batch.take(), &mut walk)? else {
                return Err(walk.corrupt(&format!("entry {index} is missing")));
            };
            let entries_before = ordinal - found.ordinal;
            let mut count = 1;
            let entry = if found.header.entries() == 1 {
                FileEntry::Batch(index, found)
            } else {
                if emptied == Emptied::Merged {
                    // A merged batch can span control entries, which keep their own indexes.
                    let end = controls.peek().map_or(self.end, |control| control.log_id.index);
                    let entries_left = found.header.entries() - entries_before;
                    count = entries_left.min(u32::try_from(end - index).unwrap_or(u32::MAX));
                }
                merged_batch = Some(found);
                FileEntry::Compacted(index, found.header.part(entries_before, count))
            };

            ordinal += count;
            keep_going = visit(&mut walk, entry)?;
            index += u64::from(count);
        }
        Ok(index)
    }
}

/// The batch that holds the segment's entry number `ordinal`: either `current`, or a later batch of `walk`.
fn advance_to(
    ordinal: u32,
    current: Option<ScannedBatch>,
    walk: &mut HeaderWalk<'_>,
) -> Result<Option<ScannedBatch>, LogStoreError> {
    let reaches_ordinal = |batch: &ScannedBatch| batch.ordinal + (batch.header.entries() - 1) >= ordinal;
    if current.as_ref().is_some_and(reaches_ordinal) {
        return Ok(current);
    }

    while let Some(batch) = walk.next_waiting()? {
        if reaches_ordinal(&batch) {
            return Ok(Some(batch));
        }
    }
    Ok(None)
}

/// The ID of the batch at Raft index `index`. Its term is its leader epoch.
fn log_id_of(header: &BatchHeader, index: u64) -> LogId {
    LogId { term: header.partition_leader_epoch.max(0).cast_unsigned().into(), index }
}
