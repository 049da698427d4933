//! Removes the records at given offsets from batches. All other records keep their offsets and timestamps.
//!
//! A batch stays one Raft entry, and keeps its producer and sequence numbers, even if no record is left. Transaction
//! markers are never erased.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    BatchHeader, LeaderEpoch, RecordBatch,
    batch::{
        BatchError,
        record::{put_varlong, varlong},
    },
    compaction::{Gap, rewrite},
};

/// Offsets that a partition's leader has found in its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasedOffsets {
    /// Batches of a later epoch are left alone: after an unclean election, they may have these offsets again.
    pub leader_epoch: LeaderEpoch,
    /// Sorted, not empty, and not adjacent.
    ranges: Vec<Range<i64>>,
}

impl ErasedOffsets {
    pub fn new(leader_epoch: LeaderEpoch) -> Self {
        Self { leader_epoch, ranges: Vec::new() }
    }

    /// Adds offsets after all others.
    ///
    /// # Panics
    /// If they begin before the end of the others.
    pub fn push(&mut self, offsets: Range<i64>) {
        if offsets.is_empty() {
            return;
        }
        assert!(offsets.start >= self.end(), "{offsets:?} was added after offset {}", self.end());
        match self.ranges.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            _ => self.ranges.push(offsets),
        }
    }

    pub fn ranges(&self) -> &[Range<i64>] {
        &self.ranges
    }

    /// The offset after the last one.
    pub fn end(&self) -> i64 {
        self.ranges.last().map_or(0, |last| last.end)
    }

    fn overlaps(&self, offsets: &Range<i64>) -> bool {
        let first = self.ranges.partition_point(|range| range.end <= offsets.start);
        self.ranges.get(first).is_some_and(|range| range.start < offsets.end)
    }

    /// Zig-zag varlongs: the leader epoch, and for each range its distance from the previous one and its length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varlong(&mut out, self.leader_epoch.get().into());
        let mut end = 0;
        for range in &self.ranges {
            put_varlong(&mut out, range.start - end);
            put_varlong(&mut out, range.end - range.start);
            end = range.end;
        }
        out
    }

    /// `None` unless `bytes` are such as [`Self::encode`] writes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (epoch, mut at) = varlong(bytes, 0)?;
        let mut offsets = Self::new(LeaderEpoch::new(epoch.try_into().ok()?));
        while at < bytes.len() {
            let (distance, length_at) = varlong(bytes, at)?;
            let (length, next) = varlong(bytes, length_at)?;
            if distance < 0 || length <= 0 {
                return None;
            }
            let start = offsets.end().checked_add(distance)?;
            offsets.push(start..start.checked_add(length)?);
            at = next;
        }
        Some(offsets)
    }
}

/// All that is to be erased from one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Erasure {
    pub parts: Vec<Arc<ErasedOffsets>>,
}

impl Erasure {
    /// Whether a record at one of these offsets may be erased.
    pub fn overlaps(&self, offsets: &Range<i64>) -> bool {
        self.parts.iter().any(|part| part.overlaps(offsets))
    }

    /// The parts that may erase a record of this batch.
    pub(crate) fn parts_for(&self, header: &BatchHeader) -> Vec<&ErasedOffsets> {
        if header.record_count == 0 || header.is_control() {
            return Vec::new();
        }
        let offsets = header.base_offset..header.next_offset();
        let applies =
            |part: &&ErasedOffsets| header.leader_epoch() <= part.leader_epoch && part.overlaps(&offsets);
        self.parts.iter().map(Arc::as_ref).filter(applies).collect()
    }

    /// The batch without its erased records, or `None` if it has none.
    ///
    /// # Errors
    /// The batch is corrupt. A rewrite would give it a valid checksum.
    pub fn apply(&self, batch: &RecordBatch) -> Result<Option<RecordBatch>, BatchError> {
        let header = batch.header();
        let parts = self.parts_for(&header);
        if parts.is_empty() {
            return Ok(None);
        }
        if !batch.is_crc_valid() {
            return Err(BatchError::Crc { stored: header.crc, computed: batch.computed_crc() });
        }

        let is_erased = |offset: i64| parts.iter().any(|part| part.overlaps(&(offset..offset + 1)));
        let mut records = batch.stream()?;
        loop {
            match records.next_offset_and_timestamp().transpose()? {
                Some(record) if is_erased(record.offset) => break,
                Some(_) => {}
                None => return Ok(None),
            }
        }

        let rest = rewrite(batch, header.base_offset, None, |record| !is_erased(record.offset))?;
        if rest.record_count() == 0 && !header.has_producer() {
            return Ok(Some(Gap::of(&header).into_batch()));
        }
        Ok(Some(rest))
    }

    /// Like [`Self::apply`], for consecutive batches. A last one that is cut short is left out.
    ///
    /// # Errors
    /// A batch is corrupt.
    pub fn apply_to_all(&self, mut batches: Bytes) -> Result<Option<Bytes>, BatchError> {
        let mut kept = Vec::new();
        let mut has_changed = false;
        while let Some(batch) = RecordBatch::take_first(&mut batches)? {
            let rest = self.apply(&batch)?;
            has_changed |= rest.is_some();
            kept.push(rest.unwrap_or(batch));
        }
        if !has_changed && batches.is_empty() {
            return Ok(None);
        }

        let mut out = Vec::with_capacity(kept.iter().map(RecordBatch::size).sum());
        for batch in &kept {
            out.extend_from_slice(&batch.head);
            out.extend_from_slice(&batch.records);
        }
        Ok(Some(out.into()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::batch::BatchBuilder;

    fn erasure(epoch: i32, ranges: &[Range<i64>]) -> Erasure {
        let mut offsets = ErasedOffsets::new(LeaderEpoch::new(epoch));
        for range in ranges {
            offsets.push(range.clone());
        }
        Erasure { parts: vec![Arc::new(offsets)] }
    }

    /// Has the offsets 10 to 13, in leader epoch 5.
    fn batch() -> RecordBatch {
        let mut builder = BatchBuilder::default();
        for value in ["a", "b", "c", "d"] {
            builder.append(1000, None, Some(value.as_bytes()), &[]);
        }
        let mut batch = builder.build();
        batch.set_base_offset(10);
        batch.set_leader_epoch(LeaderEpoch::new(5));
        batch
    }

    #[test]
    fn the_other_records_keep_their_offsets() {
        let rest = erasure(5, &[0..11, 12..13]).apply(&batch()).unwrap().unwrap();
        let mut records = rest.stream().unwrap();
        let mut found = Vec::new();
        while let Some(record) = records.next_record() {
            let record = record.unwrap();
            found.push((record.offset, record.value.unwrap().to_vec()));
        }
        assert_eq!(found, [(11, b"b".to_vec()), (13, b"d".to_vec())]);
        assert_eq!(erasure(5, &[0..11, 12..13]).apply(&rest).unwrap(), None);
    }

    #[test]
    fn a_later_leader_epoch_may_use_the_offsets_again() {
        assert_eq!(erasure(4, &[0..11, 12..20]).apply(&batch()).unwrap(), None);
    }

    #[test]
    fn a_corrupt_batch_gets_no_new_checksum() {
        let mut corrupt = batch();
        corrupt.records =
            corrupt.records.iter().map(|byte| if *byte == b'd' { b'x' } else { *byte }).collect();
        assert!(matches!(erasure(5, &[0..11, 12..13]).apply(&corrupt), Err(BatchError::Crc { .. })));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_to_offsets_that_survive_a_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..24)) {
            if let Some(offsets) = ErasedOffsets::decode(&bytes) {
                prop_assert_eq!(ErasedOffsets::decode(&offsets.encode()), Some(offsets));
            }
        }
    }
}
