//! Turns batches that were fetched from another cluster into a continuation of a log, at the same offsets.
//!
//! A log here has no holes, so an empty batch fills each hole that compaction has left in the source. The source's own
//! empty batches are replaced too: one from Alluvium can stand for many of *its* Raft entries.

use bytes::Bytes;

use crate::{
    BatchHeader, RecordBatch,
    batch::BatchError,
    compaction::{Gap, rewrite},
    coverage,
};

/// The most empty batches in a row that one step adds. Each can cover 2^31 offsets, and then rolls a segment.
const GAPS_AT_A_TIME: usize = 64;
/// The highest offset that is copied. Reaching it from 0 takes 32,768 empty batches.
pub const MAX_OFFSET: i64 = 1 << 46;

/// Why a fetched batch cannot be copied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    #[error("the batch at offset {offset} cannot be copied: {source}")]
    Batch { offset: i64, source: BatchError },
    #[error("the batch at offset {offset} has {bytes} bytes, and wal.file.bytes here allows {limit}")]
    TooLarge { offset: i64, bytes: usize, limit: usize },
    #[error("the source's offset {offset} is above the limit of {MAX_OFFSET}")]
    OffsetTooHigh { offset: i64 },
}

/// Batches that follow each other without holes.
#[derive(Debug, Default)]
pub struct Continuation {
    pub batches: Vec<RecordBatch>,
    /// The offset after the last batch.
    pub next_offset: i64,
    /// Whether records are missing from the range.
    pub has_holes: bool,
    /// What ended the batches early. Those before it are valid.
    pub error: Option<CopyError>,
}

impl Continuation {
    /// The part of a Fetch response's `records` that follows a log which ends at `next_offset`.
    pub fn of(mut records: Bytes, next_offset: i64, max_batch_bytes: usize) -> Self {
        let mut copy = Self { next_offset, ..Self::default() };
        copy.error = copy.push_all(&mut records, max_batch_bytes).err();
        copy
    }

    /// Empty batches from `next_offset` toward `target`. A very long way takes several steps.
    pub fn toward(next_offset: i64, target: i64) -> Self {
        let mut copy = Self { next_offset, ..Self::default() };
        copy.error = copy.fill(target).err();
        copy
    }

    /// Takes batches from `records` until none is left, or one lies too far ahead for this step.
    fn push_all(&mut self, records: &mut Bytes, limit: usize) -> Result<(), CopyError> {
        loop {
            let batch = match RecordBatch::take_first(records) {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(()),
                Err(source) => return Err(CopyError::Batch { offset: self.next_offset, source }),
            };

            let is_reached = self.push(batch, limit)?;
            if !is_reached {
                return Ok(());
            }
        }
    }

    /// Returns whether the batch was reached, so that the next one may follow.
    fn push(&mut self, mut batch: RecordBatch, limit: usize) -> Result<bool, CopyError> {
        let header = batch.header();
        let offset = header.base_offset;
        validate(&batch, &header)?;

        // Leave out what the log has already.
        if header.next_offset() <= self.next_offset {
            return Ok(true);
        }
        if offset < self.next_offset && header.record_count > 0 {
            coverage::mark("a mirror cuts a batch that begins below its log end");
            let from = self.next_offset;
            batch = rewrite(&batch, from, None, |record| record.offset >= from)
                .map_err(|source| CopyError::Batch { offset, source })?;
        }

        if batch.record_count() == 0 {
            return self.fill(batch.next_offset());
        }
        if batch.size() > limit {
            return Err(CopyError::TooLarge { offset, bytes: batch.size(), limit });
        }

        let is_reached = self.fill(batch.base_offset())?;
        if !is_reached {
            return Ok(false);
        }
        self.has_holes |= batch.record_count() <= batch.last_offset_delta();
        self.next_offset = batch.next_offset();
        self.batches.push(batch);
        Ok(true)
    }

    /// Adds empty batches up to `target`. Returns whether it was reached.
    fn fill(&mut self, target: i64) -> Result<bool, CopyError> {
        if target > MAX_OFFSET {
            return Err(CopyError::OffsetTooHigh { offset: target });
        }

        for _ in 0..GAPS_AT_A_TIME {
            if self.next_offset >= target {
                break;
            }
            let end = target.min(self.next_offset + i64::from(i32::MAX));
            self.batches.push(Gap::between(self.next_offset, end).into_batch());
            self.next_offset = end;
            self.has_holes = true;
        }
        Ok(self.next_offset >= target)
    }
}

/// Checks a fetched batch's CRC and offsets.
fn validate(batch: &RecordBatch, header: &BatchHeader) -> Result<(), CopyError> {
    let BatchHeader { base_offset: offset, last_offset_delta, record_count, .. } = *header;
    let invalid = |source| CopyError::Batch { offset, source };
    if !batch.is_crc_valid() {
        return Err(invalid(BatchError::Crc { stored: header.crc, computed: batch.computed_crc() }));
    }

    let span = i64::from(last_offset_delta) + 1;
    if offset < 0 || span < 1 || !(0..=span).contains(&record_count.into()) {
        return Err(invalid(BatchError::OffsetRange { last_offset_delta, record_count }));
    }
    if offset > MAX_OFFSET - span {
        return Err(CopyError::OffsetTooHigh { offset });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::batch::{BatchBuilder, compression::Codec};

    fn batch(base: i64, count: i64, codec: Codec) -> RecordBatch {
        let mut builder = BatchBuilder::new(codec).producer(7, 0, 0);
        for offset in base..base + count {
            builder.append(offset, None, Some(&offset.to_be_bytes()), &[]);
        }
        let mut batch = builder.build();
        batch.set_base_offset(base);
        batch
    }

    fn joined(batches: &[RecordBatch]) -> Bytes {
        batches.iter().flat_map(RecordBatch::to_bytes).collect()
    }

    /// The offsets of the records, after checking that the batches are contiguous and valid.
    fn offsets(copy: &Continuation, mut next: i64) -> Vec<i64> {
        let mut offsets = Vec::new();
        for batch in &copy.batches {
            assert!(batch.is_crc_valid() && batch.base_offset() == next && batch.header().entries() == 1);
            next = batch.next_offset();
            let mut records = batch.stream().unwrap();
            while let Some(record) = records.next_record() {
                let record = record.unwrap();
                assert_eq!(
                    (record.timestamp, record.value),
                    (record.offset, Some(&record.offset.to_be_bytes()[..]))
                );
                offsets.push(record.offset);
            }
        }
        assert_eq!(next, copy.next_offset);
        offsets
    }

    #[test]
    fn holes_are_filled_and_an_overlap_is_cut() {
        let emptied = Gap::between(13, 15).merged_with(Gap::between(15, 20)).unwrap().into_batch();
        let far = 1 << 33;
        let fetched = joined(&[
            batch(0, 4, Codec::None),
            batch(8, 5, Codec::Zstd),
            emptied,
            batch(far, 1, Codec::None),
        ]);
        let copy = Continuation::of(fetched.clone(), 10, 1000);
        assert_eq!((offsets(&copy, 10), copy.has_holes, &copy.error), (vec![10, 11, 12, far], true, &None));
        let dense = Continuation::of(fetched.slice(..batch(0, 4, Codec::None).size() + 70), 0, 1000);
        assert_eq!((offsets(&dense, 0), dense.has_holes, &dense.error), (vec![0, 1, 2, 3], false, &None));
    }

    #[test]
    fn a_long_way_takes_several_steps() {
        let fetched = joined(&[batch(1 << 38, 1, Codec::None)]);
        let first = Continuation::of(fetched.clone(), 0, 1000);
        assert_eq!((first.batches.len(), offsets(&first, 0)), (GAPS_AT_A_TIME, vec![]));
        let second = Continuation::toward(first.next_offset, (1 << 38) - 100);
        let third = Continuation::of(fetched, second.next_offset, 1000);
        assert_eq!(offsets(&third, second.next_offset), [1 << 38]);
        assert!(matches!(
            Continuation::toward(0, MAX_OFFSET + 1).error,
            Some(CopyError::OffsetTooHigh { .. })
        ));
    }

    #[test]
    fn the_batches_before_an_error_are_kept() {
        let good = batch(0, 2, Codec::None);
        let mut corrupt = batch(2, 2, Codec::None);
        corrupt.head[30] ^= 1;
        let mut old = batch(2, 2, Codec::None);
        old.head[16] = 1;
        for (bad, reason) in
            [(corrupt, "CRC"), (old, "format 1"), (batch(2, 100, Codec::None), "wal.file.bytes")]
        {
            let copy = Continuation::of(joined(&[good.clone(), bad, batch(200, 1, Codec::None)]), 0, 1000);
            assert_eq!(offsets(&copy, 0), [0, 1]);
            let error = copy.error.unwrap().to_string();
            assert!(error.contains(reason) && error.contains("offset 2"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_header_gives_contiguous_batches(at in 0..61_usize, byte: u8, next in 0..20_i64, length in 0..400_usize) {
            let mut changed = batch(5, 10, Codec::Lz4);
            changed.head[at] = byte;
            changed.refresh_crc();
            let fetched = joined(&[changed, batch(15, 3, Codec::None)]);
            let copy = Continuation::of(fetched.slice(..length.min(fetched.len())), next, 1000);
            let mut end = next;
            for batch in &copy.batches {
                prop_assert!(batch.base_offset() == end && batch.next_offset() > end && batch.header().entries() == 1);
                end = batch.next_offset();
            }
            prop_assert_eq!(end, copy.next_offset);
        }
    }
}
