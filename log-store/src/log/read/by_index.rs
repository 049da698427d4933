//! Reads a [`Log`] by Raft index, to replicate and apply its entries.
//!
//! Compaction merges consecutive emptied batches into one empty batch, which stands for many entries. A reader gets
//! either one empty batch per entry, or the merged batch under the index of its first entry.

use std::ops::Range;

use bytes::Bytes;

use super::{SeekTarget, View};
use crate::{
    BatchHeader, ControlEntry, Entry, EntryHead, Log, LogId, LogStoreError, RecordBatch,
    batch::HEADER_BYTES,
    disk::Waiting,
    segment::{HeaderWalk, ScannedBatch},
};

/// Consecutive Raft entries to read: batches from one segment, and the non-batch entries between them.
struct IndexRun {
    view: View,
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
        super::retry_if_deleted(|| self.read_entries(range.clone(), max_bytes, false))
    }

    /// Like [`Log::entries`], but leaves emptied entries merged. [`BatchHeader::entries`] gives their number.
    ///
    /// # Errors
    /// As [`Log::entries`].
    pub fn merged_entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, LogStoreError> {
        super::retry_if_deleted(|| self.read_entries(range.clone(), max_bytes, true))
    }

    fn read_entries(
        &self,
        range: Range<u64>,
        max_bytes: u64,
        merged: bool,
    ) -> Result<Vec<Entry>, LogStoreError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut push = |entry: Entry, entries: &mut Vec<Entry>| {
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
        while index < range.end {
            match self.at(index, range.end, true) {
                EntryLookup::Control(ControlEntry { log_id, payload, .. }) => {
                    index = log_id.index + 1;
                    if !push(Entry::Control { log_id, payload }, &mut entries) {
                        break;
                    }
                }
                EntryLookup::Tail(log_id, batch) => {
                    index = log_id.index + u64::from(batch.header().entries());
                    if !push(Entry::Batch { log_id, batch }, &mut entries) {
                        break;
                    }
                }
                EntryLookup::File(run) => {
                    let mut keep_going = true;
                    index = run.each(index, 64 << 10, merged, |walk, at| {
                        let entry = match at {
                            FileEntry::Control(ControlEntry { log_id, payload, .. }) => {
                                Entry::Control { log_id, payload }
                            }
                            FileEntry::Batch(index, found) => {
                                let body = walk.body(&found)?;
                                let records = Bytes::copy_from_slice(&body[HEADER_BYTES..]);
                                let log_id = LogId { term: term_of(&found.header), index };
                                Entry::Batch { log_id, batch: RecordBatch { head: found.head, records } }
                            }
                            FileEntry::Compacted(index, batch) => {
                                let log_id = LogId { term: term_of(&batch.header()), index };
                                Entry::Batch { log_id, batch }
                            }
                        };
                        keep_going = push(entry, &mut entries);
                        Ok(keep_going)
                    })?;
                    if !keep_going {
                        break;
                    }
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
        super::retry_if_deleted(|| self.read_heads(range.clone(), usize::MAX, false))
    }

    /// [`Log::merged_entries`] without the records. Returns at most `max_count` headers.
    ///
    /// # Errors
    /// As [`Log::heads`].
    pub fn merged_heads(&self, range: Range<u64>, max_count: usize) -> Result<Vec<EntryHead>, LogStoreError> {
        super::retry_if_deleted(|| self.read_heads(range.clone(), max_count, true))
    }

    fn read_heads(
        &self,
        range: Range<u64>,
        max_count: usize,
        merged: bool,
    ) -> Result<Vec<EntryHead>, LogStoreError> {
        let mut heads = Vec::with_capacity((range.end.saturating_sub(range.start)).min(1024) as usize);
        let mut index = range.start;
        while index < range.end && heads.len() < max_count {
            match self.at(index, range.end, false) {
                EntryLookup::Control(ControlEntry { log_id, offset, payload }) => {
                    index = log_id.index + 1;
                    heads.push(EntryHead::Control { log_id, offset, payload });
                }
                EntryLookup::TailHead(log_id, header) => {
                    index = log_id.index + u64::from(header.entries());
                    heads.push(EntryHead::Batch { log_id, header });
                }
                EntryLookup::File(run) => {
                    index = run.each(index, 4 << 10, merged, |_, at| {
                        heads.push(match at {
                            FileEntry::Control(ControlEntry { log_id, offset, payload }) => {
                                EntryHead::Control { log_id, offset, payload }
                            }
                            FileEntry::Batch(index, found) => EntryHead::Batch {
                                log_id: LogId { term: term_of(&found.header), index },
                                header: found.header,
                            },
                            FileEntry::Compacted(index, batch) => {
                                let header = batch.header();
                                EntryHead::Batch { log_id: LogId { term: term_of(&header), index }, header }
                            }
                        });
                        Ok(heads.len() < max_count)
                    })?;
                }
                EntryLookup::Tail(..) | EntryLookup::Nothing => break,
            }
        }
        Ok(heads)
    }

    /// Finds the entry at `index`, or the next entry if that index is unused. If `records` is set, batches include
    /// their records and not just their headers.
    fn at(&self, index: u64, end: u64, records: bool) -> EntryLookup {
        let state = self.state();
        if state.last.is_none_or(|last| last.index < index) {
            return EntryLookup::Nothing;
        }
        let control_at = state.controls.partition_point(|control| control.log_id.index < index);
        if let Some(control) = state.controls.get(control_at)
            && control.log_id.index == index
        {
            return EntryLookup::Control(control.clone());
        }
        let tail_at = state.tail.partition_point(|batch| batch.log_id.index < index);
        if let Some(batch) = state.tail.get(tail_at)
            && batch.log_id.index == index
        {
            if !records {
                return EntryLookup::TailHead(batch.log_id, BatchHeader::decode(&batch.head));
            }
            if let Some(records) = &batch.records {
                return EntryLookup::Tail(
                    batch.log_id,
                    RecordBatch { head: batch.head, records: records.clone() },
                );
            }
        }
        let Some((slot, ordinal)) = state.slot_from(index) else {
            return state
                .controls
                .get(control_at)
                .map_or(EntryLookup::Nothing, |control| EntryLookup::Control(control.clone()));
        };
        let found = state.index_of(slot, ordinal);
        if let Some(control) = state.controls.get(control_at)
            && control.log_id.index < found.min(end)
        {
            return EntryLookup::Control(control.clone());
        }
        if found >= end {
            return EntryLookup::Nothing;
        }
        if found > index {
            drop(state);
            return self.at(found, end, records);
        }
        // Read from the file up to the end of the segment, or up to the first batch that is served from memory.
        let behind = state.index_of(slot, slot.stats.batches.saturating_sub(1)) + 1;
        let in_memory = match state.tail.front() {
            Some(batch) if !records => batch.log_id.index,
            _ => state.written,
        };
        let end = end.min(behind).min(in_memory);
        if end <= index {
            return EntryLookup::Nothing;
        }
        let view = state.view(slot);
        let controls = state.controls.range(control_at..).take_while(|control| control.log_id.index < end);
        let controls = controls.cloned().collect();
        EntryLookup::File(IndexRun { view, ordinal, controls, end })
    }
}

/// An entry yielded by `IndexRun::each`.
enum FileEntry {
    Control(ControlEntry),
    Batch(u64, ScannedBatch),
    /// One or more of the entries that compaction merged into a single empty batch.
    Compacted(u64, RecordBatch),
}

impl IndexRun {
    /// Calls `visit` for the entries from `index` on until it returns `false`; returns the index after the last entry
    /// visited.
    fn each(
        self,
        mut index: u64,
        chunk: usize,
        merged: bool,
        mut visit: impl FnMut(&mut HeaderWalk<'_>, FileEntry) -> Result<bool, LogStoreError>,
    ) -> Result<u64, LogStoreError> {
        let open = self.view.segment.handle()?;
        let known = self.view.index()?;
        let goal = SeekTarget::Ordinal(self.ordinal);
        let mut walk = self.view.walk(&known, &open, goal, Waiting::ForDisk).reading(chunk);
        let mut controls = self.controls.into_iter().peekable();
        let (mut ordinal, mut last) = (self.ordinal, None);
        let mut keep_going = true;
        while keep_going && index < self.end {
            let mut count = 1;
            let entry = match controls.next_if(|control| control.log_id.index == index) {
                Some(control) => FileEntry::Control(control),
                None => {
                    let found = loop {
                        let found = match last.take() {
                            Some(found) => Some(found),
                            None => walk.next_waiting()?,
                        };
                        match found {
                            Some(found) if found.ordinal + (found.header.entries() - 1) < ordinal => {}
                            Some(found) => break found,
                            None => return Err(walk.corrupt(&format!("entry {index} is missing"))),
                        }
                    };
                    let at = ordinal - found.ordinal;
                    let entry = match found.header.entries() {
                        1 => FileEntry::Batch(index, found),
                        entries => {
                            if merged {
                                // A merged batch can span control entries, which keep their own indexes.
                                let end = controls.peek().map_or(self.end, |control| control.log_id.index);
                                count = (entries - at).min(u32::try_from(end - index).unwrap_or(u32::MAX));
                            }
                            last = Some(found);
                            FileEntry::Compacted(index, found.header.part(at, count))
                        }
                    };
                    ordinal += count;
                    entry
                }
            };
            keep_going = visit(&mut walk, entry)?;
            index += u64::from(count);
        }
        Ok(index)
    }
}

/// The term of a batch: its leader epoch.
fn term_of(header: &BatchHeader) -> u64 {
    header.partition_leader_epoch.max(0).cast_unsigned().into()
}
