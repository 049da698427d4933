//! Appends entries to the in-memory tail, and tracks how far they are written, durable and applied.

use std::sync::Arc;

use bytes::BytesMut;

use super::{Anchor, Log, Place, State, TailBatch, entry::Entry, write::QueuedWrite};
use crate::{ControlEntry, LeaderEpoch, LogId, RecordBatch};

/// A batch of this size is a fair share of its receive buffer, and copying it would cost more than it saves.
const SHARED_BYTES: usize = 8 << 10;

impl Log {
    /// Appends entries, making them readable immediately. Assigns each batch its base offset, leader epoch and file
    /// position, rolling segments as configured. Pushes the pending writes for the flusher onto `queue`, in order.
    ///
    /// A batch may stand for several entries (see [`BatchHeader::entries`](crate::BatchHeader::entries)). Such a batch
    /// must be committed, and only merged reads may be used until it is applied.
    ///
    /// # Panics
    /// If indexes are not contiguous or a term decreases.
    pub fn append(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        now_ms: i64,
        queue: &mut Vec<QueuedWrite>,
    ) {
        // The iterator may take locks that other threads hold while they read the log. To avoid a deadlock, collect the
        // entries before locking the log.
        let entries = entries.into_iter();
        let mut collected = Vec::with_capacity(entries.size_hint().1.unwrap_or(0));
        collected.extend(entries);

        let mut state = self.state();
        for entry in collected {
            let log_id = entry.log_id();
            if let Some(last) = state.last {
                // Index gaps are allowed before non-batch entries, because openraft's storage test suite leaves such
                // gaps.
                let is_next = match entry {
                    Entry::Control { .. } => log_id.index > last.index,
                    Entry::Batch { .. } | Entry::Copy { .. } => log_id.index == last.index + 1,
                };
                assert!(is_next && log_id.term >= last.term, "entry {log_id:?} was appended after {last:?}");
            }
            state.begin_term_if_new(log_id);

            let write = match entry {
                Entry::Control { log_id, payload } => {
                    let offset = state.next_offset;
                    state.controls.push_back(ControlEntry { log_id, offset, payload: payload.clone() });
                    QueuedWrite::Control { log_id, offset, payload }
                }
                Entry::Batch { log_id, batch } => self.append_batch(&mut state, log_id, batch, now_ms),
                Entry::Copy { log_id, batch, appended_ms } => {
                    self.append_batch(&mut state, log_id, batch, appended_ms)
                }
            };
            state.last = Some(write.last_entry());
            queue.push(write);
        }
    }

    /// Gives a batch its offsets and its place in the active segment, and adds it to the indexes and the tail.
    pub(super) fn append_batch(
        &self,
        state: &mut State,
        log_id: LogId,
        mut batch: RecordBatch,
        now_ms: i64,
    ) -> QueuedWrite {
        let epoch =
            LeaderEpoch::checked_of_term(log_id.term).expect("votes for terms above i32::MAX are rejected");
        batch.set_base_offset(state.next_offset);
        batch.set_leader_epoch(epoch);
        let header = batch.header();
        assert!(header.last_offset_delta >= 0, "a batch without offsets was appended: {header:?}");

        if state.should_roll(&header, now_ms) {
            self.roll_active(state);
        }

        let interval = state.interval();
        let next_offset = header.next_offset();
        state.late_appends.note(header.base_offset..next_offset, header.max_timestamp, now_ms);

        let slot = state.active();
        if slot.is_empty() {
            slot.first = Some(log_id);
            slot.anchor = Anchor { ordinal: 0, index: log_id.index };
        }
        slot.sample_age_if_due();
        let before = slot.stats;
        let index = Arc::make_mut(slot.index.get_or_insert_with(Arc::default));
        index.add(&mut slot.stats, slot.segment.base_offset(), &batch.head, &header, interval, now_ms);

        let segment = Arc::clone(&slot.segment);
        let position = before.bytes;
        let size = header.size() as u64;
        state.tail.push_back(TailBatch {
            log_id,
            segment: segment.base_offset(),
            position,
            head: batch.head,
            records: Some(batch.records.clone()),
            size,
            next_offset,
            before,
        });
        state.place = Place { segment: segment.base_offset(), position: position + size };
        state.next_offset = next_offset;
        QueuedWrite::Batch { log_id, segment, position, batch }
    }

    /// Reserves disk space for writes that are made later, possibly by recovery. Returns whether that succeeded.
    pub fn reserve(&self, writes: &[QueuedWrite]) -> bool {
        for write in writes {
            let QueuedWrite::Batch { segment, position, batch, .. } = write else { continue };
            let range = *position..position + batch.size() as u64;
            if !segment.reserve_ahead(range, || self.state().config.segment_bytes) {
                return false;
            }
        }
        true
    }

    /// Moves small batches that will stay in memory to one new allocation. As slices of a receive buffer, they would
    /// keep all of it alive.
    pub fn detach(&self, writes: &mut [QueuedWrite]) {
        let mut small: Vec<(LogId, &mut RecordBatch)> = Vec::with_capacity(writes.len());
        for write in writes {
            if let QueuedWrite::Batch { log_id, batch, .. } = write
                && batch.size() < SHARED_BYTES
            {
                small.push((*log_id, batch));
            }
        }

        let mut copy = BytesMut::with_capacity(small.iter().map(|(_, batch)| batch.records.len()).sum());
        for (_, batch) in &mut small {
            copy.extend_from_slice(&batch.records);
            batch.records = copy.split().freeze();
        }

        let mut state = self.state();
        for (log_id, batch) in small {
            let at = state.tail_batches_below(log_id.index);
            if let Some(held) = state.tail.get_mut(at)
                && held.log_id == log_id
            {
                held.records = Some(batch.records.clone());
            }
        }
    }

    /// Marks entries up to `index` as written to their segments, and drops their records from memory.
    pub fn written(&self, index: u64) {
        let mut state = self.state();
        let Some(last) = state.last else { return };
        let from = state.written;
        let to = index.min(last.index) + 1;
        if to <= from {
            return;
        }
        state.written = to;

        let begin = state.tail_batches_below(from);
        let end = state.tail_batches_below(to);
        for batch in state.tail.range_mut(begin..end) {
            batch.records = None;
        }
        state.shorten_tail();
    }

    /// Marks entries up to `log_id` as durable.
    pub fn durable(&self, log_id: LogId) {
        let mut state = self.state();
        let Some(last) = state.last else { return };

        // The log may have been truncated below `log_id` in the meantime. The remaining entries are still durable, so
        // use the last of them.
        let log_id = if last.index < log_id.index { last } else { log_id };
        if state.durable.is_some_and(|durable| durable.index >= log_id.index) {
            return;
        }
        state.durable = Some(log_id);

        let durable_batches = state.tail.partition_point(|batch| batch.log_id.index <= log_id.index);
        if let Some(batch) = durable_batches.checked_sub(1).and_then(|at| state.tail.get(at)) {
            state.durable_offset = state.durable_offset.max(batch.next_offset);
        }
        state.shorten_tail();
    }

    /// Frees the spare capacity of the in-memory tail, for a log that has become idle.
    pub fn shrink(&self) {
        self.state().tail.shrink_to_fit();
    }

    /// Marks entries up to `log_id` as committed and applied. Their headers can be dropped from memory, and they can no
    /// longer be truncated.
    pub fn applied(&self, log_id: LogId) {
        let mut state = self.state();
        if state.applied.is_none_or(|applied| applied.index < log_id.index) {
            state.applied = Some(log_id);
            state.shorten_tail();
        }
    }
}
