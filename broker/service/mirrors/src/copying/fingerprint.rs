//! Compares records of two clusters. Their batches may differ, because each cluster compacts on its own.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
};

use bytes::Bytes;
use log_store::{
    RecordBatch,
    batch::{BatchError, record::Record},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) offset: i64,
    /// The hash of the timestamp, the key, the value and the headers.
    digest: u64,
}

impl Fingerprint {
    #[cfg(test)]
    pub(crate) fn at(offset: i64) -> Self {
        Self { offset, digest: 0 }
    }

    pub(crate) fn of(record: Record<'_>) -> Self {
        let mut hasher = DefaultHasher::new();
        (record.timestamp, record.key, record.value).hash(&mut hasher);
        for header in record.headers {
            header.hash(&mut hasher);
        }
        Self { offset: record.offset, digest: hasher.finish() }
    }
}

/// Visits the records of a batch, or its transaction marker.
pub(crate) fn of_batch(batch: &RecordBatch, visit: &mut dyn FnMut(Fingerprint)) -> Result<(), BatchError> {
    if !batch.is_crc_valid() {
        return Err(BatchError::Crc { stored: batch.header().crc, computed: batch.computed_crc() });
    }
    let mut records = batch.stream()?;
    while let Some(record) = records.next_record() {
        visit(Fingerprint::of(record?));
    }
    Ok(())
}

/// Visits the records within `range`, and returns the offset up to which the whole batches of `bytes` reach.
pub(crate) fn of_range(
    mut bytes: Bytes,
    range: Range<i64>,
    visit: &mut dyn FnMut(Fingerprint),
) -> Result<i64, BatchError> {
    let mut reached = range.start;
    while reached < range.end
        && let Some(batch) = RecordBatch::take_first(&mut bytes)?
    {
        of_batch(&batch, &mut |fingerprint| {
            if range.contains(&fingerprint.offset) {
                visit(fingerprint);
            }
        })?;
        reached = reached.max(batch.next_offset());
    }
    Ok(reached.min(range.end))
}
