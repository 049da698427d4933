//! Transaction markers: control batches of one record, which say how a producer's transaction ended in a partition.
//!
//! ```text
//!  key     int16 version = 0   int16 type (0 abort, 1 commit)
//!  value   int16 version = 0   int32 epoch of the transaction's coordinator
//! ```
//! Source: KIP-98.

use super::{BatchBuilder, CONTROL_BIT, TRANSACTIONAL_BIT, compression::RecordDecompressor};
use crate::RecordBatch;

/// The contents of a transaction marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// `true` for commit, `false` for abort.
    pub commits: bool,
    /// The epoch of the transaction coordinator that wrote the marker.
    pub coordinator_epoch: i32,
}

/// The control batch does not contain a valid transaction marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a control batch without a transaction marker")]
pub struct NoMarker;

impl Marker {
    /// The batch that ends the transaction of a producer.
    pub fn into_batch(self, producer_id: i64, producer_epoch: i16, now_ms: i64) -> RecordBatch {
        let mut key = [0; 4];
        key[2..].copy_from_slice(&i16::from(self.commits).to_be_bytes());
        let mut value = [0; 6];
        value[2..].copy_from_slice(&self.coordinator_epoch.to_be_bytes());
        let mut builder = BatchBuilder::default()
            .producer(producer_id, producer_epoch, -1)
            .attributes(TRANSACTIONAL_BIT | CONTROL_BIT);
        builder.append(now_ms, Some(&key), Some(&value), &[]);
        builder.build()
    }

    /// Reads the marker in a control batch.
    pub fn read(batch: &RecordBatch) -> Result<Self, NoMarker> {
        let mut decompressor = RecordDecompressor::default();
        let mut records = batch.records_in(&mut decompressor).map_err(|_| NoMarker)?;
        let record = records.next().and_then(Result::ok).ok_or(NoMarker)?;
        let kind = record.key.and_then(|key| key.get(2..4)).ok_or(NoMarker)?;
        let epoch = record.value.and_then(|value| value.get(2..6)).ok_or(NoMarker)?;
        let commits = match kind {
            [0, 0] => false,
            [0, 1] => true,
            _ => return Err(NoMarker),
        };
        let coordinator_epoch = epoch.try_into().map(i32::from_be_bytes).map_err(|_| NoMarker)?;
        Ok(Self { commits, coordinator_epoch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_one_control_record() {
        for commits in [false, true] {
            let marker = Marker { commits, coordinator_epoch: 7 };
            let batch = marker.into_batch(1000, 3, 5);
            let header = batch.header();
            assert!(batch.is_crc_valid() && header.is_control() && header.is_transactional());
            assert_eq!((header.producer_id, header.producer_epoch, header.base_sequence), (1000, 3, -1));
            assert_eq!((header.record_count, header.last_offset_delta), (1, 0));
            assert_eq!(Marker::read(&batch), Ok(marker));
        }
        let mut records = BatchBuilder::default();
        records.append(0, Some(b"key"), Some(b"value"), &[]);
        assert_eq!(Marker::read(&records.build()), Err(NoMarker));
    }
}
